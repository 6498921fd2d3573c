//! All masters are lost for ever: of a snapshot another machine becomes the first one, and agents,
//! pods and whoever holds a token or a certificate go on.
//!
//! The snapshot is older than what nodes know. Its pods must come to say what is true now.

use clusterd::client::kubeconfig::Access;
use serde_json::json;

use super::*;
use crate::support::lan::{Lan, Master};
use crate::support::post;

/// The agent's place on the masters' link.
const PLACE: usize = 100;

/// Waits until the API says this of a pod; gives the pod.
fn becomes(master: &Master, name: &str, phase: &str) -> Value {
    eventually(&format!("the pod {name} is {phase}"), || {
        let pod = master.json(&format!("get pod {name}"));
        (pod["status"]["phase"] == phase).then_some(pod)
    })
}

/// The container of this name that runs on the agent.
fn running(agent: &Machine, name: &str) -> String {
    let node = format!("label=io.clusterd.node={}", agent.node);
    let name = format!("label=io.kubernetes.container.name={name}");
    let found = command(&format!("docker ps -q --no-trunc --filter {node} --filter {name}"));
    found.trim().to_owned()
}

/// Creates something from outside, as whoever `access` is for.
fn ask(lan: &Lan, access: &Access, path: &'static str, body: Value) -> Value {
    let access = access.clone();
    lan.client.run(move || post(&access, path, &body))
}

/// Whom the API takes the holder of `access` for.
fn user(lan: &Lan, access: &Access) -> String {
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let review = ask(lan, access, path, json!({}));
    meta::text(&review, &["status", "userInfo", "username"]).to_owned()
}

/// A token of the account that pods have.
fn account(lan: &Lan, admin: &Access) -> Access {
    let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
    let made = ask(lan, admin, path, json!({"spec": {"expirationSeconds": 3600}}));
    let token = meta::text(&made, &["status", "token"]).to_owned();
    Access { identity: None, token: Some(token), ..admin.clone() }
}

#[test]
fn a_snapshot_makes_a_new_first_master_and_the_agents_come_back_by_themselves() {
    if !has_engine() {
        return;
    }
    let Some(mut lan) = Lan::start(3) else { return };
    let Some(mut agent) = Machine::new("restore", "agent") else { return };
    lan.plug(&agent.space, PLACE);
    agent.join = lan.masters[0].url();
    let first = &lan.masters[0];
    std::fs::write(agent.path("token"), first.must("token create")).unwrap();
    let file = agent.path("token").display().to_string();
    agent.start_agent(&["--token-file", &file]);
    eventually("the pods' account is there", || {
        first.run("ctl get serviceaccount default").status.success().then_some(())
    });
    first.must("ctl create configmap kept --from-literal=a=b");
    first.must("ctl run once --image=clusterd/sample:v1 --restart=Never");
    becomes(first, "once", "Running");
    let for_masters = first.must("token create --master");
    let admin = first.access();
    let account = account(&lan, &admin);

    // What the snapshot does not know: this pod starts, and the other one ends.
    agent.signal(Signal::STOP);
    first.must("ctl run late --image=clusterd/sample:v1");
    eventually("the pod late has a node", || {
        let pod = first.json("get pod late");
        (meta::text(&pod, &["spec", "nodeName"]) == agent.node).then_some(())
    });
    let kept = tempfile::tempdir().unwrap();
    let dir = kept.path().display();
    let snapshot = lan.masters[2].must(&format!("snapshot save --dir {dir}"));
    agent.signal(Signal::CONT);
    let late = becomes(first, "late", "Running");
    let container = running(&agent, "late");
    command(&format!("docker kill {}", running(&agent, "once")));
    becomes(first, "once", "Failed");
    first.must("ctl create configmap lost --from-literal=a=b");

    for master in &mut lan.masters {
        master.end(Signal::KILL);
    }
    // Another machine with the first one's address: nothing is on its disk.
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
    becomes(first, "once", "Failed");
    let again = becomes(first, "late", "Running");
    assert_eq!(again["status"]["podIP"], late["status"]["podIP"]);
    assert_eq!(running(&agent, "late"), container, "no container was touched");
    eventually("the agent is reached", || {
        first.run("ctl logs late").status.success().then_some(())
    });

    // An old master comes back as a new one, without its store. The token is from before, too.
    std::fs::remove_dir_all(lan.masters[1].path("data/store")).unwrap();
    lan.join_with(1, &for_masters);
    lan.masters[1].must("ctl get configmap kept");
    let listed = lan.masters[1].must("member list");
    assert_eq!(listed.matches(" voter ").count(), 2, "{listed}");
}
