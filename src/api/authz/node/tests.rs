//! Table-driven tests of the Node authorizer, based on upstream's cases.

use serde_json::{Value, json};

use super::*;
use crate::api::authz::rbac::rule::rules_of;
use crate::api::authz::tests::{resource, user};
use crate::api::objects::indexes::Indexes;
use crate::api::objects::partial::DECODES;
use crate::api::objects::{MemoryObjects, Objects, SharedObjects, StoreObjects};
use crate::api::storage;
use crate::object::meta;
use crate::stdx::tasks::Tasks;
use crate::store::{Config, Keyspace, Op, Store, Txn};

fn pod(name: &str, node: &str, spec: Value) -> Value {
    let mut pod = json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec});
    pod["spec"]["nodeName"] = json!(node);
    pod
}

fn fixture_objects() -> MemoryObjects {
    let spec = json!({
        "serviceAccountName": "sa",
        "imagePullSecrets": [{"name": "pull"}],
        "containers": [{
            "envFrom": [{"secretRef": {"name": "env-from"}}],
            "env": [{"valueFrom": {"configMapKeyRef": {"name": "env-map"}}}],
        }],
        "initContainers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "init"}}}]}],
        "volumes": [
            {"name": "a", "secret": {"secretName": "volume"}},
            {"name": "b", "projected": {"sources": [{"configMap": {"name": "projected"}}]}},
            {"name": "c", "persistentVolumeClaim": {"claimName": "claim"}},
            {"name": "d", "ephemeral": {}},
        ],
        "resourceClaims": [{"resourceClaimName": "gpu"}],
    });
    let mut mirror = pod("mirror", "n1", json!({"serviceAccountName": "stolen"}));
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    MemoryObjects::with([
        ("pods", "", pod("one", "n1", spec)),
        ("pods", "", pod("two", "n2", json!({"serviceAccountName": "other"}))),
        ("pods", "", mirror),
        (
            "persistentvolumeclaims",
            "",
            json!({"metadata": {"namespace": "ns", "name": "claim"},
                "spec": {"volumeName": "volume"}}),
        ),
        (
            "persistentvolumes",
            "",
            json!({"metadata": {"name": "volume"},
                "spec": {"claimRef": {"namespace": "ns", "name": "claim"},
                    "csi": {"nodePublishSecretRef": {"namespace": "csi", "name": "publish"},
                        "controllerExpandSecretRef": {"namespace": "csi", "name": "expand"}}}}),
        ),
        (
            "volumeattachments",
            "storage.k8s.io",
            json!({"metadata": {"name": "attached"}, "spec": {"nodeName": "n1"}}),
        ),
    ])
}

fn authorizer(objects: SharedObjects) -> NodeAuthorizer {
    let role = json!({"rules": [
        {"apiGroups": [""], "resources": ["services"], "verbs": ["get", "list", "watch"]},
        {"apiGroups": [""], "resources": ["secrets"], "verbs": ["get", "list", "watch"]},
    ]});
    NodeAuthorizer::new(Arc::new(Graph::load(objects)), rules_of(&role))
}

const NO_RELATION: &str = "no relationship found between node 'n1' and this object";
const LEASES: &str = "coordination.k8s.io leases kube-node-lease";
const READ_NS: &str = "can only read namespaced object of this type";
const GET_ONE: &str = "can only get individual resources of this type";

