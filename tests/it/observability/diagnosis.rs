//! The diagnosis shows each caller only what their roles allow.

use serde_json::{Value, json};

use crate::extensions::{Master, eventually};
use crate::support::api::ApiResponse;

const RBAC: &str = "rbac.authorization.k8s.io";

async fn ask(master: &Master, user: &str, question: &str) -> ApiResponse {
    let path = format!("/clusterd/v1/diagnosis/{question}");
    master.get_with(&path, &[("impersonate-user", user)]).await
}

/// Creates a namespace with an evicted pod, and a user of the same name with one RBAC `rule`.
async fn create_team(master: &Master, team: &str, rule: Value) {
    let metadata = json!({"name": team});
    let core = format!("/api/v1/namespaces/{team}");
    master.must("POST", "/api/v1/namespaces", json!({"metadata": metadata})).await;
    master.wait_for_code(&format!("{core}/serviceaccounts/default"), 200).await;

    let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let evicted = json!({"status": {"phase": "Failed", "reason": "Evicted"}});
    master.must("POST", &format!("{core}/pods"), pod).await;
    master.must("PATCH", &format!("{core}/pods/{team}/status"), evicted).await;

    let rbac = format!("/apis/{RBAC}/v1/namespaces/{team}");
    let role = json!({"metadata": metadata, "rules": [rule]});
    let binding = json!({"metadata": metadata,
        "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": team},
        "subjects": [{"apiGroup": RBAC, "kind": "User", "name": team}]});
    master.must("POST", &format!("{rbac}/roles"), role).await;
    master.must("POST", &format!("{rbac}/rolebindings"), binding).await;

    let own = format!("why?kind=Pod&namespace={team}&name={team}");
    eventually("the role applies", async || ask(master, team, &own).await.text.contains("Evicted"))
        .await;
}

#[tokio::test]
async fn callers_see_only_what_their_roles_allow() {
    let mut master = Master::stopped("m", "127.0.0.1");
    master.restart().await;

    let everything = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]});
    let one_pod = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get"],
        "resourceNames": ["plum"]});
    create_team(&master, "pear", everything).await;
    create_team(&master, "plum", one_pod).await;

    let status = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
    let node = json!({"metadata": {"name": "lost-host"}, "status": status});
    master.must("POST", "/api/v1/nodes", node).await;

    let all = master.get("/clusterd/v1/diagnosis/status").await.text;
    let own = ask(&master, "pear", "status").await.text;
    assert!(own.contains("Evicted") && own.contains("may not list"), "{own}");
    for hidden in ["plum", "lost-host"] {
        assert!(all.contains(hidden), "{all}");
        assert!(!own.contains(hidden), "{own}");
    }

    let other_kind = "why?kind=Other&apiVersion=v1&namespace=pear";
    for (user, question, code) in [
        ("plum", "status", 403),
        ("pear", "status?namespace=plum", 403),
        ("pear", "why?kind=Pod&namespace=plum&name=plum", 403),
        ("pear", "why?kind=Pod&namespace=plum&name=absent", 403),
        ("plum", "why?kind=Secret&namespace=plum&name=absent", 403),
        ("pear", "why?kind=Node&namespace=pear&name=lost-host", 403),
        ("pear", "why?kind=Pod&namespace=pear&name=absent", 404),
        ("pear", &format!("{other_kind}&resource=nodes&name=lost-host"), 404),
        ("pear", &format!("{other_kind}&resource=serviceaccounts&name=default"), 200),
        ("pear", &format!("{other_kind}&name=default"), 400),
    ] {
        let response = ask(&master, user, question).await;
        assert_eq!(response.code, code, "{user}, {question}: {}", response.text);
    }
}

#[tokio::test]
async fn what_exceeds_a_namespaces_share_is_listed_as_not_checked() {
    let mut master = Master::stopped("m", "127.0.0.1");
    master.restart().await;

    let everything = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]});
    create_team(&master, "pear", everything.clone()).await;
    create_team(&master, "plum", everything).await;

    for number in 0..40 {
        let data = json!({"text": "a".repeat(1_000_000)});
        let large = json!({"metadata": {"name": format!("large{number}")}, "data": data});
        master.must("POST", "/api/v1/namespaces/pear/configmaps", large).await;
    }

    let all = master.get("/clusterd/v1/diagnosis/status").await.text;
    assert!(all.contains("some configmaps in pear") && !all.contains("in plum"), "{all}");
    assert!(all.contains(r#""name":"pear""#) && all.contains(r#""name":"plum""#), "{all}");

    let own = ask(&master, "pear", "status").await.text;
    assert!(own.contains("some configmaps in pear") && own.contains("Evicted"), "{own}");
    assert!(!ask(&master, "plum", "status").await.text.contains("pear"));
}
