//! End-to-end tests of the executable, with a real Docker Engine and a network namespace as the host.
//!
//! Each test has its own namespace (without a default route), data directory and node, and cleans up even
//! on failure. Tests that need Docker are skipped without it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use clusterd::client::http::Http;
use clusterd::client::{Client, List, ListOptions, Target, WatchEvent, WriteOptions, kubeconfig};
use clusterd::object::{Gvr, Value, meta};
use clusterd::stdx::tasks::Tasks;
use futures::StreamExt;
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::net::namespace::{Namespace, command};
use crate::support::cluster::{Cluster, NODE_IP, enter_host};
use crate::support::wait::{PAUSE, TIMEOUT, eventually};

impl Cluster {
    /// Runs a server that is expected to fail at startup. Returns its exit code and stderr.
    fn start_and_fail(&self, flags: &[&str]) -> (Option<i32>, String) {
        let output = self.clusterd(&self.server_line(flags)).args(flags).output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Applies the sample and waits until it is rolled out.
    fn deploy_sample(&self) {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/sample.yaml");
        self.ctl(&format!("apply -f {file}"));
        self.ctl("rollout status deployment/sample --timeout=100s");
    }

    /// Returns the names of the sample's pods, asserting that they are running and were never restarted.
    fn sample_pods(&self) -> BTreeSet<String> {
        let list = self.json("get pods -l app=sample");
        let pods = list["items"].as_array().unwrap();
        let check_pod = |pod: &Value| {
            assert_eq!(pod["status"]["phase"], "Running", "{pod}");
            assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0, "{pod}");
            meta::name(pod).to_owned()
        };
        pods.iter().map(check_pod).collect()
    }

    /// Returns a runtime and an admin client.
    fn client(&self) -> (Runtime, Arc<Http>) {
        let runtime = Runtime::new().unwrap();
        let access = kubeconfig::load(&self.path("kubeconfig"), None).unwrap();
        (runtime, Arc::new(Http::new(&access, "e2e", Tasks::new()).unwrap()))
    }
}

/// Sends `GET /` and returns the raw HTTP response.
pub fn http_get(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address.parse().unwrap(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nhost: sample\r\nconnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

#[test]
fn sample_app_is_reachable_by_cluster_ip_and_dns_name() {
    let Some(mut host) = Cluster::on_new_host("sample") else { return };
    host.boot(&[]);
    host.deploy_sample();
    let pods = host.sample_pods();
    assert_eq!(pods.len(), 3);

    let service = host.json("get service sample");
    let address = format!("{}:80", service["spec"]["clusterIP"].as_str().unwrap());
    let from_host =
        eventually("the Service is reachable from the host", || http_get(&address).ok());
    assert!(from_host.starts_with("HTTP/1.1 200"), "{from_host}");
    assert!(pods.iter().any(|pod| from_host.contains(pod.as_str())), "{from_host}");

    // The `kubernetes` Service has no selector; the API server manages its endpoints.
    let api = host.json("get service kubernetes");
    let address = format!("{}:443", api["spec"]["clusterIP"].as_str().unwrap());
    eventually("the API server is reachable through its Service", || {
        let address = address.parse().unwrap();
        TcpStream::connect_timeout(&address, TIMEOUT).ok()
    });

    let pod = pods.first().unwrap();
    let url = "http://sample.default.svc.cluster.local/";
    let from_pod = eventually("a pod reaches the Service by name", || {
        host.try_ctl(&format!("exec {pod} -- /sample get {url}")).ok()
    });
    assert!(pods.iter().any(|pod| from_pod.contains(pod.as_str())), "{from_pod}");

    assert_eq!(host.stop().unwrap().code(), Some(0));
    assert_eq!(host.containers("").len(), 6, "pods must outlive the server");
}

/// Isolates all pods, and allows only DNS and the sample's own port among its pods.
const SAMPLE_POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: sample}
spec:
  podSelector: {}
  ingress:
  - from: [{podSelector: {matchLabels: {app: sample}}}]
  egress:
  - ports: [{port: http}]
  - to:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
      podSelector: {matchLabels: {k8s-app: kube-dns}}
";

#[test]
fn isolated_pods_pass_probes_and_stay_isolated_without_the_server() {
    let Some(mut host) = Cluster::on_new_host("policy") else { return };
    host.boot(&[]);
    host.apply_yaml(SAMPLE_POLICY);
    host.deploy_sample();
    let pod = host.sample_pods().pop_first().unwrap();
    eventually("a pod reaches the Service by name", || {
        host.try_ctl(&format!("exec {pod} -- /sample get http://sample.default.svc.cluster.local/"))
            .ok()
    });
    eventually("the leader has published both peer groups", || {
        let slices = host.json("get endpointslices -n kube-system -l clusterd.io/peer-group");
        (slices["items"].as_array()?.len() == 2).then_some(())
    });
    let container = host.containers("").pop_first().unwrap();
    let pid = command(&format!("docker inspect --format {{{{.State.Pid}}}} {container}"));
    let pod_netns = Namespace::of_process(pid.trim());
    let _node_port = TcpListener::bind((NODE_IP, 81)).unwrap();
    let reaches_node = || {
        let address = format!("{NODE_IP}:81").parse().unwrap();
        pod_netns.run(move || TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok())
    };
    assert!(!reaches_node());
    host.kill();
    assert!(!reaches_node(), "without the server");
    host.boot(&["--disable=network-policy"]);
    eventually("the policy is no longer enforced", || reaches_node().then_some(()));
}

/// The revision of each acknowledged object, by name.
type Acknowledged = Arc<Mutex<BTreeMap<String, u64>>>;

const LABEL: &str = "e2e.clusterd.io/written";
/// The name of the last object that the writer creates.
const LAST: &str = "written-last";
/// The number of successful creates required between two kills.
const CREATES_BETWEEN_KILLS: usize = 25;

fn config_maps() -> Target {
    Target::all(&Gvr::new("", "v1", "configmaps"), "default")
}

fn written() -> ListOptions {
    ListOptions { label_selector: LABEL.to_owned(), ..ListOptions::default() }
}

fn name_and_revision(object: &Value) -> (String, u64) {
    (meta::name(object).to_owned(), meta::resource_version(object).parse().unwrap())
}

/// Creates a ConfigMap and records it if the write is acknowledged. After an error the outcome is
/// unknown.
async fn write(client: &Http, name: &str, acknowledged: &Acknowledged) -> bool {
    let labels = json!({(LABEL): "yes"});
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "default", "labels": labels},
        "data": {"text": "x".repeat(1000)},
    });
    match client.create(&config_maps(), object, &WriteOptions::default()).await {
        Ok(created) => {
            let (name, revision) = name_and_revision(&created);
            acknowledged.lock().insert(name, revision);
            true
        }
        Err(_) => {
            tokio::time::sleep(PAUSE).await;
            false
        }
    }
}

