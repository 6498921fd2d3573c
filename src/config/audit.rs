//! The flags of the audit log.

use std::path::PathBuf;

use clap::Args;

use super::Error;
use crate::api::audit::{AuditPolicy, LogFile, Rotation};
use crate::stdx::text;

/// The flags of the audit log, with kube-apiserver's names and defaults.
#[derive(Args, Clone, Debug)]
pub(crate) struct AuditOptions {
    /// File with the audit.k8s.io/v1 Policy that selects the requests to log
    #[arg(long, value_name = "FILE", requires = "audit_log_path", help_heading = HEADING)]
    audit_policy_file: Option<PathBuf>,
    /// File to write the audit log to, or - for standard output
    #[arg(long, value_name = "FILE", requires = "audit_policy_file", help_heading = HEADING)]
    audit_log_path: Option<PathBuf>,
    /// Maximum number of days to retain rotated audit log files; 0 for no limit
    #[arg(long, value_name = "DAYS", default_value_t = 366)]
    #[arg(requires = "audit_log_path", help_heading = HEADING)]
    audit_log_maxage: u32,
    /// Number of rotated audit logs to keep; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 100)]
    #[arg(requires = "audit_log_path", help_heading = HEADING)]
    audit_log_maxbackup: usize,
    /// Maximum size of the audit log file in MiB before it is rotated; 0 disables rotation
    #[arg(long, value_name = "MB", default_value_t = 100)]
    #[arg(requires = "audit_log_path", help_heading = HEADING)]
    audit_log_maxsize: u32,
}

const HEADING: &str = "Audit log";

impl AuditOptions {
    /// Reads the policy and opens the log file, if the audit log is enabled.
    pub(crate) fn open(&self) -> Result<Option<(AuditPolicy, LogFile)>, Error> {
        let (Some(policy_path), Some(log_path)) = (&self.audit_policy_file, &self.audit_log_path)
        else {
            return Ok(None);
        };

        let invalid_policy = |error: &dyn std::fmt::Display| {
            Error::Value(format!("--audit-policy-file {}: {error}", policy_path.display()))
        };
        let policy = text::read(policy_path).map_err(|error| invalid_policy(&error))?;
        let policy = AuditPolicy::parse(&policy).map_err(|error| invalid_policy(&error))?;

        let rotation = Rotation {
            bytes_max: u64::from(self.audit_log_maxsize) * 1024 * 1024,
            backups_max: self.audit_log_maxbackup,
            age_days_max: self.audit_log_maxage,
        };
        let file = LogFile::open(log_path, rotation).map_err(|error| {
            Error::Value(format!("--audit-log-path {}: {error}", log_path.display()))
        })?;
        Ok(Some((policy, file)))
    }
}