/// (verb, "group resource[/subresource] namespace", name, denial reason). `-` stands for "".
const CASES: &[(&str, &str, &str, Option<&str>)] = &[
    ("get", "- secrets ns", "pull", None),
    ("get", "- secrets ns", "env-from", None),
    ("watch", "- secrets ns", "init", None),
    ("get", "- secrets ns", "volume", None),
    ("get", "- secrets csi", "publish", None),
    ("get", "- secrets csi", "expand", Some(NO_RELATION)),
    ("get", "- secrets ns", "strange", Some(NO_RELATION)),
    ("get", "- secrets other", "volume", Some(NO_RELATION)),
    ("list", "- secrets ns", "", Some("No Object name found")),
    ("list", "- secrets -", "", Some(READ_NS)),
    ("update", "- secrets ns", "volume", Some("can only read resources of this type")),
    ("get", "- configmaps ns", "env-map", None),
    ("get", "- configmaps ns", "projected", None),
    ("get", "- configmaps ns", "volume", Some(NO_RELATION)),
    ("get", "- persistentvolumeclaims ns", "claim", None),
    ("get", "- persistentvolumeclaims ns", "one-d", None),
    ("patch", "- persistentvolumeclaims/status ns", "claim", None),
    ("get", "- persistentvolumes -", "volume", None),
    ("get", "- persistentvolumes -", "other", Some(NO_RELATION)),
    ("watch", "- persistentvolumes -", "volume", None),
    ("watch", "- persistentvolumes -", "other", Some(NO_RELATION)),
    ("watch", "- persistentvolumeclaims ns", "claim", None),
    ("list", "- persistentvolumeclaims -", "claim", Some(NO_RELATION)),
    ("patch", "- persistentvolumes -", "volume", None),
    ("patch", "- persistentvolumes -", "other", Some(NO_RELATION)),
    ("patch", "- persistentvolumes/status -", "volume", Some(GET_ONE)),
    ("update", "- persistentvolumes -", "volume", Some(GET_ONE)),
    ("create", "- persistentvolumes -", "volume", Some(GET_ONE)),
    ("list", "- persistentvolumes -", "", Some(GET_ONE)),
    ("get", "resource.k8s.io resourceclaims ns", "gpu", None),
    ("get", "storage.k8s.io volumeattachments -", "attached", None),
    ("get", "storage.k8s.io volumeattachments -", "other", Some(NO_RELATION)),
    ("create", "- serviceaccounts/token ns", "sa", None),
    ("create", "- serviceaccounts/token ns", "other", Some(NO_RELATION)),
    ("create", "- serviceaccounts/token ns", "stolen", Some(NO_RELATION)),
    ("get", "- serviceaccounts ns", "sa", None),
    (
        "update",
        "- serviceaccounts ns",
        "sa",
        Some("can only create tokens for individual service accounts"),
    ),
    ("update", LEASES, "n1", None),
    ("create", LEASES, "", None),
    (
        "update",
        LEASES,
        "n2",
        Some("can only access node lease with the same name as the requesting node"),
    ),
    (
        "get",
        "coordination.k8s.io leases kube-system",
        "n1",
        Some("can only access leases in the \"kube-node-lease\" system namespace"),
    ),
    ("delete", "storage.k8s.io csinodes -", "n1", None),
    ("get", "- nodes -", "n1", None),
    ("get", "- nodes -", "n2", Some("node 'n1' cannot read 'n2', only its own Node object")),
    ("list", "- nodes -", "", Some("node 'n1' cannot read all nodes, only its own Node object")),
    ("delete", "- nodes -", "n1", Some("")),
    ("patch", "- nodes/status -", "n1", None),
    ("get", "- pods ns", "one", None),
    ("get", "- pods ns", "two", Some(NO_RELATION)),
    ("list", "- pods -", "", Some("can only list/watch pods with spec.nodeName field selector")),
    ("create", "- pods/eviction ns", "one", None),
    ("create", "- pods/exec ns", "one", Some("")),
    ("list", "- services -", "", None),
    ("create", "- services ns", "", Some("")),
];

#[tokio::test]
async fn node_may_access_only_what_its_pods_refer_to() {
    check_cases(&authorizer(Arc::new(fixture_objects()))).await;
}

