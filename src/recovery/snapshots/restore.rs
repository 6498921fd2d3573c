//! Restores a snapshot into the data directory of a new first master.
//!
//! The result is a new Raft group with the old keys. Agents and clients see the same cluster (CAs,
//! tokens, objects) and keep working. The old masters see another cluster ID, so they cannot replicate
//! their old log into it.
//!
//! # Guarantees
//!
//! - An existing store, or another cluster's keys, are never overwritten.
//! - The whole snapshot is read and verified before any of it is written.
//! - One rename commits the restore, and an interrupted one is never mistaken for an empty cluster.
//!
//! # Assumptions
//!
//! - No server or agent uses the data directory, and renames within it are atomic.
//! - The original cluster may still be running. [`identity`] deals with that from the first start on.
//!
//! # States
//!
//! | state | the data directory has | a server that starts |
//! |---|---|---|
//! | staging | `restoring/` | fails, and asks to repeat the restore |
//! | abandoned | `restoring/`, and a `store/` that was put back | removes `restoring/` |
//! | committed | `restored/` | moves its files into place, the store last |
//! | installed | `store/` | settles its identity, and serves |

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use super::format::{Header, Passphrase, Reader, SnapshotPart};
use super::identity;
use crate::api::masters::files::{self, STORE};
use crate::api::masters::{ENCRYPTION_PREFIX, records};
use crate::certificates::{Shared, make_dir, read_secret, write_secret};
use crate::object::{Value, rehearsal};
use crate::stdx::encoding::format;
use crate::store::{self, Import, KeyRange, Keyspace};

/// The file inside a snapshot that holds the CAs and the service account signing key.
pub const KEYS: &str = "keys.json";
/// The file inside a snapshot that holds the cluster settings.
pub const SETTINGS: &str = "settings.json";
/// The file inside a snapshot that holds the configuration of the master that took it.
pub const CONFIG: &str = "config.yaml";
/// The name under which the old master's configuration file is restored. It is never loaded
/// automatically, because it may refer to another machine.
const OLD_CONFIG: &str = "restored-config.yaml";
/// The file that lists the host names and addresses of the pre-restore masters, one per line.
const OLD_NAMES: &str = "restored-names";
/// The name of the staging directory in which a restore is built.
pub const RESTORING: &str = "restoring";
/// The name to which the staging directory is renamed to commit the restore.
const RESTORED: &str = "restored";

/// The files in a snapshot, as opposed to its store export.
#[derive(Default)]
struct SnapshotFiles {
    keys: Option<Shared>,
    settings: Option<Value>,
    config: Option<String>,
}

/// Runs before startup. Completes a committed restore, and fails if a restore was interrupted before its
/// commit.
pub fn finish_pending_restore(data: &Path) -> anyhow::Result<()> {
    install_committed_restore(data)?;
    let staging = data.join(RESTORING);
    if data.join(STORE).exists() {
        // The operator abandoned the restore for the old store. Remove the staged files, which contain
        // secrets. They are only a copy of the snapshot.
        if staging.exists() {
            tracing::info!(path = %staging.display(), "removing an abandoned restore");
        }
        return remove_dir(&staging);
    }

    ensure!(
        !staging.exists(),
        "a restore into {} was interrupted: run `clusterd snapshot restore` again, or remove {} to \
         start with an empty cluster",
        data.display(),
        staging.display()
    );
    Ok(())
}

/// Returns the names and addresses of the old masters if this cluster was restored. They are added to the
/// serving certificate, so that clients keep working when one of them is pointed at this machine.
pub fn restored_master_names(data: &Path) -> anyhow::Result<Vec<String>> {
    let text = read_secret(&data.join(OLD_NAMES))?.unwrap_or_default();
    Ok(text.lines().map(str::to_owned).collect())
}

