//! The migration check: what of a k3s cluster, or of its manifests, will work in clusterd.
//!
//! [`files`] or [`cluster`] reads the objects, and [`built_in`] sets aside those that need not move. The rest
//! goes through the real API server and components, so that the verdicts cannot drift from the product.
//! [`rules`] adds what only the hosts would show: data, addresses, labels and devices.

mod assess;
mod built_in;
mod cluster;
mod entry;
mod export;
mod files;
mod history;
mod portable;
mod report;
mod rules;

use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;

pub(crate) use self::assess::{Accepted, Destination};
use self::entry::Source;
pub(crate) use self::history::History;
use self::report::Report;
pub(crate) use self::rules::{K3S_DNS_ADDRESS, K3S_SERVICE_CIDR};

/// Arguments of `migration check`.
#[derive(Args, Debug)]
pub(crate) struct Check {
    /// Manifest files, directories, which are read recursively, or - for standard input
    #[arg(value_name = "PATH", required_unless_present = "kubeconfig")]
    paths: Vec<PathBuf>,
    /// Read the objects from the cluster of this kubeconfig, such as /etc/rancher/k3s/k3s.yaml
    #[arg(long, value_name = "FILE", conflicts_with = "paths")]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use instead of the current one
    #[arg(long, value_name = "NAME", conflicts_with = "paths")]
    context: Option<String>,
    /// Write the objects, including Secrets, to this new directory in the order in which to apply them
    #[arg(long, value_name = "DIR")]
    export: Option<PathBuf>,
    /// List every object, also those that work
    #[arg(long)]
    all: bool,
}

impl Check {
    pub(crate) async fn read(&self) -> anyhow::Result<Source> {
        if let Some(directory) = &self.export {
            let path = directory.display();
            ensure!(!directory.exists(), "--export: {path} exists; name a new directory");
        }

        match &self.kubeconfig {
            Some(path) => cluster::read(path, self.context.as_deref()).await,
            None => files::read(&self.paths),
        }
    }

    pub(crate) async fn run(
        &self,
        mut source: Source,
        destination: &dyn Destination,
    ) -> anyhow::Result<Report> {
        assess::assess(&mut source, destination).await?;

        if let Some(directory) = &self.export {
            export::write(directory, &source)?;
        }
        Ok(Report { source, lists_all: self.all })
    }
}
