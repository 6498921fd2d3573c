//! `clusterd certificate` on an agent.

use super::*;

#[test]
fn an_agent_keeps_its_name_with_a_new_key() {
    let Some((mut master, mut agent)) = pair("rotate") else { return };
    master.start_server();
    let token = new_token(&master, &agent);
    agent.start_agent(&["--token-file", &token]);
    let (node, data) = (agent.node.clone(), agent.path("data"));
    let certificate = |agent: &Machine, action: &str| {
        agent.run(&["certificate", action, "--data-dir", data.to_str().unwrap()])
    };
    let has_three_valid = |agent: &Machine| {
        (text(&certificate(agent, "check")).matches(" Valid\n").count() == 3).then_some(())
    };
    let bound_key = |master: &Machine| {
        let object = master.ctl_json(&format!("get node {node}"));
        object["metadata"]["annotations"]["clusterd.io/identity-key"].clone()
    };
    let keys = || {
        ["agent/node.key", "agent/kubelet.key"].map(|name| std::fs::read(data.join(name)).unwrap())
    };
    eventually("the agent has its certificates", || has_three_valid(&agent));
    let (old_binding, old_keys) = (bound_key(&master), keys());
    assert!(text(&certificate(&agent, "rotate")).contains("stop it first"));
    agent.end(Signal::TERM);

    master.end(Signal::TERM);
    let failed = text(&certificate(&agent, "rotate"));
    assert!(failed.contains("nothing was changed") && keys() == old_keys, "{failed}");
    master.start_server();
    let rotated = certificate(&agent, "rotate");
    assert!(rotated.status.success(), "{}", text(&rotated));

    agent.start_agent(&[]);
    eventually("the name is bound to the new key", || {
        (bound_key(&master) != old_binding).then_some(())
    });
    eventually("the agent has new certificates", || has_three_valid(&agent));
    assert!(keys().iter().all(|key| !old_keys.contains(key)));
    let health = format!("get --raw /api/v1/nodes/{node}/proxy/healthz");
    eventually("the tunnel is open", || master.try_ctl(&health).ok());
}
