//! Starting and stopping with the definitions, against a fake hub in paused time.

use std::time::Duration;

use serde_json::json;

use super::kinds::Cluster;
use super::*;
use crate::client::DeleteOptions;
use crate::client::fake::FakeServer;
use crate::object::federation::FINALIZER;
use crate::stdx::clock::TokioClock;

#[tokio::test(start_paused = true)]
async fn a_new_leader_removes_finalizers_if_only_one_kind_is_still_defined() {
    for (gvr, namespace) in [(PropagationPolicy::gvr(), "shop"), (Cluster::gvr(), "")] {
        let clock: SharedClock = TokioClock::from(jiff::Timestamp::UNIX_EPOCH);
        let (hub, tasks) = (FakeServer::new(clock.clone()), Tasks::new());
        hub.put(&Gvr::new("", "v1", "namespaces"), json!({"metadata": {"name": "kube-system"}}));
        let metadata =
            json!({"name": gvr.group_resource(), "deletionTimestamp": "1970-01-01T00:00:00Z"});
        hub.put(&Definition::gvr(), json!({"metadata": metadata}));
        let mut metadata = json!({"name": "a", "finalizers": [FINALIZER],
            "annotations": {"federation.clusterd.io/resources": "v1/ConfigMap"}});
        if !namespace.is_empty() {
            metadata["namespace"] = namespace.into();
        }
        hub.put(&gvr, json!({"metadata": metadata, "spec": {}}));
        let (client, target) = (hub.client(), Target::object(&gvr, namespace, "a"));
        client.delete(&target, &DeleteOptions::default()).await.unwrap();
        assert_eq!(hub.all(&gvr).len(), 1);

        let resource_of: ResourceOf = Arc::new(|_| Some((Gvr::new("", "v1", "configmaps"), true)));
        let informers = Informers::new(client.clone(), &tasks);
        start(Dependencies { client, informers, clock, resource_of }, &tasks);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(hub.all(&gvr).is_empty(), "{}", gvr.resource);
        assert_eq!(hub.all(&Definition::gvr()).len(), 1);
        tasks.shutdown().await;
    }
}
