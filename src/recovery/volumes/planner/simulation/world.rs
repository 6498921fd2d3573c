//! Up to two clusters with three nodes each, their common repository, and what nodes do with copies.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

use crate::model::cluster_identity::Identity;
use crate::model::volume_copies::KeepReason;
use crate::recovery::volumes::planner::copy::{DataCopy, Place};
use crate::recovery::volumes::planner::erase::lifetime;
use crate::recovery::volumes::planner::facts::{NodeState, Planner, Volume};
use crate::volume_worker::job::Origin;

pub const HOUR: i64 = 3600;
const KEEP_DELETED: Duration = Duration::from_secs(3600);
/// The ID of a standby of which the leader knows only from the volume's annotation.
const HEARSAY: &str = "hearsay";

/// What a copy really holds. The planner never sees this.
#[derive(Clone, Copy, Debug, Default)]
pub struct Data {
    /// One bit for each write. The pod makes each write to all of its PVCs.
    pub writes: u128,
    /// When a pod last wrote to it or a person chose it, and on which set of hosts.
    pub changed: Timestamp,
    pub site: Timestamp,
    /// A person has accepted that it differs in time from the pod's other PVC.
    pub is_alone: bool,
}

#[derive(Clone)]
pub struct Truth {
    pub data: Data,
    /// The cluster that made the copy, and its hosts.
    pub cluster: String,
    pub site: Timestamp,

    /// Whether an interrupted move has left the copy behind, at a time when it was redundant.
    pub is_leftover: bool,
}

/// A PVC and its volume, as a simulated cluster's objects record them.
#[derive(Clone, Default)]
pub struct SimulatedPvc {
    pub volume: Volume,
    pub standby_time: Timestamp,
    pub former: BTreeMap<String, KeepReason>,
    /// The oldest data that the PVC's pod may get. Only the oracle checks it.
    pub due: Data,
}

#[derive(Clone, Default)]
pub struct Node {
    pub state: NodeState,
    /// Whether the node has been down ever since this leader began.
    pub is_unheard: bool,
    pub is_full: bool,
}

#[derive(Clone, Default)]
pub struct Cluster {
    pub identity: Identity,
    /// When its hosts were set up, which identifies them.
    pub site: Timestamp,
    pub nodes: BTreeMap<String, Node>,
    pub claims: BTreeMap<String, SimulatedPvc>,
    pub deletions: BTreeMap<String, Timestamp>,
}

pub struct World {
    pub random: SmallRng,
    pub claim_names: Vec<String>,
    /// The cluster in which the next step happens.
    pub cluster: Cluster,
    pub other: Option<Cluster>,
    pub snapshots: Vec<Cluster>,
    /// The planner, with the copies that the current cluster's leader knows. All others are in `unseen`.
    pub planner: Planner,
    pub unseen: Vec<DataCopy>,
    /// How wrong the times of new backups and standbys are.
    pub clock_error: SignedDuration,

    /// What each copy really holds, by the copy's ID.
    pub truths: BTreeMap<String, Truth>,
    pub write_count: u32,
    /// The writes whose loss a person has accepted, by volume handle.
    pub given_up: BTreeMap<String, u128>,
    /// The volumes that began empty under a used name, and that no restore has filled since.
    pub usurpers: Vec<String>,

    pub outcomes: Vec<&'static str>,
    is_traced: bool,
}

pub fn origin_of(volume: &Volume) -> Origin {
    Origin { claim: volume.claim.clone(), handle: volume.handle.clone(), ..Origin::default() }
}

impl World {
    pub fn new(seed: u64, is_traced: bool) -> Self {
        let claims = if seed.is_multiple_of(2) { &["data"][..] } else { &["data", "log"] };
        let now = Timestamp::UNIX_EPOCH;
        let mut world = Self {
            random: SmallRng::seed_from_u64(seed),
            claim_names: claims.iter().map(ToString::to_string).collect(),
            cluster: Cluster::default(),
            other: None,
            snapshots: Vec::new(),
            planner: Planner { identity: Identity::default(), now, copies: Vec::new() },
            unseen: Vec::new(),
            clock_error: SignedDuration::ZERO,
            truths: BTreeMap::new(),
            write_count: 0,
            given_up: BTreeMap::new(),
            usurpers: Vec::new(),
            outcomes: Vec::new(),
            is_traced,
        };

        world.cluster.identity.id = world.new_id("c");
        world.set_up_hosts();
        world.survey();
        world
    }

    pub fn set_up_hosts(&mut self) {
        self.cluster.nodes = (0..3).map(|_| (self.new_id("n"), Node::default())).collect();
        self.cluster.site = self.planner.now;
    }

    pub fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    pub fn pass(&mut self, seconds: i64) -> Timestamp {
        self.planner.now += SignedDuration::from_secs(seconds);
        self.planner.now
    }

    pub fn new_id(&mut self, prefix: &str) -> String {
        format!("{prefix}{}", self.pass(1).as_second())
    }

    pub fn note(&mut self, outcome: &'static str) {
        self.outcomes.push(outcome);
        self.trace(format_args!("{outcome} in {}", self.cluster.identity.id));
    }

