//! The failures of repository jobs, and how they are told from restic's messages.

use std::io;
use std::time::Duration;

use crate::volume_worker::job::{DAMAGE_FOUND, UNREACHABLE};
use crate::volume_worker::limits;

const INSTALL: &str = "install restic 0.14 or later on every master and node, for example with \
                       `apt install restic` or `dnf install restic`";

pub(super) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the program restic is not on clusterd's PATH; {INSTALL}")]
    NotInstalled,
    #[error("the program restic is too old ({0}); {INSTALL}")]
    TooOld(String),
    #[error("the backup repository on S3 needs an access key and a secret key")]
    NoCredentials,
    #[error("{cause} (restic: {message})")]
    Restic { cause: Cause, message: String },
    #[error("restic ran out of memory; {}", limits::memory_advice())]
    OutOfMemory,
    #[error("restic made no progress for {0:?}; check that the backup repository is reachable")]
    Stalled(Duration),
    #[error("restic was ended, because the rest of its work is not needed")]
    Enough,
    #[error("cannot understand restic's output: {0}")]
    Output(#[from] serde_json::Error),
    #[error("the repository has no complete backup {0:?}; retention may have removed it")]
    NoSuchBackup(String),
    #[error("{DAMAGE_FOUND}, because the snapshot of backup {0:?} is missing or cannot be read")]
    NewestBackupLost(String),
    #[error("the new snapshot is not in the repository; check that nothing else removes snapshots")]
    SnapshotLost,
    #[error("restic could not read {0:?} as it was at the time of the backup; try again")]
    NotRead(String),
    #[error("restic could not read the new snapshot back; try again, and check the repository")]
    NotCompared,
    #[error("the new backup cannot be read back, so it does not count: {0}")]
    NotReadBack(Box<Error>),
    #[error(
        "the backup has lost a part of its files, so nothing was replaced; restore another backup, or pass \
         --allow-damaged to get what is left"
    )]
    Incomplete,
    #[error(
        "the sparse files of PVC {claim:?} have {} GiB of holes, which restic would have to read, and \
         the limit for its amount of data is {} GiB; shrink those files, or turn its backups off",
        .bytes >> 30, .limit >> 30
    )]
    TooSparse { claim: String, bytes: u64, limit: u64 },
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    pub(super) fn is(&self, expected: Cause) -> bool {
        matches!(self, Self::Restic { cause, .. } if *cause == expected)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Cause {
    #[error(
        "the password does not open the backup repository; give the one that created it with \
         --volume-backup-password-file"
    )]
    WrongPassword,

    #[error(
        "the backup repository does not exist; check --volume-backup-repository, and that a \
         directory is mounted on every master and node"
    )]
    Missing,

    #[error("{UNREACHABLE}; check its address, its certificate and the network")]
    Unreachable,

    #[error("{UNREACHABLE}; its server fails requests, and may be busy or over a limit")]
    NotServed,

    #[error("access was denied; check the backup repository's credentials and permissions")]
    Denied,

    #[error(
        "the backup repository or this host's disk is full; free some space, or keep fewer backups"
    )]
    Full,

    #[error("the restored files do not fit; free some space on the node, or use a larger PVC")]
    TargetFull,

    #[error(
        "the backup repository is locked; try again later, since the lock of an interrupted backup \
         expires in 10 minutes, and that of another program in 30"
    )]
    Locked,

    #[error(
        "{DAMAGE_FOUND}; `restic check --read-data` shows what is affected and how to repair it"
    )]
    Damaged,

    #[error("other jobs kept removing files from the backup repository; try again")]
    Overtaken,

    #[error("some files of the volume cannot be read")]
    UnreadFiles,

    #[error("the work on the backup repository failed")]
    Other,
}

/// Only restic 0.17 and later tell some of these apart by exit code. The first match counts, because a lost
/// connection, for example, also makes a check report errors.
const SIGNS: &[(Cause, &[&str])] = &[
    (Cause::Full, &["no space left", "quota exceeded", "minimum free", "insufficient storage"]),
    (Cause::Unreachable, &["dial tcp", "read tcp", "write tcp", "x509:", "tls:", "http: server"]),
    (
        Cause::Denied,
        &["access denied", "access key", "signature we", "permission denied", "read-only file"],
    ),
    (Cause::WrongPassword, &["wrong password"]),
    (Cause::Locked, &["already locked"]),
    (
        Cause::Damaged,
        &["contains errors", "verification failed", "invalid data returned", "not found in"],
    ),
];

/// A backup removes its lock and its provisional snapshot, which another job may just have listed.
const SHORT_LIVED_SIGNS: &[&str] = &["load(<lock/", "load(<snapshot/", "failed to load snapshot"];

/// What restic says between a request that has failed and the reason.
pub(super) const RETRY_SIGN: &str = " returned error, retrying after ";
/// The reasons for a failed request that lie in the stored file: it is gone, too short or unreadable.
const FILE_SIGNS: &[&str] =
    &["does not exist", "no such file", "eof", "range", "too short", "input/output error"];

/// Whether a line reports a request that has failed for a reason which says nothing about the stored files.
fn is_failure_of_server(line: &str) -> bool {
    let of_load = || line.starts_with("load(<").then(|| line.split_once(") failed: ")).flatten();
    let Some((_, reason)) = line.split_once(RETRY_SIGN).or_else(of_load) else { return false };

    let of_damage = SIGNS.iter().filter(|(cause, _)| *cause == Cause::Damaged);
    let mut signs = of_damage.flat_map(|(_, signs)| *signs).chain(FILE_SIGNS);
    !signs.any(|sign| reason.contains(sign))
}

impl Cause {
    pub(super) fn of(message: &str) -> Self {
        let message = message.to_ascii_lowercase();
        let is_absent = message.contains("does not exist") || message.contains("no such file");
        let is_short_lived = SHORT_LIVED_SIGNS.iter().any(|sign| message.contains(sign));
        let known = SIGNS.iter().find(|(_, signs)| signs.iter().any(|sign| message.contains(sign)));

        match known {
            _ if is_absent && is_short_lived => Self::Overtaken,
            // Providers have countless messages, and a check calls each file that it cannot get an error.
            None | Some((Self::Damaged, _)) if message.lines().any(is_failure_of_server) => {
                Self::NotServed
            }
            Some(&(cause, _)) => cause,
            None if is_absent && message.contains("unable to open config file") => Self::Missing,
            None if is_absent && message.contains("load(<data/") => Self::Damaged,
            None => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_the_server_refuses_is_no_damage() {
        for (reason, expected) in [
            ("Please reduce your request rate.", Cause::NotServed),
            (
                "Cannot download file, download bandwidth or transaction cap exceeded.",
                Cause::NotServed,
            ),
            ("502 Bad Gateway", Cause::NotServed),
            ("The specified key does not exist.", Cause::Damaged),
            ("ReadFull: unexpected EOF", Cause::Damaged),
            ("ciphertext verification failed", Cause::Damaged),
        ] {
            for words in [" returned error, retrying after 1s", " failed"] {
                let request = format!("Load(<data/1f>, 90, 0){words}: {reason}");
                let output = format!("{request}\nFatal: repository contains errors");
                assert_eq!(Cause::of(&output), expected, "{request}");
            }
        }
    }
}
