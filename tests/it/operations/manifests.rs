//! The manifest directory.

use std::fs;
use std::io::Write;

use clusterd::object::Value;
use serde_json::json;

use super::{server_log, stopped_master, wait_for_log, write};
use crate::extensions::{MAPS, Master, eventually};
use crate::support::process::{CLUSTERD, test_command};

const DEFINITIONS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.test}
spec:
  group: example.test
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: app}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: empty}}
---
{apiVersion: v1, kind: Secret, metadata: {name: s, namespace: empty}, stringData: {a: b}}
";
const WIDGETS: &str = "/apis/example.test/v1/namespaces/app/widgets";

fn config_maps(names: &[&str], value: &str) -> String {
    let document = |name: &&str| {
        format!(
            "---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}, data: {{{value}: x}}}}\n"
        )
    };
    names.iter().map(document).collect()
}

fn write_manifest(master: &Master, name: &str, text: &str) {
    write(master, &format!("data/manifests/{name}"), text);
}

fn remove_manifest(master: &Master, name: &str) {
    fs::remove_file(master.path("data/manifests").join(name)).unwrap();
}

async fn wait_for_map(master: &Master, name: &str, code: u16) {
    master.wait_for_code(&format!("{MAPS}/{name}"), code).await;
}

async fn get_map(master: &Master, name: &str) -> Value {
    master.must("GET", &format!("{MAPS}/{name}"), Value::Null).await
}

#[tokio::test]
async fn definitions_come_first_and_are_pruned_only_when_unused() {
    let mut master = stopped_master();
    let widget = json!({"apiVersion": "example.test/v1", "kind": "Widget",
        "metadata": {"name": "w", "namespace": "app"}});
    let list = json!({"apiVersion": "v1", "kind": "List", "items": [widget]});
    write_manifest(&master, "a/list.json", &list.to_string());
    write_manifest(&master, "z.yml", DEFINITIONS);
    master.restart().await;
    wait_for_log(&master, "a/list.json: created or changed 1 object").await;
    master.must("POST", WIDGETS, json!({"apiVersion": "example.test/v1", "kind": "Widget", "metadata": {"name": "mine"}})).await;

    write_manifest(&master, "zz.yaml", &config_maps(&["last"], "a"));
    master.restart().await;
    wait_for_log(&master, "zz.yaml: created").await;
    assert_eq!(
        server_log(&master).matches("created or changed").count(),
        1,
        "a restart writes nothing"
    );

    remove_manifest(&master, "a/list.json");
    remove_manifest(&master, "z.yml");
    master.wait_for_code(&format!("{WIDGETS}/w"), 404).await;
    master.wait_for_code("/api/v1/namespaces/empty", 404).await;
    wait_for_log(&master, "kept Namespace app, formerly in manifests/z.yml: Widget mine").await;
    wait_for_log(&master, "kept CustomResourceDefinition widgets.example.test").await;
    assert_eq!(master.get(&format!("{WIDGETS}/mine")).await.code, 200);
}

#[tokio::test]
async fn only_objects_that_left_all_files_are_pruned() {
    let mut master = stopped_master();
    master.restart().await;
    master.must("POST", MAPS, json!({"metadata": {"name": "adopted"}})).await;
    write_manifest(&master, "a.yaml", &config_maps(&["stays", "moves", "adopted", "goes"], "old"));
    write_manifest(&master, "skipped.yaml", &config_maps(&["skipped"], "old"));
    write_manifest(&master, "unwanted.yaml", &config_maps(&["unwanted"], "old"));
    wait_for_map(&master, "unwanted", 200).await;
    let moved = get_map(&master, "moves").await["metadata"]["uid"].clone();

    write_manifest(&master, "skipped.yaml.skip", "");
    write_manifest(&master, "skipped.yaml", "not: [valid");
    write_manifest(&master, "b.yaml", &config_maps(&["moves"], "old"));
    write_manifest(&master, "a.yaml", &config_maps(&["stays"], "new"));
    wait_for_map(&master, "goes", 404).await;
    wait_for_log(&master, "kept ConfigMap default/adopted").await;
    assert_eq!(get_map(&master, "stays").await["data"], json!({"new": "x"}));
    assert_eq!(get_map(&master, "moves").await["metadata"]["uid"], moved);
    assert_eq!(get_map(&master, "adopted").await["metadata"]["annotations"], Value::Null);

    master.flags.push("--disable=unwanted".to_owned());
    master.restart().await;
    wait_for_map(&master, "unwanted", 404).await;
    get_map(&master, "skipped").await;
}

