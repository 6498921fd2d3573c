//! Opens a master's data directory: member state, store and certificates.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;

use super::{Master, TaskGroups, backup_source};
use crate::api::masters::files::{STORE, has_store};
use crate::api::masters::records::MemberRecord;
use crate::api::objects::{SharedObjects, StoreObjects};
use crate::certificates;
use crate::cluster::membership::addresses::AddressBook;
use crate::cluster::membership::endpoints::version::{SaveSnapshot, VersionEndpoint};
use crate::cluster::membership::member_state::{self, MemberState};
use crate::cluster::membership::peers::{LocalMember, Peers};
use crate::cluster::membership::store_health::StoreHealth;
use crate::cluster::membership::tunnel::registry::NodeRegistry;
use crate::cluster::upgrades::endpoint::UpgradeEndpoint;
use crate::cluster::upgrades::remote::Hosts;
use crate::config::cluster_settings::families;
use crate::config::cluster_settings::{self, ClusterSettings};
use crate::config::rehearsal;
use crate::config::{ServerOptions, address, ranges};
use crate::recovery::snapshots;
use crate::recovery::snapshots::upgrade::{self, UpgradeSnapshots};
use crate::stdx::clock::{SharedClock, SystemClock};
use crate::stdx::net::ip::{DualStack, Family};
use crate::stdx::tasks::Tasks;
use crate::store::{self, Store};

/// Opens the data directory, after joining a cluster if `--join` is set.
pub(super) async fn open_data_dir(
    mut options: ServerOptions,
    groups: &TaskGroups,
) -> anyhow::Result<(Master, MemberState)> {
    make_dir(&options.data_dir)?;
    crate::stdx::encoding::format::check_format_version(&options.data_dir)?;
    crate::stdx::encoding::format::check_format_version(&options.data_dir.join(STORE))?;

    snapshots::finish_pending_restore(&options.data_dir)?;
    // All components get one name, whatever happens to the host name from now on.
    options.node_name = Some(options.node_name()?);
    add_certificate_names(&mut options)?;

    let is_new = !has_store(&options.data_dir)?;
    let clock = SystemClock::shared();

    let mut record = MemberRecord {
        name: options.node_name()?,
        url: options.advertised_url(),
        ..MemberRecord::default()
    };
    let entry = member_state::Options {
        data_dir: options.data_dir.clone(),
        join: options.join.clone(),
        token_file: options.token_file.clone(),
    };
    let mut state = MemberState::open(&entry, &record).await?;

    if let Some(stored) = &state.settings {
        cluster_settings::apply_cluster_settings(&mut options, &ClusterSettings::read(stored)?)?;
    }
    if options.is_rehearsal {
        // It supersedes nothing, so no master of the original stops on meeting it.
        state.former_clusters.clear();
        rehearsal::hold_back_master(&mut options)?;
    }
    address::settle_server_family(&mut options).await?;
    record.url = options.advertised_url();

    let book = Arc::new(AddressBook::open(&options.data_dir)?);
    let own = LocalMember {
        id: state.member,
        cluster: state.cluster.clone(),
        former_clusters: state.former_clusters.clone(),
        record,
    };
    let peers = Peers::new(own, book, &groups.peers);
    let store = open_store(&options, &state, &peers, &groups.storage).await?;
    state.finish_join()?;

    let objects: SharedObjects = StoreObjects::with_sweeper(store.clone(), &groups.components);
    let settings = effective_settings(&mut options, &state, &objects, &store)?;
    options.check_floating_against_cidrs()?;
    address::complete_server_addresses(&mut options).await;

    // Open the PKI only while holding the store's lock, so that a second process cannot renew the
    // certificates of a running one.
    let pki = Arc::new(open_pki(&options, state.member, &clock)?);
    let nodes = Arc::new(NodeRegistry::with_startup_grace());
    let store_health = StoreHealth::default();
    let master =
        Master { options, settings, clock, store, store_health, objects, pki, nodes, peers };

    if is_new {
        upgrade::record_executable(&master.options.data_dir)?;
    } else if let Err(error) = upgrade_snapshots(&master).save_if_executable_changed().await {
        // Not fatal: startup changes no data format, and a full disk needs a running master to free it.
        tracing::warn!("failed to save an upgrade snapshot, starting without it: {error:#}");
        upgrade::report_failure(&error, &groups.components);
    }

    Ok((master, state))
}

fn add_certificate_names(options: &mut ServerOptions) -> anyhow::Result<()> {
    options.tls_san.extend(snapshots::restored_master_names(&options.data_dir)?);
    let floating = options.floating.api_vip.into_iter().flat_map(DualStack::iter);
    options.tls_san.extend(floating.map(|address| address.to_string()));
    let external = &options.kubelet.external;
    options.tls_san.extend(external.node_external_ip.iter().map(ToString::to_string));
    options.tls_san.extend_from_slice(&external.node_external_dns);
    Ok(())
}

