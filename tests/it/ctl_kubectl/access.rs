//! `ctl access`, with kubectl as the grantee's client, and what else a user of one namespace needs.

use std::io::Read as _;
use std::process::Stdio;

use super::{Tool, Tools};

pub(super) fn check(tools: &Tools) {
    a_grant_is_confined_to_its_namespace(tools);
    a_grantee_can_neither_grant_nor_revoke(&tools.ctl);
    granting_again_replaces_the_grant(tools);
    a_grant_works_at_an_address_that_the_certificate_lacks(tools);
    foreign_objects_are_left_alone(&tools.ctl);
    no_role_in_a_namespace_lifts_its_confinement(tools);
    a_writing_grant_confines_its_namespace(tools);

    tools.ctl.must("create role pusher --verb=create --resource=images.clusterd.io");
}

fn grant(tools: &Tools, role: &str) {
    let kubeconfig = tools.ctl.must(&format!("access grant robin --role {role} --unconfined"));
    assert!(!kubeconfig.contains("127.0.0.1") && !kubeconfig.contains("client-key"));

    tools.write(&format!("{role}.yaml"), kubeconfig);
}

fn a_grant_is_confined_to_its_namespace(tools: &Tools) {
    grant(tools, "edit");
    tools.kubectl.must("--kubeconfig=edit.yaml create configmap by-robin");
    tools.ctl.must("--kubeconfig=edit.yaml auth can-i create images.clusterd.io");
    let rights = tools.kubectl.must("--kubeconfig=edit.yaml auth can-i --list");
    for resource in ["middlewares.traefik.io", "httproutes.gateway.networking.k8s.io"] {
        let mut lines = rights.lines().filter(|line| line.starts_with(resource));
        assert!(lines.any(|line| line.contains("create")), "{resource}: {rights}");
    }

    for line in [
        "get pods -n default",
        "create token ours.robin -n clusterd-access",
        "get pods --as system:serviceaccount:clusterd-access:ours.kim",
    ] {
        let error = tools.ctl.fails(&format!("--kubeconfig=edit.yaml {line}"));
        assert!(error.contains("Forbidden"), "{line}: {error}");
    }

    let error = tools.ctl.fails("access grant robin --role edit -n clusterd-access");
    assert!(error.contains("only the role view"), "{error}");
}

/// Every user can reach the master's service for grants, which must act with that user's rights.
fn a_grantee_can_neither_grant_nor_revoke(ctl: &Tool) {
    for line in ["ls", "revoke robin", "grant robin --role admin --server https://127.0.0.1:1"] {
        let error = ctl.fails(&format!("--kubeconfig=edit.yaml access {line}"));
        assert!(error.contains("Forbidden"), "{line}: {error}");
    }
}

fn granting_again_replaces_the_grant(tools: &Tools) {
    let ctl = &tools.ctl;
    assert!(ctl.fails("access grant robin --role typo").contains("there is no role"));
    ctl.must("--kubeconfig=edit.yaml get configmap by-robin");

    grant(tools, "view");
    assert!(ctl.must("access ls").contains(" view "));
    assert!(ctl.must("changes --since 1h").contains("deleted rolebinding/clusterd-access:robin"));
    assert!(ctl.fails("--kubeconfig=edit.yaml get pods").contains("logged in"));
    ctl.must("--kubeconfig=view.yaml get pods");
    ctl.fails("--kubeconfig=view.yaml auth can-i create images.clusterd.io");

    revoking_ends_an_open_watch(tools);
    assert!(ctl.fails("--kubeconfig=view.yaml get pods").contains("logged in"));
    assert!(!ctl.must("get serviceaccounts,roles,rolebindings -A -o name").contains("robin"));
}

/// 127.0.0.2 stands for a public address that NAT forwards to the master.
fn a_grant_works_at_an_address_that_the_certificate_lacks(tools: &Tools) {
    let usual = tools.ctl.run("access grant laptop --role view");
    assert!(!String::from_utf8_lossy(&usual.stdout).contains("tls-server-name"));
    let advice = String::from_utf8_lossy(&usual.stderr);
    assert!(advice.contains("must be open") && advice.contains("private address"), "{advice}");

    let own = tools.ctl.must("config view --minify -o jsonpath={.clusters[0].cluster.server}");
    let port = own.trim().rsplit(':').next().unwrap();
    let line = format!("access grant laptop --role view --server https://127.0.0.2:{port}");
    tools.write("laptop.yaml", tools.ctl.must(&line));

    tools.must("--kubeconfig=laptop.yaml get pods");
    tools.ctl.must("access revoke laptop");
}

