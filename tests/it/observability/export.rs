//! Remote write and log export from a real master, to Prometheus, VictoriaMetrics and mocks on loopback.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine as _;
use clusterd::object::Value;
use parking_lot::Mutex;
use serde_json::json;

use crate::extensions::backend::{Backend, RecordedRequest, json_reply};
use crate::extensions::{Master, eventually};
use crate::support::installed;
use crate::support::ports::free_port;
use crate::support::process::{CLUSTERD, Process, test_command};
use crate::support::wait::text;

fn stopped_master(flags: &str) -> Master {
    let mut master = Master::stopped("m", "127.0.0.1");
    master.flags.extend(["--monitoring-scrape-interval", "1s"].map(str::to_owned));
    master.flags.extend(flags.split_whitespace().map(str::to_owned));
    master
}

/// Returns the result of an instant query on the master.
async fn query_master(master: &Master, query: &str) -> Value {
    let query = clusterd::client::http::escape(query);
    let path = format!("/clusterd/v1/prometheus/api/v1/query?query={query}");
    master.get(&path).await.value["data"]["result"].take()
}

async fn wait_for_series(master: &Master, query: &str) {
    eventually(query, async || !query_master(master, query).await[0].is_null()).await;
}

fn query_receiver(address: &str, query: &str) -> Value {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--noproxy", "*", "--data-urlencode", &format!("query={query}")]);
    let output = curl.arg(format!("http://{address}/api/v1/query?nocache=1")).output().unwrap();
    serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()["data"]["result"].take()
}

/// Checks that samples from before the receiver ran, and from before a crash, arrive unchanged.
async fn check_remote_write(program: &str, flags: &str) {
    if !installed(program) || !installed("curl") {
        return;
    }
    let address = format!("127.0.0.1:{}", free_port());
    let url = format!("http://{address}/api/v1/write");
    let mut master = stopped_master(&format!(
        "--remote-write-url {url} --remote-write-labels cluster=test \
         --remote-write-match {{job=\"apiserver\"}} --remote-write-match {{job=\"etcd\",__name__=\"up\"}}"
    ));
    master.restart().await;
    wait_for_series(&master, "prometheus_remote_storage_samples_pending > 0").await;
    wait_for_series(&master, "clusterd_remote_write_failing == 1").await;
    let selector = r#"scrape_duration_seconds{job="apiserver"}[10m]"#;
    let first_sample = |result: &Value| {
        let [time, value] = [0, 1].map(|index| &result[0]["values"][0][index]);
        Some((time.as_f64()?, value.as_str()?.parse::<f32>().ok()?))
    };
    let stored = first_sample(&query_master(&master, selector).await).unwrap();
    master.restart().await;

    std::fs::write(master.path("empty.yaml"), "").unwrap();
    let mut command = test_command(program);
    command.args(flags.replace("ADDRESS", &address).split(' ')).current_dir(master.path(""));
    let _receiver = Process(command.stderr(Stdio::null()).spawn().unwrap());
    eventually("the receiver has the first sample", async || {
        first_sample(&query_receiver(&address, selector)) == Some(stored)
    })
    .await;
    let jobs = r#"count(count by (job) (last_over_time({cluster="test",__name__="up"}[10m])))"#;
    eventually("two jobs are sent", async || query_receiver(&address, jobs)[0]["value"][1] == "2")
        .await;
    wait_for_series(&master, "prometheus_remote_storage_samples_total > 0").await;
    let lost = "prometheus_remote_storage_samples_failed_total + prometheus_remote_storage_samples_dropped_total";
    assert_eq!(query_master(&master, lost).await[0]["value"][1], "0");
}

#[tokio::test]
async fn remote_write_reaches_prometheus_after_an_outage_and_a_crash() {
    let flags = "--config.file=empty.yaml --storage.tsdb.path=received --web.listen-address=ADDRESS \
                 --web.enable-remote-write-receiver";
    check_remote_write("prometheus", flags).await;
}

#[tokio::test]
async fn remote_write_reaches_victoria_metrics_after_an_outage_and_a_crash() {
    let flags = "-storageDataPath=received -httpListenAddr=ADDRESS -search.latencyOffset=1s \
                 -memory.allowedBytes=128MB";
    check_remote_write("victoria-metrics", flags).await;
}

fn gunzip(request: &RecordedRequest) -> Vec<u8> {
    assert_eq!(request.headers["content-encoding"], "gzip");
    let mut body = Vec::new();
    flate2::read::GzDecoder::new(&request.bytes[..]).read_to_end(&mut body).unwrap();
    body
}

async fn start_exporting_master(receiver: &Backend, flags: &str) -> Master {
    let url = format!("https://127.0.0.1:{}", receiver.port);
    let mut master = stopped_master(&format!("--log-export-url {url} {flags}"));
    let ca = base64::engine::general_purpose::STANDARD.decode(&receiver.ca_bundle).unwrap();
    for (flag, name, content) in [
        ("--log-export-ca-file", "ca.pem", &ca[..]),
        ("--log-export-headers-file", "headers", b"Authorization: Bearer expired-token\r\n"),
    ] {
        std::fs::write(master.path(name), content).unwrap();
        master.flags.push(format!("{flag}={}", master.path(name).display()));
    }
    master.restart().await;
    master.wait_for_code("/api/v1/namespaces/default", 200).await;
    master
}

