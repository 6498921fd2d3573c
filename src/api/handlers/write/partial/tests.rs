//! Compares the shortcuts with the general path on seeded random writes.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::json;

use super::*;
use crate::api::context::RequestContext;
use crate::api::handlers::tests::{make_namespace, new_api_server_with_clock};
use crate::api::handlers::update;
use crate::api::local::LocalClient;
use crate::api::state::Api;
use crate::client::{Client, DeleteOptions, Target, User};
use crate::object::Gvr;
use crate::stdx::clock::ManualClock;
use crate::stdx::tasks::Tasks;
use crate::store::{Config, Store};

struct Server {
    api: Arc<Api>,
    client: LocalClient,
    clock: Arc<ManualClock>,
    tasks: Tasks,
    _dir: tempfile::TempDir,
}

impl Server {
    async fn start() -> Self {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
        let clock = ManualClock::at("2030-01-01T00:00:00Z".parse().unwrap());
        let api = new_api_server_with_clock(&store, &tasks, clock.clone());
        let client = LocalClient::new(api.clone(), User::default(), "test");
        make_namespace(&client).await;
        Self { api, client, clock, tasks, _dir: dir }
    }

    async fn create(&self, gvr: &Gvr, namespace: &str, object: Value) -> Target {
        let target = Target::object(gvr, namespace, meta::name(&object));
        let (all, options) = (Target::all(gvr, namespace), WriteOptions::default());
        self.client.create(&all, object, &options).await.unwrap();
        target
    }

    fn call(&self, target: &Target) -> Call {
        let kind = self.api.registry.load().resource(&target.gvr).cloned().unwrap();
        let subresource = if kind.has_status() { "status" } else { "" };
        let attributes = self.client.request_attributes(&target.clone().sub(subresource), "patch");
        let (id, user_agent) = (String::new(), String::new());
        let context = RequestContext { id, source: None, user_agent, term: None };
        Call::new(self.api.clone(), kind, attributes, context).unwrap()
    }

    fn entry(&self, call: &Call) -> Arc<Entry> {
        self.api.data.cached().get(&call.key(&call.attributes.name)).unwrap()
    }
}

fn pods() -> Gvr {
    Gvr::new("", "v1", "pods")
}

fn pod(name: &str, policy: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"a": "b"}, "annotations": {"c": "\"}é"},
        "finalizers": ["a.b/c"]},
        "spec": {"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]}})
}

fn pick(random: &mut StdRng, values: &Value) -> Value {
    values.as_array().unwrap().choose(random).unwrap().clone()
}

/// Returns a status or a Lease's spec with some fields, of which a few are invalid.
fn random_section(random: &mut StdRng, resource: &str) -> Value {
    let conditions = json!([null, [], [{"type": "Ready", "status": "True", "observedGeneration": 1}],
        [{"type": "Ready", "status": "False", "lastTransitionTime": "2030-01-01T01:00:00+01:00"},
            {"type": "Other", "status": "True", "reason": null}],
        [{"type": "Other", "$patch": "delete"}]]);
    let container = |state| json!([{"name": "c", "image": "i", "ready": false, "state": state}]);
    let choices = match resource {
        "leases" => {
            json!({"holderIdentity": ["a", "b", "", null], "leaseDurationSeconds": [1, 40, 0, null],
            "renewTime": ["2030-01-01T00:00:00Z", "2030-01-01T00:00:01.5Z", null], "unknown": [1],
            "leaseTransitions": [0, 1, null]})
        }
        "pods" => json!({"conditions": conditions, "phase": ["Running", "Failed", null],
            "podIP": ["10.0.0.1", "10.0.0.2", null, "x"], "podIPs": [null, [{"ip": "10.0.0.3"}]],
            "qosClass": [null, "BestEffort", "Burstable"], "observedGeneration": [0, 1, null, "x"],
            "unknown": [1], "containerStatuses": [null, container(json!({"running": {}})),
                container(json!({"terminated": {"exitCode": 0}}))]}),
        _ => json!({"conditions": conditions, "replicas": [0, 2, 3, 4, null], "unknown": [1],
            "readyReplicas": [0, 1, null], "observedGeneration": [1, 2, -1], "collisionCount": [1, 2]}),
    };
    let mut section = json!({});
    for (key, values) in choices.as_object().unwrap() {
        if random.random_bool(0.3) {
            section[key] = pick(random, values);
        }
    }
    section
}

