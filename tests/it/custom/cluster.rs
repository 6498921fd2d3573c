//! Custom resources on real masters with their controllers, through `clusterd ctl`.

use super::*;
use crate::support::lan::{Lan, Master};
use crate::support::wait::eventually;
use crate::support::wait::text;

/// Returns what `ctl apply` printed.
fn apply(master: &Master, namespace: &str, objects: &[Value]) -> String {
    let file = master.path("objects.yaml");
    let documents: Vec<String> = objects.iter().map(Value::to_string).collect();
    std::fs::write(&file, documents.join("\n---\n")).unwrap();
    text(&master.run(&format!("ctl apply -n {namespace} -f {}", file.display())))
}

/// Creates a ConfigMap owned by `owner`, such as `widget/a`.
fn add_dependent(master: &Master, name: &str, owner: &str) {
    let owner = master.json(&format!("get {owner}"));
    let reference = json!({"apiVersion": owner["apiVersion"], "kind": owner["kind"],
        "name": meta::name(&owner), "uid": meta::uid(&owner)});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": name, "ownerReferences": [reference]}});
    assert_eq!(apply(master, "default", &[map]), format!("configmap/{name} serverside-applied\n"));
}

fn wait_until_gone(master: &Master, what: &str) {
    let is_gone =
        || text(&master.run(&format!("ctl get {what}"))).contains("NotFound").then_some(());
    eventually(&format!("{what} is gone"), is_gone);
}

#[test]
fn every_master_serves_a_new_kind_and_the_controllers_follow_it() {
    let Some(lan) = Lan::start(3) else { return };
    let master = &lan.masters[1];
    let objects = [widget("a", json!({})), definition(), widget("b", json!({}))];
    let applied = apply(master, "default", &objects);
    assert_eq!(applied.matches("serverside-applied").count(), 3, "{applied}");
    for (size, master) in lan.masters.iter().enumerate() {
        master.must(&format!("ctl scale widget/a --replicas={size}"));
        assert_eq!(master.json("get widget/a")["spec"]["size"], size);
    }
    assert!(master.must("ctl explain widget.spec").contains("color"));

    master.must("ctl create namespace team");
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"},
        "spec": {"hard": {"count/widgets.example.com": "1"}}});
    apply(master, "team", &[widget("c", json!({})), quota]);
    let used = || master.json("get quota q -n team")["status"]["used"].clone();
    eventually("widgets are counted", || {
        (used()["count/widgets.example.com"] == "1").then_some(())
    });
    assert!(apply(master, "team", &[widget("d", json!({}))]).contains("exceeded quota"));
    master.must("ctl delete namespace team");
    wait_until_gone(master, "widget/c -n team");

    add_dependent(master, "of-a", "widget/a");
    add_dependent(master, "of-b", "widget/b");
    let mut moved = definition();
    moved["spec"]["versions"][0]["served"] = false.into();
    assert!(apply(master, "default", &[moved]).contains("serverside-applied"));
    master.must("ctl delete widget/a");
    wait_until_gone(master, "configmap/of-a");
    master.must("ctl get configmap/of-b");
    master.must("ctl delete crd widgets.example.com");
    wait_until_gone(master, "configmap/of-b");
}

#[test]
fn a_dead_conversion_webhook_neither_stops_garbage_collection_nor_looks_like_deletion() {
    let Some(mut lan) = Lan::start(1) else { return };
    let master = &mut lan.masters[0];
    apply(master, "default", &[definition(), widget("a", json!({}))]);
    add_dependent(master, "of-widget", "widget/a");
    let mut dead = definition();
    dead["spec"]["versions"] = json!([version("v1", false), version("v2", true)]);
    dead["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {
        "conversionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "default", "name": "missing"}}}});
    apply(master, "default", &[dead]);
    master.end(rustix::process::Signal::TERM);
    master.start("");
    master.ready();
    assert!(text(&master.run("ctl get widgets")).contains("conversion webhook"));

    master.must("ctl create configmap owner");
    add_dependent(master, "of-map", "configmap/owner");
    master.must("ctl delete configmap/owner");
    wait_until_gone(master, "configmap/of-map");
    master.must("ctl get configmap/of-widget");
}
