//! Writes the administrator's kubeconfig on a master and keeps it up to date.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;

use super::discovery::MasterUrls;
use crate::api::pki::{self, Pki};
use crate::client::kubeconfig;
use crate::stdx::files;
use crate::stdx::tasks::{RESTART, Tasks};

/// How often to check for a renewed administrator certificate. Renewal happens months before expiry.
const KUBECONFIG_INTERVAL: Duration = Duration::from_secs(3600);

/// The administrator's kubeconfig on a master.
pub struct AdminKubeconfig {
    pub path: PathBuf,
    /// The URL at which local clients reach this master.
    pub url: String,
    /// The cluster PKI, which issues the administrator's client certificate.
    pub pki: Arc<Pki>,
}

impl AdminKubeconfig {
    /// Writes the kubeconfig, keeping the other masters' URLs from the existing file.
    pub fn write(&self) -> anyhow::Result<()> {
        let before = kubeconfig::load(&self.path, None).map(|access| access.others);
        self.write_file(&self.pki.admin_kubeconfig(&self.url, &before.unwrap_or_default())?)
    }

    fn write_file(&self, kubeconfig: &pki::Kubeconfig) -> anyhow::Result<()> {
        pki::write_kubeconfig(&self.path, kubeconfig)
            .with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Rewrites the admin kubeconfig whenever the set of masters changes or its certificate is renewed.
    pub fn spawn_updater(self, known: MasterUrls, tasks: &Tasks) {
        let this = Arc::new(self);
        tasks.spawn("administrator's kubeconfig", RESTART, move |stop| {
            let (this, mut known) = (this.clone(), known.clone());
            async move {
                let mut written = String::new();
                loop {
                    let masters = known.borrow_and_update().clone();
                    let kubeconfig = this.pki.admin_kubeconfig(&this.url, &masters)?;
                    // Manual edits to the kubeconfig are preserved until the generated content changes.
                    let text = kubeconfig.to_yaml();
                    if !masters.is_empty() && text != written {
                        files::keep_permissions(&this.path, || this.write_file(&kubeconfig))?;
                        written = text;
                    }
                    tokio::select! {
                        changed = known.changed() => changed?,
                        () = tokio::time::sleep(KUBECONFIG_INTERVAL) => {}
                        () = stop.cancelled() => return Ok(()),
                    }
                }
            }
        });
    }
}
