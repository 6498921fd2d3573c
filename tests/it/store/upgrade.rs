//! Runs the executable on data written by the previous release and by a newer one.

use std::fs;

use clusterd::object::Value;
use clusterd::object::schema::decode::yaml_documents;
use serde_json::json;

use crate::snapshot::Host;
use crate::support::wait::{eventually, text};

const OBJECTS: &str = include_str!("../../fixtures/upgrade/objects.yaml");
const STORE: &[u8] = include_bytes!("../../fixtures/upgrade/d591c38.tar.gz");

fn host_with_old_data() -> Host {
    let host = Host::new();
    tar::Archive::new(flate2::read::GzDecoder::new(STORE)).unpack(host.path("")).unwrap();
    host
}

/// Returns whether `stored` contains every field of `sent`. Zero values may be omitted.
fn contains(stored: &Value, sent: &Value) -> bool {
    match sent {
        Value::Object(map) => map.iter().all(|(key, value)| contains(&stored[key], value)),
        Value::Array(items) => items.iter().enumerate().all(|(i, item)| contains(&stored[i], item)),
        _ => stored == sent || (stored.is_null() && (sent == "" || sent == false)),
    }
}

fn new_kinds_wait_for_the_cluster_version(host: &Host) {
    let rules = "/apis/resource.k8s.io/v1/devicetaintrules";
    let rule = json!({"apiVersion": "resource.k8s.io/v1", "kind": "DeviceTaintRule",
        "metadata": {"name": "r"}, "spec": {"taint": {"key": "k", "effect": "NoSchedule"}}});
    fs::write(host.path("rule.json"), rule.to_string()).unwrap();

    assert_eq!(host.json("member version -o json")["clusterVersion"], 1);
    assert_eq!(host.json(&format!("ctl get --raw {rules}"))["items"], json!([]));
    assert!(!host.must("ctl api-versions").contains("storagemigration"));
    assert!(!host.must("ctl get apiservices").contains("storagemigration"));
    let refusal = text(&host.run("ctl create -f rule.json"));
    assert!(refusal.contains("needs cluster version 2"), "{refusal}");

    assert_eq!(host.json("member version --raise -o json")["clusterVersion"], 3);
    host.must("ctl create -f rule.json");
    let get = "ctl get apiservice v1.storagemigration.k8s.io";
    eventually(get, || host.run(get).status.success().then_some(()));
}

#[test]
fn data_of_the_previous_release_opens_whole_and_gets_the_new_features() {
    let mut host = host_with_old_data();
    host.start("data", "kubeconfig", "");
    assert_eq!(host.json("ctl get configmap unflushed -o json")["data"]["a"], "b");
    let mut invalid = Vec::new();
    for sent in yaml_documents(OBJECTS.as_bytes()).unwrap() {
        let name = sent["metadata"]["name"].as_str().unwrap();
        let object = format!("{} {name}", sent["kind"].as_str().unwrap().to_lowercase());
        let stored = host.json(&format!("ctl get {object} -o json"));
        assert!(contains(&stored, &sent), "{stored}");
        invalid.extend(name.starts_with("bad").then_some(object));
    }
    new_kinds_wait_for_the_cluster_version(&host);

    // The invalid objects do not keep the valid ones from working.
    for line in ["ctl get widgets", "ctl get storageclass local-path"] {
        eventually(line, || host.run(line).status.success().then_some(()));
    }
    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget",
        "metadata": {"name": "w"}});
    assert_eq!(host.post("/apis/example.com/v1/namespaces/default/widgets", widget)["size"], 3);
    let rejection = text(&host.run("ctl create configmap refused"));
    assert!(rejection.contains("the name is refused"), "{rejection}");
    let openapi = host.json("ctl get --raw /openapi/v2");
    assert!(openapi["definitions"]["com.example.v1.Widget"].is_object());

    host.must("ctl scale deployment web --replicas 2");
    let count = |kind| host.must(&format!("ctl get {kind} -o name")).lines().count();
    eventually("a second pod", || (count("pods") >= 2).then_some(()));
    assert_eq!(count("replicasets"), 1, "the upgrade started a rollout");

    for object in invalid {
        host.must(&format!("ctl delete {object} --wait=false"));
        let get = format!("ctl get {object}");
        eventually(&get, || text(&host.run(&get)).contains("not found").then_some(()));
    }
    host.stop();
}

#[test]
fn the_first_start_of_a_new_release_saves_a_snapshot_to_roll_back_to() {
    let mut host = host_with_old_data();
    let saved = |host: &Host, data: &str| {
        let listed = host.json(&format!("snapshot ls --dir {data}/upgrade-snapshots -o json"));
        listed["snapshots"].as_array().unwrap().clone()
    };
    host.start("data", "kubeconfig", "");
    host.must("ctl create configmap later");
    host.stop();
    host.start("data", "kubeconfig", "");
    host.stop();
    let [snapshot] = &saved(&host, "data")[..] else { panic!("expected exactly one snapshot") };
    let file = format!("data/upgrade-snapshots/{}", snapshot["name"].as_str().unwrap());
    let report = host.json(&format!("snapshot inspect {file} -o json"));
    assert_eq!(report["encrypted"], true);

    fs::rename(host.path("data/store"), host.path("store.newer")).unwrap();
    let passphrase = "--passphrase-file data/pki/snapshot-passphrase";
    host.must(&format!("snapshot restore {file} --data-dir data {passphrase}"));
    host.start("data", "kubeconfig", "");
    assert_eq!(host.json("ctl get configmap unflushed -o json")["data"]["a"], "b");
    assert!(text(&host.run("ctl get configmap later")).contains("not found"));
    assert_eq!(host.json("member version -o json")["clusterVersion"], 1);
    host.stop();
    assert_eq!(saved(&host, "data").len(), 1);

    host.start("new", "kubeconfig", "");
    assert_eq!(host.json("member version -o json")["clusterVersion"], 3);
    host.stop();
    assert!(saved(&host, "new").is_empty(), "a new cluster needs no snapshot");
}

#[test]
fn data_of_a_newer_release_is_refused_and_left_unchanged() {
    let port = crate::support::ports::free_port();
    let server = format!("server --disable-agent --bind-address 127.0.0.1 --https-port {port}");
    let agent = format!("agent --join https://127.0.0.1:{port}");
    for (file, content, command) in [
        ("data/store/format-version", "99\n", &*server),
        ("data/store/format-version", "99\n", "member recover --others-are-gone"),
        ("data/format-version", "99\n", &*server),
        ("data/format-version", "99\n", &*agent),
        ("backup", "clusterd snapshot, format 2\n", "snapshot restore ./backup"),
    ] {
        let host = host_with_old_data();
        fs::write(host.path(file), content).unwrap();
        let contents = || {
            let mut archive = tar::Builder::new(Vec::new());
            archive.append_dir_all(".", host.path("")).unwrap();
            archive.into_inner().unwrap()
        };
        let before = contents();
        let data = host.path(if file == "backup" { "new" } else { "data" });
        let output = host.run(&format!("{command} --data-dir {}", data.display()));
        assert!(text(&output).contains("written by a newer release"), "{}", text(&output));
        assert_eq!(output.status.code(), Some(1));
        assert!(contents() == before, "{command} changed the directory");
    }
}
