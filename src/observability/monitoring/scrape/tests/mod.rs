//! Tests of discovery, ingestion and requests, without a cluster.

mod ingress_counters;
mod limits;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::Instant;

use k8s_openapi::api::core::v1::Service;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use serde_json::json;

use super::budgets::Budgets;
use super::credentials::{Authorization, CredentialsSpec, KeyReference};
use super::discovery::Discovery;
use super::fetch::{Fetcher, HttpSource};
use super::ingest::Ingester;
use super::monitor::{Monitor, MonitorKind};
use super::target_list::TargetList;
use super::*;
use crate::client::fake::FakeServer;
use crate::object::{Gvr, Value};
use crate::observability::monitoring::compiler::tests::compiler;
use crate::observability::monitoring::deadline::Deadline;
use crate::observability::monitoring::storage::{SelectLimits, Selection, StorageConfig};
use crate::reconcile::{Object, ObjectKey};
use crate::stdx::clock::{ManualClock, SystemClock};

fn config() -> ScrapeConfig {
    let trusted_namespaces = vec!["monitoring".to_owned()];
    ScrapeConfig { interval: Duration::from_secs(30), sample_limit: 100, trusted_namespaces }
}

fn pod(annotations: Value) -> Pod {
    Pod::from_value(json!({
        "metadata": {"namespace": "shop", "name": "web-1", "annotations": annotations,
            "labels": {"app.kubernetes.io/name": "web", "namespace": "other"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "app", "ports": [
            {"name": "http", "containerPort": 8080}, {"name": "admin", "containerPort": 9090},
            {"containerPort": 53, "protocol": "UDP"}]}]},
        "status": {"phase": "Running", "podIP": "10.42.0.5"}}))
    .unwrap()
}

fn service(annotations: Value) -> Arc<Service> {
    let service = json!({
        "metadata": {"namespace": "shop", "name": "web", "labels": {"team": "a"}, "annotations": annotations},
        "spec": {"selector": {"app.kubernetes.io/name": "web"}, "ports": [
            {"name": "web", "port": 80, "targetPort": 8080},
            {"name": "metrics", "port": 81, "targetPort": "admin"}]}});
    Arc::new(Service::from_value(service).unwrap())
}

fn monitor(kind: MonitorKind, namespace: &str, spec: &Value) -> Result<Monitor, String> {
    let key = ObjectKey::new(namespace, "m");
    let monitor = Monitor::new(kind, key, spec.clone(), &config(), &mut compiler());
    monitor.map_err(|error| error.to_string())
}

fn account() -> Account {
    Budgets::new().account("shop", false)
}

fn far_deadline() -> Deadline {
    Deadline::after(Duration::from_secs(600))
}

fn target_list() -> TargetList {
    let Account { budgets, payer, .. } = account();
    TargetList { deadline: far_deadline(), ..TargetList::new(budgets.targets.open(&payer)) }
}

impl Discovery {
    fn targets(
        &self,
        pod: &Pod,
        services: &[Arc<Service>],
        monitors: &[&Monitor],
    ) -> Vec<TargetSpec> {
        let mut list = target_list();
        self.add_targets(pod, services, monitors, &mut list).unwrap();
        list.specs
    }
}

fn monitored(kind: MonitorKind, namespace: &str, spec: &Value) -> Vec<TargetSpec> {
    let monitor = monitor(kind, namespace, spec).unwrap();
    Discovery::new(config()).targets(&pod(json!({})), &[service(json!({}))], &[&monitor])
}

fn urls(targets: &[TargetSpec]) -> Vec<&str> {
    targets.iter().map(TargetSpec::url).collect()
}

