//! Reads, writes and uses the file of a recovery kit. Nothing here needs a running cluster or a host's
//! settings.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use crate::api::storage;
use crate::config::cluster_settings::backups::kit::Kit;
use crate::config::cluster_settings::backups::settings::FlagValues;
use crate::model::shared_images::catalog;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::recovery::snapshots::namespace;
use crate::recovery::snapshots::storage::{Name, OpenedSnapshot, Storage};
use crate::recovery::volumes::list_backups;
use crate::stdx::encoding::text;
use crate::stdx::os::files::{self, memory_file};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::store::View;

/// In the place of a file, this means standard input or output.
pub(super) const STANDARD_STREAM: &str = "-";
/// The size limit of a kit's file. It is far more than a kit with two whole CA bundles needs.
const BYTES_MAX: u64 = 4 << 20;

pub(super) fn read(path: &Path) -> anyhow::Result<Kit> {
    let parse = || {
        let input: Box<dyn Read> = match path == Path::new(STANDARD_STREAM) {
            true => Box::new(io::stdin()),
            false => Box::new(File::open(path)?),
        };
        Kit::parse(&text::read_utf8_or_utf16(input.take(BYTES_MAX))?)
    };
    parse().with_context(|| format!("cannot read the recovery kit {}", path.display()))
}

/// Fails if writing `kit` to `path` would destroy another file, or a password that `kit` lacks.
pub(super) fn check_replaceable(path: &Path, kit: &Kit) -> anyhow::Result<()> {
    if path == Path::new(STANDARD_STREAM) || !path.exists() {
        return Ok(());
    }

    let kept = kit.backups.passwords();
    let is_redundant = path.is_file()
        && read(path).is_ok_and(|old| {
            old.backups
                .passwords()
                .iter()
                .all(|password| password.is_none() || kept.contains(password))
        });
    ensure!(
        is_redundant,
        "{} exists, and is no kit with this cluster's passwords: choose another file with --file",
        path.display()
    );
    Ok(())
}

pub(super) fn write(path: &Path, kit: &Kit) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(kit)? + "\n";
    if path == Path::new(STANDARD_STREAM) {
        return Ok(io::Write::write_all(&mut io::stdout(), text.as_bytes())?);
    }

    check_replaceable(path, kit)?;
    files::replace(path, text.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the flags for a kit's cluster snapshots. Their files are only in this process's memory.
pub(super) fn snapshot_flags(kit: &Kit) -> anyhow::Result<FlagValues> {
    let snapshots = kit.backups.snapshots.as_ref().context(
        "the kit names no place with cluster snapshots, because its cluster kept those on its masters",
    )?;
    Ok(snapshots.to_flags("snapshots", &memory_file)?)
}

/// Returns the snapshots of the kit's cluster, in the order of their revisions. There is at least one.
pub(super) async fn own_snapshots(kit: &Kit, storage: &Storage) -> anyhow::Result<Vec<Name>> {
    let names = storage.list().await?.into_iter().map(|(name, _)| name);
    let own: Vec<_> = names.filter(|name| name.belongs_to_cluster(&kit.cluster)).collect();
    ensure!(!own.is_empty(), "{storage} has no snapshot of the kit's cluster");
    Ok(own)
}

/// Returns the last of a cluster's snapshots, unless revisions and times disagree about which that is.
pub(super) fn undisputed_last(names: &[Name]) -> anyhow::Result<&Name> {
    let last = names.last().context("there is no snapshot")?;
    match names.iter().max_by_key(|name| name.taken_at) {
        Some(latest) if latest.revision < last.revision => bail!(
            "the cluster's master or its clock was once set back, so name the snapshot to restore: {last} has the \
             most changes, and {latest} has the latest time"
        ),
        _ => Ok(last),
    }
}

/// Decrypts and verifies a whole snapshot, and returns its objects.
pub(super) async fn load(snapshot: OpenedSnapshot, flags: &FlagValues) -> anyhow::Result<View> {
    let passphrase_file = flags.password_path().map(PathBuf::from);
    spawn_blocking(move || namespace::load(snapshot.reader, passphrase_file.as_deref())).await?
}

/// Returns the images that were pushed to a cluster, as arguments of `ctl image push`.
pub(super) fn pushed_images(objects: &View) -> anyhow::Result<Vec<String>> {
    let key = storage::key("configmaps", "", SYSTEM_NAMESPACE, catalog::NAME);
    let Some(entry) = objects.get(&key) else { return Ok(Vec::new()) };
    let images = catalog::listed_in(&serde_json::from_slice(&entry.value)?)?;

    let current = images.iter().filter(|image| !image.is_earlier());
    let arguments = current.map(|image| match image.namespace.as_str() {
        "" => format!("{} --all-namespaces", image.name),
        namespace => format!("{} -n {namespace}", image.name),
    });
    Ok(arguments.collect())
}

/// Whether the kit's snapshots are in a bucket from which a deletion removes them for good.
pub(super) async fn lacks_versioning(kit: &Kit) -> anyhow::Result<bool> {
    let flags = snapshot_flags(kit)?;
    let storage = flags.storage()?;
    let Storage::Bucket(bucket) = &storage else { return Ok(false) };

    let name = own_snapshots(kit, &storage).await?.pop().context("there is no snapshot")?;
    Ok(!bucket.is_versioned(&name.to_string()).await?)
}

/// Opens the newest cluster snapshot and the volume backups with nothing but the kit. Returns a line about
/// each.
pub(super) async fn open_backups(kit: &Kit) -> anyhow::Result<String> {
    let mut report = String::new();

    if kit.backups.snapshots.is_some() {
        let flags = snapshot_flags(kit)?;
        let storage = flags.storage()?;
        let name = own_snapshots(kit, &storage).await?.pop().context("there is no snapshot")?;

        load(storage.open(&name).await?, &flags)
            .await
            .with_context(|| format!("the kit does not open {name}"))?;
        report += &format!("The kit opens the cluster snapshot {name}.\n");
    } else {
        report += "The kit has no cluster snapshots, which stay on the masters: see `clusterd backup enable`.\n";
    }

    if let Some(volumes) = &kit.backups.volumes {
        let repository = volumes.to_flags("volumes", &memory_file)?.repository()?;
        let backups =
            list_backups(repository).await.context("the kit does not open the volume backups")?;
        report += &format!("The kit opens the volume backups ({} so far).\n", backups.len());
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_rollback_a_person_chooses_the_snapshot() {
        let name = |revision, second| {
            Name::new("c", jiff::Timestamp::from_second(second).unwrap(), revision)
        };

        assert_eq!(undisputed_last(&[name(1, 10), name(2, 10)]).unwrap().revision, 2);
        assert!(undisputed_last(&[name(1, 10), name(2, 30), name(3, 20)]).is_err());
    }
}