/// Plans a random write with the shortcut, and performs it on the general path. Returns whether the
/// shortcut applied.
async fn compare_write(server: &Server, target: &Target, random: &mut StdRng) -> bool {
    let (short, general) = (server.call(target), server.call(target));
    let entry = server.entry(&short);
    let mut body = json!({});
    let section = if short.kind.has_status() { "status" } else { "spec" };
    body[section] = random_section(random, &target.gvr.resource);
    let stored = object_store::decode(&entry.value).unwrap();
    let metadata = json!([{}, {}, {}, {"uid": meta::uid(&stored)}, {"uid": "other"},
        {"resourceVersion": meta::resource_version(&stored)}, {"resourceVersion": "1"},
        {"annotations": {"d": "e"}}]);
    body["metadata"] = pick(random, &metadata);
    let field_manager = ["a", "b", "test"].choose(random).unwrap().to_string();
    let options = WriteOptions { field_manager, ..WriteOptions::default() };
    let kinds = [Some(PatchKind::Merge), Some(PatchKind::Strategic), None];
    let kind = *kinds.choose(random).unwrap();
    if kind.is_none() {
        let (call, merge) = (server.call(target), PatchKind::Merge);
        let object = patch::changed(&call, &call.kind.gvk, merge, &stored, &body, &options);
        body = object.unwrap_or(stored);
    }
    let sent = kind.map_or(Body::Object(&body), |kind| Body::Patch(kind, &body));
    let planned = match sent.section(&short) {
        Some(section) => plan_section(&short, &entry, section, sent, &options).await,
        None => None,
    };
    let result = match kind {
        Some(kind) => patch::patch_whole(&general, kind, &body, &options).await,
        None => update::update_whole(&general, body.clone(), &options).await,
    };
    let Some(planned) = planned else { return false };
    let written = result.unwrap_or_else(|status| panic!("{body}: {status}"));
    assert_eq!(planned, object_store::encode(&written.value), "{body}");
    assert!(server.entry(&short).mod_revision > entry.mod_revision, "{body}");
    assert_eq!(short.warnings.into_inner(), general.warnings.into_inner(), "{body}");
    true
}

#[tokio::test]
async fn section_writes_store_the_same_bytes_as_the_general_path() {
    let (server, mut random) = (Server::start().await, StdRng::seed_from_u64(1));
    let workload = json!({"metadata": {"name": "w"}, "spec": {"selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod("", "Always")["spec"]}}});
    for (gvr, object) in [
        (pods(), pod("always", "Always")),
        (pods(), pod("never", "Never")),
        (Gvr::new("apps", "v1", "replicasets"), workload.clone()),
        (Gvr::new("apps", "v1", "deployments"), workload),
        (
            Gvr::new("coordination.k8s.io", "v1", "leases"),
            json!({"metadata": {"name": "l", "labels": {"a": "b"}}}),
        ),
    ] {
        let target = server.create(&gvr, "a", object).await;
        let mut shortcuts = 0;
        for round in 0..120 {
            if round == 90 && gvr == pods() {
                server.client.delete(&target, &DeleteOptions::default()).await.unwrap();
            }
            server.clock.advance(Duration::from_secs(random.random_range(0..2)));
            shortcuts += usize::from(compare_write(&server, &target, &mut random).await);
        }
        assert!(shortcuts >= 15, "{target:?}: {shortcuts}");
    }
    server.tasks.shutdown().await;
}

#[tokio::test]
async fn matching_webhooks_and_quotas_get_the_general_path() {
    let server = Server::start().await;
    let call = server.call(&server.create(&pods(), "a", pod("p", "Always")).await);
    let takes_shortcut = async |message: &str| {
        let patch = json!({"status": {"message": message}});
        let body = Body::Patch(PatchKind::Merge, &patch);
        write_section(&call, body, &WriteOptions::default()).await.unwrap().is_some()
    };
    assert!(takes_shortcut("first").await);
    assert!(!takes_shortcut("first").await, "a no-op");
    for resource in ["validatingwebhookconfigurations", "mutatingwebhookconfigurations"] {
        for (pattern, is_skipped) in [("pods", true), ("pods/status", false), ("*/*", false)] {
            let rule = json!({"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"],
                "resources": [pattern]});
            let object = json!({"metadata": {"name": "w"}, "webhooks": [{"name": "a.b.c",
                "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"],
                "clientConfig": {"service": {"namespace": "a", "name": "none"}}}]});
            let gvr = Gvr::new("admissionregistration.k8s.io", "v1", resource);
            let webhook = server.create(&gvr, "", object).await;
            assert_eq!(takes_shortcut(&format!("{resource} {pattern}")).await, is_skipped);
            server.client.delete(&webhook, &DeleteOptions::default()).await.unwrap();
        }
    }
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "5"}}});
    server.create(&Gvr::new("", "v1", "resourcequotas"), "a", quota).await;
    assert!(!takes_shortcut("last").await);
    server.tasks.shutdown().await;
}

#[test]
fn rewriting_selected_fields_equals_rewriting_the_object() {
    let selection = Selection { metadata: &["annotations", "labels", "uid"], spec: &["a", "z"] };
    let paths: [&[&str]; 6] = [
        &["metadata", "annotations"],
        &["metadata", "labels"],
        &["metadata", "uid"],
        &["spec", "a"],
        &["spec", "z"],
        &["status"],
    ];
    let (values, mut random) = (json!([null, "\"é}", {"k": [1]}]), StdRng::seed_from_u64(1));
    let mut object = pod("p", "Always");
    for _ in 0..200 {
        let (path, value) = (*paths.choose(&mut random).unwrap(), pick(&mut random, &values));
        let change = |object: &mut Value| {
            match value.is_null() {
                true => drop(meta::remove(object, path)),
                false => meta::set(object, path, value.clone()),
            }
            true
        };
        let planned = plan_rewrite(&to_bytes(&object), &selection, &change);
        change(&mut object);
        assert_eq!(planned, Some(object_store::encode(&object)));
    }
}