fn short(labels: &Labels) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn annotations_select_ports_of_pods_and_services() {
    let discovery = Discovery::new(config());
    let annotated = json!({"prometheus.io/scrape": "true"});
    let detailed = json!({"prometheus.io/scrape": "true", "prometheus.io/port": "9102",
        "prometheus.io/path": "/a b", "prometheus.io/scheme": "https", "prometheus.io/param_x": "1&2"});
    assert!(discovery.targets(&pod(json!({})), &[service(json!({}))], &[]).is_empty());
    let all_ports = ["http://10.42.0.5:8080/metrics", "http://10.42.0.5:9090/metrics"];
    assert_eq!(urls(&discovery.targets(&pod(annotated.clone()), &[], &[])), all_ports);
    let targets = discovery.targets(&pod(json!({})), &[service(annotated)], &[]);
    assert_eq!(urls(&targets), all_ports);
    assert_eq!(
        short(&targets[0].labels),
        "instance=10.42.0.5:8080 job=kubernetes-service-endpoints namespace=shop node=n1 pod=web-1 service=web team=a"
    );
    let mut pod = pod(detailed);
    let targets = discovery.targets(&pod, &[], &[]);
    assert_eq!(urls(&targets), ["https://10.42.0.5:9102/a%20b?x=1%262"]);
    assert_eq!(
        short(&targets[0].labels),
        "app_kubernetes_io_name=web instance=10.42.0.5:9102 job=kubernetes-pods namespace=shop node=n1 pod=web-1"
    );
    pod.status.as_mut().unwrap().phase = Some("Succeeded".to_owned());
    assert!(discovery.targets(&pod, &[], &[]).is_empty());
}

#[test]
fn monitors_give_the_labels_of_prometheus_operator() {
    let relabelings =
        json!([{"sourceLabels": ["__meta_kubernetes_pod_node_name"], "targetLabel": "node"}]);
    let spec = json!({"selector": {"matchLabels": {"team": "a"}}, "targetLabels": ["team"], "endpoints": [
        {"port": "metrics", "interval": "5s", "params": {"a": ["1", "2"]}, "relabelings": relabelings},
        {"targetPort": 8080, "relabelings": null}, {"port": "missing"}]});
    let targets = monitored(MonitorKind::Service, "shop", &spec);
    assert_eq!(
        urls(&targets),
        ["http://10.42.0.5:9090/metrics?a=1&a=2", "http://10.42.0.5:8080/metrics"]
    );
    assert_eq!(
        short(&targets[0].labels),
        "container=app endpoint=metrics instance=10.42.0.5:9090 job=web namespace=shop node=n1 pod=web-1 service=web team=a"
    );
    assert_eq!((targets[0].interval.as_secs(), targets[0].timeout.as_secs()), (5, 5));
    assert_eq!(targets[1].pool, "serviceMonitor/shop/m/1");

    let spec = json!({"selector": {}, "podMetricsEndpoints": [{"port": "admin"}]});
    let targets = monitored(MonitorKind::Pod, "shop", &spec);
    assert_eq!(
        short(&targets[0].labels),
        "container=app endpoint=admin instance=10.42.0.5:9090 job=shop/m namespace=shop pod=web-1"
    );
}

#[test]
fn only_trusted_monitors_leave_their_namespace_and_none_leaves_the_pod() {
    let with_label = |name: &str, value: &str| {
        json!({"selector": {}, "namespaceSelector": {"any": true}, "podMetricsEndpoints": [
            {"port": "admin", "relabelings": [{"targetLabel": name, "replacement": value}]}]})
    };
    let spec = with_label("namespace", "other");
    assert!(monitored(MonitorKind::Pod, "other", &spec).is_empty());
    assert_eq!(monitor(MonitorKind::Pod, "other", &spec).unwrap().warnings.len(), 1);
    assert_eq!(monitored(MonitorKind::Pod, "shop", &spec)[0].labels.value(NAMESPACE), "shop");
    assert_eq!(
        monitored(MonitorKind::Pod, "monitoring", &spec)[0].labels.value(NAMESPACE),
        "other"
    );
    for (address, url) in
        [("10.42.0.5:1", "http://10.42.0.5:1/metrics"), ("10.42.0.6:1", ""), ("web:1", "")]
    {
        let targets =
            monitored(MonitorKind::Pod, "monitoring", &with_label("__address__", address));
        assert_eq!(urls(&targets), [url]);
    }
}

