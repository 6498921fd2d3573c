//! Writes the administrator's kubeconfig on a master and keeps it up to date.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;

use super::discovery::Known;
use crate::api::pki::{self, Pki};
use crate::client::kubeconfig;
use crate::stdx::tasks::{RESTART, Tasks};

/// How often the administrator's certificate is looked at; it is renewed months before its end.
const KUBECONFIG_INTERVAL: Duration = Duration::from_secs(3600);

/// The administrator's kubeconfig on a master.
pub struct Admin {
    /// The file.
    pub path: PathBuf,
    /// Where this master answers its own machine.
    pub url: String,
    /// Makes the certificate.
    pub pki: Arc<Pki>,
}

impl Admin {
    /// Writes the file; of other masters it says what it said before.
    pub fn write(&self) -> anyhow::Result<()> {
        let before = kubeconfig::load(&self.path, None).map(|access| access.others);
        self.put(&self.pki.admin_kubeconfig(&self.url, &before.unwrap_or_default())?)
    }

    fn put(&self, kubeconfig: &pki::Kubeconfig) -> anyhow::Result<()> {
        pki::write_kubeconfig(&self.path, kubeconfig)
            .with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Writes it again whenever masters come or go, and when its certificate is renewed.
    pub fn keep(self, known: Known, tasks: &Tasks) {
        let this = Arc::new(self);
        tasks.spawn("administrator's kubeconfig", RESTART, move |stop| {
            let (this, mut known) = (this.clone(), known.clone());
            async move {
                let mut said = String::new();
                loop {
                    let masters = known.borrow_and_update().clone();
                    let kubeconfig = this.pki.admin_kubeconfig(&this.url, &masters)?;
                    // What somebody else writes there stays until there is news.
                    let text = kubeconfig.to_yaml();
                    if !masters.is_empty() && text != said {
                        this.put(&kubeconfig)?;
                        said = text;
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
