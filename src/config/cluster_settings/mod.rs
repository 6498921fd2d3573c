//! The settings that must be equal on all nodes, and how masters and agents obtain them.

pub(crate) mod acme;
pub(crate) mod backups;
pub(crate) mod families;
pub(crate) mod node_ports;
pub(crate) mod sharing;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;

use crate::api::objects::SharedObjects;
use crate::certificates;
use crate::client::{SharedClient, Target};
use crate::cluster::membership::agent::CLUSTER;
use crate::cluster::membership::outage::MasterOutageTracker;
use crate::config::ranges::default_stack;
use crate::config::{ServerOptions, disable};
use crate::ingress::acme::AcmeSettings;
use crate::net::IpStack;
use crate::net::options::PodNetworkBackend;
use crate::object::{Gvr, Value, rehearsal};
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};
use crate::stdx::net::sockets;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;
use crate::store::Store;

pub(crate) use crate::object::node_ports::CONFIG_MAP;

/// The keys of the cluster settings ConfigMap, each with its command-line flag.
pub const SETTINGS: [(&str, &str); 8] = [
    (PRIMARY.cluster, "cluster-cidr"),
    (PRIMARY.service, "service-cidr"),
    (PRIMARY.dns, "cluster-dns"),
    ("clusterDomain", "cluster-domain"),
    ("podNetwork", "pod-network"),
    (SECONDARY.cluster, "cluster-cidr"),
    (SECONDARY.service, "service-cidr"),
    (SECONDARY.dns, "cluster-dns"),
];

/// The keys of one family's addresses. Releases without IPv6 read those of the primary family.
struct StackKeys {
    cluster: &'static str,
    service: &'static str,
    dns: &'static str,
}

const PRIMARY: StackKeys =
    StackKeys { cluster: "clusterCIDR", service: "serviceCIDR", dns: "clusterDNS" };
const SECONDARY: StackKeys = StackKeys {
    cluster: "secondaryClusterCIDR",
    service: "secondaryServiceCIDR",
    dns: "secondaryClusterDNS",
};
const MASQUERADE_IPV6: &str = "masqueradeIPv6";
const EXTERNAL_IPS: &str = "wireguardExternalIP";

impl StackKeys {
    fn write(&self, stack: IpStack, data: &mut Value) {
        data[self.cluster] = stack.cluster.to_string().into();
        data[self.service] = stack.service.to_string().into();
        data[self.dns] = stack.dns.to_string().into();
    }

    fn read(&self, data: &Value) -> anyhow::Result<IpStack> {
        let stack = IpStack {
            cluster: required(data, self.cluster)?.parse()?,
            service: required(data, self.service)?.parse()?,
            dns: required(data, self.dns)?.parse()?,
        };

        let is_uniform = [stack.service.family(), stack.dns.family()] == [stack.family(); 2];
        anyhow::ensure!(is_uniform, "{} and {} must be {}", self.service, self.dns, stack.family());
        Ok(stack)
    }
}

fn required<'a>(data: &'a Value, key: &str) -> anyhow::Result<&'a str> {
    let text = data[key].as_str().filter(|text| !text.is_empty());
    text.with_context(|| format!("{key} is missing"))
}

/// The settings that must be equal on all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    pub stacks: DualStack<IpStack>,
    /// False with `--flannel-ipv6-masq=false`.
    pub masquerades_ipv6: bool,
    /// The cluster's DNS domain, such as "cluster.local".
    pub cluster_domain: String,
    pub pod_network: PodNetworkBackend,
    /// True with `--wireguard-external-ip`.
    pub uses_external_ips: bool,
    /// False with `--disable-kube-proxy`. Each master follows its own flag, so that it can be changed.
    pub has_proxy: bool,
    /// Likewise for `--disable coredns`.
    pub has_dns: bool,
    /// Whether the cluster was restored with `--rehearsal`.
    pub is_rehearsal: bool,
}

impl ClusterSettings {
    pub fn of(options: &ServerOptions) -> Self {
        Self {
            stacks: options.stacks(),
            masquerades_ipv6: options.flannel_ipv6_masq.unwrap_or(true),
            cluster_domain: options.cluster_domain.clone(),
            pod_network: options.pod_network,
            uses_external_ips: options.wireguard_external_ip.unwrap_or(false),
            has_proxy: !options.disable.disable_kube_proxy,
            has_dns: !options.disable.contains(disable::CORE_DNS),
            is_rehearsal: options.is_rehearsal,
        }
    }

    /// Returns the settings in a master's store, which a new cluster does not have yet.
    pub fn recorded(objects: &SharedObjects) -> Option<Self> {
        Self::read(&objects.get("configmaps", "", "kube-system", CONFIG_MAP)?["data"]).ok()
    }

    pub fn cluster_cidr(&self) -> DualStack<IpCidr> {
        self.stacks.map(|stack| stack.cluster)
    }

