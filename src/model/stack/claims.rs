//! The PVCs that a stack's pod uses although its spec does not name them.
//!
//! Only the node knows the `VOLUME`s of an image and what is at a bound path, and the spec of a running pod
//! cannot change. So the node creates these PVCs, and lists them in the pod's annotation [`IMPLIED_CLAIMS`].
//! They are local-path volumes, and are guarded, backed up and restored like any other.
//!
//! | name | holds |
//! |---|---|
//! | `anonymous.SERVICE` | the anonymous volumes and the image's `VOLUME`s of one pod, each in a directory |
//! | `host-path.NAME-HASH` | nothing: it stands for a bound directory or file, which stays where it is |
//!
//! Further replicas, and the same path on further nodes, get the suffixes `.2`, `.3` and so on. No volume of
//! a Compose file has a dot in the name of its PVC.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Volume};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use sha2::{Digest as _, Sha256};

use super::one_off::RUN_BY;
use crate::model::volume_operations::BACKUP_SCHEDULE;
use crate::object::annotations::{IMPLIED_CLAIMS, SERVICE_LABEL, STACK_LABEL};
pub(crate) use crate::object::stack::is_implied_claim as is_implied;
use crate::object::stack::{ANONYMOUS_PREFIX, HOST_PATH_PREFIX};
use crate::reconcile::Object;
use crate::stdx::ids;

/// The PVC annotation with the volume's name in the Compose file.
pub(crate) const VOLUME_NAME: &str = "stack.clusterd.io/volume";
/// The pod annotation that lists the NFS volumes whose lack of backups the Compose file accepts.
pub(crate) const OPTED_OUT_EXPORTS: &str = "stack.clusterd.io/opted-out-exports";
/// Tells the owner of an NFS volume how to accept that.
pub(crate) const HOW_TO_OPT_OUT: &str = "back it up on its server, and give its service `x-clusterd: {backup: {PATH-IN-CONTAINER: false}}`";
/// The PVC annotation with the path that it stands for. The volume's own attribute decides.
pub(crate) const HOST_PATH: &str = "stack.clusterd.io/host-path";
/// The PVC annotation with the choice in the Compose file, `true` or `false`, about its backups.
pub(crate) const BACKUP_CHOICE: &str = "stack.clusterd.io/backup";
/// The PVC annotation with the bytes that its data had at one time. Removing it has them measured again.
pub(crate) const SIZE: &str = "volume.clusterd.io/bytes";
/// The PVC annotation with the size of a bound directory that was too large for a backup without a choice.
pub(crate) const LARGE_DIRECTORY: &str = "volume.clusterd.io/large-directory";
/// The PVC annotation with a mount point in its bound directory, whose files are in no backup.
pub(crate) const MOUNTED_INSIDE: &str = "volume.clusterd.io/mounted-inside";
/// The size above which the first backup of a bound directory waits for a choice.
pub(crate) const UNASKED_BYTES_MAX: u64 = 10 << 30;
/// The reason of the condition `BackedUp` until that choice is made.
pub(crate) const AWAITING_CHOICE: &str = "AwaitingBackupChoice";

const ESCAPED: &AsciiSet = &CONTROLS.add(b'/').add(b'%');

pub(crate) fn is_anonymous(claim: &str) -> bool {
    claim.starts_with(ANONYMOUS_PREFIX)
}

pub(crate) fn is_host_path(claim: &str) -> bool {
    claim.starts_with(HOST_PATH_PREFIX)
}

/// Returns a part of a name, which has no dots and is the same only for the same `identity`.
fn name_part(readable: &str, identity: &str) -> String {
    let plain = readable.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    if plain == identity {
        return plain;
    }

    let hash = ids::hex(&Sha256::digest(identity)[..3]);
    format!("{plain:.40}-{hash}").trim_start_matches('-').to_owned()
}

/// Returns the name of the first PVC for the anonymous volumes of the service with this label.
pub(crate) fn anonymous_name(service: &str) -> String {
    format!("{ANONYMOUS_PREFIX}{}", name_part(service, service))
}

/// Like [`anonymous_name`], for the service of a pod. Returns `None` for a pod outside stacks, and for the
/// pod of `stack run`, whose anonymous volumes end with it.
pub(crate) fn anonymous_name_of(pod: &Pod) -> Option<String> {
    if pod.label(STACK_LABEL).is_none() || pod.label(RUN_BY).is_some() {
        return None;
    }
    Some(anonymous_name(pod.label(SERVICE_LABEL)?))
}

