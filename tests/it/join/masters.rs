//! Who knows one master finds the others: agents and `ctl`, with addresses that lead nowhere first.

use super::*;

/// An address of the cable's network that nobody has: connections to it hang.
const NOBODY: &str = "https://10.96.9.77:6443";

#[test]
fn a_dead_address_in_front_costs_nobody_the_cluster() {
    let Some((mut master, mut agent)) = pair("dead") else { return };
    master.start_server();
    let url = format!("https://{MASTER_IP}:6443");

    // The administrator's file is for one server, and names all masters for those who can read it.
    let kubeconfig = master.path("kubeconfig");
    let read = || std::fs::read_to_string(&kubeconfig).unwrap();
    eventually("the kubeconfig names the masters", || read().contains(&url).then_some(()));
    let elsewhere = read().replace("https://127.0.0.1:6443", NOBODY);
    std::fs::write(agent.path("kubeconfig"), elsewhere).unwrap();
    assert!(agent.ctl("get namespaces").contains("kube-system"));
    if crate::support::installed("kubectl") {
        let listed = master.run_program("kubectl", &["get", "namespaces"]);
        assert!(text(&listed).contains("kube-system"), "{}", text(&listed));
    }

    let token = new_token(&master, &agent);
    let both = format!("{NOBODY},{url}");
    agent.join = both;
    agent.start_agent(&["--token-file", &token]);
    let node = agent.node.clone();
    eventually("the node is there", || master.try_ctl(&format!("get node {node}")).ok());
    let known = || std::fs::read_to_string(agent.path("data/agent/masters")).unwrap_or_default();
    eventually("it has written the masters down", || (known().trim() == url).then_some(()));
    let pods = deploy_sample(&master);
    agent.end(Signal::TERM);

    // Its own list is enough, when what it was started with is gone.
    agent.join = NOBODY.to_owned();
    agent.start_agent(&[]);
    eventually("the node is reached", || master.try_ctl(&format!("logs {}", pods[0])).ok());
    master.ctl(&format!("wait node/{node} --for=condition=Ready --timeout=120s"));
}