    pub fn service_cidr(&self) -> DualStack<IpCidr> {
        self.stacks.map(|stack| stack.service)
    }

    /// Returns the keys that a cluster with default settings does not have, and that any master may set.
    pub fn added_keys(&self) -> Value {
        let mut data = json!({});
        if let Some(secondary) = self.stacks.secondary() {
            SECONDARY.write(secondary, &mut data);
        }
        if self.stacks.get(Family::V6).is_some() {
            data[MASQUERADE_IPV6] = self.masquerades_ipv6.to_string().into();
        }
        if self.pod_network == PodNetworkBackend::Wireguard {
            data[EXTERNAL_IPS] = self.uses_external_ips.to_string().into();
        }
        data
    }

    /// Serializes the cluster settings as the `data` of the ConfigMap [`CONFIG_MAP`].
    pub fn to_config_map_data(&self) -> Value {
        let mut data = self.added_keys();
        PRIMARY.write(self.stacks.primary(), &mut data);

        data["clusterDomain"] = json!(self.cluster_domain);
        data["podNetwork"] = json!(self.pod_network);
        data["builtInProxy"] = self.has_proxy.to_string().into();
        data["builtInDNS"] = self.has_dns.to_string().into();
        rehearsal::mark(&mut data, self.is_rehearsal);
        data
    }

    /// Parses the cluster settings from the `data` of their ConfigMap.
    pub fn read(data: &Value) -> anyhow::Result<Self> {
        let primary = DualStack::single(PRIMARY.read(data)?);
        let secondary = data.get(SECONDARY.cluster).map(|_| SECONDARY.read(data)).transpose()?;

        Ok(Self {
            stacks: with_secondary(primary, secondary),
            masquerades_ipv6: data[MASQUERADE_IPV6] != "false",
            cluster_domain: crate::config::cluster_domain(required(data, "clusterDomain")?),
            pod_network: serde_json::from_value(rehearsal::pod_network(data).into())?,
            uses_external_ips: data[EXTERNAL_IPS] == "true",
            // Earlier releases wrote neither key.
            has_proxy: data["builtInProxy"] != "false",
            has_dns: data["builtInDNS"] != "false",
            is_rehearsal: rehearsal::is_marked(data),
        })
    }
}

/// Adds `secondary`, unless `stacks` has its family.
pub fn with_secondary(
    stacks: DualStack<IpStack>,
    secondary: Option<IpStack>,
) -> DualStack<IpStack> {
    DualStack::first_of_each(stacks.iter().chain(secondary)).unwrap_or(stacks)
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

/// Applies the cluster's settings to `options`. Fails if a flag has a different, non-default value. The
/// flags may add a second family.
pub fn apply_cluster_settings(
    options: &mut ServerOptions,
    cluster: &ClusterSettings,
) -> anyhow::Result<()> {
    let stacks = options.stacks();
    if stacks.secondary().is_some() {
        check_primary_family(stacks, cluster)?;
    }

    let mut defaults = ClusterSettings::of(&ServerOptions::defaults()?);
    defaults.stacks = stacks.families().map(default_stack);
    defaults.is_rehearsal = cluster.is_rehearsal;
    options.is_rehearsal = cluster.is_rehearsal;

    let own = ClusterSettings::of(options).to_config_map_data();
    let defaults = defaults.to_config_map_data();
    let theirs = cluster.to_config_map_data();

    for (name, flag) in SETTINGS {
        let own = &own[name];
        let theirs = &theirs[name];
        anyhow::ensure!(
            own == theirs || theirs.is_null() || *own == defaults[name],
            "--{flag} is {own}, but the cluster has {theirs}: remove the flag"
        );
    }

    options.set_stacks(with_secondary(cluster.stacks, stacks.secondary()));
    options.cluster_domain.clone_from(&cluster.cluster_domain);
    options.pod_network = cluster.pod_network;
    Ok(options.check_external_ips()?)
}

/// Existing Services and Nodes have their first address in the primary family.
pub fn check_primary_family(
    own: DualStack<IpStack>,
    cluster: &ClusterSettings,
) -> Result<(), crate::config::Error> {
    let primary = cluster.stacks.primary();
    if own.primary().family() == primary.family() {
        return Ok(());
    }

    Err(crate::config::Error::Value(format!(
        "the cluster's primary IP family is {}, and cannot change: --cluster-cidr must start with \
         {}, and --service-cidr with {}",
        primary.family(),
        primary.cluster,
        primary.service
    )))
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

        // The masters get a second family one at a time.
        let is_compatible = own == theirs || own.is_null() || theirs.is_null();
        anyhow::ensure!(is_compatible, "--{flag} is {own}, but the other masters have {theirs}");
    }
    Ok(())
}