fn list(runtime: &Runtime, client: &Arc<Http>) -> List {
    runtime.block_on(client.list(&config_maps(), &written())).unwrap()
}

/// Watches from `revision` until the last object appears, resuming after each disconnect.
async fn watch_until_last(client: Arc<Http>, mut revision: u64) -> Vec<(String, u64)> {
    let mut events: Vec<(String, u64)> = Vec::new();
    loop {
        let options = ListOptions { resource_version: revision.to_string(), ..written() };
        let mut watch = match client.watch(&config_maps(), &options).await {
            Ok(watch) => watch,
            Err(status) => {
                assert_ne!(status.code, 410, "watch expired: {}", status.message);
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        while let Some(Ok(event)) = watch.next().await {
            let WatchEvent::Added(object) = event else { panic!("unexpected event: {event:?}") };
            let found = name_and_revision(&serde_json::from_slice(&object).unwrap());
            revision = found.1;
            events.push(found);
            if events.last().unwrap().0 == LAST {
                return events;
            }
        }
    }
}

#[test]
fn acknowledged_writes_and_pods_survive_sigkill() {
    let kills = std::env::var("E2E_KILLS").map_or(5, |text| text.parse().unwrap());
    let Some(mut host) = Cluster::on_new_host("kill") else { return };
    host.boot(&[]);
    host.deploy_sample();
    let (pods, containers) = (host.sample_pods(), host.containers(""));
    assert_eq!((pods.len(), containers.len()), (3, 6));

    let (runtime, client) = host.client();
    let acknowledged = Acknowledged::default();
    let begin = list(&runtime, &client);
    let (watch_client, writer_state) = (client.clone(), (client.clone(), acknowledged.clone()));
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let watcher = runtime.spawn(watch_until_last(watch_client, begin.resource_version));
    let writer = runtime.spawn(async move {
        let mut number = 0;
        while !*stopped.borrow() {
            write(&writer_state.0, &format!("written-{number:06}"), &writer_state.1).await;
            number += 1;
        }
        while !write(&writer_state.0, LAST, &writer_state.1).await {}
    });
    for kill in 0..kills {
        let goal = acknowledged.lock().len() + CREATES_BETWEEN_KILLS;
        eventually("more writes are acknowledged", || {
            (acknowledged.lock().len() >= goal).then_some(())
        });
        host.kill();
        host.boot(&[]);
        println!("kill {kill}: {} acknowledged", acknowledged.lock().len());
    }
    stop.send(true).unwrap();
    let both = async { tokio::try_join!(writer, watcher) };
    let ended = runtime.block_on(async { tokio::time::timeout(TIMEOUT, both).await });
    let ((), events) = ended.expect("writer and watch reach the last object").unwrap();

    let list = list(&runtime, &client);
    let stored =
        list.items.iter().map(|item| name_and_revision(&serde_json::from_slice(item).unwrap()));
    let stored: BTreeMap<String, u64> = stored.collect();
    for (name, revision) in acknowledged.lock().iter() {
        assert_eq!(stored.get(name), Some(revision), "{name} was acknowledged");
    }
    assert!(events.is_sorted_by(|one, next| one.1 < next.1), "in order: {events:?}");
    assert_eq!(events.iter().map(|(name, _)| name).collect::<HashSet<_>>().len(), events.len());
    assert_eq!(events.into_iter().collect::<BTreeMap<_, _>>(), stored);

    // Once a fourth pod runs, the kubelet has finished adopting the existing containers.
    host.ctl("scale deployment/sample --replicas=4");
    host.ctl("rollout status deployment/sample --timeout=100s");
    assert!(host.sample_pods().is_superset(&pods));
    assert!(host.containers("").is_superset(&containers), "the same containers");
}

#[test]
fn kubelet_port_enforces_api_authorization() {
    let Some(mut host) = enter_host().map(|()| Cluster::stopped("kubelet")) else { return };
    host.boot(&[]);
    let (runtime, admin) = host.client();
    let account = Gvr::new("", "v1", "serviceaccounts");
    let account = Target::object(&account, "default", "default").sub("token");
    let token = eventually("the namespace has its account", || {
        let options = WriteOptions::default();
        let (admin, account) = (admin.clone(), account.clone());
        let created = async move { admin.create(&account, json!({"spec": {}}), &options).await };
        let created = runtime.block_on(created).ok()?;
        Some(meta::text(&created, &["status", "token"]).to_owned())
    });
    let admin_access = kubeconfig::load(&host.path("kubeconfig"), None).unwrap();
    let server = format!("https://{NODE_IP}:10250");
    let anonymous = kubeconfig::Access { server, identity: None, ..admin_access.clone() };
    let metrics = |access: &kubeconfig::Access| {
        let kubelet = Http::new(access, "e2e", Tasks::new()).unwrap();
        let request = http::Request::get("/metrics").body(Default::default()).unwrap();
        let response = runtime.block_on(kubelet.call(request)).map(drop);
        response.map_err(|status| (status.code, status.message))
    };
    assert_eq!(metrics(&anonymous).unwrap_err().0, 401);
    let server = anonymous.server.clone();
    assert!(metrics(&kubeconfig::Access { server, ..admin_access }).is_ok());
    let collector = kubeconfig::Access { token: Some(token), ..anonymous };
    let (code, message) = metrics(&collector).unwrap_err();
    let refused = "Forbidden (user=system:serviceaccount:default:default, verb=get, resource=nodes, \
                   subresource(s)=[metrics])";
    assert_eq!((code, message.as_str()), (403, refused));
    let binding = json!({"metadata": {"name": "collector"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole",
            "name": "system:kubelet-api-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "default"}]});
    let bindings = Gvr::new("rbac.authorization.k8s.io", "v1", "clusterrolebindings");
    let bindings = Target::all(&bindings, "");
    let options = WriteOptions::default();
    let bind = async move { admin.create(&bindings, binding, &options).await };
    runtime.block_on(bind).unwrap();
    eventually("the account may read metrics", || metrics(&collector).ok());
}

#[test]
fn startup_failures_have_actionable_messages() {
    let Some(mut host) = enter_host().map(|()| Cluster::stopped("bad")) else { return };
    let holder = TcpListener::bind("0.0.0.0:6443").unwrap();
    let (code, text) = host.start_and_fail(&["--disable-agent"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.contains("cannot listen on 0.0.0.0:6443: stop the process that uses the port"),
        "{text}"
    );
    assert!(!host.path("data").exists(), "the data directory must not be created");
    drop(holder);

    let file = host.path("config.yaml");
    let flag = format!("--config={}", file.display());
    for (content, words) in [
        (None, "cannot read the configuration file"),
        (Some("https-port: [1"), "invalid YAML"),
        (Some("https-prot: 1"), "unknown key \"https-prot\""),
        (Some("service-cidr: 10.42.0.0/16\ncluster-dns: 10.42.0.10"), "overlap"),
    ] {
        if let Some(content) = content {
            std::fs::write(&file, content).unwrap();
        }
        let (code, text) = host.start_and_fail(&[&flag]);
        assert_eq!(code, Some(64), "{content:?}: {text}");
        assert!(text.contains(words), "{content:?}: {text}");
    }

    host.boot(&["--disable-agent"]);
    let (code, text) = host.start_and_fail(&["--disable-agent", "--https-port=6444"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("in use by another process"), "{text}");
    assert!(text.contains("another --data-dir"), "{text}");
    assert_eq!(host.stop().unwrap().code(), Some(0));

    std::fs::write(host.path("data/cluster-id"), "another").unwrap();
    let (code, text) = host.start_and_fail(&["--disable-agent"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("belongs to cluster"), "{text}");
    assert!(text.contains("another --data-dir"), "{text}");
}