#[test]
fn problems_of_monitors_name_their_field() {
    let read = |endpoint: Value| {
        let spec = json!({"selector": {}, "bodySizeLimit": "1KB", "endpoints": [endpoint]});
        monitor(MonitorKind::Service, "shop", &spec)
    };
    for (endpoint, field) in [
        (json!({"bearerTokenFile": "/token"}), "bearerTokenFile"),
        (json!({"tlsConfig": {"caFile": "/ca"}}), "tlsConfig.caFile"),
        (json!({"bearerTokenSecret": {"name": "../x", "key": "a"}}), "bearerTokenSecret.name"),
        (json!({"interval": "30"}), "interval"),
        (json!({"interval": "5s", "scrapeTimeout": "6s"}), "scrapeTimeout"),
        (json!({"port": 80}), "port"),
        (json!({"metricRelabelings": [{"action": "drop", "regex": "("}]}), "metricRelabelings[0]"),
    ] {
        let error = read(endpoint).err().unwrap();
        assert!(error.starts_with(&format!("spec.endpoints[0].{field}: ")), "{error}");
    }
    let monitor =
        read(json!({"prot": "x", "proxyUrl": "", "bearerTokenSecret": {"key": ""}})).unwrap();
    assert_eq!(monitor.warnings, ["spec.endpoints[0].prot: not supported and has no effect"]);
    assert_eq!(monitor.endpoints[0].body_bytes_max, 1024);
}

/// An ingester of the target `job=a namespace=shop`, which scrapes once a second from time 0.
struct Scrapes {
    ingester: Ingester,
    storage: Storage,
    account: Account,
    time: i64,
    _dir: tempfile::TempDir,
}

impl Scrapes {
    fn new(endpoint: Value) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let retention = Duration::from_secs(3600);
        let config = StorageConfig {
            dir: dir.path().into(),
            retention,
            max_bytes: 1 << 30,
            max_series: 10_000,
            trusted_namespaces: Vec::new(),
        };
        let storage =
            Storage::start(config, ManualClock::at(jiff::Timestamp::UNIX_EPOCH), &Tasks::new());
        let spec = json!({"selector": {}, "labelLimit": 6, "endpoints": [endpoint]});
        let rules =
            monitor(MonitorKind::Service, "shop", &spec).unwrap().endpoints[0].rules.clone();
        let labels = Labels::from_iter([("job", "a"), ("namespace", "shop")]);
        let account = account();
        let ingester = Ingester::new(&storage, &account, labels, rules);
        Self { ingester, storage, account, time: 0, _dir: dir }
    }

    fn scrape(&mut self, text: &str) -> Result<(), String> {
        self.time += 1000;
        self.ingester.ingest(self.time, 0.5, Ok(text.to_owned().into()), far_deadline())
    }

    /// The samples at one time, without the `scrape_*` series and the target's own labels.
    fn samples_at(&self, time: i64) -> Vec<String> {
        let visibility = Visibility::Only(["shop".to_owned()].into());
        let selection =
            Selection { start: time, end: time, matchers: Vec::new(), visibility, windows: None };
        let deadline = Instant::now() + Duration::from_secs(600);
        let all = self.storage.select(&selection, &SelectLimits::new(999, 999, deadline));
        let mut all = all.unwrap().items;
        all.retain(|series| !series.labels.metric_name().starts_with("scrape_"));
        let describe = |labels: &Labels| {
            short(labels)
                .replace("__name__=", "")
                .replace(" job=a", "")
                .replace(" namespace=shop", "")
        };
        all.iter().map(|it| format!("{} {}", describe(&it.labels), it.samples[0].value)).collect()
    }

    fn expect(&mut self, text: &str, samples: &[&str]) {
        let result = self.scrape(text);
        assert_eq!(self.samples_at(self.time), samples, "{text}: {result:?}");
    }
}

