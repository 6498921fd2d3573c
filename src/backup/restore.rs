//! From a snapshot to the data directory of a new first master.
//!
//! Why a new group under the old keys: to everybody outside it is the same cluster (authorities,
//! tokens, objects), so agents and clients go on; to the old masters it is another one, so none of
//! them can mix its past into it.
//!
//! Why a folder aside, and one rename when nothing is missing: a restore that was cut off before has
//! changed nothing and is simply done again, and one that was cut off later is finished by the next
//! start. Neither can be taken for an empty cluster.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use super::format::{Header, Part, Passphrase, Reader};
use crate::api::masters::files::{self, STORE};
use crate::api::masters::{ENCRYPTION_PREFIX, records};
use crate::api::pki::{Shared, make_dir, read_secret, write_secret};
use crate::object::Value;
use crate::stdx::format;
use crate::store::{self, Import, KeyRange, Keyspace};

/// The file with the authorities and the key of tokens.
pub const KEYS: &str = "keys.json";
/// The file with what is the same on all machines.
pub const SETTINGS: &str = "settings.json";
/// The configuration file of the master that took the snapshot.
pub const CONFIG: &str = "config.yaml";
/// Where that is put: it may name things of another machine, so nobody reads it by itself.
const OLD_CONFIG: &str = "restored-config.yaml";
/// The file with the names and addresses of the old masters, one a line.
const OLD_NAMES: &str = "restored-names";
/// Where everything is built.
pub const RESTORING: &str = "restoring";
/// What that is called as soon as it is whole.
const RESTORED: &str = "restored";

/// What a snapshot holds beside the store.
#[derive(Default)]
struct Files {
    keys: Option<Shared>,
    settings: Option<Value>,
    config: Option<String>,
}

/// Before a start: finishes a restore that lacked only its last steps, and refuses a directory whose
/// restore was cut off earlier.
pub fn check_whole(data: &Path) -> anyhow::Result<()> {
    settle(data)?;
    let aside = data.join(RESTORING);
    if data.join(STORE).exists() {
        // Somebody went back to the old store: a half of another has no use, but secrets.
        return clear(&aside);
    }
    ensure!(
        !aside.exists(),
        "a restore into {} was cut off: run `clusterd snapshot restore` again, or remove {} and \
         begin with an empty cluster",
        data.display(),
        aside.display()
    );
    Ok(())
}

/// Names and addresses of the old masters, if a cluster was restored here. This one's certificate
/// is to have them as well: whoever leads one of them to this machine wants its clients back.
pub fn restored_names(data: &Path) -> anyhow::Result<Vec<String>> {
    let text = read_secret(&data.join(OLD_NAMES))?.unwrap_or_default();
    Ok(text.lines().map(str::to_owned).collect())
}

/// Reads a snapshot and makes `data` the first master's directory; blocks. Gives the snapshot's
/// header and where its configuration file was put.
pub fn restore(
    input: Box<dyn Read + Send>,
    passphrase: Option<&Passphrase>,
    data: &Path,
    validate_settings: fn(&Value) -> anyhow::Result<()>,
) -> anyhow::Result<(Header, Option<PathBuf>)> {
    format::check(data)?;

    let store = data.join(STORE);
    // An empty folder is no cluster. Where a disk is mounted it stays, and is refused.
    let _ = std::fs::remove_dir(&store);
    ensure!(
        !store.exists(),
        "{} holds a cluster already; nothing was changed. Choose another --data-dir, or move {} \
         away if it is to be replaced",
        data.display(),
        store.display()
    );
    let mut reader = Reader::open(input)?;
    if let Some(passphrase) = passphrase {
        reader.unlock(passphrase)?;
    }
    let (import, files) = read(&mut reader)?;
    let (Some(keys), Some(settings)) = (files.keys, files.settings) else {
        bail!("the snapshot lacks the cluster's keys or settings");
    };

    validate_settings(&settings)?;
    make_dir(data)?;
    let (aside, ready) = (data.join(RESTORING), data.join(RESTORED));
    clear(&ready)?;
    clear(&aside)?;
    let built = build(data, &aside, import, &settings, reader.header(), files.config.as_deref())
        // Refuses the keys of another cluster, and writes none before it has looked at all.
        .and_then(|()| Ok(keys.install(&data.join("pki"))?));
    if built.is_err() {
        clear(&aside)?;
    }
    built?;
    std::fs::rename(&aside, &ready).context("cannot put the restored cluster in its place")?;
    settle(data)?;
    Ok((reader.header().clone(), files.config.map(|_| data.join(OLD_CONFIG))))
}

