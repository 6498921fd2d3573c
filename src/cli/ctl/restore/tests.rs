//! The plans for a namespace `shop`, whose pod has the PVCs `data` and `wal`.

use jiff::Timestamp;
use serde_json::{from_value, json};

use super::claims::{self, Cluster};
use super::request::{Problem, Request};
use super::{helm, objects, sets};
use crate::cli::ctl::resource::discovery::Kind;
use crate::model::local_path::DRIVER;
use crate::model::saved_namespace::SavedNamespace;
use crate::model::volume_operations::BackupKind::{self, Deleted, Scheduled, Standby};
use crate::model::volume_operations::{BackupSpec, Ownership, RESTORE_FROM, VolumeBackup};
use crate::object::{Gvr, Value, meta};

const CLAIMS: [&str; 2] = ["data", "wal"];

fn object(version: &str, kind: &str, name: &str, spec: Value) -> Value {
    let metadata = json!({"name": name, "namespace": "shop"});
    json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
}

fn claim(name: &str) -> Value {
    let spec = json!({"volumeName": name, "storageClassName": "local"});
    let mut claim = object("v1", "PersistentVolumeClaim", name, spec);
    claim["status"] = json!({"phase": "Bound"});
    claim
}

fn volume(name: &str, policy: &str, phase: &str) -> Value {
    json!({"metadata": {"name": name}, "status": {"phase": phase}, "spec": {
        "accessModes": ["ReadWriteOnce"],
        "claimRef": {"namespace": "shop", "name": name},
        "csi": {"driver": DRIVER, "volumeHandle": name, "volumeAttributes": {"node": "n1"}},
        "persistentVolumeReclaimPolicy": policy,
    }})
}

fn request() -> Request {
    Request { name: "shop".to_owned(), ..Request::default() }
}

fn copy_request() -> Request {
    Request { to: Some("trial".to_owned()), ..request() }
}

/// Returns a cluster with copies whose IDs are their PVC and second, such as `wal20`.
fn cluster(copies: &[(&[&str], BackupKind, i64)]) -> Cluster {
    let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    let mut cluster = Cluster {
        classes: from_value(json!([{"metadata": {"name": "local"}, "provisioner": DRIVER}]))
            .unwrap(),
        nodes: from_value(json!([{"metadata": {"name": "n1"}, "status": ready}])).unwrap(),
        ..Cluster::default()
    };

    for &(claims, kind, second) in copies {
        for &claim in claims {
            let spec = BackupSpec {
                id: format!("{claim}{second}"),
                claim: claim.to_owned(),
                volume: claim.to_owned(),
                kind,
                time: Timestamp::from_second(second).unwrap(),
                ..BackupSpec::default()
            };
            cluster.copies.push(VolumeBackup { spec, ..VolumeBackup::default() });
        }
    }
    cluster
}

/// Returns the sources of both PVCs, for a snapshot of second 0.
fn sources(request: &Request, cluster: &Cluster) -> Result<Vec<String>, Problem> {
    let volumes =
        CLAIMS.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let pod = object("v1", "Pod", "db", json!({"containers": [], "volumes": volumes}));
    let saved = SavedNamespace {
        objects: vec![pod, claim("data"), claim("wal")],
        volumes: from_value(json!(CLAIMS.map(|name| volume(name, "Delete", "Bound")))).unwrap(),
        ..SavedNamespace::default()
    };

    let mut plan = claims::plan(request, &saved, cluster, &[]).unwrap();
    let sources = plan.claims.iter().map(|claim| {
        claim.source.copy().map_or_else(|| claim.source.to_string(), |copy| copy.spec.id.clone())
    });
    plan.problems.pop().map_or_else(|| Ok(sources.collect()), Err)
}

#[test]
fn a_pod_gets_its_newest_complete_set_or_the_closest_to_a_named_snapshot() {
    let mut cluster = cluster(&[
        (&CLAIMS, Scheduled, 90),
        (&CLAIMS, Scheduled, 10),
        (&CLAIMS, Scheduled, 20),
        (&["data"], Scheduled, 30),
        (&CLAIMS, Standby, 80),
        (&["data"], Deleted, 50),
        (&["wal"], Deleted, 51),
    ]);
    cluster.copies[..2].iter_mut().for_each(|copy| copy.spec.ownership = Ownership::Foreign);
    assert_eq!(sources(&request(), &cluster).unwrap(), ["data50", "wal51"]);

    cluster.copies.pop();
    assert_eq!(sources(&request(), &cluster).unwrap(), ["data20", "wal20"]);

    let at_snapshot = Request { snapshot: Some("s".to_owned()), ..request() };
    assert_eq!(sources(&at_snapshot, &cluster).unwrap(), ["data10", "wal10"]);
}