    pub fn trace(&self, text: std::fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{} {text}", self.planner.now.strftime("%T"));
        }
    }

    pub fn state_of(&self, node: &str) -> NodeState {
        self.cluster.nodes.get(node).map_or(NodeState::GivenUp, |node| node.state)
    }

    pub fn is_up(&self, node: &str) -> bool {
        self.state_of(node) == NodeState::Up
    }

    pub fn any_node_except(&mut self, except: &str) -> Option<String> {
        let nodes = self.cluster.nodes.iter();
        let fitting = nodes.filter(|(name, node)| node.state == NodeState::Up && *name != except);
        fitting.choose(&mut self.random).map(|(name, _)| name.clone())
    }

    pub fn claim(&mut self, name: &str) -> &mut SimulatedPvc {
        self.cluster.claims.get_mut(name).unwrap()
    }

    pub fn volume(&self, claim: &str) -> Option<Volume> {
        let SimulatedPvc { volume, former, .. } = self.cluster.claims.get(claim)?;
        let former_nodes = former.keys().cloned().collect();
        Some(Volume { node_state: self.state_of(&volume.node), former_nodes, ..volume.clone() })
    }

    pub fn volumes(&self) -> Vec<Volume> {
        self.claim_names.iter().filter_map(|claim| self.volume(claim)).collect()
    }

    pub fn provision(&mut self, claim: &str, node: &str) -> &mut Volume {
        let handle = self.new_id("v");
        let volume = Volume { claim: claim.into(), handle, node: node.into(), ..Volume::default() };
        self.cluster
            .claims
            .insert(claim.into(), SimulatedPvc { volume, ..SimulatedPvc::default() });
        &mut self.claim(claim).volume
    }

    /// Shows the planner what the leader would know now.
    pub fn survey(&mut self) {
        let mut all = std::mem::take(&mut self.planner.copies);
        all.append(&mut self.unseen);
        for mut copy in all.into_iter().filter(|copy| copy.id != HEARSAY) {
            let node = self.cluster.nodes.get(&copy.node);
            let is_known = node.is_some_and(|it| it.state != NodeState::GivenUp && !it.is_unheard);
            copy.is_reachable = copy.is_backup() || self.is_up(&copy.node);

            match copy.is_reachable || is_known {
                true => self.planner.copies.push(copy),
                false => self.unseen.push(copy),
            }
        }

        for SimulatedPvc { volume, standby_time, .. } in self.cluster.claims.values() {
            if let Some(node) = &volume.standby_node
                && self.state_of(node) == NodeState::Down
                && self.cluster.nodes[node].is_unheard
            {
                self.planner.copies.push(DataCopy {
                    id: HEARSAY.to_owned(),
                    origin: origin_of(volume),
                    place: Place::Standby,
                    node: node.clone(),
                    time: *standby_time,
                    is_reachable: false,
                    stale_lineage: None,
                    is_checkpoint: false,
                    retained_bytes: None,
                });
            }
        }
        self.planner.identity.clone_from(&self.cluster.identity);
    }

    pub fn reachable(&self) -> impl Iterator<Item = &DataCopy> {
        self.planner.copies.iter().filter(|copy| copy.is_reachable)
    }

    pub fn data(&self, copy: &DataCopy) -> Data {
        self.truths[&copy.id].data
    }

    pub fn copy_mut(&mut self, id: &str) -> &mut DataCopy {
        self.planner.copies.iter_mut().find(|copy| copy.id == id).unwrap()
    }

    pub fn store(&mut self, origin: Origin, place: Place, node: &str, data: Data) {
        let id = format!("#{}", self.truths.len());
        let cluster = self.cluster.identity.id.clone();

        self.truths.insert(
            id.clone(),
            Truth { data, cluster, site: self.cluster.site, is_leftover: false },
        );

        let error = if place == Place::Directory { SignedDuration::ZERO } else { self.clock_error };
        let time = self.planner.now + error;
        let copy = DataCopy {
            id,
            origin,
            place,
            node: node.to_owned(),
            time,
            is_reachable: true,
            stale_lineage: None,
            is_checkpoint: false,
            retained_bytes: None,
        };
        self.trace(format_args!("  + {copy} has {:#x}", data.writes));
        self.planner.copies.push(copy);
    }

    pub fn remove(&mut self, id: &str) -> DataCopy {
        self.trace(format_args!("  - {id}"));
        let index = self.planner.copies.iter().position(|copy| copy.id == id);
        self.planner.copies.remove(index.unwrap())
    }

    pub fn take(&mut self, volume: &Volume, place: &Place, node: &str) -> Option<DataCopy> {
        let id = self.planner.find(&volume.handle, place, node)?.id.clone();
        Some(self.remove(&id))
    }

    /// Turns a directory or a standby that was taken from its place into retained data.
    pub fn keep(&mut self, mut copy: DataCopy, reason: KeepReason) {
        let is_point_in_time = copy.place == Place::Standby;
        let expires = lifetime(reason, KEEP_DELETED).map(|limit| self.planner.now + limit);
        copy.place = Place::Retained { reason, expires, is_point_in_time };
        if !is_point_in_time {
            copy.time = self.planner.now;
        }

        self.trace(format_args!("  + {copy}"));
        self.check_retained(&copy);
        self.planner.copies.push(copy);
    }

    /// Makes `data` the volume's live data on `node`, and retains what was there. As on a real node, the new
    /// live data has no lineage until the leader describes it.
    pub fn promote(&mut self, volume: &Volume, node: &str, data: Data, displaced: KeepReason) {
        if let Some(former) = self.take(volume, &Place::Directory, node) {
            self.keep(former, displaced);
        }

        self.store(origin_of(volume), Place::Directory, node, data);
    }

    /// Returns the pod's data, if its node lets it start.
    pub fn mounted(&self) -> Option<Vec<&DataCopy>> {
        let mut mounted = Vec::<&DataCopy>::new();
        for claim in &self.claim_names {
            let volume = &self.cluster.claims.get(claim)?.volume;
            let live = self.planner.live_data(volume)?;

            let is_held = volume.is_unverified || volume.awaits.is_some();
            let is_split = mounted.iter().any(|other| other.node != live.node);
            if is_held || is_split || volume.has_superseded(live) {
                return None;
            }
            mounted.push(live);
        }

        Some(mounted)
    }
}
