//! What the named tests do with a world: ask, wait, cut off, look at everyone.

use std::cell::RefCell;
use std::rc::Rc;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::oracle;
use super::world::World;
use crate::store::{Config, Error, Keyspace, Op, Txn, TxnReply, View};

pub(super) const SPACE: Keyspace = Keyspace::Kubernetes;
/// How long anything may take, in milliseconds of the world.
const PATIENCE_MS: u64 = 60_000;

/// So many members with the usual bounds but for `change`.
pub(super) fn members(size: u64, change: impl FnOnce(&mut Config)) -> World {
    let mut config = Config::new("/nowhere");
    change(&mut config);
    World::new(StdRng::seed_from_u64(7), size, config)
}

impl World {
    /// Has a member do something and waits for it; `None` where the member ended first.
    pub(super) fn ask<T: 'static>(
        &mut self,
        member: u64,
        future: impl Future<Output = T> + 'static,
    ) -> Option<T> {
        let answer = Rc::new(RefCell::new(None));
        let reply = answer.clone();
        let run = self.member(member).run;
        self.call(member, async move {
            let told = future.await;
            *reply.borrow_mut() = Some(told);
        });
        self.run(PATIENCE_MS, |world| {
            let member = world.member(member);
            answer.borrow().is_some() || member.process.is_none() || member.run != run
        });
        answer.borrow_mut().take()
    }

    /// A transaction at a member.
    pub(super) fn txn(&mut self, member: u64, txn: Txn) -> Result<TxnReply, Error> {
        let store = self.store(member).expect("it runs").clone();
        self.ask(member, async move { store.txn(txn).await }).unwrap_or(Err(Error::Unknown))
    }

    /// Writes a key; its revision.
    pub(super) fn put(&mut self, member: u64, key: &str, value: &str) -> u64 {
        let op = Op::put(key.to_owned(), value.to_owned());
        self.txn(member, Txn::new(SPACE).then(op)).expect("a write").revision
    }

    /// A linearizable read at a member.
    pub(super) fn read(&mut self, member: u64) -> Result<View, Error> {
        let store = self.store(member).expect("it runs").clone();
        self.ask(member, async move { store.linearizable_view(SPACE).await })
            .unwrap_or(Err(Error::Unknown))
    }

    /// The member that leads and is followed by a majority, once there is one.
    pub(super) fn leader(&mut self) -> u64 {
        let mut found = None;
        self.run(PATIENCE_MS, |world| {
            found = world.leads();
            found.is_some()
        });
        found.expect("a leader")
    }

    fn leads(&self) -> Option<u64> {
        let known: Vec<_> = self
            .running()
            .into_iter()
            .filter_map(|id| Some((id, *self.store(id)?.leadership().borrow())))
            .collect();
        let term = known.iter().map(|(_, leadership)| leadership.term).max()?;
        let (id, _) = known.iter().find(|(_, l)| l.is_self && l.term == term)?;
        let followers = known.iter().filter(|(_, l)| l.leader_id == Some(*id)).count();
        (followers * 2 > self.members.len()).then_some(*id)
    }

    /// Begins to flush everything that a member has applied.
    pub(super) fn begin_flush(&self, id: u64) {
        let member = self.member(id);
        if let Some(process) = &member.process {
            process.write().expect("a process that runs can write");
        }
        member.medium.begin_flush();
    }

    /// Cuts every way from and to a member.
    pub(super) fn cut_off(&mut self, id: u64) {
        let others: Vec<u64> = self.members.keys().copied().filter(|other| *other != id).collect();
        self.network.cut.extend(others.iter().flat_map(|other| [(id, *other), (*other, id)]));
    }

    /// Cuts a member off, and writes until it needs a snapshot.
    pub(super) fn leave_behind(&mut self, leader: u64, behind: u64) {
        self.cut_off(behind);
        let last = self.store(behind).expect("it runs").stats().applied_index;
        while self.store(leader).expect("it runs").stats().log_first_index <= last + 1 {
            self.put(leader, &format!("k{}", last % 5), "more");
            self.begin_flush(leader);
        }
    }

    /// The members but one.
    pub(super) fn others(&self, id: u64) -> Vec<u64> {
        self.members.keys().copied().filter(|other| *other != id).collect()
    }

    /// Waits until all members have applied the whole log, and compares their bytes.
    pub(super) fn everyone_is_equal(&mut self) {
        let index = |world: &Self, id| world.store(id).map(|store| store.stats().applied_index);
        let settled = self.run(PATIENCE_MS, |world| {
            let last = world.truth.borrow().last_index();
            world.members.keys().all(|id| index(world, *id) == Some(last))
        });
        assert!(settled, "a member stays behind");
        let sums = self.running().into_iter().map(|id| {
            let store = self.store(id).expect("it runs");
            oracle::sum(&store.shared.state.load())
        });
        let sums: Vec<u32> = sums.collect();
        assert!(sums.windows(2).all(|two| two[0] == two[1]), "members differ: {sums:?}");
    }
}
