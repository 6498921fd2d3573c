//! HelmCharts, with the real `helm` and a master without a node.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clusterd::object::Value;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;

use crate::extensions::{Master, eventually};
use crate::support::installed;

const CHARTS: &str = "/apis/helm.cattle.io/v1/namespaces/default/helmcharts";
const CONFIGS: &str = "/apis/helm.cattle.io/v1/namespaces/default/helmchartconfigs";
const CORE: &str = "/api/v1/namespaces/default";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const AUTHOR: &str = "clusterd.io/helm-author";

/// The API rejects a `port` that is no port. No node runs the hook, so helm waits for it.
const TEMPLATE: &str = r#"
{apiVersion: v1, kind: Secret, metadata: {name: "{{ .Release.Name }}"}, stringData: {key: kept}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: "{{ .Release.Name }}"}
data: {text: "{{ .Values.text }}", chart: "{{ .Chart.Version }}"}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: "{{ .Release.Name }}"}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: "{{ .Release.Name }}"}
spec: {ports: [{name: main, port: {{ .Values.port | default 80 }} }]}
{{- if .Values.hook }}
---
apiVersion: batch/v1
kind: Job
metadata: {name: "{{ .Values.hook }}", annotations: {helm.sh/hook: "post-install,post-upgrade"}}
spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: none}]}}}
{{- end }}
{{- if .Values.admin }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: from-chart}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: ann}]
{{- end }}
{{- if .Values.refuse }}{{ fail .Values.refuse }}{{ end }}
"#;

fn archive(version: &str, schema: &Value) -> Vec<u8> {
    let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));

    for (path, text) in [
        ("app/Chart.yaml", format!("{{apiVersion: v2, name: app, version: {version}}}")),
        ("app/values.schema.json", schema.to_string()),
        ("app/templates/all.yaml", TEMPLATE.to_owned()),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        builder.append_data(&mut header, path, text.as_bytes()).unwrap();
    }
    builder.into_inner().unwrap().finish().unwrap()
}

fn chart_content() -> String {
    STANDARD.encode(archive("1.0.0", &json!({})))
}

/// Serves two versions of the chart to the user `reader` with the password `sesame`, and returns the URL.
fn serve_repository() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let entries = ["1.0.0", "2.0.0"].map(|version| {
        json!({"apiVersion": "v2", "name": "app", "version": version, "urls": [format!("{version}.tgz")]})
    });
    let index = json!({"apiVersion": "v1", "entries": {"app": entries}}).to_string();

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };

            let login = STANDARD.encode("reader:sesame");
            let code = if head.iter().any(|line| line.ends_with(&login)) { 200 } else { 401 };
            let body = match path[1..].strip_suffix(".tgz") {
                Some(version) => archive(version, &json!({})),
                None => index.clone().into_bytes(),
            };

            let head = format!("HTTP/1.0 {code} -\r\ncontent-length: {}\r\n\r\n", body.len());
            let _ = stream.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    url
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "helm.cattle.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

async fn start() -> Master {
    let mut master = Master::stopped("m", "127.0.0.1");
    master.restart().await;
    master.wait_for_code(CHARTS, 200).await;
    master.wait_for_code(CONFIGS, 200).await;
    master
}

/// Waits until the chart's current spec has this outcome, and returns the message.
async fn wait_for(master: &Master, name: &str, reason: &str) -> String {
    let mut last = Value::Null;

    eventually(&format!("{name} is {reason}"), async || {
        let chart = master.get(&format!("{CHARTS}/{name}")).await.value;
        let condition = &chart["status"]["conditions"][0];
        if *condition != last {
            println!("{name}: {condition}");
            last = condition.clone();
        }
        chart["status"]["observedGeneration"] == chart["metadata"]["generation"]
            && condition["reason"] == reason
    })
    .await;
    last["message"].as_str().unwrap().to_owned()
}

