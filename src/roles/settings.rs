//! The settings that must be equal on all nodes, and how masters and agents obtain them.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Context as _;
use serde_json::json;

use crate::api::objects::SharedObjects;
use crate::api::pki;
use crate::client::{SharedClient, Target};
use crate::config::Server;
use crate::membership::agent::CLUSTER;
use crate::net;
use crate::object::{Gvr, Value, meta};
use crate::stdx::backoff::Backoff;
use crate::stdx::cidr::Cidr;
use crate::stdx::tasks::Tasks;
use crate::store::Store;

/// The ConfigMap in kube-system from which agents learn what is the same on all nodes.
pub const CONFIG_MAP: &str = "clusterd-node-config";

/// The names in that ConfigMap and the flags that they stand for.
pub const SETTINGS: [(&str, &str); 5] = [
    ("clusterCIDR", "cluster-cidr"),
    ("serviceCIDR", "service-cidr"),
    ("clusterDNS", "cluster-dns"),
    ("clusterDomain", "cluster-domain"),
    ("podNetwork", "pod-network"),
];

/// What is the same on all nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// Pods of the whole cluster.
    pub cluster_cidr: Cidr,
    /// Services.
    pub service_cidr: Cidr,
    /// Where DNS answers.
    pub cluster_dns: Ipv4Addr,
    /// As in "cluster.local".
    pub cluster_domain: String,
    /// How pods of different nodes reach each other.
    pub pod_network: net::PodNetworkMode,
}

impl Cluster {
    /// As the master's flags say.
    pub fn of(options: &Server) -> Self {
        Self {
            cluster_cidr: options.cluster_cidr,
            service_cidr: options.service_cidr,
            cluster_dns: options.cluster_dns,
            cluster_domain: options.cluster_domain.clone(),
            pod_network: options.pod_network,
        }
    }

    /// As the data of the ConfigMap [`CONFIG_MAP`].
    pub fn to_data(&self) -> Value {
        json!({
            "clusterCIDR": self.cluster_cidr.to_string(),
            "serviceCIDR": self.service_cidr.to_string(),
            "clusterDNS": self.cluster_dns.to_string(),
            "clusterDomain": self.cluster_domain,
            "podNetwork": self.pod_network,
        })
    }

    /// Reads that data.
    pub fn read(data: &Value) -> anyhow::Result<Self> {
        let text = |name: &str| {
            let text = meta::text(data, &[name]);
            anyhow::ensure!(!text.is_empty(), "{name} is missing");
            Ok(text.to_owned())
        };
        Ok(Self {
            cluster_cidr: text("clusterCIDR")?.parse()?,
            service_cidr: text("serviceCIDR")?.parse()?,
            cluster_dns: text("clusterDNS")?.parse()?,
            cluster_domain: text("clusterDomain")?,
            pod_network: serde_json::from_value(text("podNetwork")?.into())?,
        })
    }
}

/// Takes over the cluster's settings; a flag that says something else is refused.
pub fn adopt(options: &mut Server, cluster: &Cluster) -> anyhow::Result<()> {
    let (own, usual) = (Cluster::of(options).to_data(), Server::usual()?);
    let (theirs, usual) = (cluster.to_data(), Cluster::of(&usual).to_data());
    for (name, flag) in SETTINGS {
        let (own, theirs) = (&own[name], &theirs[name]);
        anyhow::ensure!(
            own == theirs || *own == usual[name],
            "--{flag} is {own}, but the cluster has {theirs}: leave the flag away"
        );
    }
    options.cluster_cidr = cluster.cluster_cidr;
    options.service_cidr = cluster.service_cidr;
    options.cluster_dns = cluster.cluster_dns;
    options.cluster_domain.clone_from(&cluster.cluster_domain);
    options.pod_network = cluster.pod_network;
    Ok(())
}