/// Restores a snapshot into the data directory `data`, which no running server or agent may be using.
/// Does blocking I/O. Returns the snapshot's header and the path of its configuration file, if it has
/// one.
pub fn restore(
    input: Box<dyn Read + Send>,
    passphrase: Option<&Passphrase>,
    data: &Path,
    is_rehearsal: bool,
    validate_settings: fn(&Value) -> anyhow::Result<()>,
) -> anyhow::Result<(Header, Option<PathBuf>)> {
    format::check_format_version(data)?;

    let store = data.join(STORE);
    // Remove an empty store directory. A mount point cannot be removed and is rejected below.
    let _ = std::fs::remove_dir(&store);
    ensure!(
        !store.exists(),
        "{} already contains a cluster; nothing was changed. Choose another --data-dir, or move {} \
         away to replace it",
        data.display(),
        store.display()
    );

    let mut reader = Reader::open(input)?;
    if let Some(passphrase) = passphrase {
        reader.set_passphrase(passphrase)?;
    }
    let (import, files) = read_snapshot_content(&mut reader)?;
    let (Some(keys), Some(mut settings)) = (files.keys, files.settings) else {
        bail!("the snapshot lacks the cluster's keys or settings");
    };

    validate_settings(&settings)?;
    rehearsal::mark(&mut settings, is_rehearsal);

    make_dir(data)?;
    let staging = data.join(RESTORING);
    let committed = data.join(RESTORED);

    // These are left by an interrupted restore. No master has run on them, so they hold only a snapshot.
    remove_dir(&committed)?;
    remove_dir(&staging)?;
    let built =
        stage_data_dir(data, &staging, import, &settings, reader.header(), files.config.as_deref())
            // `install` fails if `pki` holds another cluster's keys. It checks all files before writing any.
            .and_then(|()| Ok(keys.install(&data.join("pki"))?));
    if built.is_err() {
        remove_dir(&staging)?;
    }
    built?;

    std::fs::rename(&staging, &committed).context("failed to commit the restore")?;
    install_committed_restore(data)?;
    Ok((reader.header().clone(), files.config.map(|_| data.join(OLD_CONFIG))))
}

/// Builds the restored data directory, except for the CA and signing keys, in the staging directory.
fn stage_data_dir(
    data: &Path,
    staging: &Path,
    import: Import,
    settings: &Value,
    header: &Header,
    old_config: Option<&str>,
) -> anyhow::Result<()> {
    make_dir(staging)?;
    let old = header.cluster_id.as_deref();
    let (node_id, cluster_id) = files::init_restored(staging, data, settings, old)?;
    super::upgrade::record_executable(staging)?;

    let names: String = header.names.iter().map(|name| format!("{name}\n")).collect();
    write_secret(&staging.join(OLD_NAMES), &names)?;
    if let Some(text) = old_config {
        write_secret(&staging.join(OLD_CONFIG), text)?;
    }

    let config = store::Config { node_id, cluster_id, ..store::Config::new(staging.join(STORE)) };
    // Omit the store entries that describe the old masters, which are not members of the new cluster.
    let without = [records::PREFIX, ENCRYPTION_PREFIX]
        .map(|prefix| (Keyspace::Internal, KeyRange::prefix(prefix)));

    // The earliest snapshots identify their cluster by its CA.
    let old = old.unwrap_or(&header.cluster);
    Ok(import.restore(&config, &without, &|view| {
        let record =
            identity::of_restored(view, old, &config.cluster_id, rehearsal::is_marked(settings));
        Some((identity::KEY.into(), record.into()))
    })?)
}

/// Moves a committed restore into the data directory. Idempotent.
fn install_committed_restore(data: &Path) -> anyhow::Result<()> {
    let committed = data.join(RESTORED);
    if !committed.exists() {
        return Ok(());
    }

    let new = committed.join(STORE);
    let store = data.join(STORE);
    ensure!(
        !(new.exists() && store.exists()),
        "{} contains both a cluster and a pending restore: remove {} to keep the cluster, or move \
         {} away to use the restore",
        data.display(),
        committed.display(),
        store.display()
    );

    tracing::info!(data = %data.display(), "moving a committed restore into place");

    // This replaces the files of an earlier master in the directory. The check above protects its store.
    files::remove_peer_state(data)?;
    for entry in std::fs::read_dir(&committed)? {
        let name = entry?.file_name();
        if name != STORE {
            std::fs::rename(committed.join(&name), data.join(&name))?;
        }
    }

    // Move the store last: a directory with a store is considered ready to start.
    if new.exists() {
        std::fs::rename(&new, &store)?;
    }

    std::fs::File::open(data)?.sync_all()?;
    remove_dir(&committed)
}

/// Removes a directory if it exists.
fn remove_dir(dir: &Path) -> anyhow::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

