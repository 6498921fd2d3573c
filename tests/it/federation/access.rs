//! `ctl cluster` and requests through the hub to a member, on two real clusters.

use serde_json::json;

use crate::support::lan::{Lan, Master};
use crate::support::wait::{eventually, text};

const PROXY: &str = "/apis/federation.clusterd.io/v1alpha1/clusters/east/proxy";

fn assert_fails(master: &Master, line: &str, words: &str) {
    let output = master.run(line);
    assert!(!output.status.success() && text(&output).contains(words), "{line}: {}", text(&output));
}

/// Lets `ann` and `bob` work in the namespace `default`, and only `ann` reach members.
fn grant_permissions(hub: &Master) {
    let rbac = "rbac.authorization.k8s.io";
    let binding = |kind: &str, role: &str, user: &str| {
        json!({"apiVersion": format!("{rbac}/v1"), "kind": kind,
            "metadata": {"name": format!("{user}-{role}")},
            "roleRef": {"apiGroup": rbac, "kind": "ClusterRole", "name": role},
            "subjects": [{"apiGroup": rbac, "kind": "User", "name": user}]})
    };
    let role = |name: &str, group: &str, resources: &[&str]| {
        json!({"apiVersion": format!("{rbac}/v1"), "kind": "ClusterRole",
            "metadata": {"name": name},
            "rules": [{"apiGroups": [group], "resources": resources, "verbs": ["*"]}]})
    };
    let items = [
        role("reach", "federation.clusterd.io", &["clusters/proxy"]),
        role("work", "", &["configmaps"]),
        binding("ClusterRoleBinding", "reach", "ann"),
        binding("RoleBinding", "work", "bob"),
        binding("RoleBinding", "work", "ann"),
    ];
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    std::fs::write(hub.path("rbac.json"), list.to_string()).unwrap();
    hub.must(&format!("ctl apply -f {}", hub.path("rbac.json").display()));
    eventually("the permissions apply", || {
        hub.run("ctl --as ann --cluster east get configmaps").status.success().then_some(())
    });
}

fn users_may_do_no_more_than_on_the_hub(hub: &Master) {
    grant_permissions(hub);
    let ann = "ctl --as ann --cluster east";
    assert!(hub.must(&format!("{ann} get configmaps")).contains("remote"));
    assert!(hub.must(&format!("{ann} auth whoami")).contains("ann"));
    assert_fails(hub, "ctl --as bob --cluster east get configmaps", "clusters/proxy");
    assert_fails(hub, &format!("{ann} get secrets"), "\"ann\" cannot list");
    assert_fails(hub, &format!("{ann} get configmaps -n kube-system"), "\"ann\" cannot list");
    assert_fails(hub, &format!("{ann} delete configmap remote"), "administrators");
    let path = format!("{PROXY}/api/v1%2Fsecrets");
    assert_fails(hub, &format!("ctl --as ann get --raw {path}"), "encoded");
}

#[test]
fn a_member_is_joined_reached_through_the_hub_and_removed() {
    let Some(mut lan) = Lan::new(2) else { return };
    lan.masters.iter_mut().for_each(|master| master.start(""));
    lan.masters.iter_mut().for_each(Master::ready);
    let (hub, member) = (&lan.masters[0], &lan.masters[1]);
    let join = |name: &str, joining: &Master| {
        let (file, url) = (joining.path("kubeconfig"), joining.url());
        let file = file.display();
        format!("ctl cluster join {name} --member-kubeconfig {file} --member-server {url}")
    };
    hub.must(&(join("east", member) + " -l region=eu"));
    hub.must(&join("east", member));
    assert!(hub.must("ctl cluster list").contains("region=eu"));
    assert_fails(hub, &join("west", member), "already joined as \"east\"");
    assert_fails(hub, &join("west", hub), "the hub itself");

    hub.must("ctl --cluster east create configmap remote");
    hub.must("ctl --cluster hub create configmap local");
    member.must("ctl get configmap remote");
    assert_eq!(
        hub.must("ctl get configmap local remote --all-clusters -o name"),
        "east configmap/remote\nhub configmap/local\n"
    );
    assert_fails(hub, "ctl get configmap none --all-clusters", "not found");
    users_may_do_no_more_than_on_the_hub(hub);

    let has_account = || {
        let listed = member.must("ctl get serviceaccounts,clusterrolebindings -n kube-system");
        listed.contains("clusterd-hub-")
    };
    assert!(has_account());
    hub.must("ctl cluster remove east");
    assert_fails(hub, &format!("ctl get --raw {PROXY}/version"), "not found");
    assert!(!hub.must("ctl get secrets -n kube-system").contains("federation-member-"));
    eventually("the hub's account is deleted", || (!has_account()).then_some(()));
}
