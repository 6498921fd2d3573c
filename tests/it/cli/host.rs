//! Runs `clusterd server`, `ctl`, `check` and `uninstall` in a network namespace with a real Docker
//! daemon, and checks that the host ends up unchanged.
//!
//! The test uses real processes, because it checks what remains after they exit.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::net::namespace::command;
use crate::support::cluster::Cluster;
use crate::support::wait::text;

/// Captures everything that a node may change on a host.
fn state(host: &Cluster) -> Vec<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let ours = host.dir.path().display().to_string();
    let mounts = mounts.lines().filter(|line| line.contains(&ours));
    vec![
        command("ip -brief link"),
        // IPv4 only: the kernel adds IPv6 routes asynchronously, after duplicate address detection.
        command("ip -4 route show table all"),
        command("ip rule"),
        command("nft list ruleset"),
        command("iptables-save -t filter").lines().filter(|line| !line.starts_with('#')).collect(),
        format!("{:?}", host.containers("--all")),
        mounts.collect(),
        format!("{:?}", (host.path("data").exists(), host.path("kubeconfig").exists())),
    ]
}

/// Returns the cgroups of the containers with these IDs.
fn cgroups(containers: &BTreeSet<String>) -> Vec<String> {
    // Ignore the exit code: unrelated cgroups may disappear during the search.
    let all = Command::new("find").args(["/sys/fs/cgroup", "-type", "d"]).output().unwrap();
    let all = String::from_utf8(all.stdout).unwrap();
    let ours = all.lines().filter(|path| containers.iter().any(|id| path.contains(id)));
    ours.map(str::to_owned).collect()
}

#[test]
fn uninstall_leaves_the_host_as_it_was() {
    let Some(mut host) = Cluster::on_new_host("host") else { return };

    // The first listing makes the kernel create its empty chains.
    state(&host);
    let before = state(&host);

    host.boot(&[]);
    host.ctl("wait node --all --for=condition=Ready --timeout=60s");
    host.ctl(&format!("apply -f {}/scripts/sample.yaml", env!("CARGO_MANIFEST_DIR")));
    let rollout = host.ctl("rollout status deployment/sample --timeout=120s");
    assert!(rollout.contains("successfully rolled out"), "{rollout}");
    let pod = host.ctl("get pods -l app=sample -o name");
    let pod = pod.lines().next().unwrap();
    let page = host.ctl(&format!("exec {pod} -- /sample get http://sample.default"));
    assert!(page.contains("sample-"), "{page}");
    assert_eq!(
        host.run(&format!("ctl exec {pod} -- /sample get http://none/")).status.code(),
        Some(1)
    );
    assert!(host.ctl(&format!("logs {pod}")).contains("listening"));

    let check = host.on_node("check");
    let message = text(&check);
    assert!(check.status.success() && message.contains("a server is running"), "{message}");
    assert!(message.contains("ok    firewall"), "{message}");
    let pod_cgroups = message.lines().filter_map(|line| line.strip_prefix("  cgroup "));
    let pod_cgroups: Vec<&Path> = pod_cgroups.map(Path::new).collect();
    assert!(!pod_cgroups.is_empty(), "{message}");
    let rejected = host.on_node("uninstall --yes");
    assert!(!rejected.status.success() && text(&rejected).contains("stop it first"));

    assert!(host.stop().unwrap().success());
    let containers = host.containers("--all");
    assert!(!cgroups(&containers).is_empty(), "stopping the server must not stop containers");

    let done = host.on_node("uninstall --yes --snapshots");
    assert!(done.status.success(), "{}", text(&done));
    assert_eq!(state(&host), before);
    assert_eq!(cgroups(&containers), Vec::<String>::new());
    assert!(!pod_cgroups.iter().any(|path| path.exists()), "{pod_cgroups:?}");
    let again = host.on_node("uninstall --yes");
    assert!(again.status.success(), "{}", text(&again));
}