#[tokio::test]
async fn indexed_checks_are_current_and_decode_no_other_pods() {
    let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
    let config = Config { ballast_bytes: 0, ..Config::new(dir.path()) };
    let store = Store::open(config, &tasks).await.unwrap();
    let write = async |ops: Vec<Op>| {
        store.txn(ops.into_iter().fold(Txn::new(Keyspace::Kubernetes), Txn::then)).await.unwrap();
    };
    let put = |resource, group, object: &Value| {
        let key = storage::key(resource, group, meta::namespace(object), meta::name(object));
        Op::put(key, object.to_string())
    };
    let core = ["pods", "persistentvolumeclaims", "persistentvolumes"].map(|name| (name, ""));
    for (resource, group) in core.into_iter().chain([("volumeattachments", "storage.k8s.io")]) {
        let objects = fixture_objects().list(resource, group, "");
        write(objects.iter().map(|object| put(resource, group, object)).collect()).await;
    }
    let late = |name: &str, node| pod(name, node, json!({"serviceAccountName": "late"}));
    write((0..50).map(|n| put("pods", "", &late(&format!("p{n}"), "n2"))).collect()).await;
    let authorizer = authorizer(Arc::new(StoreObjects::new(store.clone())));
    let graph = &authorizer.graph;
    graph.use_index(store.clone(), Indexes::default().pods_by_node(&store, &tasks).clone());
    check_cases(&authorizer).await;

    let is_allowed = || graph.needs("n1", ReferenceKind::ServiceAccount, "ns", "late");
    DECODES.set(0);
    assert_eq!((is_allowed(), DECODES.get()), (false, 0));
    write(vec![put("pods", "", &late("new", "n1"))]).await;
    assert_eq!((is_allowed(), DECODES.get()), (true, 2), "one for the index, one for the check");
    write(vec![Op::delete(storage::key("pods", "", "ns", "new"))]).await;
    assert!(!is_allowed());
    tasks.shutdown().await;
}

async fn check_cases(authorizer: &NodeAuthorizer) {
    let node = Arc::new(user("system:node:n1", &[NODES]));
    for (verb, target, name, denial) in CASES {
        let words: Vec<&str> =
            target.split(' ').map(|word| if word == "-" { "" } else { word }).collect();
        let (kind, sub) = words[1].split_once('/').unwrap_or((words[1], ""));
        let attrs = Attributes {
            user: node.clone(),
            ..resource(verb, words[0], kind, sub, words[2], name)
        };
        let expected = match denial {
            None => Decision::Allow(String::new()),
            Some(reason) => Decision::NoOpinion((*reason).to_owned()),
        };
        assert_eq!(authorizer.authorize(&attrs).await, expected, "{attrs:?}");
    }
    let own_pods = Attributes {
        user: node,
        field_selector: "spec.nodeName=n1".to_owned(),
        ..resource("watch", "", "pods", "", "", "")
    };
    assert_eq!(authorizer.authorize(&own_pods).await, Decision::Allow(String::new()));
}

#[tokio::test]
async fn only_members_of_the_nodes_group_are_nodes() {
    let authorizer = authorizer(Arc::new(fixture_objects()));
    for (who, reason) in [
        (user("system:node:n1", &[]), ""),
        (user("n1", &[NODES]), ""),
        (user("system:node:", &[NODES]), "unknown node for user \"system:node:\""),
    ] {
        let attrs = Attributes {
            user: Arc::new(who),
            ..resource("get", "", "secrets", "", "ns", "volume")
        };
        let expected = Decision::NoOpinion(reason.to_owned());
        assert_eq!(authorizer.authorize(&attrs).await, expected);
    }
}

#[tokio::test]
async fn graph_tracks_created_and_deleted_pods() {
    let memory = Arc::new(fixture_objects());
    let graph = Graph::load(memory.clone());
    let wait_until = async |expected: bool| {
        while graph.needs("n3", ReferenceKind::ServiceAccount, "ns", "late") != expected {
            tokio::task::yield_now().await;
        }
    };
    memory.put("pods", "", pod("late", "n3", json!({"serviceAccountName": "late"})));
    wait_until(true).await;
    memory.remove("pods", "", "ns", "late");
    wait_until(false).await;
}