/// Whether a volume of a pod's spec stands for an anonymous volume of a Compose file.
pub(crate) fn stands_for_anonymous(pod: &Pod, volume: &Volume) -> bool {
    let is_on_disk = volume.empty_dir.as_ref().is_some_and(|source| source.medium.is_none());
    is_on_disk && volume.name.starts_with("mount-") && anonymous_name_of(pod).is_some()
}

/// Returns the name of the first PVC that stands for a path in a stack.
pub(crate) fn host_path_name(stack: &str, path: &Path) -> String {
    let path = PathBuf::from_iter(path.components());
    let last = path.file_name().unwrap_or_default().to_string_lossy();
    format!("{HOST_PATH_PREFIX}{}", name_part(&last, &format!("{stack}:{}", path.display())))
}

/// Returns the name of the first PVC for the same service or path. Any other name stays as it is.
pub(crate) fn first_name(claim: &str) -> &str {
    let second_dot = claim.match_indices('.').nth(1).filter(|_| is_implied(claim));
    second_dot.map_or(claim, |(index, _)| &claim[..index])
}

/// Returns the name of the PVC with this number, which is counted from 1.
pub(crate) fn numbered(first: &str, number: usize) -> String {
    if number == 1 { first.to_owned() } else { format!("{first}.{number}") }
}

/// Returns the name of the directory that an anonymous volume has in its PVC.
pub(crate) fn directory_for(target: &Path) -> String {
    utf8_percent_encode(&target.to_string_lossy(), ESCAPED).to_string()
}

/// The inverse of [`directory_for`].
pub(crate) fn target_of(directory: &str) -> PathBuf {
    percent_decode_str(directory).decode_utf8_lossy().into_owned().into()
}

pub(crate) fn of_pod(pod: &Pod) -> impl Iterator<Item = &str> {
    pod.annotation(IMPLIED_CLAIMS).unwrap_or("").split(',').filter(|name| is_implied(name))
}

/// Returns the path that a PVC stands for, if it is of that kind.
pub(crate) fn host_path_of(claim: &PersistentVolumeClaim) -> Option<&Path> {
    claim.annotation(HOST_PATH).filter(|_| is_host_path(claim.name())).map(Path::new)
}

/// Whether a bound directory is not backed up, because it is large and its owner has not decided.
pub(crate) fn awaits_choice(claim: &PersistentVolumeClaim) -> bool {
    claim.annotation(LARGE_DIRECTORY).is_some() && !has_choice(claim)
}

pub(crate) fn has_choice(claim: &PersistentVolumeClaim) -> bool {
    claim.annotation(BACKUP_CHOICE).or(claim.annotation(BACKUP_SCHEDULE)).is_some()
}

/// Says which part of a bound directory its backups lack, and what to do.
pub(crate) fn uncovered_part(claim: &PersistentVolumeClaim) -> Option<String> {
    let point = claim.annotation(MOUNTED_INSIDE)?;
    Some(format!(
        "{point} is another file system, and is in no backup: bind it separately, and deploy"
    ))
}

/// Tells the owner of a large directory how to decide.
pub(crate) const HOW_TO_CHOOSE: &str =
    "give its service `x-clusterd: {backup: {PATH-IN-CONTAINER: true}}`, or false, and deploy";

/// Says what a PVC of a stack holds, in the words of its Compose file.
pub(crate) fn describe(claim: &PersistentVolumeClaim) -> String {
    describe_parts(claim.name(), host_path_of(claim))
}

/// Like [`describe`], for a PVC that need not exist.
pub(crate) fn describe_parts(name: &str, path: Option<&Path>) -> String {
    match (path, name.strip_prefix(ANONYMOUS_PREFIX)) {
        (Some(path), _) => path.display().to_string(),
        (None, Some(service)) => format!("anonymous volumes of {service}"),
        (None, None) => format!("volume {name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_valid_and_tell_similar_services_and_paths_apart() {
        assert_eq!(anonymous_name("db"), "anonymous.db");
        assert_ne!(anonymous_name("my_db"), anonymous_name("my-db"));
        assert_eq!(first_name(&numbered(&anonymous_name("a.2"), 3)), anonymous_name("a.2"));
        assert_eq!(first_name("my.own.claim"), "my.own.claim");

        let name = |path: &str| host_path_name("shop", Path::new(path));
        assert_eq!(name("/srv/data/"), name("/srv/./data"));
        assert_ne!(name("/srv/data"), name("/mnt/data"));
        assert!(name("/srv/.Über").starts_with("host-path.ber-"));
    }

    #[test]
    fn a_target_is_found_again_from_its_directory() {
        let target = Path::new("/var/100%2F/ü");
        assert!(!directory_for(target).contains('/'));
        assert_eq!(target_of(&directory_for(target)), target);
    }
}
