//! Keeps snapshots from leaving the data directory without a passphrase that the user has.
//!
//! The user has the passphrase if `snapshot-passphrase-file` is set, by hand or by `clusterd backup enable`.
//! Without that setting, there are three cases:
//!
//! - In the data directory, snapshots get a generated passphrase, which is stored beside them.
//! - Any other location is refused, and the snapshots are saved in the data directory instead.
//! - A schedule that an earlier release has run goes on as it did there. Its user relies on those
//!   snapshots, and could not read new ones after the loss of a host that alone had their passphrase.

use std::path::{Component, Path};

use super::ledger::EXPECTED_PREFIX;
use super::schedule::{LAST_SNAPSHOT_KEY, ScheduleConfig};
use super::storage::Storage;
use super::{DEFAULT_DIR, passphrase};
use crate::store::{KeyRange, Op, View};

/// The prefix of the store keys that name the locations whose snapshots have been protected. Removing the
/// passphrase from the configuration does not turn such a location into one of an earlier release.
const PROTECTED_PREFIX: &str = "snapshots/protected/";

/// Why the configured location needs a passphrase from the user.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MissingPassphrase {
    #[error(
        "no snapshot is saved in {0}, because you have no passphrase for it. They are saved in \
         the leader's data directory instead. Run `clusterd backup enable URL`, or set \
         snapshot-passphrase-file on every master and keep a copy of that file elsewhere"
    )]
    Refused(String),
    #[error(
        "whoever can read {0} can read every Secret and the cluster's keys. To encrypt new \
         snapshots, run `clusterd backup enable URL`, or set snapshot-passphrase-file on every \
         master and keep a copy of that file elsewhere. Then delete the earlier snapshots"
    )]
    Exposed(String),
}

/// Returns whether `storage` is in the directory `data`, by its path alone.
pub(crate) fn is_in_data_dir(storage: &Storage, data: &Path) -> bool {
    let Storage::Directory(dir) = storage else { return false };
    let (Ok(dir), Ok(data)) = (std::path::absolute(dir), std::path::absolute(data)) else {
        return false;
    };

    let Ok(rest) = dir.strip_prefix(data) else { return false };
    !rest.components().any(|part| part == Component::ParentDir)
}

impl ScheduleConfig {
    /// Returns the schedule that is carried out in the place of this configured one. `records` is the
    /// store's internal keyspace.
    pub(crate) fn in_effect(&self, records: &View) -> (Self, Option<MissingPassphrase>) {
        let mut plan = self.clone();
        if self.is_protected() {
            return (plan, None);
        }
        if is_from_earlier_release(&self.location, records) {
            return (plan, Some(MissingPassphrase::Exposed(self.storage.to_string())));
        }

        let mut missing = None;
        let dir = match &self.storage {
            Storage::Directory(dir) if is_in_data_dir(&self.storage, &self.data_dir) => dir.clone(),
            refused => {
                missing = Some(MissingPassphrase::Refused(refused.to_string()));
                let dir = self.data_dir.join(DEFAULT_DIR);
                plan.location = dir.display().to_string();
                plan.max_bytes.get_or_insert(Self::DEFAULT_MAX_BYTES);
                dir
            }
        };

        plan.passphrase_file = Some(passphrase::file_in(&dir));
        plan.generates_passphrase = true;
        plan.storage = Storage::Directory(dir);
        (plan, missing)
    }

    /// Whether the snapshots are encrypted, and no passphrase leaves the data directory with them.
    fn is_protected(&self) -> bool {
        self.passphrase_file.is_some()
            && (!self.generates_passphrase || is_in_data_dir(&self.storage, &self.data_dir))
    }

    /// Returns the write which records that the location is protected, if it is.
    pub(super) fn protection_record(&self) -> Option<Op> {
        self.is_protected().then(|| Op::put(protected_key(&self.location), ""))
    }
}

fn protected_key(location: &str) -> String {
    format!("{PROTECTED_PREFIX}{}", place_of(location))
}

/// Whether the cluster has saved scheduled snapshots in `location`, and this release has never protected it.
fn is_from_earlier_release(location: &str, records: &View) -> bool {
    if records.get(protected_key(location).as_bytes()).is_some() {
        return false;
    }

    // Both kinds of record end with a space and the location.
    let ending = format!(" {}", place_of(location));
    let names_it = |record: &[u8]| place_of(&String::from_utf8_lossy(record)).ends_with(&ending);

    let expected = KeyRange::prefix(EXPECTED_PREFIX);
    let is_expected = records.range(&expected, None).any(|entry| names_it(&entry.key[..]));
    is_expected
        || records.get(LAST_SNAPSHOT_KEY.as_bytes()).is_some_and(|last| names_it(&last.value[..]))
}

/// Removes what can change while a location stays the same, such as the file with a bucket's credentials.
fn place_of(location: &str) -> String {
    let (path, query) = location.split_once('?').unwrap_or((location, ""));
    let endpoint = query.split('&').find(|parameter| parameter.starts_with("endpoint="));
    format!("{}?{}", path.trim_end_matches('/'), endpoint.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_below_the_data_directory_is_in_it() {
        let is_inside =
            |text: &str| is_in_data_dir(&Storage::parse(text).unwrap(), "/data".as_ref());

        assert!(is_inside("/data/snapshots"));
        assert!(!is_inside("/data2/snapshots"));
        assert!(!is_inside("/data/../share"));
        assert!(!is_inside("s3://data/snapshots"));
    }

    #[test]
    fn new_credentials_keep_a_place_and_another_server_does_not() {
        let place = place_of("s3://b/p?endpoint=https://one&credentials=/old");

        assert_eq!(place, place_of("s3://b/p/?credentials=/new&endpoint=https://one"));
        assert_ne!(place, place_of("s3://b/p?endpoint=https://two&credentials=/old"));
    }
}
