//! The settings that must be equal on all nodes, and how masters and agents obtain them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Context as _;
use serde_json::json;

use crate::api::objects::SharedObjects;
use crate::api::pki;
use crate::client::{SharedClient, Target};
use crate::config::{ServerOptions, disable};
use crate::membership::agent::CLUSTER;
use crate::membership::outage::MasterOutageTracker;
use crate::net::options::PodNetworkBackend;
use crate::object::{Gvr, Value, meta};
use crate::stdx::backoff::Backoff;
use crate::stdx::cidr::Cidr;
use crate::stdx::retry::Retry;
use crate::stdx::tasks::Tasks;
use crate::store::Store;

pub(crate) use crate::object::node_ports::CONFIG_MAP;

/// The keys of the cluster settings ConfigMap, each with its command-line flag.
pub const SETTINGS: [(&str, &str); 5] = [
    ("clusterCIDR", "cluster-cidr"),
    ("serviceCIDR", "service-cidr"),
    ("clusterDNS", "cluster-dns"),
    ("clusterDomain", "cluster-domain"),
    ("podNetwork", "pod-network"),
];

/// The settings that must be equal on all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    pub cluster_cidr: Cidr,
    pub service_cidr: Cidr,
    /// The ClusterIP of the cluster DNS.
    pub cluster_dns: Ipv4Addr,
    /// The cluster's DNS domain, such as "cluster.local".
    pub cluster_domain: String,
    pub pod_network: PodNetworkBackend,
    /// False with `--disable-kube-proxy`. Each master follows its own flag, so that it can be changed.
    pub has_proxy: bool,
    /// Likewise for `--disable coredns`.
    pub has_dns: bool,
}

impl ClusterSettings {
    pub fn of(options: &ServerOptions) -> Self {
        Self {
            cluster_cidr: options.cluster_cidr,
            service_cidr: options.service_cidr,
            cluster_dns: options.cluster_dns,
            cluster_domain: options.cluster_domain.clone(),
            pod_network: options.pod_network,
            has_proxy: !options.disable.disable_kube_proxy,
            has_dns: !options.disable.contains(disable::CORE_DNS),
        }
    }

    /// Serializes the cluster settings as the `data` of the ConfigMap [`CONFIG_MAP`].
    pub fn to_config_map_data(&self) -> Value {
        json!({
            "clusterCIDR": self.cluster_cidr.to_string(),
            "serviceCIDR": self.service_cidr.to_string(),
            "clusterDNS": self.cluster_dns.to_string(),
            "clusterDomain": self.cluster_domain,
            "podNetwork": self.pod_network,
            "builtInProxy": self.has_proxy.to_string(),
            "builtInDNS": self.has_dns.to_string(),
        })
    }

    /// Parses the cluster settings from the `data` of their ConfigMap.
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
            cluster_domain: crate::config::cluster_domain(&text("clusterDomain")?),
            pod_network: serde_json::from_value(text("podNetwork")?.into())?,
            // Earlier releases wrote neither key.
            has_proxy: data["builtInProxy"] != "false",
            has_dns: data["builtInDNS"] != "false",
        })
    }
}

/// What the masters' flags say about monitoring and log search on all nodes. Unlike [`ClusterSettings`],
/// agents follow changes while they run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TelemetrySettings {
    pub has_monitoring: bool,
    pub has_logging: bool,
    pub trusted_namespaces: Vec<String>,
}

impl TelemetrySettings {
    /// Adds the settings to the `data` of the ConfigMap [`CONFIG_MAP`].
    pub fn add_to(&self, mut data: Value) -> Value {
        data["monitoring"] = self.has_monitoring.to_string().into();
        data["logging"] = self.has_logging.to_string().into();
        data["monitoringTrustedNamespaces"] = self.trusted_namespaces.join(",").into();
        data
    }

    /// Parses the `data` of the ConfigMap. A leader of an earlier release writes none of the keys, and the
    /// nodes then keep collecting.
    pub fn read(data: &BTreeMap<String, String>) -> Self {
        let text = |key: &str| data.get(key).map_or("", String::as_str);
        let trusted = text("monitoringTrustedNamespaces").split_terminator(',');
        Self {
            has_monitoring: text("monitoring") != "false",
            has_logging: text("logging") != "false",
            trusted_namespaces: trusted.map(str::to_owned).collect(),
        }
    }
}

/// Applies the cluster's settings to `options`. Fails if a flag has a different, non-default value.
pub fn apply_cluster_settings(
    options: &mut ServerOptions,
    cluster: &ClusterSettings,
) -> anyhow::Result<()> {
    let own = ClusterSettings::of(options).to_config_map_data();
    let defaults = ClusterSettings::of(&ServerOptions::defaults()?).to_config_map_data();
    let theirs = cluster.to_config_map_data();

    for (name, flag) in SETTINGS {
        let own = &own[name];
        let theirs = &theirs[name];
        anyhow::ensure!(
            own == theirs || *own == defaults[name],
            "--{flag} is {own}, but the cluster has {theirs}: remove the flag"
        );
    }

    options.cluster_cidr = cluster.cluster_cidr;
    options.service_cidr = cluster.service_cidr;
    options.cluster_dns = cluster.cluster_dns;
    options.cluster_domain.clone_from(&cluster.cluster_domain);
    options.pod_network = cluster.pod_network;
    Ok(())
}