fn revoking_ends_an_open_watch(tools: &Tools) {
    let path = "/api/v1/namespaces/ours/configmaps?watch=1&timeoutSeconds=120";
    let mut command = tools.kubectl.command(&format!("--kubeconfig=view.yaml get --raw {path}"));
    command.stdout(Stdio::piped()).stderr(Stdio::null());
    let mut watch = tools.kubectl.master.space.run(move || command.spawn().unwrap());
    watch.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

    tools.ctl.must("access revoke robin");
    let end = watch.wait_with_output().unwrap();
    assert!(!end.status.success(), "the watch lasted until its own time limit");
}

fn no_role_in_a_namespace_lifts_its_confinement(tools: &Tools) {
    let ctl = &tools.ctl;
    ctl.must("create namespace tenant");
    ctl.must("create ingress live --rule=live.test/*=web:80");
    ctl.must("create ingress early -n tenant --rule=live.test/login*=web:80");

    let plan = ctl.run("access confine tenant --dry-run");
    assert!(
        String::from_utf8_lossy(&plan.stderr).contains("ingresses/early stays served"),
        "{plan:?}"
    );
    ctl.fails("get resourcequota clusterd-confinement -n tenant");

    ctl.must("access confine tenant --pods 3 --allow namespace/ours");
    tools.write("tenant.yaml", ctl.must("access grant ci --role cluster-admin -n tenant"));
    for line in [
        "label namespace tenant clusterd.io/confined-",
        "label namespace tenant --overwrite pod-security.kubernetes.io/enforce=privileged",
        "annotate namespace tenant --overwrite clusterd.io/confined-allow=0.0.0.0/0",
        "delete resourcequota clusterd-confinement",
        "delete --raw /api/v1/namespaces/tenant/limitranges",
        r#"patch quota clusterd-confinement --subresource=status -p {"status":{"hard":{"pods":"9"}}}"#,
        "create ingress login --rule=live.test/admin*=web:80",
    ] {
        let error = tools.kubectl.fails(&format!("--kubeconfig=tenant.yaml -n tenant {line}"));
        assert!(error.contains("confine"), "{line}: {error}");
    }
    ctl.must("--kubeconfig=tenant.yaml create ingress own --rule=own.test/*=web:80");
    ctl.must("--kubeconfig=tenant.yaml delete ingress early");

    ctl.must("access confine tenant --undo");
    let login = "create ingress login -n tenant --rule=live.test/admin*=web:80";
    assert!(ctl.fails(&format!("--kubeconfig=tenant.yaml {login}")).contains("can only read"));
    ctl.must(login);
    ctl.fails("get resourcequota clusterd-confinement -n tenant");
    ctl.must("delete ingress live");
    ctl.must("delete namespace tenant --wait=false");
}

fn a_writing_grant_confines_its_namespace(tools: &Tools) {
    let ctl = &tools.ctl;
    ctl.must("create namespace team");
    ctl.must("create deployment probe -n team --image=web --replicas=0");
    ctl.must(r#"patch deploy probe -n team -p {"spec":{"template":{"spec":{"hostPID":true}}}}"#);

    let error = ctl.fails("access grant ci --role edit -n team");
    assert!(error.contains("deployment/probe") && error.contains("--unconfined"), "{error}");
    ctl.fails("get resourcequota clusterd-confinement -n team");

    ctl.must("delete deployment probe -n team");
    tools.write("team.yaml", ctl.must("access grant ci --role edit -n team"));
    ctl.must("get resourcequota clusterd-confinement -n team");
    ctl.must("--kubeconfig=team.yaml create configmap by-ci");
    ctl.must("delete namespace team --wait=false");
}

fn foreign_objects_are_left_alone(ctl: &Tool) {
    ctl.must("create rolebinding clusterd-access:kim --clusterrole=view --user=kim");

    assert!(ctl.fails("access grant kim --role edit").contains("was not made by"));
    assert!(ctl.fails("access revoke kim").contains("has no grant"));
    ctl.must("get rolebinding clusterd-access:kim");
}
