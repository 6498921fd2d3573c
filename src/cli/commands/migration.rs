//! `clusterd migration`: gives the migration check the API server's and the components' own judgement.

use std::path::Path;

use anyhow::Context as _;
use async_trait::async_trait;
use clap::{Args, Subcommand};
use serde_json::json;

use super::output::Output;
use crate::api::bootstrap;
use crate::api::trial::TrialServer;
use crate::cli::ctl::TempDir;
use crate::cli::ctl::migration::{Accepted, Check, Destination, K3S_DNS_ADDRESS, K3S_SERVICE_CIDR};
use crate::config::ServerOptions;
use crate::config::cluster_settings;
use crate::config::cluster_settings::node_ports;
use crate::config::ranges::default_stack;
use crate::controllers::helm;
use crate::ingress;
use crate::model::migration::{Findings, Inventory};
use crate::object::node_ports::PortRange;
use crate::object::{Gvk, Status, Value};
use crate::stdx::net::ip::Family;
use crate::stdx::tasks::Tasks;

#[derive(Args, Debug)]
pub struct MigrationCommand {
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check a cluster or manifests without changing them, and list which objects will work, which need a
    /// manual step and which cannot move
    Check(Check),
}

struct NewCluster(TrialServer);

impl NewCluster {
    async fn start(directory: &Path, tasks: &Tasks) -> anyhow::Result<Self> {
        // IPv6, or a node port outside the default range, needs only a setting, which a rule names.
        let mut node_config = json!({"clusterDNS": K3S_DNS_ADDRESS});
        node_ports::settings(&ServerOptions::defaults()?, Some(PortRange::ALL))
            .add_to(&mut node_config);

        let defaults = bootstrap::Options {
            service_cidr: format!("{K3S_SERVICE_CIDR},{}", default_stack(Family::V6).service),
            ca_pem: String::new(),
            front_proxy_ca_pem: String::new(),
            node_config: (cluster_settings::CONFIG_MAP, node_config),
        };
        let server = TrialServer::start(directory, &defaults, tasks).await?;

        for definition in helm::definitions() {
            server.apply(&serde_json::from_str(definition)?).await?;
        }
        Ok(Self(server))
    }
}

#[async_trait]
impl Destination for NewCluster {
    fn is_namespaced(&self, gvk: &Gvk) -> Option<bool> {
        self.0.is_namespaced(gvk)
    }

    fn served_version(&self, group: &str, kind: &str) -> Option<String> {
        self.0.served_version(group, kind)
    }

    async fn apply(&self, object: &Value) -> Result<Accepted, Status> {
        let applied = self.0.apply(object).await?;
        Ok(Accepted { object: applied.object, warnings: applied.warnings })
    }

    fn ask_components(&self, objects: &Inventory) -> Findings {
        let mut findings = Findings::default();
        ingress::preview::check(objects, &mut findings);
        helm::preview::check(objects, &mut findings);
        findings
    }
}

pub async fn run(options: MigrationCommand) -> anyhow::Result<i32> {
    const NO_ROOM: &str = "cannot use a temporary directory; set TMPDIR to one with free space";

    let Command::Check(check) = options.command;
    let source = check.read().await?;

    let directory = TempDir::new("clusterd-migration").context(NO_ROOM)?;
    let tasks = Tasks::new();
    let checking = async {
        let cluster = NewCluster::start(directory.path(), &tasks).await.context(NO_ROOM)?;
        check.run(source, &cluster).await
    };

    // An interrupted check also removes its directory.
    let stop = tasks.stop_token();
    let report = tokio::select! {
        report = checking => report,
        () = stop.cancelled() => Err(anyhow::anyhow!("{NO_ROOM}: {}", tasks.failure().unwrap_or_default())),
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    tasks.shutdown().await;

    let report = report?;
    options.output.print(&report.to_text(), &report.to_json())?;
    Ok(0)
}