/// Makes this master apply the settings that `clusterd backup` and `clusterd acme` share.
pub(crate) fn start_followers(options: &ServerOptions, store: &Store, tasks: &Tasks) {
    sharing::follower::start::<backups::settings::Settings>(options, store, tasks);
    sharing::follower::start::<AcmeSettings>(options, store, tasks);
}

/// Backoff for fetching the cluster settings while no master is reachable.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));

/// How long an agent with cached settings waits for the current ones.
const FIRST_FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The same in a reload, whose purpose may be new settings. The previous process carries the traffic
/// meanwhile, so there is time to try several masters.
const RELOAD_FETCH_TIMEOUT: Duration = Duration::from_secs(6);

/// Returns the cluster settings for an agent. If no master answers promptly, cached settings are used and
/// verified in the background, so the agent can start without a master.
pub async fn load_agent_settings(
    client: &SharedClient,
    directory: &Path,
    tasks: &Tasks,
) -> anyhow::Result<ClusterSettings> {
    let file = directory.join(CLUSTER);
    let cached =
        certificates::read_secret(&file)?.and_then(|text| serde_json::from_str(&text).ok());
    let Some(cached) = cached else {
        let data = fetch(client).await?;
        certificates::write_secret(&file, &data.to_string())?;
        return ClusterSettings::read(&data).context("invalid cluster settings from the master");
    };

    let cluster = ClusterSettings::read(&cached)?;

    let is_reload = sockets::are_shared_with_predecessor();
    let patience = if is_reload { RELOAD_FETCH_TIMEOUT } else { FIRST_FETCH_TIMEOUT };
    let answer = tokio::time::timeout(patience, client.get(&config_map())).await;
    if let Ok(Ok(object)) = answer
        && let Ok(current) = ClusterSettings::read(&object["data"])
    {
        if current != cluster {
            certificates::write_secret(&file, &object["data"].to_string())?;
        }
        return Ok(current);
    }

    let client = client.clone();
    let known = cluster.clone();
    let tasks = tasks.clone();
    tasks.clone().spawn_once("cluster settings refresh", async move {
        let refresh = async {
            let data = fetch(&client).await?;
            if ClusterSettings::read(&data)? != known {
                certificates::write_secret(&file, &data.to_string())?;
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

pub fn config_map() -> Target {
    Target::object(&Gvr::new("", "v1", "configmaps"), "kube-system", CONFIG_MAP)
}

async fn fetch(client: &SharedClient) -> anyhow::Result<Value> {
    let target = config_map();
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
    use Family::{V4, V6};

    fn stacks(families: &[Family]) -> DualStack<IpStack> {
        DualStack::first_of_each(families.iter().copied().map(default_stack)).unwrap()
    }

    fn options(families: &[Family]) -> ServerOptions {
        let mut options = ServerOptions::defaults().unwrap();
        options.set_stacks(stacks(families));
        options
    }

    #[test]
    fn adding_ipv6_changes_no_key_that_earlier_releases_read() {
        let old = ClusterSettings::of(&options(&[V4])).to_config_map_data();
        let expected = json!({"clusterCIDR": "10.42.0.0/16", "serviceCIDR": "10.43.0.0/16",
            "clusterDNS": "10.43.0.10", "clusterDomain": "cluster.local", "podNetwork": "vxlan",
            "builtInProxy": "true", "builtInDNS": "true"});
        assert_eq!(old, expected);

        let new = ClusterSettings::of(&options(&[V4, V6])).to_config_map_data();
        for (key, value) in old.as_object().unwrap() {
            assert_eq!(new[key], *value);
        }
    }

    #[test]
    fn a_joined_master_may_add_a_family_but_not_reorder_them() {
        let applied = |own: &[Family], cluster: &[Family]| {
            let mut own = options(own);
            let result = apply_cluster_settings(&mut own, &ClusterSettings::of(&options(cluster)));
            result.map(|()| own.stacks())
        };

        assert_eq!(applied(&[V4], &[V6]).unwrap(), stacks(&[V6]));
        assert_eq!(applied(&[V4], &[V6, V4]).unwrap(), stacks(&[V6, V4]));
        assert_eq!(applied(&[V4, V6], &[V4]).unwrap(), stacks(&[V4, V6]));
        assert!(applied(&[V6, V4], &[V4]).unwrap_err().to_string().contains("cannot change"));
    }

    #[test]
    fn settings_round_trip_through_the_config_map() {
        let cluster = ClusterSettings {
            stacks: stacks(&Family::ALL),
            masquerades_ipv6: false,
            cluster_domain: "cluster.local".to_owned(),
            pod_network: PodNetworkBackend::Wireguard,
            uses_external_ips: true,
            has_proxy: false,
            has_dns: true,
            is_rehearsal: true,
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
            stacks: DualStack::single(IpStack {
                service: "10.99.0.0/16".parse().unwrap(),
                dns: "10.99.0.10".parse().unwrap(),
                ..default_stack(Family::V4)
            }),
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
