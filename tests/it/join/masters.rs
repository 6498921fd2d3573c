//! Master discovery and failover in agents and `ctl`, when the first address is unreachable.

use super::*;

/// An unassigned address on the test network. Connections to it hang.
const UNREACHABLE: &str = "https://10.96.9.77:6443";

#[test]
fn clients_fail_over_from_an_unreachable_first_address() {
    let Some((mut master, mut agent)) = pair("dead") else { return };
    master.start_server();
    let url = format!("https://{MASTER_IP}:6443");

    // The administrator's kubeconfig has one server, and lists all masters in an extension.
    let kubeconfig = master.path("kubeconfig");
    let read = || std::fs::read_to_string(&kubeconfig).unwrap();
    eventually("the kubeconfig names the masters", || read().contains(&url).then_some(()));
    let elsewhere = read().replace("https://127.0.0.1:6443", UNREACHABLE);
    std::fs::write(agent.path("kubeconfig"), elsewhere).unwrap();
    assert!(agent.ctl("get namespaces").contains("kube-system"));
    if crate::support::installed("kubectl") {
        let listed = master.run_program("kubectl", &["get", "namespaces"]);
        assert!(text(&listed).contains("kube-system"), "{}", text(&listed));
    }

    let token = new_token(&master, &agent);
    let both = format!("{UNREACHABLE},{url}");
    agent.join = both;
    agent.start_agent(&["--token-file", &token]);
    let node = agent.node.clone();
    eventually("the node is registered", || master.try_ctl(&format!("get node {node}")).ok());
    let known = || std::fs::read_to_string(agent.path("data/agent/masters")).unwrap_or_default();
    eventually("the list of masters is persisted", || (known().trim() == url).then_some(()));
    let pods = deploy_sample(&master);
    agent.end(Signal::TERM);

    // The persisted list is enough when the `--join` address is unreachable.
    agent.join = UNREACHABLE.to_owned();
    agent.start_agent(&[]);
    eventually("the node is reachable", || master.try_ctl(&format!("logs {}", pods[0])).ok());
    master.ctl(&format!("wait node/{node} --for=condition=Ready --timeout=120s"));
}
