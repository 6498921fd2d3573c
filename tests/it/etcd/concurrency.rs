//! Tests the Lock and Election services.
//!
//! `etcdctl` cannot test them, because it implements locks on the client side.

use clusterd::etcd::rpc;
use prost::Message;
use tonic::{Code, Status, Streaming};

use super::{TestEtcd, assert_status, text, watch};

impl TestEtcd {
    async fn lock(&self, lease: i64) -> Result<rpc::LockResponse, Status> {
        let request = rpc::LockRequest { name: text("l"), lease };
        self.client.call("v3lockpb.Lock/Lock", request).await
    }

    async fn election<Q, A>(&self, method: &str, request: Q) -> Result<A, Status>
    where
        Q: Message + Default + 'static,
        A: Message + Default + 'static,
    {
        self.client.call(&format!("v3electionpb.Election/{method}"), request).await
    }

    async fn campaign(&self, lease: i64, value: &str) -> rpc::CampaignResponse {
        let request = rpc::CampaignRequest { name: text("e"), lease, value: text(value) };
        self.election("Campaign", request).await.unwrap()
    }

    async fn proclaim(
        &self,
        leader: &rpc::LeaderKey,
        value: &str,
    ) -> Result<rpc::ProclaimResponse, Status> {
        let (leader, value) = (Some(leader.clone()), text(value));
        self.election("Proclaim", rpc::ProclaimRequest { leader, value }).await
    }
}

#[tokio::test]
async fn lock_passes_to_the_next_waiter_and_skips_cancelled_ones() {
    let etcd = TestEtcd::start().await;
    for lease in 1..=3 {
        etcd.grant(lease, 600).await.unwrap();
    }
    let mut watches = etcd.watches().await;
    watches.create(watch("l/", "l0")).await;
    let first = etcd.lock(1).await.unwrap();
    assert_eq!(first.key, text("l/1"));
    assert_eq!(etcd.lock(1).await.unwrap().key, first.key, "the lock is reentrant");
    assert_eq!(watches.events(0).await, ["2 Put l/1"]);

    let mut cancelled_waiter = Box::pin(etcd.lock(2));
    tokio::select! {
        early = &mut cancelled_waiter => panic!("the lock has two holders: {early:?}"),
        events = watches.events(0) => assert_eq!(events, ["3 Put l/2"]),
    }
    drop(cancelled_waiter);
    assert_eq!(watches.events(0).await, ["4 Delete l/2"]);

    let unlock = async {
        assert_eq!(watches.events(0).await, ["5 Put l/3"]);
        let request = rpc::UnlockRequest { key: first.key.clone() };
        let result: Result<rpc::UnlockResponse, _> =
            etcd.client.call("v3lockpb.Lock/Unlock", request).await;
        result.unwrap().header.unwrap().revision
    };
    let (third, unlocked) = tokio::join!(etcd.lock(3), unlock);
    let third = third.unwrap();
    assert_eq!(third.key, text("l/3"));
    assert!(third.header.unwrap().revision >= unlocked, "acquired before the unlock");
    assert_status(etcd.lock(9).await, Code::NotFound, "etcdserver: requested lease not found");
    etcd.stop().await;
}

async fn next(observed: &mut Streaming<rpc::LeaderResponse>) -> String {
    let leader = observed.message().await.unwrap().expect("the stream ended early").kv.unwrap();
    String::from_utf8(leader.value.to_vec()).unwrap()
}

#[tokio::test]
async fn election_has_one_leader_and_observers_see_every_value() {
    let etcd = TestEtcd::start().await;
    for lease in 1..=2 {
        etcd.grant(lease, 600).await.unwrap();
    }
    let leader_request = || rpc::LeaderRequest { name: text("e") };
    let no_leader: Result<rpc::LeaderResponse, _> = etcd.election("Leader", leader_request()).await;
    assert_status(no_leader, Code::Unknown, "election: no leader");
    let once = futures::stream::iter([leader_request()]);
    let mut observed = etcd.client.stream("v3electionpb.Election/Observe", once).await.unwrap();

    let first = etcd.campaign(1, "a").await.leader.unwrap();
    assert_eq!((&first.key, first.rev, first.lease), (&text("e/1"), 2, 1));
    assert_eq!(next(&mut observed).await, "a");
    etcd.proclaim(&first, "b").await.unwrap();
    assert_eq!(next(&mut observed).await, "b");
    assert_eq!(etcd.campaign(1, "c").await.leader.unwrap(), first, "already the leader");
    assert_eq!(next(&mut observed).await, "c");

    let mut watches = etcd.watches().await;
    watches.create(watch("e/", "e0")).await;
    let resign = async {
        assert_eq!(watches.events(0).await, ["5 Put e/2 d"]);
        let request = rpc::ResignRequest { leader: Some(first.clone()) };
        let result: Result<rpc::ResignResponse, _> = etcd.election("Resign", request).await;
        result.unwrap().header.unwrap().revision
    };
    let (second, resigned) = tokio::join!(etcd.campaign(2, "d"), resign);
    assert!(second.header.unwrap().revision >= resigned, "elected before the resignation");
    assert_eq!(next(&mut observed).await, "d");
    let leader: rpc::LeaderResponse = etcd.election("Leader", leader_request()).await.unwrap();
    assert_eq!(leader.kv.unwrap().key, second.leader.unwrap().key);
    assert_status(etcd.proclaim(&first, "late").await, Code::Unknown, "election: not leader");
    etcd.stop().await;
}
