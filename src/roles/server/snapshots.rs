//! Decides on the snapshot schedule of a master from its flags.
//!
//! Without `--snapshot-schedule` there is a default one. Nobody asked for its snapshots, so it has a size
//! limit, never keeps the server from starting, and leaves no Secret in clear text on the disk.

use std::time::Duration;

use anyhow::Context as _;
use clap::Args;

use crate::backup::format::read_passphrase_file;
use crate::backup::storage::Storage;
use crate::backup::{self, ScheduleConfig, passphrase};
use crate::config::Server;
use crate::monitoring::options::parse_size;

const DEFAULT_SCHEDULE: &str = "12h";
const DEFAULT_MAX_BYTES: u64 = 1 << 30;
/// How long a master leads before the default schedule begins. The start is left to work that users wait
/// for, and a master in a restart loop writes no snapshots.
const DEFAULT_START_DELAY: Duration = Duration::from_secs(60);

/// The snapshot flags that `config::Server` does not have.
#[derive(Args, Clone, Debug)]
pub struct SnapshotOptions {
    /// Total size of the automatic snapshots to keep; the newest is always kept [default: 1Gi, or no limit
    /// with --snapshot-schedule]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    snapshot_max_size: Option<u64>,
    /// Whether `--snapshot-schedule` is `off`. `config::Server` has no schedule then, as without the flag.
    #[arg(skip)]
    pub is_off: bool,
}

impl SnapshotOptions {
    /// Returns the schedule that is in effect, written as a value of `--snapshot-schedule`.
    pub(super) fn schedule(&self, server: &Server) -> Option<String> {
        let schedule = server.snapshot_schedule.as_deref().unwrap_or(DEFAULT_SCHEDULE);
        (!self.is_off).then(|| schedule.to_owned())
    }

    /// Builds the schedule, unless it is off. Invalid values fail before startup.
    pub(super) fn schedule_config(
        &self,
        server: &Server,
    ) -> anyhow::Result<Option<ScheduleConfig>> {
        let effective = Server { snapshot_schedule: self.schedule(server), ..server.clone() };
        let Some(schedule) = effective.parsed_snapshot_schedule()? else { return Ok(None) };

        let location = backup::snapshot_location(server.snapshot_dir.clone(), &server.data_dir);
        let mut config = ScheduleConfig {
            schedule,
            start_delay: Duration::ZERO,
            keep: server.snapshot_retention,
            max_bytes: self.snapshot_max_size,
            storage: Storage::parse(&location).context("--snapshot-dir")?,
            location,
            passphrase_file: server.snapshot_passphrase_file.clone(),
            generates_passphrase: false,
        };

        if server.snapshot_schedule.is_some() {
            read_passphrase_file(config.passphrase_file.as_deref())
                .context("--snapshot-passphrase-file")?;
        } else {
            config.start_delay = DEFAULT_START_DELAY;
            config.max_bytes.get_or_insert(DEFAULT_MAX_BYTES);

            if let (Storage::Directory(dir), None) = (&config.storage, &config.passphrase_file) {
                config.passphrase_file = Some(passphrase::file_in(dir));
                config.generates_passphrase = true;
            }
        }

        Ok(Some(config))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_FLAGS: SnapshotOptions = SnapshotOptions { snapshot_max_size: None, is_off: false };

    #[test]
    fn the_default_schedule_is_bounded_and_never_stops_a_start() {
        let mut server = Server::defaults().unwrap();
        server.snapshot_passphrase_file = Some("/nonexistent/passphrase".into());

        let config = NO_FLAGS.schedule_config(&server).unwrap().unwrap();
        assert_eq!(config.max_bytes, Some(1 << 30));
        assert_eq!(config.start_delay, DEFAULT_START_DELAY);

        let off = SnapshotOptions { is_off: true, ..NO_FLAGS };
        assert!(off.schedule_config(&server).unwrap().is_none());
    }

    #[test]
    fn only_the_default_schedule_generates_a_passphrase() {
        let mut server = Server::defaults().unwrap();
        let config = NO_FLAGS.schedule_config(&server).unwrap().unwrap();
        assert!(config.generates_passphrase);
        assert_eq!(config.passphrase_file, Some(server.data_dir.join("snapshots/passphrase")));

        server.snapshot_schedule = Some("6h".to_owned());
        assert_eq!(NO_FLAGS.schedule_config(&server).unwrap().unwrap().passphrase_file, None);
    }

    #[test]
    fn a_given_schedule_starts_at_once_and_has_only_a_given_size_limit() {
        let mut server = Server::defaults().unwrap();
        server.snapshot_schedule = Some("6h".to_owned());

        let config = NO_FLAGS.schedule_config(&server).unwrap().unwrap();
        assert_eq!(config.max_bytes, None);
        assert_eq!(config.start_delay, Duration::ZERO);

        let limited = SnapshotOptions { snapshot_max_size: Some(5), ..NO_FLAGS };
        assert_eq!(limited.schedule_config(&server).unwrap().unwrap().max_bytes, Some(5));
    }
}
