//! `clusterd certificate`: checks and rotates this machine's certificates, and replaces the CAs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde_json::json;

use super::host::{self, Role};
use super::output::{Output, align_columns};
use super::rotate_ca::{self, RotateCaOptions};
use crate::api::masters::files::STORE;
use crate::certificates::Identity;
use crate::certificates::expiry::{CertificateReport, Condition, ExpiryCheck};
use crate::certificates::keys::with_algorithm_label;
use crate::certificates::{read_secret, rotation};
use crate::client::kubeconfig::{self, Access};
use crate::cluster::membership::agent;
use crate::config::{self, LocalPaths};
use crate::object::{Value, time};
use crate::stdx::encoding::{format, text};
use crate::stdx::os::files;
use crate::store;

const DAY: Duration = Duration::from_secs(86_400);
/// Default of `--warn-days`. Certificates are renewed 121 days before expiry, so a healthy machine never
/// triggers the warning.
const WARNING_DAYS: u32 = 90;
const NOT_REVOKED: &str = "The old certificates are not revoked: each stays valid until it expires. \
    The certificate authorities are unchanged.\n\
    To revoke certificates, run `clusterd certificate rotate-ca` on a master.\n";

/// The arguments of `clusterd certificate`.
#[derive(Args, Debug)]
pub struct CertificateOptions {
    /// Data directory of the server or agent [default: from this host's configuration file, else
    /// /var/lib/clusterd]
    #[arg(long, global = true, value_name = "DIR", env = "CLUSTERD_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Path of the administrator's kubeconfig [default: the server's --write-kubeconfig]
    #[arg(long, global = true, value_name = "PATH")]
    write_kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    action: CertificateSubcommand,
}

#[derive(Debug, Subcommand)]
enum CertificateSubcommand {
    /// List the certificates and their expiry. Exits with 1 if one is invalid or expires soon
    Check {
        /// Fail if a certificate expires within this number of days
        #[arg(long, value_name = "DAYS", default_value_t = WARNING_DAYS)]
        warn_days: u32,
    },
    /// Replace the certificates of a stopped server or agent, with new keys. Does not revoke the old
    /// certificates or replace the certificate authorities
    Rotate {
        /// Agents only: URL of a master to request the new certificate from if no known master is
        /// reachable
        #[arg(long, value_name = "URL", value_delimiter = ',')]
        join: Vec<String>,
    },
    /// Replace the certificate authorities and the service account key of the running cluster, which
    /// revokes all certificates and tokens. Run it on a master; run it again to resume
    RotateCa(RotateCaOptions),
}

/// The server or agent on this machine.
struct Installation {
    role: Role,
    data_dir: PathBuf,
    kubeconfig: PathBuf,
}

/// Runs the subcommand and returns the exit code.
pub async fn run(options: CertificateOptions) -> anyhow::Result<i32> {
    let data_dir =
        options.data_dir.map_or_else(|| LocalPaths::find().map(|paths| paths.data_dir), Ok)?;
    let kubeconfig = options.write_kubeconfig.map_or_else(config::admin_kubeconfig_path, Ok)?;

    let dir = data_dir.display();
    std::fs::read_dir(&data_dir)
        .with_context(|| format!("cannot read {dir}: run this as root, or pass --data-dir"))?;
    format::check_format_version(&data_dir)?;
    let role = Role::from_data_dir(&data_dir)
        .with_context(|| format!("no server or agent has run in {dir}: pass --data-dir"))?;

    let installation = Installation { role, data_dir, kubeconfig };
    match options.action {
        CertificateSubcommand::Check { warn_days } => {
            let reports = installation.check(warn_days)?;
            let problems = reports.iter().filter(|report| report.condition != Condition::Valid);
            let problems: Vec<&str> = problems.map(|report| report.name).collect();
            let json = json!({"valid": problems.is_empty(), "certificates": to_json(&reports)});
            options.output.print(&to_table(&reports)?, &json)?;

            if !problems.is_empty() {
                bail!(
                    "invalid, or expiring within {warn_days} days: {}. Check the clock, then restart \
                     clusterd or run `clusterd certificate rotate`; neither renews a CA",
                    problems.join(", ")
                );
            }
        }
        CertificateSubcommand::RotateCa(rotate) => {
            anyhow::ensure!(installation.role != Role::Agent, "run this command on a master");
            return rotate_ca::run(rotate, &installation.kubeconfig, options.output).await;
        }
        CertificateSubcommand::Rotate { join } => {
            let deferred = installation.rotate(&join).await?;
            let reports = installation.check(WARNING_DAYS)?;

            let json = json!({"certificates": to_json(&reports), "issuedAtNextStart": deferred});
            let mut text = to_table(&reports)? + "\nRotated. Start clusterd again.\n";
            if !deferred.is_empty() {
                text += &format!("Issued at the next start: {}.\n", deferred.join(", "));
            }
            options.output.print(&(text + NOT_REVOKED), &json)?;
        }
    }
    Ok(0)
}

