//! Tests of rules and alert delivery with real masters, a webhook and a real Alertmanager.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;

use clusterd::object::Value;
use rustix::process::Signal;
use serde_json::json;

use crate::support::installed;
use crate::support::lan::{Lan, Master};
use crate::support::process::{Process, test_command};
use crate::support::wait::eventually;

const QUICK: &str = "--rule-evaluation-interval 1s --monitoring-scrape-interval 1s";
const ALERTMANAGER: &str = "prometheus-alertmanager";

fn apply(master: &Master, object: &Value) {
    let path = master.path("object.json");
    std::fs::write(&path, object.to_string()).unwrap();
    master.must(&format!("ctl apply -f {}", path.display()));
}

fn prometheus_data(master: &Master, path: &str) -> Option<Value> {
    let output = master.run(&format!("ctl get --raw /clusterd/v1/prometheus/api/v1/{path}"));
    Some(serde_json::from_slice::<Value>(&output.stdout).ok()?.get("data")?.clone())
}

/// Answers the next request with `status` and its own first line. Returns its head and body.
fn receive(listener: &TcpListener, status: u16) -> (String, Value) {
    let (stream, _) = eventually("the webhook is called", || listener.accept().ok());
    let mut reader = BufReader::new(&stream);
    let head: Vec<String> =
        (&mut reader).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    reader.read_exact(&mut body).unwrap();
    write!(&stream, "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{}", head[0]).unwrap();
    (head.join("\n"), serde_json::from_slice(&body).unwrap())
}

fn rule_file() -> Value {
    let text = "groups:
- name: example
  rules:
  - record: answer
    expr: 6 * 7
  - alert: LargeAnswer
    expr: answer > 10
    for: 2s
    annotations:
      summary: The answer is {{ $value }}.
";
    let metadata =
        json!({"name": "rules", "namespace": "default", "labels": {"clusterd.io/rules": "true"}});
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"rules.yaml": text}})
}

#[test]
fn an_alert_reaches_the_webhook_and_outlives_the_leader() {
    let Some(mut lan) = Lan::new(3) else { return };
    let listener = lan.client.run(|| TcpListener::bind("10.96.8.200:8080").unwrap());
    listener.set_nonblocking(true).unwrap();
    let url_file = lan.masters[0].path("webhook");
    std::fs::write(&url_file, "http://10.96.8.200:8080/secret-path\n").unwrap();
    let headers_file = lan.masters[0].path("headers");
    std::fs::write(&headers_file, "Authorization: Bearer secret-token\r\n").unwrap();
    let flags = format!(
        "{QUICK} --disable-default-alerts all --alert-external-labels cluster=test \
         --alert-webhook-url-file {} --alert-webhook-headers-file {}",
        url_file.display(),
        headers_file.display()
    );
    lan.masters[0].start(&flags);
    lan.masters[0].ready();
    let (first, others) = lan.masters.split_first_mut().unwrap();
    let url = first.url();
    for master in others {
        let token_file = master.path("token");
        std::fs::write(&token_file, first.must("token create --master")).unwrap();
        master.start(&format!("{flags} --join {url} --token-file {}", token_file.display()));
        master.ready();
    }
    apply(&lan.masters[1], &rule_file());

    let refused = receive(&listener, 503);
    let (request, firing) = receive(&listener, 200);
    assert_eq!(refused.1["alerts"], firing["alerts"]);
    assert!(request.starts_with("POST /secret-path ") && request.contains("Bearer secret-token"));
    assert_eq!(firing["status"], "firing");
    let labels = json!({"alertname": "LargeAnswer", "namespace": "default", "cluster": "test"});
    assert_eq!(firing["commonLabels"], labels);
    assert_eq!(firing["alerts"][0]["annotations"]["summary"], "The answer is 42.");
    let leader = lan.leader();
    let log = std::fs::read_to_string(lan.masters[leader].path("log")).unwrap();
    assert!(log.contains("failed to deliver alerts") && !log.contains("secret-"), "{log}");

    let follower = (leader + 1) % 3;
    let before = prometheus_data(&lan.masters[follower], "alerts").unwrap();
    assert_eq!(before["alerts"][0]["state"], "firing");
    eventually("the alert is saved as firing", || {
        let saved = lan.masters[follower].json("get configmap -n kube-system clusterd-alert-state");
        saved.to_string().contains("firedAt\\\":1").then_some(())
    });
    lan.masters[leader].end(Signal::KILL);
    assert_eq!(receive(&listener, 200).1["alerts"], firing["alerts"]);
    let after =
        eventually("the new leader answers", || prometheus_data(&lan.masters[follower], "alerts"));
    assert_eq!(after, before);

    // With a master missing, only the removal of its rule resolves an alert at once.
    lan.masters[follower].must("ctl delete configmap rules");
    let resolved = receive(&listener, 200).1;
    assert_eq!(resolved["status"], "resolved");
    assert_eq!(resolved["alerts"][0]["startsAt"], firing["alerts"][0]["startsAt"]);
}