/// Makes a folder with everything that a first master's directory has, but the keys, for `data`.
fn build(
    data: &Path,
    aside: &Path,
    import: Import,
    settings: &Value,
    header: &Header,
    old_config: Option<&str>,
) -> anyhow::Result<()> {
    make_dir(aside)?;
    let old = header.cluster_id.as_deref();
    let (node_id, cluster_id) = files::found(aside, data, settings, old)?;
    let names: String = header.names.iter().map(|name| format!("{name}\n")).collect();
    write_secret(&aside.join(OLD_NAMES), &names)?;
    if let Some(text) = old_config {
        write_secret(&aside.join(OLD_CONFIG), text)?;
    }
    let config = store::Config { node_id, cluster_id, ..store::Config::new(aside.join(STORE)) };
    // These are about machines that are none of the new cluster's masters.
    let without = [records::PREFIX, ENCRYPTION_PREFIX]
        .map(|prefix| (Keyspace::Internal, KeyRange::prefix(prefix)));
    Ok(import.found(&config, &without)?)
}

/// Puts what was restored and is whole in its place; again and again if need be.
fn settle(data: &Path) -> anyhow::Result<()> {
    let ready = data.join(RESTORED);
    if !ready.exists() {
        return Ok(());
    }
    let (new, store) = (ready.join(STORE), data.join(STORE));
    ensure!(
        !(new.exists() && store.exists()),
        "{} holds a cluster and a restored one beside it: remove {} to stay with the first, or move \
         {} away to get the other",
        data.display(),
        ready.display(),
        store.display()
    );
    files::forget_masters(data)?;
    for entry in std::fs::read_dir(&ready)? {
        let name = entry?.file_name();
        if name != STORE {
            std::fs::rename(ready.join(&name), data.join(&name))?;
        }
    }
    // It comes last: a directory with a store is one that can be started.
    if new.exists() {
        std::fs::rename(&new, &store)?;
    }
    std::fs::File::open(data)?.sync_all()?;
    clear(&ready)
}

/// Removes a folder of ours, if it is there.
fn clear(dir: &Path) -> anyhow::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

fn read(reader: &mut Reader<Box<dyn Read + Send>>) -> anyhow::Result<(Import, Files)> {
    let (mut import, mut files) = (Import::default(), Files::default());
    while let Some(part) = reader.part()? {
        match part {
            Part::Store(rows) => {
                import.part(&rows).map_err(|error| reader.unless_damaged(error.into()))?
            }
            Part::File(name, text) => match name.as_str() {
                KEYS => files.keys = Some(serde_json::from_str(&text)?),
                SETTINGS => files.settings = Some(serde_json::from_str(&text)?),
                CONFIG => files.config = Some(text),
                other => {
                    let error = format::newer_release(&format!("the snapshot's file {other:?}"));
                    return Err(reader.unless_damaged(anyhow::anyhow!(error)));
                }
            },
            Part::End => {}
        }
    }
    Ok((import, files))
}

#[cfg(test)]
mod tests {
    use super::super::format::Writer;
    use super::super::source::Source;
    use super::*;
    use crate::api::masters::records::Record;
    use crate::api::pki::tests::temporary;
    use crate::stdx::tasks::Tasks;
    use crate::store::Store;
    use std::sync::Arc;

