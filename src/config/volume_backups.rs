//! The flags for volume backups.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use clap::Args;

use super::Error;
use super::checks::refuse;
use crate::recovery::snapshots::s3::Bucket;
use crate::recovery::volumes::{BackupSchedule, BackupSettings, RepositoryAccess, Retention};
use crate::stdx::encoding::text;
use crate::volume_worker::creation::Directory;
use crate::volume_worker::job::Location;

const DEFAULT_SCHEDULE: &str = "15m";
const DEFAULT_VERIFY_SCHEDULE: &str = "24h";

/// The flags of `clusterd server` for the backups of local-path volumes.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct VolumeBackupOptions {
    /// Back up local-path volumes to this restic repository: a directory that all hosts share, or
    /// s3://BUCKET/PREFIX with the parameters of --snapshot-dir. Set it on every master
    #[arg(long, value_name = "DIR|URL")]
    pub volume_backup_repository: Option<String>,
    /// File with the repository's password [default: generated; see `clusterd ctl volume password`]
    #[arg(long, value_name = "FILE")]
    pub volume_backup_password_file: Option<PathBuf>,
    /// When to back up each volume: an interval, a cron expression in UTC, or off [default: 15m]
    #[arg(long, value_name = "CRON|TIME")]
    pub volume_backup_schedule: Option<BackupSchedule>,
    /// How many backups of each volume to keep; deleted-days=N also expires those of deleted PVCs [default:
    /// last=8,hourly=24,daily=7,weekly=4,monthly=6,manual=30]
    #[arg(long, value_name = "RULES")]
    pub volume_backup_retention: Option<Retention>,
    /// When to check the repository and read a seventh of its data, or off [default: 24h]
    #[arg(long, value_name = "CRON|TIME")]
    pub volume_backup_verify_schedule: Option<BackupSchedule>,
}

impl VolumeBackupOptions {
    /// Checks the flags and the files that they name, without contacting the repository.
    pub(super) fn validate(&self, data_dir: &Path) -> Result<(), Error> {
        let Some(repository) = &self.volume_backup_repository else {
            let has_others = self.volume_backup_password_file.is_some()
                || self.volume_backup_schedule.is_some()
                || self.volume_backup_retention.is_some()
                || self.volume_backup_verify_schedule.is_some();
            return match has_others {
                true => refuse("the --volume-backup flags need --volume-backup-repository"),
                false => Ok(()),
            };
        };

        if Path::new(repository).starts_with(data_dir) {
            return refuse(format!(
                "--volume-backup-repository {repository} is in the data directory, and would be lost with \
                 it: choose another disk, or S3"
            ));
        }

        let access = read_access(repository, self.volume_backup_password_file.as_deref());
        access.map(drop).map_err(|error| Error::Value(format!("{error:#}")))
    }

    pub(crate) fn settings(&self) -> anyhow::Result<Option<BackupSettings>> {
        let flags = self.clone();
        let Some(repository) = flags.volume_backup_repository else { return Ok(None) };
        let password_file = flags.volume_backup_password_file;

        Ok(Some(BackupSettings {
            access: Arc::new(move || read_access(&repository, password_file.as_deref())),
            schedule: flags.volume_backup_schedule.unwrap_or(DEFAULT_SCHEDULE.parse()?),
            verify_schedule: flags
                .volume_backup_verify_schedule
                .unwrap_or(DEFAULT_VERIFY_SCHEDULE.parse()?),
            retention: flags.volume_backup_retention.unwrap_or_default(),
        }))
    }
}

/// Reads the files that a repository's settings name.
pub(crate) fn read_access(
    repository: &str,
    password_file: Option<&Path>,
) -> anyhow::Result<RepositoryAccess> {
    let mut access = read_location(repository).context("--volume-backup-repository")?;

    let password = password_file.map(read_password).transpose();
    access.password = password.context("--volume-backup-password-file")?;
    Ok(access)
}

fn read_location(repository: &str) -> anyhow::Result<RepositoryAccess> {
    if repository.starts_with("s3:") {
        let bucket = Bucket::parse(repository)?;
        let location = Location::S3(bucket.for_volumes()?);
        return Ok(RepositoryAccess { location, files: Box::new(bucket), password: None });
    }

    // A relative path would differ between hosts, and restic's other back ends look like one.
    ensure!(repository.starts_with('/'), "must be an absolute path or s3://BUCKET/PREFIX");
    Ok(RepositoryAccess {
        location: Location::Directory(repository.into()),
        files: Box::new(Directory(repository.into())),
        password: None,
    })
}

/// Reads the file as restic does, so that `restic --password-file` opens the repository with it.
fn read_password(file: &Path) -> anyhow::Result<String> {
    let text = text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    ensure!(!text.trim().is_empty(), "{} is empty", file.display());

    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_that_cannot_work_is_refused() {
        for (repository, expected) in [
            (None, "need --volume-backup-repository"),
            (Some("/data/backups"), "is in the data directory"),
            (Some("sftp:nas:/backups"), "must be an absolute path"),
            (Some("/backups"), "cannot read /nonexistent"),
        ] {
            let options = VolumeBackupOptions {
                volume_backup_repository: repository.map(str::to_owned),
                volume_backup_password_file: Some("/nonexistent".into()),
                ..Default::default()
            };

            let error = options.validate(Path::new("/data")).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_password_file_may_come_from_windows() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}two words \r\n").unwrap();
        assert_eq!(read_password(file.path()).unwrap(), "two words");
    }
}
