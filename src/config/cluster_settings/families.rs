//! How a cluster gains a second IP family, and why it never loses one.
//!
//! The first master that starts with both families records the second one. Every other master takes it from
//! its store when it starts, and for the controllers, when it becomes the leader.

use serde_json::json;

use crate::api::masters::files::SETTINGS;
use crate::api::objects::SharedObjects;
use crate::certificates;
use crate::client::{PatchKind, SharedClient, WriteOptions};
use crate::cluster::membership::member_state::MemberState;
use crate::config::cluster_settings::{self, ClusterSettings};
use crate::config::{Error, ServerOptions};
use crate::net;
use crate::stdx::net::ip::{DualStack, HasFamily};
use crate::store::Store;

/// Whether this master created the cluster and is its only one.
pub(crate) fn decides_alone(state: &MemberState, store: &Store) -> bool {
    state.settings.is_none() && store.members().voters.len() <= 1
}

/// Refuses flags that the cluster cannot follow. Those of a master that `decides_alone` must name every
/// family. Any other may simply not have been given the second one.
pub(crate) fn check(
    options: &ServerOptions,
    recorded: &ClusterSettings,
    decides_alone: bool,
) -> Result<(), Error> {
    let own = options.stacks();
    cluster_settings::check_primary_family(own, recorded)?;

    match (own.secondary(), recorded.stacks.secondary()) {
        (None, Some(removed)) if decides_alone => Err(Error::Value(format!(
            "{} cannot be removed from a cluster: set --cluster-cidr {} and --service-cidr {}",
            removed.family(),
            recorded.cluster_cidr(),
            recorded.service_cidr()
        ))),
        _ => Ok(()),
    }
}

/// Adding a family cannot be undone, so ranges that this host cannot use are refused before.
pub(crate) fn check_host(options: &ServerOptions, recorded: &ClusterSettings) -> Result<(), Error> {
    let needs_check = recorded.stacks.secondary().is_none() && !options.disable_agent;
    let Some(added) = options.stacks().secondary().filter(|_| needs_check) else { return Ok(()) };

    let cluster = DualStack::single(added.cluster);
    let service = DualStack::single(added.service);

    let problems = net::preflight_for(options.pod_network, cluster, service);
    if problems.is_empty() {
        return Ok(());
    }
    Err(Error::Value(format!("cannot add {}: {}", added.family(), problems.join("; "))))
}

/// Gives `options` the recorded second family if they have none, and returns the resulting settings.
pub(crate) fn adopt(options: &mut ServerOptions, recorded: &ClusterSettings) -> ClusterSettings {
    options.set_stacks(cluster_settings::with_secondary(
        options.stacks(),
        recorded.stacks.secondary(),
    ));

    let masquerades_ipv6 = options.flannel_ipv6_masq.unwrap_or(recorded.masquerades_ipv6);
    let uses_external_ips = options.wireguard_external_ip.unwrap_or(recorded.uses_external_ips);
    ClusterSettings { masquerades_ipv6, uses_external_ips, ..ClusterSettings::of(options) }
}

/// Records what this master's flags add, without waiting for it to become the leader.
pub(crate) async fn record(
    options: &ServerOptions,
    at_start: &ClusterSettings,
    objects: &SharedObjects,
    client: SharedClient,
) -> anyhow::Result<()> {
    let Some(recorded) = ClusterSettings::recorded(objects) else { return Ok(()) };
    let current = adopt(&mut options.clone(), &recorded);

    if current.added_keys() != recorded.added_keys() {
        let patch = json!({"data": current.added_keys()});
        let options = WriteOptions::default();
        client.patch(&cluster_settings::config_map(), PatchKind::Merge, patch, &options).await?;

        let families = current.stacks.families();
        tracing::info!(%families, "recorded new network settings: reload the other masters, then the agents");
    }
    if current != *at_start {
        tracing::warn!("the network settings changed while this master was away: reload it");
    }

    // A joined master starts from this copy, and `clusterd check` reads it.
    let file = options.data_dir.join(SETTINGS);
    let text = current.to_config_map_data().to_string();
    if current.stacks.secondary().is_some()
        && certificates::read_secret(&file)?.is_some_and(|saved| saved != text)
    {
        certificates::write_secret(&file, &text)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(services: &str) -> ServerOptions {
        ServerOptions {
            service_cidr: services.parse().unwrap(),
            ..ServerOptions::defaults().unwrap()
        }
    }

    #[test]
    fn old_flags_never_remove_a_family() {
        let mut recorded = ClusterSettings::of(&options("10.43.0.0/16,fd00:99::/112"));
        recorded.masquerades_ipv6 = false;
        let mut old = options("10.43.0.0/16");

        let error = check(&old, &recorded, true).unwrap_err().to_string();
        assert!(error.contains("--service-cidr 10.43.0.0/16,fd00:99::/112"), "{error}");

        check(&old, &recorded, false).unwrap();
        assert_eq!(adopt(&mut old, &recorded), recorded);
    }

    #[test]
    fn the_primary_family_cannot_change() {
        let recorded = ClusterSettings::of(&options("10.43.0.0/16"));

        for services in ["fd00:43::/112", "fd00:43::/112,10.43.0.0/16"] {
            let error = check(&options(services), &recorded, true).unwrap_err().to_string();
            assert!(error.contains("primary IP family is IPv4"), "{error}");
        }
    }
}