    /// A snapshot of an empty cluster.
    async fn snapshot() -> Vec<u8> {
        let ((dir, clock, pki), tasks) = (temporary(), Tasks::new());
        let config = store::Config { ballast_bytes: 0, ..store::Config::new(dir.path().join("s")) };
        let store = Store::open(config, &tasks).await.unwrap();
        let settings = serde_json::json!({});
        let master = Record {
            name: "m1".to_owned(),
            url: "https://192.0.2.1:6443".to_owned(),
            ..Record::default()
        };
        records::put(&store, store.member_id(), &master).await.unwrap();
        let (pki, tls_san) = (Arc::new(pki), vec!["cluster.example.org".to_owned()]);
        let source = Source { store, pki, settings, tls_san, config: None, clock };
        let mut bytes = Vec::<u8>::new();
        source.take(false).await.unwrap().write(&mut bytes, None).unwrap();
        tasks.shutdown().await;
        bytes
    }

    /// The same without what the store holds, which shows only when the store is made.
    fn hollow(whole: &[u8]) -> Vec<u8> {
        let mut reader = Reader::open(whole).unwrap();
        let mut writer = Writer::begin(Vec::new(), reader.header(), None).unwrap();
        while let Some(part) = reader.part().unwrap() {
            if !matches!(part, Part::Store(_)) {
                writer.part(&part).unwrap();
            }
        }
        writer.part(&Part::End).unwrap();
        writer.end().unwrap()
    }

    fn input(bytes: Vec<u8>) -> Box<dyn Read + Send> {
        Box::new(std::io::Cursor::new(bytes))
    }

    #[tokio::test]
    async fn a_restore_changes_all_or_nothing() {
        let whole = snapshot().await;
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let read = |name: &str| std::fs::read_to_string(data.join(name)).ok();
        let old = ["member-id", "cluster-id", "cluster.json", "members.json"];
        for name in old {
            std::fs::write(data.join(name), "old").unwrap();
        }
        // As a disk that is not mounted leaves it.
        std::fs::create_dir(data.join(STORE)).unwrap();
        let refused = restore(input(hollow(&whole)), None, data, |_| Ok(())).unwrap_err();
        assert!(refused.to_string().contains("not whole"), "{refused}");
        assert!(old.into_iter().all(|name| read(name).as_deref() == Some("old")));
        assert_eq!(std::fs::read_dir(data).unwrap().count(), old.len(), "something is left");

        restore(input(whole.clone()), None, data, |_| Ok(())).unwrap();
        let new = old.map(read);
        assert!(new[..3].iter().all(|text| text.as_deref().is_some_and(|text| text != "old")));
        assert_eq!(new[3], None);
        let former = read("former-cluster-ids").unwrap();
        assert!(former.lines().any(|id| id == "old"), "{former}");
        assert!(data.join("pki/ca.key").exists() && data.join(STORE).exists());
        assert_eq!(restored_names(data).unwrap(), ["192.0.2.1", "cluster.example.org", "m1"]);
        let again = restore(input(whole), None, data, |_| Ok(())).unwrap_err();
        assert!(again.to_string().contains("holds a cluster already"), "{again}");
    }

    #[test]
    fn a_start_finishes_what_was_whole_and_refuses_what_was_not() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let (aside, ready) = (data.join(RESTORING), data.join(RESTORED));
        std::fs::create_dir_all(aside.join(STORE)).unwrap();
        assert!(check_whole(data).unwrap_err().to_string().contains("was cut off"));
        std::fs::write(aside.join("cluster-id"), "new").unwrap();
        std::fs::rename(&aside, &ready).unwrap();
        check_whole(data).unwrap();
        assert!(data.join(STORE).exists() && !ready.exists());
        assert_eq!(std::fs::read_to_string(data.join("cluster-id")).unwrap(), "new");
        // Back to an old store, after a restore that was given up.
        std::fs::create_dir(&aside).unwrap();
        check_whole(data).unwrap();
        assert!(!aside.exists());
        std::fs::create_dir_all(ready.join(STORE)).unwrap();
        assert!(check_whole(data).unwrap_err().to_string().contains("beside it"));
    }
}