#[test]
fn a_reused_backup_is_as_close_as_the_last_request_that_it_has_answered() {
    let at = |second| Timestamp::from_second(second).unwrap();

    for (kind, until, expected) in [
        (BackupKind::Manual, 990, "data400"),
        (BackupKind::Manual, 400, "data1100"),
        (Scheduled, 990, "data1100"),
    ] {
        let claims = &CLAIMS[..1];
        let cluster =
            cluster(&[(claims, kind, 300), (claims, kind, 400), (claims, Scheduled, 1100)]);
        let member = sets::Member {
            claim: "data",
            handle: "data".to_owned(),
            copies: cluster.copies.iter().collect(),
            named: None,
            backed_up_until: Some(at(until)),
        };

        let chosen = sets::choose(&[member], sets::Allowed::Any, Some(at(1000))).unwrap();
        assert_eq!(chosen[0].spec.id, expected);
    }
}

#[test]
fn a_loss_needs_a_flag() {
    let partial = cluster(&[(&["data"], Scheduled, 10)]);
    assert_eq!(sources(&request(), &partial), Err(Problem::NoCopy("wal".to_owned())));
    let accepting = Request { empty_claims: vec!["wal".to_owned()], ..request() };
    assert_eq!(sources(&accepting, &partial).unwrap(), ["data10", "none: it starts empty"]);

    let apart = cluster(&[(&["data"], Scheduled, 10), (&["wal"], Scheduled, 11)]);
    assert!(matches!(sources(&request(), &apart), Err(Problem::NoCommonTime(_))));
    let accepting = Request { backups: vec!["data10".to_owned(), "wal11".to_owned()], ..request() };
    assert_eq!(sources(&accepting, &apart).unwrap(), accepting.backups);
}

#[test]
fn a_name_that_was_used_again_needs_a_choice() {
    let mut cluster = cluster(&[(&CLAIMS, Deleted, 10), (&CLAIMS, Deleted, 20)]);
    cluster.copies[2..].iter_mut().for_each(|copy| copy.spec.volume.push('2'));
    assert!(matches!(sources(&request(), &cluster), Err(Problem::NameReused { .. })));

    let later = Request { backups: vec!["wal20".to_owned()], ..request() };
    assert_eq!(sources(&later, &cluster).unwrap(), ["data20", "wal20"]);
}

#[test]
fn the_planners_mark_outweighs_the_clock_and_a_fork_needs_a_choice() {
    let mut cluster = cluster(&[(&CLAIMS, Scheduled, 10), (&CLAIMS, Scheduled, 20)]);
    cluster.copies[..2].iter_mut().for_each(|copy| copy.spec.newest = true);
    assert_eq!(sources(&request(), &cluster).unwrap(), ["data10", "wal10"]);

    cluster.copies[2..].iter_mut().for_each(|copy| copy.spec.newest = true);
    assert!(matches!(sources(&request(), &cluster), Err(Problem::Forked { .. })));
}

#[test]
fn a_volume_that_still_exists_is_newer_than_any_backup_and_stays_with_the_original() {
    let mut cluster = cluster(&[(&CLAIMS, Scheduled, 10)]);
    cluster.volumes = from_value(json!(CLAIMS.map(|it| volume(it, "Retain", "Released")))).unwrap();
    assert!(sources(&request(), &cluster).unwrap()[0].contains("existing volume data"));
    assert_eq!(sources(&copy_request(), &cluster).unwrap(), ["data10", "wal10"]);

    cluster.volumes = from_value(json!(CLAIMS.map(|it| volume(it, "Delete", "Released")))).unwrap();
    assert!(matches!(sources(&request(), &cluster), Err(Problem::StillDeleting { .. })));
}

#[test]
fn present_data_is_neither_replaced_nor_mixed_with_a_backup_by_default() {
    let mut cluster = cluster(&[(&CLAIMS, Scheduled, 10), (&CLAIMS, Scheduled, 20)]);
    cluster.claims.push(from_value(claim("data")).unwrap());
    cluster.volumes.push(from_value(volume("data", "Delete", "Bound")).unwrap());
    assert!(matches!(sources(&request(), &cluster), Err(Problem::NoCommonTime(_))));

    let overwrite = Request { overwrite: true, ..request() };
    assert_eq!(sources(&overwrite, &cluster).unwrap(), ["data20", "wal20"]);

    // An interrupted run has begun with the older set.
    cluster.volumes[0].metadata.annotations = from_value(json!({RESTORE_FROM: "data10"})).unwrap();
    assert_eq!(sources(&request(), &cluster).unwrap(), ["data10", "wal10"]);
}