/// Returns what helm printed at the chart's last failure.
async fn output(master: &Master, name: &str) -> String {
    let secret = master.get(&format!("{CORE}/secrets/{name}.helm-output")).await.value;
    let encoded = secret["data"]["output"].as_str().unwrap_or_default();
    String::from_utf8(STANDARD.decode(encoded).unwrap()).unwrap()
}

async fn change(master: &Master, name: &str, spec: Value) {
    master.must("PATCH", &format!("{CHARTS}/{name}"), json!({"spec": spec})).await;
}

async fn installed_data(master: &Master, name: &str) -> Value {
    master.get(&format!("{CORE}/configmaps/{name}")).await.value["data"].clone()
}

async fn wait_for_text(master: &Master, name: &str, text: &str) {
    eventually(text, async || installed_data(master, name).await["text"] == text).await;
    wait_for(master, name, "Deployed").await;
}

async fn uids_of_data(master: &Master, name: &str) -> Vec<Value> {
    let mut uids = Vec::new();
    for resource in ["secrets", "persistentvolumeclaims"] {
        let object = master.must("GET", &format!("{CORE}/{resource}/{name}"), Value::Null).await;
        assert!(object["metadata"]["deletionTimestamp"].is_null());
        uids.push(object["metadata"]["uid"].clone());
    }
    uids
}

async fn create_secret(master: &Master, name: &str, data: Value) {
    let secret = json!({"metadata": {"name": name}, "stringData": data});
    master.must("POST", &format!("{CORE}/secrets"), secret).await;
}

#[tokio::test]
async fn a_failed_upgrade_is_rolled_back_and_only_a_deletion_uninstalls() {
    if !installed("helm") {
        return;
    }
    let master = start().await;

    let spec = json!({"chartContent": chart_content(), "failurePolicy": "reinstall",
        "backOffLimit": 0, "set": {"text": "one,two"}});
    let created = master.send("POST", CHARTS, object("HelmChart", "app", spec)).await;
    assert!(created.headers["warning"].to_str().unwrap().contains("never uninstalled"));
    wait_for_text(&master, "app", "one,two").await;
    let uids = uids_of_data(&master, "app").await;

    change(&master, "app", json!({"set": {"text": "broken", "port": 99999}})).await;
    let message = wait_for(&master, "app", "RolledBack").await;
    assert!(message.contains("revision 1") && !message.contains("99999"), "{message}");
    assert!(output(&master, "app").await.contains("99999"));
    assert_eq!(installed_data(&master, "app").await["text"], "one,two");
    assert_eq!(uids_of_data(&master, "app").await, uids);

    let metrics = master.get("/metrics").await.text;
    let is_failing =
        |line: &str| line.contains("fail") && line.contains("\"helm\"") && line.ends_with(" 1");
    assert!(metrics.lines().any(|line| line.contains("background_job") && is_failing(line)));
    let events = format!("{CORE}/events?fieldSelector=reason=RolledBack");
    eventually("there is an event", async || master.get(&events).await.text.contains("[hidden]"))
        .await;

    change(&master, "app", json!({"set": null})).await;
    wait_for_text(&master, "app", "").await;
    assert_eq!(uids_of_data(&master, "app").await, uids);

    let moved = json!({"spec": {"targetNamespace": "kube-system"}});
    assert_eq!(master.send("PATCH", &format!("{CHARTS}/app"), moved).await.code, 403);

    master.must("DELETE", &format!("{CHARTS}/app"), Value::Null).await;
    master.wait_for_code(&format!("{CHARTS}/app"), 404).await;
    assert_eq!(master.get(&format!("{CORE}/secrets/app")).await.code, 404);
}

