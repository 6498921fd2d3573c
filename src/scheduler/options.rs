//! The scheduler's flags.

use std::path::PathBuf;

use clap::Args;

use super::config::{ConfigError, SchedulerConfig};

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct SchedulerOptions {
    /// KubeSchedulerConfiguration with the scheduler's profiles and extenders; give every master the same
    #[arg(long, value_name = "FILE")]
    pub scheduler_config: Option<PathBuf>,
}

impl SchedulerOptions {
    /// Reads the configuration, with blocking I/O.
    pub(crate) fn load(&self) -> Result<SchedulerConfig, ConfigError> {
        match &self.scheduler_config {
            Some(path) => SchedulerConfig::read(path),
            None => Ok(SchedulerConfig::default()),
        }
    }
}
