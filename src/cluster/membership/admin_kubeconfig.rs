//! Writes the administrator's kubeconfig on a master and keeps it up to date.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;

use super::discovery::MasterUrls;
use crate::certificates::{self, Pki};
use crate::client::kubeconfig;
use crate::stdx::os::files;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::{RESTART, Tasks};

/// How often to check for an administrator's certificate that was replaced by hand.
const KUBECONFIG_INTERVAL: Duration = Duration::from_secs(3600);

/// The administrator's kubeconfig on a master.
pub struct AdminKubeconfig {
    pub path: PathBuf,
    /// The URL at which local clients reach this master.
    pub url: String,
    /// The URL of `--api-vip`. It comes first, and `url` remains as the last resort.
    pub floating_url: Option<String>,
    /// The cluster PKI, which issues the administrator's client certificate.
    pub pki: Arc<Pki>,
}

impl AdminKubeconfig {
    /// Writes the kubeconfig, keeping the other masters' URLs from the existing file.
    pub fn write(&self) -> anyhow::Result<()> {
        let before = kubeconfig::load(&self.path, None).map(|access| access.others);
        self.write_file(&self.build(&before.unwrap_or_default())?)
    }

    fn build(&self, masters: &[String]) -> anyhow::Result<certificates::Kubeconfig> {
        let mut masters = masters.to_vec();
        if self.floating_url.is_some() && !masters.contains(&self.url) {
            masters.push(self.url.clone());
        }
        Ok(self.pki.admin_kubeconfig(self.floating_url.as_ref().unwrap_or(&self.url), &masters)?)
    }

    fn write_file(&self, kubeconfig: &certificates::Kubeconfig) -> anyhow::Result<()> {
        certificates::write_kubeconfig(&self.path, kubeconfig)
            .with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Rewrites the admin kubeconfig whenever the set of masters changes or its certificate is renewed.
    pub fn spawn_updater(self, known: MasterUrls, tasks: &Tasks) {
        let this = Arc::new(self);
        let job = BackgroundJob::with_target(JobKind::CERTIFICATE_RENEWAL, "kubeconfig");
        tasks.spawn_loop("administrator's kubeconfig", RESTART, move || {
            this.clone().keep_updated(known.clone(), job.clone())
        });
    }

    async fn keep_updated(
        self: Arc<Self>,
        mut known: MasterUrls,
        job: BackgroundJob,
    ) -> anyhow::Result<()> {
        let mut renewals = self.pki.renewals();
        let mut written = String::new();
        loop {
            let masters = known.borrow_and_update().clone();
            let updated = self.update(&masters, &mut written);
            job.record(&updated);
            updated?;

            tokio::select! {
                changed = known.changed() => changed?,
                renewed = renewals.changed() => renewed?,
                () = tokio::time::sleep(KUBECONFIG_INTERVAL) => {}
            }
        }
    }

    /// `written` is the text that was last written. Manual edits are preserved until that changes.
    fn update(&self, masters: &[String], written: &mut String) -> anyhow::Result<()> {
        let kubeconfig = self.build(masters)?;
        let text = kubeconfig.to_yaml();
        if !masters.is_empty() && text != *written {
            files::keep_permissions(&self.path, || self.write_file(&kubeconfig))?;
            *written = text;
        }
        Ok(())
    }
}