#[tokio::test]
async fn series_are_followed_through_changes_and_failures() {
    let mut scrapes = Scrapes::new(json!({}));
    scrapes.expect("# TYPE a gauge\na 1\nb{x=\"1\"} 2\n", &["a 1", "b x=1 2", "up 1"]);
    assert_eq!(scrapes.ingester.take_comments().as_deref(), Some("# TYPE a gauge\n"));
    scrapes.expect("a 3\r\n\r\nb{x=\"1\"} 4", &["a 3", "b x=1 4", "up 1"]);
    scrapes.expect(
        "a {y=\"1\"} 5\nb{x=\"1\"} 6\nb{x=\"1\"} 7\nup 0",
        &["a NaN", "a y=1 5", "b x=1 6", "up 1"],
    );
    scrapes.expect("new 1\n<html>", &["a y=1 NaN", "b x=1 NaN", "up 0"]);
    scrapes.expect("other 1\nnew 2", &["new 2", "other 1", "up 1"]);
    scrapes.expect("timed 9 5500\nancient 1 -9000000", &["new NaN", "other NaN", "up 1"]);
    assert_eq!(scrapes.samples_at(5500), ["timed 9"]);
    let many: String = (0..101).map(|n| format!("a{{n=\"{n}\"}} 1\n")).collect();
    assert!(scrapes.scrape(&many).unwrap_err().starts_with("sample limit exceeded"));
    assert!(
        scrapes.scrape(r#"a{b="1",c="1",d="1",e="1"} 1"#).unwrap_err().starts_with("labelLimit")
    );
    assert!(scrapes.scrape("a 1\n\nb").unwrap_err().starts_with("line 3 "));
}

#[tokio::test]
async fn further_parts_are_stored_and_become_stale_when_they_end() {
    let mut scrapes = Scrapes::new(json!({}));
    let mut scrape = |time: i64, parts: &[&'static str]| {
        let part = |&text: &&'static str| Box::new(move || text.to_owned()) as Part;
        let further_parts = parts.iter().map(part).collect();
        let response = Exposition { further_parts, .."a 1".to_owned().into() };
        scrapes.ingester.ingest(time, 0.5, Ok(response), far_deadline()).ok();
        scrapes.samples_at(time)
    };
    assert_eq!(scrape(1000, &["b 2", "c 3"]), ["a 1", "b 2", "c 3", "up 1"]);
    assert_eq!(scrape(2000, &["b 4"]), ["a 1", "b 4", "c NaN", "up 1"]);
    assert_eq!(scrape(3000, &["<html>"]), ["a NaN", "b NaN", "up 0"]);
}

#[tokio::test]
async fn values_stay_with_their_series_when_slots_change() {
    let mut scrapes = Scrapes::new(json!({}));
    for round in 0..40 {
        let line = |n: usize| format!("a{{n=\"{n}\"}} {n}\n");
        let text: String = (round * 90..round * 90 + 90).map(line).collect();
        scrapes.scrape(&format!("{text}last {round}")).unwrap();
        assert!(scrapes.samples_at(scrapes.time).contains(&format!("last {round}")));
    }
}

#[tokio::test]
async fn a_target_cannot_write_into_another_namespace() {
    let text = r#"a{job="x",namespace="other"} 1"#;
    Scrapes::new(json!({})).expect(text, &["a exported_job=x exported_namespace=other 1", "up 1"]);
    Scrapes::new(json!({"honorLabels": true}))
        .expect(text, &["a exported_namespace=other job=x 1", "up 1"]);
    let rules = json!([{"targetLabel": "namespace", "replacement": "other"},
        {"action": "drop", "sourceLabels": ["__name__"], "regex": "b"}]);
    Scrapes::new(json!({"metricRelabelings": rules})).expect("a 1\nb 2", &["a 1", "up 1"]);
}

/// Serves one list of responses on each connection, and returns the heads of the requests.
fn serve(connections: Vec<Vec<String>>) -> (HttpSource, std::thread::JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        let mut requests = Vec::new();
        for responses in connections {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            for response in responses {
                let lines = (&mut stream).lines().map(Result::unwrap);
                requests
                    .push(lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n"));
                stream.get_mut().write_all(response.as_bytes()).unwrap();
            }
        }
        requests
    });
    let token = KeyReference { resource: "secrets", name: "s".into(), key: "token".into() };
    let authorization = Some(Authorization::Token { scheme: "Bearer".into(), token });
    let credentials =
        Arc::new(CredentialsSpec { namespace: "shop".into(), authorization, ..Default::default() });
    let url = format!("http://{address}/metrics").parse().unwrap();
    (HttpSource { address, url, follows_redirects: true, body_bytes_max: 10, credentials }, server)
}

