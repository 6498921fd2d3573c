//! The change history, on real masters.

use rustix::process::Signal;

use crate::support::lan::{Lan, Master};
use crate::support::wait::eventually;

fn in_shop(master: &Master, command: &str) -> String {
    master.must(&format!("ctl -n shop {command}"))
}

/// Returns the output of `ctl changes` without the times.
fn changes(master: &Master, options: &str) -> Vec<String> {
    let text = in_shop(master, &format!("changes {options}"));
    text.lines().map(|line| line.split_once("  ").unwrap().1.trim().to_owned()).collect()
}

#[test]
fn masters_merge_the_writes_of_people() {
    let Some(mut lan) = Lan::start(2) else { return };
    let first = &lan.masters[0];
    let second = &lan.masters[1];

    first.must("ctl create namespace shop");
    in_shop(first, "create deployment web --image=web:1");
    eventually("a revision", || {
        in_shop(first, "rollout history deploy/web").contains("\n1 ").then_some(())
    });
    in_shop(second, "set image deploy/web web=web:2 --as=alice --as-group=system:masters");
    in_shop(first, "scale deploy/web --replicas=2");
    in_shop(first, "scale deploy/web --replicas=2");
    in_shop(first, "create configmap dry --dry-run=server");
    in_shop(second, "create secret generic db --from-literal=key=old");
    in_shop(second, r#"patch secret db -p {"stringData":{"key":"new"}}"#);
    in_shop(first, "delete secret db");

    eventually("both masters", || first.json("changes")["warnings"][0].is_null().then_some(()));
    let expected = [
        "kubernetes-admin created namespace/shop",
        "kubernetes-admin created deployment/web in shop",
        "alice (via kubernetes-admin) changed deployment/web in shop",
        "spec.template.spec.containers[web].image: web:1 -> web:2",
        "kubernetes-admin changed deployment/web in shop",
        "spec.replicas: 1 -> 2",
        "kubernetes-admin created secret/db in shop",
        "kubernetes-admin changed secret/db in shop",
        "data.key: changed",
        "kubernetes-admin deleted secret/db in shop",
    ];
    assert_eq!(changes(first, "--since 1h"), expected);
    assert_eq!(changes(first, "deploy/web --limit 1"), expected[4..6]);
    assert!(changes(first, "--until 1h").is_empty());

    eventually("the revision's author", || {
        let history = in_shop(first, "rollout history deploy/web -o wide");
        history.lines().any(|line| line.starts_with("2 ") && line.contains("alice")).then_some(())
    });
    assert!(in_shop(first, "rollout history deploy/web").contains("REVISION  CHANGE-CAUSE\n"));

    lan.masters[1].end(Signal::KILL);
    let warnings = lan.masters[0].json("changes")["warnings"].to_string();
    assert!(warnings.contains("master m2 did not answer"), "{warnings}");
}

#[test]
fn a_change_needs_get_on_the_same_object() {
    let Some(lan) = Lan::start(1) else { return };
    let master = &lan.masters[0];

    master.must("ctl create namespace shop");
    in_shop(master, "create configmap one");
    in_shop(master, "label configmap one tenant=former");
    master.must("ctl delete namespace shop");

    master.must("ctl create namespace shop");
    in_shop(master, "create role all --verb=get --resource=configmaps");
    in_shop(master, "create role one --verb=get --resource=configmaps --resource-name=one");
    for name in ["all", "one"] {
        in_shop(master, &format!("create rolebinding {name} --role={name} --user={name}"));
    }
    in_shop(master, "create configmap one");
    in_shop(master, "create configmap two");

    let created =
        ["one", "two"].map(|it| format!("kubernetes-admin created configmap/{it} in shop"));
    assert_eq!(changes(master, "--as=all"), created);
    assert_eq!(changes(master, "--as=one"), created[..1]);
    assert!(changes(master, "--as=stranger").is_empty());
    assert!(changes(master, "").concat().contains("former"));

    in_shop(master, r#"patch configmap two -p {"data":{"key":"walnut"}}"#);
    assert_eq!(changes(master, "--as=all").last().unwrap(), "data.key: added");
    assert!(changes(master, "").concat().contains("walnut"));
}

#[tokio::test]
async fn a_refused_push_of_an_image_is_no_change() {
    let mut master = crate::extensions::Master::stopped("m", "127.0.0.1");
    master.restart().await;

    // A push that fails has the status 200 too, because its result follows in the body.
    let path = format!("/clusterd/v1/images/commit?name=web&id=sha256:{}", "0".repeat(64));
    master.must("POST", &path, serde_json::json!({})).await;
    assert!(!master.get("/clusterd/v1/changes").await.text.contains("Image"));
}