/// Completes `options` with what the cluster has recorded.
fn effective_settings(
    options: &mut ServerOptions,
    state: &MemberState,
    objects: &SharedObjects,
    store: &Store,
) -> anyhow::Result<ClusterSettings> {
    // The store of a master that is joining is still empty.
    let received = || ClusterSettings::read(state.settings.as_ref()?).ok();
    let Some(recorded) = ClusterSettings::recorded(objects).or_else(received) else {
        return Ok(ClusterSettings::of(options));
    };

    families::check(options, &recorded, families::decides_alone(state, store))?;
    families::check_host(options, &recorded)?;
    let settings = families::adopt(options, &recorded);

    // The node masks have so far been compared only with the ranges of the flags.
    if options.cluster_cidr.get(Family::V6).is_some() {
        ranges::check_node_masks(options, &mut Vec::new())?;
    }
    Ok(settings)
}

fn upgrade_snapshots(master: &Master) -> UpgradeSnapshots {
    UpgradeSnapshots {
        source: backup_source(master),
        data_dir: master.options.data_dir.clone(),
        passphrase_file: master.options.snapshot_passphrase_file.clone(),
    }
}

/// Returns the endpoint of `clusterd member version`.
pub(super) fn version_endpoint(master: &Master) -> VersionEndpoint {
    VersionEndpoint { store: master.store.clone(), save_snapshot: snapshot_saver(master) }
}

/// Returns the endpoint of `clusterd upgrade`.
pub(super) fn upgrade_endpoint(master: &Master) -> UpgradeEndpoint {
    let Master { options, clock, store, objects, nodes, peers, .. } = master;
    UpgradeEndpoint {
        hosts: Hosts { store: store.clone(), objects: objects.clone(), tunnels: nodes.clone() },
        name: peers.record().name.clone(),
        data_dir: options.data_dir.clone(),
        save_snapshot: snapshot_saver(master),
        clock: clock.clone(),
    }
}

pub(super) fn snapshot_saver(master: &Master) -> SaveSnapshot {
    let snapshots = upgrade_snapshots(master);
    Box::new(move || {
        let snapshots = snapshots.clone();
        Box::pin(async move { snapshots.save_latest_state().await })
    })
}

async fn open_store(
    options: &ServerOptions,
    state: &MemberState,
    peers: &Arc<Peers>,
    storage: &Tasks,
) -> anyhow::Result<Store> {
    let config = store::Config {
        node_id: state.member,
        cluster_id: state.cluster.clone(),
        joining: state.joining,
        transport: Some(peers.clone()),
        ..store::Config::new(options.data_dir.join(STORE))
    };

    Store::open(config, storage).await.map_err(|error| {
        let hint = store_error_hint(&error);
        anyhow::anyhow!("cannot open the store in {}: {error}{hint}", options.data_dir.display())
    })
}

/// Returns a hint to append to an error from opening the store.
fn store_error_hint(error: &store::Error) -> &'static str {
    match error {
        store::Error::Locked(_) => "; stop that process, or choose another --data-dir",
        store::Error::Foreign { .. } => {
            "; put back the cluster-id file that belongs to it, or choose another --data-dir"
        }
        store::Error::Corrupt(_) => {
            "; if other masters are running, remove this one (`clusterd member remove`), move \
             `store` out of its data directory and join again; on a single master, use `clusterd \
             member recover` or `clusterd snapshot restore`"
        }
        _ => "",
    }
}

fn make_dir(dir: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| format!("cannot create --data-dir {}", dir.display()))
}

fn open_pki(
    options: &ServerOptions,
    member: u64,
    clock: &SharedClock,
) -> anyhow::Result<certificates::Pki> {
    let mut addresses: Vec<_> = options.node_ips().iter().collect();
    let advertised = options.advertised_ip();
    if !addresses.contains(&advertised) {
        addresses.push(advertised);
    }
    addresses.extend(&options.kubelet.external.node_external_ip);
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();

    let options = certificates::Options {
        dir: options.data_dir.join("pki"),
        hostname,
        node_name: options.node_name()?,
        addresses,
        service_ip: options.service_ip(),
        domain: options.cluster_domain.clone(),
        sans: options.tls_san.clone(),
        member,
    };
    Ok(certificates::Pki::open(options, clock.clone())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::tests::temporary_pki;
    use crate::cluster::membership::join::JoinResponse;

    #[tokio::test]
    async fn losing_the_store_during_a_join_requires_a_new_token() {
        let ((_keys_dir, _, keys), dir) = (temporary_pki(), tempfile::tempdir().unwrap());
        let (data, default) = (dir.path(), ServerOptions::defaults().unwrap());
        let response = JoinResponse {
            cluster_id: "theirs".to_owned(),
            keys: keys.shared().unwrap(),
            settings: ClusterSettings::of(&default).to_config_map_data(),
            members: std::collections::BTreeMap::new(),
        };
        let response = serde_json::to_string(&response).unwrap();
        std::fs::write(data.join("joining.json"), response).unwrap();
        let options = ServerOptions {
            data_dir: data.to_owned(),
            join: Some("https://192.0.2.1:6443".to_owned()),
            token_file: Some(data.join("token")),
            ..default
        };
        let groups = TaskGroups::default();
        let (_, state) = open_data_dir(options.clone(), &groups).await.unwrap();
        assert!(state.joining);
        groups.shutdown().await;

        std::fs::rename(data.join("store"), data.join("old")).unwrap();
        let rejected =
            open_data_dir(options, &TaskGroups::default()).await.err().unwrap().to_string();
        assert!(rejected.contains("--token-file"), "{rejected}");
    }
}