#[tokio::test]
async fn a_volume_outlives_its_manifest() {
    let master = Master::start().await;
    let claim = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
        spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}\n";
    write_manifest(&master, "db.yaml", &(claim.to_owned() + &config_maps(&["db"], "a")));
    wait_for_map(&master, "db", 200).await;

    remove_manifest(&master, "db.yaml");
    wait_for_map(&master, "db", 404).await;
    wait_for_log(&master, "it may have data").await;
    let claim = master.get("/api/v1/namespaces/default/persistentvolumeclaims/data").await;
    assert!(claim.code == 200 && claim.value["metadata"]["deletionTimestamp"].is_null());
}

#[tokio::test]
async fn broken_files_are_reported_and_prune_nothing() {
    let mut master = stopped_master();
    write_manifest(&master, "a.yaml", &config_maps(&["one", "two"], "a"));
    master.restart().await;
    wait_for_map(&master, "two", 200).await;
    let uid = get_map(&master, "two").await["metadata"]["uid"].clone();

    let mut half_written = fs::File::create(master.path("data/manifests/a.yaml")).unwrap();
    half_written.write_all(config_maps(&["one"], "a").as_bytes()).unwrap();
    wait_for_log(&master, "a.yaml: waiting for a process to finish writing it").await;
    half_written.write_all(b"---\nkind: [\n").unwrap();
    drop(half_written);
    wait_for_log(&master, "at line 5 column 1").await;
    write_manifest(&master, "a.yaml", "");
    wait_for_log(&master, "a.yaml: the file is empty").await;
    write_manifest(&master, "a.yaml", &config_maps(&["one", "Two"], "a"));
    wait_for_log(&master, "a.yaml: line 4: ConfigMap default/Two").await;

    // Pruning from another file shows that the delay before pruning has passed.
    let others = "{apiVersion: example.test/v1, kind: Gadget, metadata: {name: h}}\n---\n\
        {apiVersion: v1, kind: Secret, metadata: {name: s}, data: {a: 'hunter2!'}}";
    write_manifest(&master, "others.yaml", others);
    write_manifest(&master, "marker.yaml", &config_maps(&["marker"], "a"));
    wait_for_map(&master, "marker", 200).await;
    remove_manifest(&master, "marker.yaml");
    wait_for_log(&master, "deleted ConfigMap default/marker").await;
    assert_eq!(get_map(&master, "two").await["metadata"]["uid"], uid);
    wait_for_log(&master, "others.yaml: line 3: Secret default/s: rejected").await;
    // An unknown kind is reported only after several passes, because its CRD may be on the way.
    wait_for_log(&master, "no matches for kind \"Gadget\"").await;
    let log = server_log(&master);
    assert_eq!(log.matches("no matches for kind \"Gadget\"").count(), 1, "{log}");

    let events = "/api/v1/events?fieldSelector=reason=ApplyManifestFailed";
    eventually("an event names the kind", async || {
        master.get(events).await.text.contains("Gadget")
    })
    .await;
    assert!(!(master.get(events).await.text + &log).contains("hunter2"));

    fs::remove_dir_all(master.path("data/manifests")).unwrap();
    master.restart().await;
    wait_for_log(&master, "nothing is pruned").await;
}

#[tokio::test]
async fn an_object_stays_while_any_master_has_it() {
    let (mut first, mut second) = (stopped_master(), Master::stopped("n", "127.0.0.2"));
    write_manifest(&first, "a.yaml", &config_maps(&["own", "shared"], "first"));
    first.restart().await;
    wait_for_map(&first, "shared", 200).await;
    let mut command = test_command(&*CLUSTERD);
    command.args(["token", "create", "--master"]).env("KUBECONFIG", first.path("kubeconfig"));
    let token = String::from_utf8(command.output().unwrap().stdout).unwrap();
    // All masters use the same port, which is the last flag.
    second.flags.last_mut().unwrap().clone_from(first.flags.last().unwrap());
    second.flags.push(format!("--join={}", first.access().server));
    second.flags.push(format!("--token-file={}", write(&second, "token", &token)));
    write_manifest(&second, "b.yaml", &config_maps(&["shared"], "second"));
    second.restart().await;
    let has_second_version =
        async |master: &Master| get_map(master, "shared").await["data"] == json!({"second": "x"});
    eventually("the later change is applied", async || has_second_version(&first).await).await;

    first.restart().await;
    wait_for_log(&first, "master n has another version").await;
    assert!(has_second_version(&first).await, "a restart reverts nothing");

    remove_manifest(&second, "b.yaml");
    wait_for_log(&second, "master m has it in its manifests").await;
    get_map(&first, "own").await;
    remove_manifest(&first, "a.yaml");
    wait_for_map(&second, "shared", 404).await;
}