#[tokio::test]
async fn a_manifest_installs_from_a_repository_with_values_from_a_secret() {
    if !installed("helm") {
        return;
    }
    let mut master = start().await;
    create_secret(&master, "login", json!({"username": "reader", "password": "sesame"})).await;
    create_secret(&master, "values", json!({"file": "text: from-secret"})).await;

    let chart = json!({"repo": serve_repository(), "chart": "app", "version": "1.0.0",
        "authSecret": {"name": "login"}, "valuesContent": "text: from-chart"});
    let config = json!({"valuesSecrets": [{"name": "values", "keys": ["file"]}]});
    let manifest = format!(
        "{}\n---\n{}",
        object("HelmChart", "app", chart),
        object("HelmChartConfig", "app", config)
    );
    std::fs::create_dir_all(master.path("data/manifests")).unwrap();
    std::fs::write(master.path("data/manifests/app.yaml"), manifest).unwrap();
    wait_for_text(&master, "app", "from-secret").await;
    assert_eq!(wait_for(&master, "app", "Deployed").await, "revision 1 has chart app-1.0.0");

    // A run after the restart would take the next revision.
    master.restart().await;
    master.wait_for_code(CHARTS, 200).await;
    let values = format!("{CORE}/secrets/values");
    master.must("PATCH", &values, json!({"stringData": {"file": "password: *hunter2"}})).await;
    let message = wait_for(&master, "app", "HelmFailed").await;
    assert!(message.contains("[hidden]") && !message.contains("hunter2"), "{message}");
    assert!(output(&master, "app").await.contains("unknown anchor 'hunter2'"));
    assert!(!master.get(&format!("{CORE}/events")).await.text.contains("hunter2"));

    master.must("PATCH", &values, json!({"stringData": {"file": "text: changed"}})).await;
    wait_for_text(&master, "app", "changed").await;
    assert_eq!(wait_for(&master, "app", "Deployed").await, "revision 2 has chart app-1.0.0");
    master.wait_for_code(&format!("{CORE}/secrets/app.helm-output"), 404).await;

    change(&master, "app", json!({"version": "2.0.0"})).await;
    wait_for(&master, "app", "Deployed").await;
    assert_eq!(installed_data(&master, "app").await["chart"], "2.0.0");

    change(&master, "app", json!({"authSecret": null})).await;
    wait_for(&master, "app", "HelmFailed").await;
    assert!(output(&master, "app").await.contains("401"));

    create_secret(&master, "taken.helm-output", json!({"output": "mine"})).await;
    let spec = json!({"chartContent": chart_content(), "values": {"refuse": "no"}});
    master.must("POST", CHARTS, object("HelmChart", "taken", spec)).await;
    assert!(wait_for(&master, "taken", "HelmFailed").await.contains("could not be saved"));
    assert_eq!(output(&master, "taken").await, "mine");
}

#[tokio::test]
async fn a_release_that_a_killed_master_left_pending_recovers() {
    if !installed("helm") {
        return;
    }
    let mut master = start().await;
    let spec = json!({"chartContent": chart_content(), "values": {"hook": "install"}});
    master.must("POST", CHARTS, object("HelmChart", "app", spec)).await;
    let mut uids = None;

    for (hook, next_hook) in [("install", "upgrade"), ("upgrade", "")] {
        let job = format!("/apis/batch/v1/namespaces/default/jobs/{hook}");
        master.wait_for_code(&job, 200).await;
        let before = uids_of_data(&master, "app").await;
        assert_eq!(*uids.get_or_insert(before.clone()), before);

        change(&master, "app", json!({"values": {"hook": next_hook, "text": hook}})).await;
        master.restart().await;
    }

    wait_for_text(&master, "app", "upgrade").await;
    assert_eq!(Some(uids_of_data(&master, "app").await), uids);
}

/// Sends a request as `ann`, and returns the status code.
async fn as_ann(master: &Master, method: &str, path: &str, body: Value) -> u16 {
    let headers = [("impersonate-user", "ann")];
    master.open(&format!("{method} {path}"), &headers, body).await.status().as_u16()
}

