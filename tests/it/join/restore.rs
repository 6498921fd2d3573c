//! Disaster recovery: all masters are lost, a snapshot is restored on another machine, and agents, pods,
//! tokens and certificates keep working.
//!
//! The snapshot is older than the nodes' state, so the pod statuses must converge after the restore.

use clusterd::client::kubeconfig::Access;
use serde_json::json;

use super::*;
use crate::support::lan::{Lan, Master};
use crate::support::post;

/// The agent's host number on the masters' network.
const AGENT_HOST: usize = 100;

/// Waits until the pod has this phase, and returns it.
fn wait_for_phase(master: &Master, name: &str, phase: &str) -> Value {
    eventually(&format!("the pod {name} is {phase}"), || {
        let pod = master.json(&format!("get pod {name}"));
        (pod["status"]["phase"] == phase).then_some(pod)
    })
}

/// Returns the ID of the agent's running container with this name.
fn running(agent: &Machine, name: &str) -> String {
    let node = format!("label=io.clusterd.node={}", agent.node);
    let name = format!("label=io.kubernetes.container.name={name}");
    let found = command(&format!("docker ps -q --no-trunc --filter {node} --filter {name}"));
    found.trim().to_owned()
}

/// Sends a POST request from the client namespace with the given credentials.
fn post_as(lan: &Lan, access: &Access, path: &'static str, body: Value) -> Value {
    let access = access.clone();
    lan.client.run(move || post(&access, path, &body))
}

/// Returns the user name that `access` authenticates as.
fn user(lan: &Lan, access: &Access) -> String {
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let review = post_as(lan, access, path, json!({}));
    meta::text(&review, &["status", "userInfo", "username"]).to_owned()
}

/// Returns credentials with a token of the default service account.
fn account(lan: &Lan, admin: &Access) -> Access {
    let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
    let created = post_as(lan, admin, path, json!({"spec": {"expirationSeconds": 3600}}));
    let token = meta::text(&created, &["status", "token"]).to_owned();
    Access { identity: None, token: Some(token), ..admin.clone() }
}

#[test]
fn agents_reconnect_to_a_master_restored_from_a_snapshot() {
    if require_docker().is_none() {
        return;
    }
    let Some(mut lan) = Lan::start(3) else { return };
    let Some(mut agent) = Machine::new("restore", "agent") else { return };
    lan.plug(&agent.space, AGENT_HOST);
    agent.join = lan.masters[0].url();
    let first = &lan.masters[0];
    std::fs::write(agent.path("token"), first.must("token create")).unwrap();
    let file = agent.path("token").display().to_string();
    agent.start_agent(&["--token-file", &file]);
    eventually("the default service account exists", || {
        first.run("ctl get serviceaccount default").status.success().then_some(())
    });
    first.must("ctl create configmap kept --from-literal=a=b");
    first.must("ctl run once --image=clusterd/sample:v1 --restart=Never");
    wait_for_phase(first, "once", "Running");
    let for_masters = first.must("token create --master");
    let admin = first.access();
    let account = account(&lan, &admin);

    // After the snapshot, this pod starts and the other one fails.
    agent.signal(Signal::STOP);
    first.must("ctl run late --image=clusterd/sample:v1");
    eventually("the pod late has a node", || {
        let pod = first.json("get pod late");
        (meta::text(&pod, &["spec", "nodeName"]) == agent.node).then_some(())
    });
    let kept = tempfile::tempdir().unwrap();
    let dir = kept.path().display();
    std::fs::write(kept.path().join("passphrase"), "correct horse").unwrap();
    let save = format!("snapshot save --dir {dir} --passphrase-file {dir}/passphrase");
    let snapshot = lan.masters[2].must(&save);
    agent.signal(Signal::CONT);
    let late = wait_for_phase(first, "late", "Running");
    let container = running(&agent, "late");
    command(&format!("docker kill {}", running(&agent, "once")));
    wait_for_phase(first, "once", "Failed");
    first.must("ctl create configmap lost --from-literal=a=b");

    for master in &mut lan.masters {
        master.end(Signal::KILL);
    }
    // Simulate a new machine with the first master's address and an empty disk.
    let first = &mut lan.masters[0];
    first.dir = tempfile::tempdir().unwrap();
    let data = first.path("data").display().to_string();
    first.must(&format!("snapshot restore {dir}/{} --data-dir {data}", snapshot.trim()));
    first.start("");
    first.ready();

    let first = &lan.masters[0];
    assert_eq!(user(&lan, &admin), "kubernetes-admin");
    assert_eq!(user(&lan, &account), "system:serviceaccount:default:default");
    first.must("ctl get configmap kept");
    let lost = text(&first.run("ctl get configmap lost"));
    assert!(lost.contains("not found"), "{lost}");
    wait_for_phase(first, "once", "Failed");
    let again = wait_for_phase(first, "late", "Running");
    assert_eq!(again["status"]["podIP"], late["status"]["podIP"]);
    assert_eq!(running(&agent, "late"), container, "no container was touched");
    eventually("the agent is reachable", || {
        first.run("ctl logs late").status.success().then_some(())
    });

    // An old master rejoins as a new member without its store, using a token from before the snapshot.
    std::fs::remove_dir_all(lan.masters[1].path("data/store")).unwrap();
    lan.join_with(1, &for_masters);
    lan.masters[1].must("ctl get configmap kept");
    let listed = lan.masters[1].must("member list");
    assert_eq!(listed.matches(" voter ").count(), 2, "{listed}");
}