fn read_snapshot_content(
    reader: &mut Reader<Box<dyn Read + Send>>,
) -> anyhow::Result<(Import, SnapshotFiles)> {
    let mut import = Import::default();
    let mut files = SnapshotFiles::default();
    while let Some(part) = reader.part()? {
        match part {
            SnapshotPart::Store(rows) => import
                .add_chunk(&rows)
                .map_err(|error| reader.prefer_corruption_error(error.into()))?,
            SnapshotPart::File(name, text) => match name.as_str() {
                KEYS => files.keys = Some(serde_json::from_str(&text)?),
                SETTINGS => files.settings = Some(serde_json::from_str(&text)?),
                CONFIG => files.config = Some(text),
                other => {
                    let error =
                        format::newer_release_message(&format!("the snapshot's file {other:?}"));
                    return Err(reader.prefer_corruption_error(anyhow::anyhow!(error)));
                }
            },
            SnapshotPart::End => {}
        }
    }
    Ok((import, files))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::masters::records::MemberRecord;
    use crate::certificates::tests::temporary_pki;
    use crate::recovery::snapshots::format::Writer;
    use crate::recovery::snapshots::source::Source;
    use crate::stdx::tasks::Tasks;
    use crate::store::Store;
    use std::sync::Arc;

    /// Returns a snapshot of an empty cluster.
    async fn empty_cluster_snapshot() -> Vec<u8> {
        let ((dir, clock, pki), tasks) = (temporary_pki(), Tasks::new());
        let config = store::Config { ballast_bytes: 0, ..store::Config::new(dir.path().join("s")) };
        let store = Store::open(config, &tasks).await.unwrap();
        let settings = serde_json::json!({});
        let master = MemberRecord {
            name: "m1".to_owned(),
            url: "https://192.0.2.1:6443".to_owned(),
            ..MemberRecord::default()
        };
        records::put(&store, store.member_id(), &master).await.unwrap();
        let (pki, tls_san) = (Arc::new(pki), vec!["cluster.example.org".to_owned()]);
        let source = Source { store, pki, settings, tls_san, config: None, clock };
        let mut bytes = Vec::<u8>::new();
        source.take(false).await.unwrap().write(&mut bytes, None).unwrap();
        tasks.shutdown().await;
        bytes
    }

    /// Removes the store export from a snapshot. A restore detects that only when it builds the store.
    fn snapshot_without_store(complete: &[u8]) -> Vec<u8> {
        let mut reader = Reader::open(complete).unwrap();
        let mut writer = Writer::begin(Vec::new(), reader.header(), None).unwrap();
        while let Some(part) = reader.part().unwrap() {
            if !matches!(part, SnapshotPart::Store(_)) {
                writer.part(&part).unwrap();
            }
        }
        writer.part(&SnapshotPart::End).unwrap();
        writer.end().unwrap()
    }

    fn reader_from_bytes(bytes: Vec<u8>) -> Box<dyn Read + Send> {
        Box::new(std::io::Cursor::new(bytes))
    }

    #[tokio::test]
    async fn a_restore_is_atomic() {
        let complete = empty_cluster_snapshot().await;
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let read = |name: &str| std::fs::read_to_string(data.join(name)).ok();
        let old = ["member-id", "cluster-id", "cluster.json", "members.json"];
        for name in old {
            std::fs::write(data.join(name), "old").unwrap();
        }
        // An empty store directory, like the mount point of an unmounted disk.
        std::fs::create_dir(data.join(STORE)).unwrap();
        let rejected = restore(
            reader_from_bytes(snapshot_without_store(&complete)),
            None,
            data,
            false,
            |_| Ok(()),
        )
        .unwrap_err();
        assert!(rejected.to_string().contains("snapshot is incomplete"), "{rejected}");
        assert!(old.into_iter().all(|name| read(name).as_deref() == Some("old")));
        assert_eq!(
            std::fs::read_dir(data).unwrap().count(),
            old.len(),
            "the failed restore left files behind"
        );

        restore(reader_from_bytes(complete.clone()), None, data, false, |_| Ok(())).unwrap();
        let new = old.map(read);
        assert!(new[..3].iter().all(|text| text.as_deref().is_some_and(|text| text != "old")));
        assert_eq!(new[3], None);
        let former = read("former-cluster-ids").unwrap();
        assert!(former.lines().any(|id| id == "old"), "{former}");
        assert!(data.join("pki/ca.key").exists() && data.join(STORE).exists());
        assert_eq!(
            restored_master_names(data).unwrap(),
            ["192.0.2.1", "cluster.example.org", "m1"]
        );
        let again =
            restore(reader_from_bytes(complete), None, data, false, |_| Ok(())).unwrap_err();
        assert!(again.to_string().contains("already contains a cluster"), "{again}");
    }

    #[test]
    fn startup_completes_a_committed_restore_and_rejects_a_partial_one() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let (staging, committed) = (data.join(RESTORING), data.join(RESTORED));
        std::fs::create_dir_all(staging.join(STORE)).unwrap();
        assert!(finish_pending_restore(data).unwrap_err().to_string().contains("was interrupted"));
        std::fs::write(staging.join("cluster-id"), "new").unwrap();
        std::fs::rename(&staging, &committed).unwrap();
        finish_pending_restore(data).unwrap();
        assert!(data.join(STORE).exists() && !committed.exists());
        assert_eq!(std::fs::read_to_string(data.join("cluster-id")).unwrap(), "new");
        // The operator abandoned a restore and went back to the old store.
        std::fs::create_dir(&staging).unwrap();
        finish_pending_restore(data).unwrap();
        assert!(!staging.exists());
        std::fs::create_dir_all(committed.join(STORE)).unwrap();
        assert!(finish_pending_restore(data).unwrap_err().to_string().contains("pending restore"));
    }
}