/// Lets `ann` write charts and their objects in `default`. She can list Secrets for helm, but not get all.
async fn add_restricted_user(master: &Master) {
    let rules = json!([
        {"apiGroups": ["helm.cattle.io"], "resources": ["*"], "verbs": ["*"]},
        {"apiGroups": [""], "resources": ["configmaps", "services", "persistentvolumeclaims"], "verbs": ["*"]},
        {"apiGroups": [""], "resources": ["secrets"], "verbs": ["list", "create", "update", "patch"]},
        {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["own"], "verbs": ["get"]},
    ]);
    let role = json!({"metadata": {"name": "ann"}, "rules": rules});
    master.must("POST", &format!("{RBAC}/namespaces/default/roles"), role).await;

    let binding = json!({"metadata": {"name": "ann"}, "roleRef": {"kind": "Role", "name": "ann"},
        "subjects": [{"kind": "User", "name": "ann"}]});
    master.must("POST", &format!("{RBAC}/namespaces/default/rolebindings"), binding).await;
    eventually("the role applies", async || {
        as_ann(master, "GET", CHARTS, Value::Null).await == 200
    })
    .await;
}

#[tokio::test]
async fn a_chart_has_only_the_rights_of_its_author() {
    if !installed("helm") {
        return;
    }
    let master = start().await;
    add_restricted_user(&master).await;
    create_secret(&master, "private", json!({"file": "text: private"})).await;

    // No value satisfies this schema, so the chart installs only if helm does not read the file.
    std::fs::write(master.path("schema.json"), r#"{"required": ["absent"]}"#).unwrap();
    let schema = json!({"$ref": format!("file://{}", master.path("schema.json").display())});
    let content = STANDARD.encode(archive("1.0.0", &schema));

    let forged = json!({"version": 1, "name": "root", "groups": ["system:masters"]}).to_string();
    let mut own =
        object("HelmChart", "own", json!({"chartContent": content, "driver": "configmap"}));
    own["metadata"]["annotations"] = json!({AUTHOR: forged});
    assert_eq!(as_ann(&master, "POST", CHARTS, own).await, 201);
    wait_for(&master, "own", "Deployed").await;

    let path = format!("{CHARTS}/own");
    let forgery = json!({"metadata": {"annotations": {AUTHOR: forged}}});
    for path in [&path, &format!("{path}/status")] {
        assert_eq!(as_ann(&master, "PATCH", path, forgery.clone()).await, 200);
    }
    let admin = json!({"spec": {"set": {"admin": "true"}}});
    assert_eq!(as_ann(&master, "PATCH", &path, admin).await, 200);
    wait_for(&master, "own", "HelmFailed").await;
    assert!(output(&master, "own").await.contains(r#"User "ann" cannot"#));

    let secrets = json!([{"name": "private", "keys": ["file"]}]);
    for (name, mut spec, reason, text) in [
        ("elsewhere", json!({"targetNamespace": "kube-system"}), "HelmFailed", "forbidden"),
        ("secret", json!({"valuesSecrets": secrets}), "Forbidden", "may not get Secret"),
        ("download", json!({"repo": serve_repository(), "chart": "app"}), "Forbidden", "download"),
    ] {
        if spec["chart"].is_null() {
            spec["chartContent"] = chart_content().into();
        }
        assert_eq!(as_ann(&master, "POST", CHARTS, object("HelmChart", name, spec)).await, 201);
        let message = wait_for(&master, name, reason).await;
        assert!(message.contains(text) || output(&master, name).await.contains(text), "{message}");
    }

    // Nor can she borrow an administrator's rights, through a HelmChartConfig or their next change.
    let config = object("HelmChartConfig", "theirs", json!({"values": {"admin": true}}));
    assert_eq!(as_ann(&master, "POST", CONFIGS, config).await, 201);
    let theirs = object("HelmChart", "theirs", json!({"chartContent": chart_content()}));
    master.must("POST", CHARTS, theirs).await;
    assert!(wait_for(&master, "theirs", "Forbidden").await.contains("HelmChartConfig"));
    assert_eq!(master.send("PATCH", &path, json!({"spec": {"timeout": "1m"}})).await.code, 403);

    let binding = format!("{RBAC}/clusterrolebindings/from-chart");
    assert_eq!(master.get(&binding).await.code, 404);

    let claim = json!({"metadata": {"annotations": {AUTHOR: "me"}}});
    master.must("PATCH", &format!("{CONFIGS}/theirs"), claim).await;
    master.wait_for_code(&binding, 200).await;
}