/// Plans for a cluster that serves every kind of these objects, except Widgets.
fn plan_objects(request: &Request, objects: Vec<Value>) -> objects::ObjectPlan {
    let served = objects.iter().filter_map(meta::gvk).filter(|gvk| gvk.kind != "Widget");
    let kinds = served.filter(|gvk| gvk.version != "retired").map(|gvk| Kind {
        gvr: Gvr::new(gvk.group, gvk.version, "things"),
        kind: gvk.kind.to_string(),
        singular: String::new(),
        short_names: Vec::new(),
        categories: Vec::new(),
        verbs: Vec::new(),
        namespaced: true,
        subresources: Vec::new(),
    });

    let kinds: Vec<Kind> = kinds.collect();
    objects::plan(request, &SavedNamespace { objects, ..SavedNamespace::default() }, &kinds)
}

#[test]
fn nothing_runs_again_and_a_missing_kind_is_reported() {
    let saved = vec![
        object("batch/v1", "Job", "migrate", json!({"selector": {}})),
        object("storage.clusterd.io/v1alpha1", "VolumeOperation", "restore", json!({})),
        object("example.org/v1", "Widget", "a", json!({})),
    ];
    let plan = plan_objects(&request(), saved.clone());
    assert_eq!(plan.items.len(), 1);
    assert_eq!(plan.items[0].manifest["spec"], json!({"suspend": true}));
    assert!(plan.problems[0].to_string().ends_with("--exclude widget.example.org"));

    let excluding = Request { exclude: vec!["widget.example.org".to_owned()], ..request() };
    assert_eq!(plan_objects(&excluding, saved).problems, []);
}

#[test]
fn neither_a_copy_nor_its_helm_release_has_anything_of_the_original() {
    let spec =
        json!({"type": "LoadBalancer", "clusterIP": "10.0.0.9", "ports": [{"nodePort": 30080}]});
    let service = object("v1", "Service", "web", spec);
    let ingress = object("networking.k8s.io/v1", "Ingress", "web", json!({}));
    let role = "apiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRole\nmetadata: {name: web}";

    let mut record = object("v1", "Secret", "release", Value::Null);
    record["metadata"]["labels"] = json!({"owner": "helm"});
    let manifest = format!("---\n{role}\n---\n{service}\n---\n{ingress}\n");
    let release = json!({"namespace": "shop", "manifest": manifest, "hooks": [{"manifest": role}]});
    helm::write(&mut record, &release).unwrap();

    let plan = plan_objects(&copy_request(), vec![service, ingress, record]);
    assert_eq!(plan.items.len(), 3);
    assert_eq!(plan.items[0].manifest["spec"], json!({"type": "ClusterIP", "ports": [{}]}));

    let release = helm::read(&plan.items[1].manifest).unwrap().to_string();
    assert!(release.contains("namespace: trial"), "{release}");
    for word in ["shop", "ClusterRole", "Ingress", "30080"] {
        assert!(!release.contains(word), "{release}");
    }
}

#[test]
fn a_copy_runs_no_cron_job_and_reaches_nothing_outside_itself() {
    let open = json!({"policyTypes": ["Egress"], "egress": [{}]});
    let saved = vec![
        object("batch/v1", "CronJob", "invoices", json!({})),
        object("networking.k8s.io/v1", "NetworkPolicy", "open", open.clone()),
    ];

    let copy = plan_objects(&copy_request(), saved.clone());
    assert_eq!(copy.items[0].manifest["spec"], json!({"policyTypes": ["Egress"]}));
    assert_eq!(copy.items[1].name, "networkpolicy.networking.k8s.io/clusterd-copy");
    assert_eq!(copy.items[2].manifest["spec"], json!({"suspend": true}));

    let in_place = plan_objects(&request(), saved);
    let specs = in_place.items.iter().map(|item| item.manifest["spec"].clone());
    assert_eq!(Vec::from_iter(specs), [open, json!({})]);
}

#[test]
fn a_retired_version_is_told_from_a_missing_kind() {
    let old = object("example.org/retired", "Gadget", "a", json!({}));
    let new = object("example.org/v2", "Gadget", "b", json!({}));

    let plan = plan_objects(&request(), vec![old, new]);
    assert!(matches!(plan.problems[..], [Problem::RetiredVersion { .. }]));
}

#[test]
fn only_a_workload_that_its_autoscaler_stopped_gets_a_replica() {
    let mut saved = Vec::new();
    for (name, status) in [("idle", "True"), ("stopped", "False")] {
        let spec = json!({"scaleTargetRef": {"kind": "Deployment", "name": name}});
        let mut autoscaler = object("autoscaling/v2", "HorizontalPodAutoscaler", name, spec);
        autoscaler["status"] = json!({"conditions": [{"type": "ScaledToZero", "status": status}]});
        saved.push(autoscaler);
        saved.push(object("apps/v1", "Deployment", name, json!({"replicas": 0})));
    }

    for to in [None, Some("copy".to_owned())] {
        let plan = plan_objects(&Request { to, ..request() }, saved.clone());
        let replicas =
            plan.items.iter().filter_map(|item| item.manifest["spec"]["replicas"].as_i64());
        assert_eq!(Vec::from_iter(replicas), [1, 0]);
    }
}