#[test]
fn a_chat_hears_of_an_alert_once_and_of_its_end_after_a_restart() {
    let Some(mut lan) = Lan::new(1) else { return };
    let listener = lan.client.run(|| TcpListener::bind("10.96.8.200:8080").unwrap());
    listener.set_nonblocking(true).unwrap();
    let master = &mut lan.masters[0];
    let flags = format!("{QUICK} --disable-default-alerts all");
    master.start(&flags);
    master.ready();

    let url_file = master.path("chat");
    std::fs::write(&url_file, "http://10.96.8.200:8080/secret-path\n").unwrap();
    master.must(&format!("ctl alerts receiver set slack --url-file {}", url_file.display()));
    apply(master, &rule_file());

    let rejected = receive(&listener, 400).1;
    assert_eq!(receive(&listener, 200).1, rejected);
    assert!(rejected["text"].as_str().unwrap().ends_with("LargeAnswer\n- The answer is 42."));
    let log = std::fs::read_to_string(master.path("log")).unwrap();
    assert!(log.contains("400 Bad Request: POST /***") && !log.contains("secret-path"), "{log}");

    eventually("the message is recorded", || {
        let saved = master.run("ctl get configmap -n kube-system clusterd-alert-messages");
        saved.status.success().then_some(())
    });
    master.end(Signal::KILL);
    master.start(&flags);
    master.ready();
    eventually("the rules run", || prometheus_data(master, "alerts"));

    std::thread::scope(|scope| {
        let chat = scope.spawn(|| receive(&listener, 200).1);
        assert!(master.must("ctl alerts test").contains("200 OK"));
        assert!(chat.join().unwrap().to_string().contains("This is a test"));
    });
    master.must("ctl delete configmap rules");
    assert!(receive(&listener, 200).1.to_string().contains("RESOLVED LargeAnswer"));
}

fn start_alertmanager(master: &Master) -> Process {
    let config = "route: {receiver: none}\nreceivers: [{name: none}]\n";
    std::fs::write(master.path("alertmanager.yaml"), config).unwrap();
    // Debian's build reads its templates from /usr/share, also if the package is unpacked elsewhere.
    let script =
        r#"mount --bind "$(dirname "$(command -v "$0")")/../share" /usr/share && exec "$0" "$@""#;
    let mut command = test_command("unshare");
    command.args(["--mount", "sh", "-c", script, ALERTMANAGER]);
    command.args(["--config.file=alertmanager.yaml", "--storage.path=alertmanager"]);
    command.args(["--web.listen-address=127.0.0.1:9093", "--cluster.listen-address="]);
    command.current_dir(master.dir.path()).stderr(Stdio::null());
    Process(master.space.run(move || command.spawn().unwrap()))
}

/// Returns the alerts with this name that Alertmanager takes as firing.
fn alertmanager_alerts(master: &Master, name: &'static str) -> Option<Vec<Value>> {
    master.space.run(move || {
        let (mut stream, mut response) =
            (TcpStream::connect("127.0.0.1:9093").ok()?, String::new());
        write!(stream, "GET /api/v2/alerts?filter=alertname={name} HTTP/1.0\r\n\r\n").ok()?;
        stream.read_to_string(&mut response).ok()?;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    })
}

#[test]
fn a_crash_loop_and_a_prometheus_rule_fire_in_alertmanager() {
    let Some(mut lan) = Lan::new(1).filter(|_| installed(ALERTMANAGER)) else { return };
    let master = &mut lan.masters[0];
    let _alertmanager = start_alertmanager(master);
    master.start(&format!("{QUICK} --alertmanager-url http://127.0.0.1:9093"));
    master.ready();
    let master = &*master;
    eventually("pods can be created", || {
        master.run("ctl run app --image app").status.success().then_some(())
    });
    let container = json!({"name": "app", "image": "app", "imageID": "", "ready": false, "restartCount": 4,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}}});
    let status = json!({"status": {"containerStatuses": [container]}});
    master.must(&format!("ctl patch pod app --subresource status --type merge -p {status}"));
    master.must(&format!("ctl apply -f {}/docs/monitoring-crds.yaml", env!("CARGO_MANIFEST_DIR")));
    master.must("ctl wait --for condition=Established crd/prometheusrules.monitoring.coreos.com");
    let rule = json!({"alert": "PodExists", "expr": "kube_pod_info"});
    let object = json!({"apiVersion": "monitoring.coreos.com/v1", "kind": "PrometheusRule",
        "metadata": {"name": "example"}, "spec": {"groups": [{"name": "example", "rules": [rule]}]}});
    apply(master, &object);

    let names = ["KubePodCrashLooping", "PodExists"];
    for name in names {
        let alert = eventually(name, || alertmanager_alerts(master, name)?.pop());
        assert_eq!(
            (&alert["labels"]["namespace"], &alert["labels"]["pod"]),
            (&json!("default"), &json!("app"))
        );
    }
    let groups = prometheus_data(master, "rules").unwrap().to_string();
    assert!(
        groups.contains("prometheusrule/default/example") && !groups.contains("lastError"),
        "{groups}"
    );
    master.must("ctl delete pod app");
    for name in names {
        eventually("the alert is resolved", || {
            alertmanager_alerts(master, name).filter(Vec::is_empty)
        });
    }
}
