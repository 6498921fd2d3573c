//! A hub and its members as processes. They have no nodes, so the tests report pods as ready themselves.
//!
//! `scripts/federation-test` also runs the slow tests: a partition, and a member that is a kube-apiserver.

mod access;

use std::fs::File;
use std::process::Child;

use clusterd::object::{Value, meta};
use rustix::process::Signal;
use serde_json::json;

use crate::support::lan::{Lan, Master};
use crate::support::process::test_command;
use crate::support::wait::{eventually, print_log_on_failure, text};

fn start(clusters: usize) -> Option<Lan> {
    let mut lan = Lan::new(clusters)?;
    lan.masters.iter_mut().for_each(|master| master.start(""));
    lan.masters.iter_mut().for_each(Master::ready);
    Some(lan)
}

fn join(hub: &Master, name: &str, member: &Master) {
    let (file, url) = (member.path("kubeconfig"), member.url());
    hub.must(&format!(
        "ctl cluster join {name} --member-kubeconfig {} --member-server {url} -l site={name} \
         --timeout 55s",
        file.display()
    ));
}

fn apply(master: &Master, objects: &[Value]) {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(master.path("objects.json"), list.to_string()).unwrap();
    master.must(&format!("ctl apply -f {}", master.path("objects.json").display()));
}

/// Returns an object, or null if it does not exist.
fn get(master: &Master, object: &str) -> Value {
    let output = master.run(&format!("ctl get {object} -o json"));
    let is_answered = output.status.success() || text(&output).contains("NotFound");
    assert!(is_answered, "get {object}: {}", text(&output));
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn wait_for(master: &Master, object: &str, pointer: &str, value: impl Into<Value>) {
    let value = value.into();
    eventually(&format!("{object} in {} has {pointer} = {value}", master.name()), || {
        (*get(master, object).pointer(pointer).unwrap_or(&Value::Null) == value).then_some(())
    });
}

fn wait_for_replicas(master: &Master, replicas: i64) {
    wait_for(master, "deployment/web", "/spec/replicas", replicas);
}

/// Propagates a Deployment of six replicas and its ConfigMap, divided 2:1 between `east` and `west`.
fn deploy(hub: &Master, failover_seconds: u64) {
    let policy = json!({"apiVersion": "federation.clusterd.io/v1alpha1",
        "kind": "PropagationPolicy", "metadata": {"name": "web"}, "spec": {
        "resources": [{"apiVersion": "apps/v1", "kind": "Deployment"}],
        "clusterSelector": {"matchExpressions": [{"key": "site", "operator": "Exists"}]},
        "replicas": "Weighted", "failoverSeconds": failover_seconds,
        "weights": [{"clusterSelector": {"matchLabels": {"site": "east"}}, "weight": 2}]}});
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "settings"}, "data": {"a": "1"}});
    let container = json!({"name": "web", "image": "web:1", "envFrom": [{"configMapRef": {"name": "settings"}}]});
    let labels = json!({"app": "web"});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web"}, "spec": {"replicas": 6, "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}}}});
    apply(hub, &[policy, settings, deployment]);
}

/// Reports the members' pods as ready until the hub counts `replicas`, as `rollout status` then confirms.
fn finish_rollout(hub: &Master, members: &[&Master], replicas: i64) {
    let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    let patch = json!({"status": status});
    eventually("the hub counts all pods", || {
        for member in members {
            let pending = member.must("ctl get pods --field-selector status.phase=Pending -o name");
            for pod in pending.lines() {
                member
                    .run(&format!("ctl patch {pod} --subresource status --type merge -p {patch}"));
            }
        }
        (get(hub, "deployment/web")["status"]["availableReplicas"] == replicas).then_some(())
    });
    assert!(hub.must("ctl rollout status deployment/web").contains("successfully rolled out"));
}

fn drift_is_corrected(member: &Master) {
    member.must("ctl set image deployment/web web=other:1");
    wait_for(member, "deployment/web", "/spec/template/spec/containers/0/image", "web:1");
}

fn the_hub_runs_its_share(hub: &Master, east: &Master) {
    let generation = meta::generation(&get(hub, "deployment/web"));
    hub.must("ctl label cluster/hub site=hub");
    wait_for_replicas(east, 2);
    wait_for(hub, "replicasets", "/items/0/spec/replicas", 1);
    let deployment = get(hub, "deployment/web");
    assert_eq!(deployment["spec"]["replicas"], 3);
    assert_eq!(meta::generation(&deployment), generation);
}

