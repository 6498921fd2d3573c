//! Gathers what the planner needs: the nodes' copies, the backups, and the volumes' records.
//!
//! [`cached`] is for conditions and schedules. Work that changes data asks the nodes again, through
//! [`fresh`].

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;

use super::catalog::NodeCopies;
use super::error::{Error, Result};
use super::planner::Planner;
use super::planner::copy::{DataCopy, Place};
use super::planner::expected::Expected;
use super::planner::facts::{NodeState, Volume};
use super::state::{State, is_up};
use super::unit::names;
use super::volume::{LocalVolume, Standby};
use crate::model::volume_copies::{
    Directory, EXPECTED_BACKUPS, Inventory, LiveData, StandbyCopy, origin_of, recorded_lineage,
};
use crate::model::volume_operations::{ORPHANS_NAMESPACE, RESTORE_FROM};
use crate::reconcile::Object;
use crate::volume_worker::job::Origin;

/// For how long a restored cluster waits for a node that its snapshot shows as ready.
const RECONNECT_TIME: Duration = Duration::from_secs(60);
/// The capacity that a restored PVC gets if the original's is unknown.
const UNKNOWN_CAPACITY: i64 = 1 << 30;

pub(super) fn facts(state: &State, volume: &LocalVolume) -> Volume {
    let node_state = match volume.node() {
        node if state.is_node_up(node) => NodeState::Up,
        node if state.is_node_given_up(node) => NodeState::GivenUp,
        _ => NodeState::Down,
    };

    Volume {
        claim: volume.origin.claim.clone(),
        handle: volume.origin.handle.clone(),
        node: volume.node().to_owned(),
        node_state,
        recorded: recorded_lineage(&volume.object),
        is_unverified: volume.is_unverified(),
        has_held_data: volume.has_held_data(),
        awaits: volume.object.annotation(RESTORE_FROM).map(str::to_owned),
        is_opted_out: volume.is_opted_out(),
        has_pods: !state.pods_of(&volume.claim.key()).is_empty(),
        standby_node: volume.standby().filter(|it| it.time.is_some()).map(|it| it.node),
        standby_sequence: volume.standby().and_then(|standby| standby.sequence),
        former_nodes: volume.former_nodes().into_keys().collect(),
    }
}

pub(super) fn facts_of_all(state: &State, volumes: &[LocalVolume]) -> Vec<Volume> {
    volumes.iter().map(|volume| facts(state, volume)).collect()
}

/// Returns a planner with the known copies of these volumes, and of earlier ones under their PVCs' names.
pub(super) fn cached(state: &State, volumes: &[LocalVolume]) -> Planner {
    let claims = names(volumes);
    let namespace = volumes.first().map_or("", |volume| &volume.origin.namespace);
    let copies = state.catalog.copies(namespace, &|origin| claims.contains(&origin.claim));

    planner(state, copies, volumes)
}

pub(super) fn planner(
    state: &State,
    mut copies: Vec<DataCopy>,
    volumes: &[LocalVolume],
) -> Planner {
    // Until a standby's node answers this leader, only the volume's annotation tells of that standby.
    for volume in volumes {
        if let Some(Standby { node, time: Some(time), .. }) = volume.standby()
            && !state.catalog.has_answered(&node)
        {
            copies.push(DataCopy::standby(
                &node,
                &StandbyCopy { origin: volume.origin.clone(), time },
            ));
        }
    }

    copies.retain(|copy| copy.is_backup() || !state.is_node_given_up(&copy.node));
    for copy in &mut copies {
        copy.is_reachable = copy.is_backup() || state.is_node_up(&copy.node);
    }
    Planner { identity: (state.identity)(), now: state.clock.now(), copies }
}

/// Returns the backups that the repository should hold of a volume, once it has been listed.
pub(super) fn expected_backups(state: &State, volume: &LocalVolume) -> Option<Expected> {
    let retention = &state.backups.as_ref()?.retention;
    state.catalog.check_listed().ok()?;

    // A planner from before this check could lack all backups. A volume may also have had another PVC's name.
    let copies = state.catalog.copies_with_handle(&volume.origin);
    let planner = planner(state, copies, &[]);
    let stored = volume.object.annotation(EXPECTED_BACKUPS).unwrap_or_default();
    Some(planner.expected(&facts(state, volume), stored, retention))
}