#[tokio::test]
async fn requests_reuse_connections_and_stay_on_the_pod() {
    let reply = |head: &str, body: &str| {
        format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    };
    let (source, server) = serve(vec![
        vec![
            reply("307 X\r\nlocation: /metrics/", ""),
            reply("200 OK", "a 1"),
            reply("200 OK", "a 2"),
        ],
        vec!["HTTP/1.0 200 OK\r\n\r\na 3".to_owned()],
        vec![
            reply("302 X\r\nlocation: http://other.invalid/", ""),
            reply("503 X", ""),
            reply("200 OK", "a 123456789"),
        ],
    ]);
    let fake = FakeServer::new(SystemClock::shared());
    let mut fetcher = Fetcher::new(fake.client(), &account());
    let mut fetch = async || match fetcher.fetch(&source, TIMEOUT_DEFAULT).await {
        Ok(response) => String::from_utf8(response.bytes).unwrap(),
        Err(error) => error.to_string(),
    };
    assert!(fetch().await.starts_with("cannot read secrets/s in namespace shop"));
    let secret =
        json!({"metadata": {"namespace": "shop", "name": "s"}, "data": {"token": "YWJjCg=="}});
    fake.put(&Gvr::new("", "v1", "secrets"), secret);
    for expected in [
        "a 1",
        "a 2",
        "a 3",
        "a redirect to another",
        "server returned HTTP status 503",
        "body size limit",
    ] {
        let text = fetch().await;
        assert!(text.starts_with(expected), "{text}");
    }
    let requests = server.join().unwrap();
    assert!(
        requests[1].starts_with("GET /metrics/ ")
            && requests[1].contains("authorization: Bearer abc")
    );
}

#[tokio::test]
async fn tls_verifies_the_target_and_presents_a_client_certificate() {
    let [own, client] =
        ["web", "scraper"].map(|name| rcgen::generate_simple_self_signed([name.into()]).unwrap());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(client.cert.der().clone()).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let builder =
        rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.unwrap().with_client_cert_verifier(verifier.build().unwrap());
    let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
    let config = Arc::new(builder.with_single_cert(vec![own.cert.der().clone()], key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let connection = rustls::ServerConnection::new(config.clone()).unwrap();
            let mut stream = rustls::StreamOwned::new(connection, socket);
            BufReader::new(&mut stream).lines().map_while(Result::ok).find(String::is_empty);
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\na 1").ok();
        }
    });
    let fake = FakeServer::new(SystemClock::shared());
    let data = json!({"ca": own.cert.pem(), "cert": client.cert.pem(), "key": client.signing_key.serialize_pem()});
    let object = json!({"metadata": {"namespace": "shop", "name": "tls"}, "data": data});
    fake.put(&Gvr::new("", "v1", "configmaps"), object);
    let key =
        |key: &str| KeyReference { resource: "configmaps", name: "tls".into(), key: key.into() };
    for (server_name, skips_verification, has_identity, succeeds) in [
        ("web", false, true, true),
        ("other", false, true, false),
        ("other", true, true, true),
        ("web", false, false, false),
    ] {
        let credentials = Arc::new(CredentialsSpec {
            namespace: "shop".into(),
            authorization: None,
            ca: Some(key("ca")),
            identity: has_identity.then(|| (key("cert"), key("key"))),
            server_name: server_name.into(),
            skips_verification,
        });
        let url = format!("https://{address}/").parse().unwrap();
        let source =
            HttpSource { address, url, follows_redirects: true, body_bytes_max: 10, credentials };
        let mut fetcher = Fetcher::new(fake.client(), &account());
        let error = fetcher.fetch(&source, TIMEOUT_DEFAULT).await.err();
        assert_eq!(error.is_none(), succeeds, "{server_name}: {error:?}");
    }
}