#[test]
fn a_deployment_is_divided_and_outlives_a_killed_hub() {
    let Some(mut lan) = start(3) else { return };
    let [hub, east, west] = &mut lan.masters[..] else { unreachable!() };
    join(hub, "east", east);
    join(hub, "west", west);
    assert!(meta::text(&get(hub, "cluster/east"), &["status", "version"]).starts_with("v1."));
    deploy(hub, 300);
    wait_for_replicas(east, 4);
    wait_for_replicas(west, 2);
    wait_for(west, "configmap/settings", "/data/a", "1");
    finish_rollout(hub, &[&*east, &*west], 6);
    assert_eq!(hub.must("ctl get pods -o name"), "");

    let identity = |member: &Master| {
        let copy = get(member, "deployment/web");
        (meta::uid(&copy).to_owned(), meta::generation(&copy))
    };
    let before = [identity(east), identity(west)];
    hub.end(Signal::KILL);
    hub.start("");
    hub.ready();
    hub.must(r#"ctl patch configmap settings --type merge -p {"data":{"a":"2"}}"#);
    wait_for(east, "configmap/settings", "/data/a", "2");
    wait_for(west, "configmap/settings", "/data/a", "2");
    assert_eq!([identity(east), identity(west)], before);

    hub.must("ctl scale deployment/web --replicas 3");
    wait_for_replicas(east, 2);
    wait_for_replicas(west, 1);
    drift_is_corrected(east);
    hub.must("ctl cluster remove west");
    wait_for_replicas(east, 3);
    the_hub_runs_its_share(hub, east);
    hub.must("ctl delete deployment/web");
    wait_for(east, "deployment/web", "", Value::Null);
    assert_eq!(get(west, "deployment/web")["spec"]["replicas"], 1);

    // The policy's finalizer is removed although Cluster is no longer defined.
    for plural in ["clusters", "propagationpolicies"] {
        hub.must(&format!("ctl delete crd {plural}.federation.clusterd.io"));
        wait_for(hub, &format!("crd/{plural}.federation.clusterd.io"), "", Value::Null);
    }
}

#[test]
#[ignore = "waits for timeouts; run by scripts/federation-test"]
fn the_replicas_of_a_cut_member_move_and_return() {
    let Some(lan) = start(3) else { return };
    let [hub, east, west] = &lan.masters[..] else { unreachable!() };
    join(hub, "east", east);
    join(hub, "west", west);
    deploy(hub, 3);
    finish_rollout(hub, &[east, west], 6);

    west.drop_incoming();
    wait_for(hub, "cluster/west", "/status/conditions/0/reason", "Unreachable");
    wait_for_replicas(east, 6);
    hub.must(r#"ctl patch configmap settings --type merge -p {"data":{"a":"2"}}"#);
    wait_for(east, "configmap/settings", "/data/a", "2");
    wait_for(east, "deployment/web", "/status/replicas", 6);
    finish_rollout(hub, &[east], 6);
    assert_eq!(get(west, "deployment/web")["spec"]["replicas"], 2);

    west.heal();
    wait_for(west, "configmap/settings", "/data/a", "2");
    wait_for_replicas(east, 4);
    wait_for_replicas(west, 2);
    finish_rollout(hub, &[east, west], 6);
}

/// Upstream's control plane, with the address and the keys of a master that has stopped.
struct Upstream<'a> {
    machine: &'a Master,
    processes: Vec<(&'static str, Child)>,
}

impl<'a> Upstream<'a> {
    fn start(machine: &'a Master) -> Self {
        let mut upstream = Self { machine, processes: Vec::new() };
        let (dir, address) = (machine.dir.path().display(), &machine.address);
        upstream.spawn("etcd", &format!("--data-dir {dir}/etcd-data"));
        let (cert, key) =
            (format!("{dir}/data/pki/apiserver.crt"), format!("{dir}/data/pki/apiserver.key"));
        let arguments = format!(
            "--etcd-servers http://127.0.0.1:2379 --advertise-address {address} \
             --service-cluster-ip-range 10.43.0.0/16 --authorization-mode RBAC \
             --client-ca-file {dir}/data/pki/ca.crt --tls-cert-file {cert} \
             --tls-private-key-file {key} --service-account-issuer https://kubernetes.default.svc \
             --service-account-key-file {cert} --service-account-signing-key-file {key}"
        );
        upstream.spawn("kube-apiserver", &arguments);
        eventually("kube-apiserver is ready", || {
            machine.run("ctl get --raw /readyz").status.success().then_some(())
        });
        let arguments =
            format!("--kubeconfig {dir}/kubeconfig --leader-elect=false --secure-port 0");
        upstream.spawn("kube-controller-manager", &arguments);
        upstream
    }

    fn spawn(&mut self, program: &'static str, arguments: &str) {
        let log = File::create(self.machine.path(program)).unwrap();
        let mut command = test_command(program);
        command.args(arguments.split_whitespace()).stdout(log.try_clone().unwrap()).stderr(log);
        let spawned = self.machine.space.run(move || command.spawn());
        self.processes
            .push((program, spawned.unwrap_or_else(|error| panic!("{program}: {error}"))));
    }
}

impl Drop for Upstream<'_> {
    fn drop(&mut self) {
        for (program, process) in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
            print_log_on_failure(program, &self.machine.path(program));
        }
    }
}

#[test]
#[ignore = "needs upstream's control plane; run by scripts/federation-test"]
fn a_member_may_be_a_kube_apiserver() {
    let Some(mut lan) = start(3) else { return };
    lan.masters[2].end(Signal::TERM);
    let [hub, east, west] = &lan.masters[..] else { unreachable!() };
    let _upstream = Upstream::start(west);
    join(hub, "east", east);
    join(hub, "west", west);
    let cluster = get(hub, "cluster/west");
    let version = meta::text(&cluster, &["status", "version"]);
    assert!(version.starts_with("v1.") && !version.contains("clusterd"), "{version}");

    deploy(hub, 300);
    wait_for_replicas(west, 2);
    wait_for(west, "configmap/settings", "/data/a", "1");
    finish_rollout(hub, &[east, west], 6);
    assert_eq!(hub.must("ctl --cluster west get pods -o name").lines().count(), 2);
    drift_is_corrected(west);
    hub.must("ctl cluster remove west --delete-workloads");
    wait_for(west, "deployment/web", "", Value::Null);
    wait_for(west, "configmap/settings", "", Value::Null);
    wait_for_replicas(east, 6);
}