/// Creates events, which are log entries on a master without a node.
async fn create_events(master: &Master, numbers: std::ops::Range<usize>) {
    for number in numbers {
        let event = json!({"metadata": {"name": format!("e{number}")}, "type": "Warning",
            "reason": "Tested", "message": format!("导出 {number};"),
            "involvedObject": {"kind": "Pod", "namespace": "default", "name": "web"}});
        master.must("POST", "/api/v1/namespaces/default/events", event).await;
    }
}

/// A mock of the bulk API that refuses every third document of its first request, as if overloaded.
#[derive(Default)]
struct BulkIndex {
    documents: Mutex<BTreeMap<String, Value>>,
    attempts: AtomicUsize,
}

impl BulkIndex {
    fn create_all(&self, body: &[u8]) -> Value {
        let lines: Vec<Value> =
            serde_json::Deserializer::from_slice(body).into_iter().map(Result::unwrap).collect();
        let is_overloaded = self.attempts.fetch_add(1, Ordering::Relaxed) == 0;
        let items = lines.chunks(2).enumerate().map(|(index, pair)| {
            let action = &pair[0]["create"];
            assert!(action["_index"].as_str().unwrap().starts_with("clusterd-logs-2"), "{action}");
            let status = match self.documents.lock().entry(action["_id"].to_string()) {
                _ if is_overloaded && index % 3 == 0 => 429,
                std::collections::btree_map::Entry::Occupied(_) => 409,
                vacant => {
                    vacant.or_insert(pair[1].clone());
                    201
                }
            };
            json!({"create": {"status": status}})
        });
        json!({"errors": true, "items": items.collect::<Vec<Value>>()})
    }

    fn events(&self) -> Vec<Value> {
        let documents = self.documents.lock();
        documents.values().filter(|it| it["clusterd"]["reason"] == "Tested").cloned().collect()
    }
}

#[tokio::test]
async fn the_bulk_export_survives_wrong_credentials_overload_and_a_crash() {
    let index = Arc::new(BulkIndex::default());
    let served = index.clone();
    let receiver = Backend::start(move |request| {
        assert_eq!(request.path, "/_bulk");
        match request.headers["authorization"] == "Bearer valid-token" {
            true => json_reply(200, &served.create_all(&gunzip(request))),
            false => json_reply(401, &json!({"error": "unauthorized"})),
        }
    })
    .await;
    let flags = "--log-export-protocol elasticsearch --log-export-labels cluster=test";
    let mut master = start_exporting_master(&receiver, flags).await;
    create_events(&master, 0..10).await;
    wait_for_series(&master, "clusterd_log_export_failing == 1").await;
    std::fs::write(master.path("headers"), "Authorization: Bearer valid-token").unwrap();
    eventually("the events are exported", async || index.events().len() == 10).await;
    let log = std::fs::read_to_string(master.path("log")).unwrap();
    assert!(log.matches("log export failed").count() == 1 && !log.contains("-token"), "{log}");
    let event = &index.events()[0];
    assert_eq!(event["kubernetes"]["namespace"], "default", "{event}");
    assert_eq!(
        (&event["labels"]["cluster"], &event["log"]["level"]),
        (&json!("test"), &json!("warn"))
    );

    create_events(&master, 10..11).await;
    eventually("the next event is exported", async || index.events().len() == 11).await;
    master.kill();
    receiver.take();
    master.restart().await;
    create_events(&master, 11..12).await;
    eventually("the export continues", async || index.events().len() == 12).await;
    let sent: Vec<u8> = receiver.take().iter().flat_map(gunzip).collect();
    assert!(!String::from_utf8_lossy(&sent).contains("导出 0;"), "the position was lost");
}

#[tokio::test]
async fn the_otlp_export_splits_requests_that_are_too_large() {
    let accepted = Arc::new(Mutex::new(String::new()));
    let appended = accepted.clone();
    let receiver = Backend::start(move |request| {
        assert_eq!(request.path, "/v1/logs");
        assert_eq!(request.headers["content-type"], "application/x-protobuf");
        let body = String::from_utf8_lossy(&gunzip(request)).into_owned();
        if body.matches("导出").count() > 2 {
            return json_reply(413, &json!({}));
        }
        appended.lock().push_str(&body);
        Some(http::Response::new(clusterd::api::body::full("")))
    })
    .await;
    let master = start_exporting_master(&receiver, "--log-export-protocol otlp").await;
    create_events(&master, 0..10).await;
    eventually("the events are exported", async || accepted.lock().contains("导出 9;")).await;
    let accepted = accepted.lock();
    assert!((0..10).all(|number| accepted.matches(&format!("导出 {number};")).count() == 1));
    assert!(accepted.contains("k8s.namespace.name") && accepted.contains("k8s.event.reason"));
}

#[test]
fn incomplete_or_unsafe_settings_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, expected) in [
        ("--log-export-url http://127.0.0.1:1", "log-export-protocol"),
        ("--remote-write-labels a=b", "remote-write-url"),
        ("--remote-write-url 127.0.0.1:1", "starts with http://"),
        (
            "--remote-write-url http://127.0.0.1:1 --remote-write-match rate(a[1m])",
            "remote-write-match",
        ),
        ("--remote-write-url http://user:hunter2@127.0.0.1:1", "headers file"),
    ] {
        // Were the flags accepted, the server would stop at this data directory, which is a file.
        std::fs::write(dir.path().join("data"), "").unwrap();
        let mut command = test_command(&*CLUSTERD);
        command.arg("server").arg("--data-dir").arg(dir.path().join("data"));
        let output = text(&command.args(flags.split(' ')).output().unwrap());
        assert!(output.contains(expected) && !output.contains("hunter2"), "{flags}: {output}");
    }
}