/// Returns a planner with current facts, after asking every node that is up and may have these volumes' data.
pub(super) async fn fresh(state: &State, volumes: &[LocalVolume]) -> Result<Planner> {
    let mut required: BTreeSet<_> = volumes.iter().map(|it| it.node().to_owned()).collect();
    let standbys: Vec<_> = volumes.iter().filter_map(|it| Some(it.standby()?.node)).collect();
    let known = cached(state, volumes).copies.into_iter().filter(|it| it.place == Place::Directory);
    let mut nodes: BTreeSet<_> = known.map(|copy| copy.node).chain(standbys.clone()).collect();

    // A volume from a cluster snapshot may have moved to any node since.
    if volumes.iter().any(LocalVolume::is_unverified) {
        nodes.extend(state.caches.nodes.keys().into_iter().map(|key| key.name));
        required.extend(standbys);
        if state.started.elapsed() < RECONNECT_TIME {
            required.extend(nodes.clone());
        }
    }

    nodes.extend(required.clone());
    nodes.retain(|node| state.is_node_up(node));
    let results = join_all(nodes.iter().map(|node| ask(state, node, volumes))).await;
    for (node, result) in nodes.iter().zip(results) {
        if required.contains(node) {
            result?;
        }
    }

    Ok(cached(state, volumes))
}

/// Brings the catalog up to date with what one node has of these volumes.
pub(super) async fn ask(
    state: &State,
    node: &str,
    volumes: &[LocalVolume],
) -> Result<Vec<LiveData>> {
    let mut answers = Vec::new();
    for volume in volumes {
        answers.push(state.nodes.inspect(node, &volume.origin).await?);
    }

    // In one step, or the standbys of a pod would seem to differ in time.
    update(state, node, &|copies| {
        for (volume, answer) in volumes.iter().zip(&answers) {
            copies.has_answered = true;
            merge(&mut copies.inventory, &volume.origin, answer);
        }
    });
    Ok(answers)
}

fn merge(inventory: &mut Inventory, volume: &Origin, answer: &LiveData) {
    let undescribed =
        Directory { origin: volume.clone(), modified: Default::default(), stale_lineage: None };
    let directory = answer.directory.clone().unwrap_or(undescribed);

    inventory.directories.retain(|it| it.origin.handle != volume.handle);
    inventory.directories.extend(answer.is_present.then_some(directory));
    inventory.standbys.retain(|it| it.origin.handle != volume.handle);
    inventory.standbys.extend(answer.standby.clone());
}

/// Reads all copies of a node, without waiting for it to announce a change.
pub(super) async fn read_inventory(state: &State, node: &str) -> Result<()> {
    let inventory = state.nodes.inventory(node).await?;
    update(state, node, &|copies| {
        copies.has_answered = true;
        copies.inventory = inventory.clone();
    });
    Ok(())
}

/// Changes what is known of a node, and decides again whose its copies are.
pub(super) fn update(state: &State, node: &str, change: &dyn Fn(&mut NodeCopies)) {
    state.catalog.update_node(node, &|known| {
        change(known);

        let Inventory { kept, standbys, directories, .. } = &known.inventory;
        let mut copies: Vec<_> = kept.iter().map(|it| DataCopy::kept(node, it)).collect();
        copies.extend(standbys.iter().map(|it| DataCopy::standby(node, it)));
        copies.extend(directories.iter().map(|it| DataCopy::directory(node, it)));

        copies.iter_mut().for_each(|copy| attribute(state, copy, &known.namespaces));
        known.copies = copies;
    });
}

/// Decides which namespace and PVC a node's copy belongs to. The node's own statement is trusted only for
/// namespaces that have had data on that node. Otherwise the volume's handle decides, and a copy that belongs
/// to no known volume is left to administrators.
fn attribute(state: &State, copy: &mut DataCopy, namespaces: &BTreeSet<String>) {
    let volume = state.volume_with_handle(&copy.origin.handle).and_then(|it| origin_of(&it));

    // A retained volume may have been bound to another PVC, which gets its data but not its past.
    let goes_with_volume = volume.is_some() && copy.keep_reason().is_none();
    if namespaces.contains(&copy.origin.namespace) && !goes_with_volume {
        return;
    }

    let stated = std::mem::take(&mut copy.origin);
    let known = volume.or_else(|| state.catalog.origin_in_repository(&stated.handle));
    let owner = known.unwrap_or_else(|| Origin {
        namespace: ORPHANS_NAMESPACE.to_owned(),
        claim: stated.handle.clone(),
        access_mode: "ReadWriteOnce".to_owned(),
        capacity_bytes: stated.capacity_bytes.max(UNKNOWN_CAPACITY),
        ..stated.clone()
    });

    let Origin { enforce_size, labels, annotations, lineage, .. } = stated;
    copy.origin = Origin { enforce_size, labels, annotations, lineage, ..owner };
}

/// Fails while a copy may exist of which the catalog knows nothing yet.
pub(super) fn check_complete(state: &State) -> Result<()> {
    let nodes = state.caches.nodes.list("");
    let is_reading = nodes.iter().any(|node| {
        is_up(node) && state.catalog.lags_behind(node) && !state.catalog.is_failing(node.name())
    });

    if is_reading || state.is_listing() { Err(Error::CatalogIncomplete) } else { Ok(()) }
}
