//! Helpers for scripted simulation tests: requests, waiting, partitions and state comparison.

use std::cell::RefCell;
use std::rc::Rc;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::oracle;
use super::world::SimCluster;
use crate::store::{Config, Error, Keyspace, Op, Txn, TxnReply, View};

pub(super) const SPACE: Keyspace = Keyspace::Kubernetes;
/// How long the test helpers wait for a request or a condition, in simulated milliseconds.
const TIMEOUT_MS: u64 = 60_000;

/// Starts a cluster of `size` members with the default configuration, modified by `change`.
pub(super) fn start_cluster(size: u64, change: impl FnOnce(&mut Config)) -> SimCluster {
    let mut config = Config::new("/nowhere");
    change(&mut config);
    SimCluster::new(StdRng::seed_from_u64(7), size, config)
}

impl SimCluster {
    /// Runs `future` on a member and waits for it. Returns `None` if the member crashed or it timed out.
    pub(super) fn run_on_member<T: 'static>(
        &mut self,
        member: u64,
        future: impl Future<Output = T> + 'static,
    ) -> Option<T> {
        let response = Rc::new(RefCell::new(None));
        let reply = response.clone();
        let run = self.member(member).run;
        self.spawn_client_call(member, async move {
            let received = future.await;
            *reply.borrow_mut() = Some(received);
        });
        self.run(TIMEOUT_MS, |world| {
            let member = world.member(member);
            response.borrow().is_some() || member.process.is_none() || member.run != run
        });
        response.borrow_mut().take()
    }

    /// Runs a transaction on a member.
    pub(super) fn run_txn(&mut self, member: u64, txn: Txn) -> Result<TxnReply, Error> {
        let store = self.store(member).expect("the member is running").clone();
        self.run_on_member(member, async move { store.txn(txn).await })
            .unwrap_or(Err(Error::Unknown))
    }

    /// Writes a key and returns the new revision.
    pub(super) fn put(&mut self, member: u64, key: &str, value: &str) -> u64 {
        let op = Op::put(key.to_owned(), value.to_owned());
        self.run_txn(member, Txn::new(SPACE).then(op)).expect("a write").revision
    }

    /// Runs a linearizable read on a member.
    pub(super) fn linearizable_read(&mut self, member: u64) -> Result<View, Error> {
        let store = self.store(member).expect("the member is running").clone();
        self.run_on_member(member, async move { store.linearizable_view(SPACE).await })
            .unwrap_or(Err(Error::Unknown))
    }

    /// Waits for a leader that a majority follows, and returns its id.
    pub(super) fn wait_for_leader(&mut self) -> u64 {
        let mut found = None;
        self.run(TIMEOUT_MS, |world| {
            found = world.current_leader();
            found.is_some()
        });
        found.expect("a leader")
    }

    fn current_leader(&self) -> Option<u64> {
        let known: Vec<_> = self
            .running_member_ids()
            .into_iter()
            .filter_map(|id| Some((id, *self.store(id)?.leadership().borrow())))
            .collect();
        let term = known.iter().map(|(_, leadership)| leadership.term).max()?;
        let (id, _) = known.iter().find(|(_, l)| l.is_self && l.term == term)?;
        let followers = known.iter().filter(|(_, l)| l.leader_id == Some(*id)).count();
        (followers * 2 > self.members.len()).then_some(*id)
    }

    /// Starts flushing a member's applied state to its simulated disk.
    pub(super) fn begin_flush(&self, id: u64) {
        let member = self.member(id);
        if let Some(process) = &member.process {
            process.write_deferred_state().expect("a process that runs can write");
        }
        member.sim_disk.begin_flush();
    }

    /// Partitions a member from all others.
    pub(super) fn isolate(&mut self, id: u64) {
        let others: Vec<u64> = self.members.keys().copied().filter(|other| *other != id).collect();
        self.network.cut.extend(others.iter().flat_map(|other| [(id, *other), (*other, id)]));
    }

    /// Isolates a member and writes through the leader until the isolated member needs a snapshot.
    pub(super) fn force_snapshot(&mut self, leader: u64, behind: u64) {
        self.isolate(behind);
        let last = self.store(behind).expect("the member is running").stats().applied_index;
        while self.store(leader).expect("the member is running").stats().log_first_index <= last + 1
        {
            self.put(leader, &format!("k{}", last % 5), "more");
            self.begin_flush(leader);
        }
    }

    /// Returns the ids of all members except `id`.
    pub(super) fn other_member_ids(&self, id: u64) -> Vec<u64> {
        self.members.keys().copied().filter(|other| *other != id).collect()
    }

    /// Waits until all members have applied the whole log, and asserts that their states are identical.
    pub(super) fn assert_converged(&mut self) {
        let index = |world: &Self, id| world.store(id).map(|store| store.stats().applied_index);
        let converged = self.run(TIMEOUT_MS, |world| {
            let last = world.oracle.borrow().last_index();
            world.members.keys().all(|id| index(world, *id) == Some(last))
        });
        assert!(converged, "a member did not catch up");
        let checksums = self.running_member_ids().into_iter().map(|id| {
            let store = self.store(id).expect("the member is running");
            oracle::checksum(&store.shared.state.load())
        });
        let checksums: Vec<u32> = checksums.collect();
        assert!(checksums.windows(2).all(|two| two[0] == two[1]), "members differ: {checksums:?}");
    }
}