impl Installation {
    fn check(&self, warn_days: u32) -> anyhow::Result<Vec<CertificateReport>> {
        let check = ExpiryCheck { now: Timestamp::now(), warning_period: DAY * warn_days };
        if self.role == Role::Agent {
            let directory = self.data_dir.join(agent::DIRECTORY);
            return agent::rotation::check_certificates(&directory, &check);
        }

        let mut reports = check.check_master(&self.data_dir.join("pki"))?;
        if let Some(Access { identity: Some((certificate, key)), authority, .. }) =
            self.admin_access()?
        {
            let pems = [certificate, key, authority];
            let [certificate, key, ca] = pems.each_ref().map(|pem| std::str::from_utf8(pem).ok());
            reports.push(check.check_pem("kubeconfig", certificate, key, ca));
        }
        Ok(reports)
    }

    /// Loads the administrator's kubeconfig, unless it is missing or for another cluster.
    fn admin_access(&self) -> anyhow::Result<Option<Access>> {
        let ca = read_secret(&self.data_dir.join("pki/ca.crt"))?.unwrap_or_default();
        let access = kubeconfig::load(&self.kubeconfig, None).ok();
        Ok(access.filter(|access| {
            !ca.is_empty() && access.authority.starts_with(ca.trim_end().as_bytes())
        }))
    }

    /// Rotates the certificates, and returns the names of those that clusterd issues at its next start.
    async fn rotate(&self, servers: &[String]) -> anyhow::Result<Vec<&'static str>> {
        if let Some(running) = host::running_role(&self.data_dir)? {
            bail!(
                "{} is running on {}: stop it first (systemctl stop clusterd); pods keep running",
                running.description(),
                self.data_dir.display()
            );
        }

        if self.role == Role::Agent {
            let directory = self.data_dir.join(agent::DIRECTORY);
            agent::lock_directory(&directory)?;
            agent::rotation::rotate_keys(&directory, servers).await?;
            return Ok(vec!["kubelet"]);
        }

        anyhow::ensure!(servers.is_empty(), "--join is only for agents, and this is a server");
        let _lock = store::lock_data_dir(&self.data_dir.join(STORE))?;

        let pki = self.data_dir.join("pki");
        let old = read_admin_files(&pki)?;
        let mut deferred = rotation::rotate_leaves(&pki, Timestamp::now())?;
        if deferred.contains(&"admin") || !self.update_kubeconfig(&old, &read_admin_files(&pki)?)? {
            deferred.push("kubeconfig");
        }
        Ok(deferred)
    }

    /// Replaces the administrator's certificate and key in the kubeconfig, and keeps the rest of the file.
    /// Returns false if the file does not have the old ones.
    fn update_kubeconfig(&self, old: &Identity, new: &Identity) -> anyhow::Result<bool> {
        let path = &self.kubeconfig;
        let content = text::read(path).unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                eprintln!("warning: cannot read {}: {error}", path.display());
            }
            String::new()
        });

        // The server writes the key with its algorithm's label, and does so again at its next start.
        let old_keys = [with_algorithm_label(&old.key_pem), old.key_pem.clone()];
        let old_key = old_keys.iter().find_map(|key| find_encoded(&content, key));
        let Some(old_key) = old_key else { return Ok(false) };
        let Some(old_certificate) = find_encoded(&content, &old.certificate_pem) else {
            return Ok(false);
        };

        let content = content
            .replace(&old_certificate, &STANDARD.encode(&new.certificate_pem))
            .replace(&old_key, &STANDARD.encode(&new.key_pem));
        files::keep_permissions(path, || {
            files::replace(path, content.as_bytes())
                .with_context(|| format!("cannot write {}", path.display()))
        })?;
        Ok(true)
    }
}

/// Returns the administrator's certificate and key. A missing file gives an empty text.
fn read_admin_files(pki: &Path) -> anyhow::Result<Identity> {
    Ok(Identity {
        certificate_pem: read_secret(&pki.join("admin.crt"))?.unwrap_or_default(),
        key_pem: read_secret(&pki.join("admin.key"))?.unwrap_or_default(),
    })
}

/// Returns `pem` in base64 if the kubeconfig has it.
fn find_encoded(kubeconfig: &str, pem: &str) -> Option<String> {
    Some(STANDARD.encode(pem)).filter(|encoded| !pem.is_empty() && kubeconfig.contains(encoded))
}

/// Returns the number of whole days until a certificate expires, which is negative afterwards.
fn days_left(report: &CertificateReport) -> Option<i64> {
    let seconds = report.expires_at?.as_second() - Timestamp::now().as_second();
    Some(seconds.div_euclid(DAY.as_secs() as i64))
}

fn to_table(reports: &[CertificateReport]) -> anyhow::Result<String> {
    let mut lines = vec!["NAME\tSUBJECT\tEXPIRES\tDAYS\tSTATUS".to_owned()];
    for report in reports {
        let cells = [
            report.subject.clone(),
            report.expires_at.map(time::seconds),
            days_left(report).map(|days| days.to_string()),
        ];
        let cells = cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).join("\t");
        lines.push(format!("{}\t{cells}\t{}", report.name, report.condition.as_str()));
    }
    align_columns(&lines)
}

fn to_json(reports: &[CertificateReport]) -> Vec<Value> {
    let entry = |report: &CertificateReport| {
        json!({
            "name": report.name,
            "subject": report.subject,
            "expiresAt": report.expires_at.map(time::seconds),
            "daysLeft": days_left(report),
            "status": report.condition.as_str(),
        })
    };
    reports.iter().map(entry).collect()
}