/// Masters that disagree about the cluster would change it with each change of leadership.
pub fn check_settings(
    options: &Server,
    objects: &SharedObjects,
    store: &Store,
) -> anyhow::Result<()> {
    let known = objects.get("configmaps", "", "kube-system", CONFIG_MAP);
    let Some(known) = known.filter(|_| store.members().voters.len() > 1) else { return Ok(()) };
    let own = Cluster::of(options).to_data();
    for (name, flag) in SETTINGS {
        let (own, theirs) = (&own[name], &known["data"][name]);
        anyhow::ensure!(own == theirs, "--{flag} is {own}, but the other masters have {theirs}");
    }
    Ok(())
}

/// Pauses between attempts while no master answers.
const RETRY: Backoff =
    Backoff::new(std::time::Duration::from_millis(500), std::time::Duration::from_secs(15));

/// What is the same on every node, as the master says it; as it said once, when none answers now.
pub async fn for_agent(
    client: &SharedClient,
    directory: &Path,
    tasks: &Tasks,
) -> anyhow::Result<Cluster> {
    let file = directory.join(CLUSTER);
    let kept = pki::read_secret(&file)?.and_then(|text| serde_json::from_str(&text).ok());
    let Some(kept) = kept else {
        let data = ask_cluster(client).await?;
        pki::write_secret(&file, &data.to_string())?;
        return Cluster::read(&data).context("the master's description of the cluster");
    };
    let cluster = Cluster::read(&kept)?;
    let client = client.clone();
    let (tasks, known) = (tasks.clone(), cluster.clone());
    tasks.clone().spawn_once("cluster description", async move {
        let asked = async {
            let data = ask_cluster(&client).await?;
            if Cluster::read(&data)? != known {
                pki::write_secret(&file, &data.to_string())?;
                tasks.fail(
                    "the cluster's address ranges or domain have changed: start again".into(),
                );
            }
            anyhow::Ok(())
        };
        let stop = tasks.stop_token();
        tokio::select! {
            end = asked => if let Err(error) = end {
                tracing::warn!("the master does not say what the cluster is: {error:#}");
            },
            () = stop.cancelled() => {}
        }
    });
    Ok(cluster)
}

async fn ask_cluster(client: &SharedClient) -> anyhow::Result<Value> {
    let config_maps = Gvr::new("", "v1", "configmaps");
    let target = Target::object(&config_maps, "kube-system", CONFIG_MAP);
    let mut failures = 0;
    loop {
        match client.get(&target).await {
            Ok(mut object) => return Ok(object["data"].take()),
            Err(status) if status.code < 500 => anyhow::bail!(status),
            Err(status) => {
                failures += 1;
                let pause = RETRY.delay(failures);
                tracing::warn!(?pause, "the master does not say what the cluster is: {status}");
                tokio::time::sleep(pause).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_read_what_the_master_wrote() {
        let cluster = Cluster {
            cluster_cidr: "10.42.0.0/16".parse().unwrap(),
            service_cidr: "10.43.0.0/16".parse().unwrap(),
            cluster_dns: "10.43.0.10".parse().unwrap(),
            cluster_domain: "cluster.local".to_owned(),
            pod_network: net::PodNetworkMode::HostGw,
        };
        let mut data = cluster.to_data();
        assert_eq!(Cluster::read(&data).unwrap(), cluster);
        data["clusterDNS"] = json!("nowhere");
        assert!(Cluster::read(&data).is_err());
    }

    #[test]
    fn cluster_settings_override_defaults_but_not_explicit_flags() {
        let mut options = Server::usual().unwrap();
        let cluster = Cluster {
            service_cidr: "10.99.0.0/16".parse().unwrap(),
            cluster_dns: "10.99.0.10".parse().unwrap(),
            ..Cluster::of(&options)
        };
        adopt(&mut options, &cluster).unwrap();
        assert_eq!(Cluster::of(&options), cluster);
        options.cluster_domain = "example.org".to_owned();
        let error = adopt(&mut options, &cluster).unwrap_err();
        assert!(error.to_string().contains("--cluster-domain"), "{error}");
    }
}
