//! The latest upgrade as replicated in the store: one key for the plan, and one for each host's progress.
//!
//! Every write also writes the plan's key, so that key's revision guards all of them.

use serde::{Deserialize, Serialize};

use super::protocol::Build;
use super::release::{Architecture, Release};
use crate::certificates::member;
use crate::store::{self, Compare, KeyRange, Keyspace, Op, Store, Txn, View};

pub(super) const PLAN_KEY: &str = "upgrade/plan";
const HOST_PREFIX: &str = "upgrade/hosts/";
/// The version of these records. Optional fields can be added without a new one.
pub(super) const FORMAT: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Direction {
    Upgrade,
    Rollback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Phase {
    Running,
    Failed,
    Complete,
}

/// The administrator's choices for an upgrade or a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Policy {
    /// How long to wait for one host.
    pub(crate) timeout_seconds: u64,
    /// How long a new process must stay up before the host is done.
    pub(crate) min_ready_seconds: u64,
    /// Whether to leave out the agents that cannot be reached.
    pub(crate) skip_unavailable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Plan {
    pub(crate) format: u32,
    pub(crate) id: String,
    /// A restore changes the cluster's ID, so an upgrade that is in the snapshot does not go on.
    pub(crate) cluster_id: String,
    pub(crate) direction: Direction,
    pub(crate) phase: Phase,
    pub(crate) release: Release,
    pub(crate) policy: Policy,
    pub(crate) started_by: String,
    pub(crate) started_at: String,
    /// The snapshot from before the upgrade.
    pub(crate) snapshot: SavedSnapshot,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedSnapshot {
    pub(crate) master: String,
    pub(crate) path: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Step {
    #[default]
    Pending,
    Installing,
    Done,
    Skipped,
    Failed,
}

/// A host and its progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Host {
    pub(crate) name: String,
    /// The member ID, if the host is a master.
    pub(crate) member: Option<u64>,
    pub(crate) architecture: Option<Architecture>,
    /// The version that it last reported.
    pub(crate) version: Option<String>,
    /// What it ran before the upgrade, once the upgrade has begun to replace that.
    pub(crate) old: Option<Build>,
    /// The release's executable, once the host has unpacked it.
    pub(crate) new: Option<Build>,
    pub(crate) step: Step,
    /// The number of installations that were begun in this plan.
    pub(crate) attempts: u32,
    /// Whether its Node was ready before the installation, and so has to be afterwards.
    pub(crate) was_ready: bool,
    /// Why it failed or was skipped, or what it waits for.
    pub(crate) message: String,
}

impl Host {
    /// Returns a unique name. An agent may have the name of a master that runs no pods.
    pub(crate) fn id(&self) -> String {
        self.member.map_or_else(|| self.name.clone(), member::user)
    }

    /// Returns the build that the host is to run, if that is known yet.
    pub(super) fn target(&self, direction: Direction) -> Option<&Build> {
        match direction {
            Direction::Upgrade => self.new.as_ref(),
            Direction::Rollback => self.old.as_ref(),
        }
    }

    /// Returns the ID of the host's latest installation.
    pub(super) fn attempt(&self, plan: &Plan) -> String {
        format!("{}/{}", plan.id, self.attempts)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Upgrade {
    pub(crate) plan: Plan,
    pub(crate) hosts: Vec<Host>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    #[error(transparent)]
    Store(#[from] store::Error),
    #[error("invalid record of an upgrade: {0}")]
    Invalid(#[from] serde_json::Error),
    #[error("the upgrade was recorded by a newer release of clusterd, in format {0}")]
    Newer(u32),
    #[error("the upgrade has changed meanwhile; try again")]
    Changed,
}

/// Returns whether an upgrade or a rollback is running, from one key in this master's copy of the store.
pub(crate) fn is_running(store: &Store) -> bool {
    let plan = read_plan(store, &store.view(Keyspace::Internal));
    plan.is_ok_and(|plan| plan.is_some_and(|plan| plan.phase == Phase::Running))
}

fn read_plan(store: &Store, view: &View) -> Result<Option<Plan>, StateError> {
    #[derive(Deserialize)]
    struct Header {
        format: u32,
    }

    let Some(entry) = view.get(PLAN_KEY.as_bytes()) else { return Ok(None) };
    let header: Header = serde_json::from_slice(&entry.value)?;
    if header.format > FORMAT {
        return Err(StateError::Newer(header.format));
    }

    let plan: Plan = serde_json::from_slice(&entry.value)?;
    Ok((plan.cluster_id == store.cluster_id()).then_some(plan))
}

/// The latest upgrade as it was read. A write fails if it has changed since.
pub(super) struct Stored {
    pub(super) upgrade: Option<Upgrade>,
    revision: u64,
}

impl Stored {
    pub(super) async fn read(store: &Store) -> Result<Self, StateError> {
        let view = store.linearizable_view(Keyspace::Internal).await?;
        let revision = view.get(PLAN_KEY.as_bytes()).map_or(0, |entry| entry.mod_revision);
        let Some(plan) = read_plan(store, &view)? else {
            return Ok(Self { upgrade: None, revision });
        };

        let range = KeyRange::prefix(HOST_PREFIX);
        let hosts = view.range(&range, None).map(|entry| serde_json::from_slice(&entry.value));
        let hosts = hosts.collect::<Result<_, _>>()?;
        Ok(Self { upgrade: Some(Upgrade { plan, hosts }), revision })
    }

    /// Replaces the stored upgrade.
    pub(super) async fn replace(&mut self, store: &Store, new: &Upgrade) -> Result<(), StateError> {
        let clear = Op::DeleteRange { range: KeyRange::prefix(HOST_PREFIX) };
        self.write(store, Txn::new(Keyspace::Internal).then(clear), &new.plan, &new.hosts).await
    }

    /// Writes the plan and some of its hosts, as the leader of `term`.
    pub(super) async fn update(
        &mut self,
        store: &Store,
        term: u64,
        plan: &Plan,
        hosts: &[Host],
    ) -> Result<(), StateError> {
        self.write(store, Txn::new(Keyspace::Internal).in_term(term), plan, hosts).await
    }

    async fn write(
        &mut self,
        store: &Store,
        mut txn: Txn,
        plan: &Plan,
        hosts: &[Host],
    ) -> Result<(), StateError> {
        txn = txn.when(Compare::ModRevision { key: PLAN_KEY.into(), equals: self.revision });
        txn = txn.then(Op::put(PLAN_KEY, serde_json::to_vec(plan)?));
        for host in hosts {
            let key = format!("{HOST_PREFIX}{}", host.id());
            txn = txn.then(Op::put(key, serde_json::to_vec(host)?));
        }

        let reply = store.txn(txn).await?;
        if !reply.succeeded {
            return Err(StateError::Changed);
        }

        self.revision = reply.revision;
        Ok(())
    }
}