/// Fails if this master's cluster settings differ from the other masters'. Otherwise the effective
/// settings would depend on which master is the leader.
pub fn check_settings(
    own: &ClusterSettings,
    objects: &SharedObjects,
    store: &Store,
) -> anyhow::Result<()> {
    let known = objects.get("configmaps", "", "kube-system", CONFIG_MAP);
    let Some(known) = known.filter(|_| store.members().voters.len() > 1) else { return Ok(()) };

    let own = own.to_config_map_data();
    // Parsing normalizes the spelling, which earlier releases stored as it was typed.
    let known = ClusterSettings::read(&known["data"])
        .map_or_else(|_| known["data"].clone(), |known| known.to_config_map_data());

    for (name, flag) in SETTINGS {
        let own = &own[name];
        let theirs = &known[name];
        anyhow::ensure!(own == theirs, "--{flag} is {own}, but the other masters have {theirs}");
    }
    Ok(())
}

/// Backoff for fetching the cluster settings while no master is reachable.
const RETRY: Backoff =
    Backoff::new(std::time::Duration::from_millis(500), std::time::Duration::from_secs(15));

/// Returns the cluster settings for an agent. Cached settings are used at once and verified in the
/// background, so the agent can start without a master.
pub async fn load_agent_settings(
    client: &SharedClient,
    directory: &Path,
    tasks: &Tasks,
) -> anyhow::Result<ClusterSettings> {
    let file = directory.join(CLUSTER);
    let cached = pki::read_secret(&file)?.and_then(|text| serde_json::from_str(&text).ok());
    let Some(cached) = cached else {
        let data = fetch(client).await?;
        pki::write_secret(&file, &data.to_string())?;
        return ClusterSettings::read(&data).context("invalid cluster settings from the master");
    };

    let cluster = ClusterSettings::read(&cached)?;

    let client = client.clone();
    let known = cluster.clone();
    let tasks = tasks.clone();
    tasks.clone().spawn_once("cluster settings refresh", async move {
        let refresh = async {
            let data = fetch(&client).await?;
            if ClusterSettings::read(&data)? != known {
                pki::write_secret(&file, &data.to_string())?;
                tasks.fail("the cluster's network settings have changed: restart the agent".into());
            }
            anyhow::Ok(())
        };

        let stop = tasks.stop_token();
        tokio::select! {
            end = refresh => if let Err(error) = end {
                tracing::warn!("failed to fetch the cluster settings: {error:#}");
            },
            () = stop.cancelled() => {}
        }
    });

    Ok(cluster)
}

async fn fetch(client: &SharedClient) -> anyhow::Result<Value> {
    let config_maps = Gvr::new("", "v1", "configmaps");
    let target = Target::object(&config_maps, "kube-system", CONFIG_MAP);
    let mut retry = Retry::new(RETRY);
    let mut outage = MasterOutageTracker::default();

    loop {
        match client.get(&target).await {
            Ok(mut object) => return Ok(object["data"].take()),
            Err(status) if status.code < 500 => anyhow::bail!(status),
            Err(status) => {
                outage.log("failed to fetch the cluster settings, retrying", "any", &status);
                retry.sleep().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_through_the_config_map() {
        let cluster = ClusterSettings {
            cluster_cidr: "10.42.0.0/16".parse().unwrap(),
            service_cidr: "10.43.0.0/16".parse().unwrap(),
            cluster_dns: "10.43.0.10".parse().unwrap(),
            cluster_domain: "cluster.local".to_owned(),
            pod_network: PodNetworkBackend::Wireguard,
            has_proxy: false,
            has_dns: true,
        };
        let mut data = cluster.to_config_map_data();
        assert_eq!(ClusterSettings::read(&data).unwrap(), cluster);
        data["clusterDNS"] = json!("nowhere");
        assert!(ClusterSettings::read(&data).is_err());
    }

    #[test]
    fn cluster_settings_override_defaults_but_not_explicit_flags() {
        let mut options = ServerOptions::defaults().unwrap();
        let cluster = ClusterSettings {
            service_cidr: "10.99.0.0/16".parse().unwrap(),
            cluster_dns: "10.99.0.10".parse().unwrap(),
            pod_network: PodNetworkBackend::Wireguard,
            ..ClusterSettings::of(&options)
        };
        apply_cluster_settings(&mut options, &cluster).unwrap();
        assert_eq!(ClusterSettings::of(&options), cluster);
        options.pod_network = PodNetworkBackend::HostGw;
        let error = apply_cluster_settings(&mut options, &cluster);
        assert!(error.unwrap_err().to_string().contains("--pod-network"));
        options.pod_network = cluster.pod_network;
        options.cluster_domain = "example.org".to_owned();
        let error = apply_cluster_settings(&mut options, &cluster).unwrap_err();
        assert!(error.to_string().contains("--cluster-domain"), "{error}");
    }
}
