//! Snapshots end to end: taken from a running server, stored in a directory or a bucket, and restored as
//! a server that existing clients accept.

use std::path::PathBuf;
use std::process::{Command, Output};

use clusterd::client::kubeconfig;
use clusterd::object::{Value, meta};
use rustix::process::Signal;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

use crate::support;
use crate::support::ports::free_port;
use crate::support::process::{CLUSTERD, Process, test_command};
use crate::support::wait::{eventually, print_log_on_failure, text};

mod copies;
mod s3;

/// Names the passphrase that each [`Host`] has.
const PHRASE: &str = "--passphrase-file phrase";

/// A temporary directory with data directories, and the server that runs on one of them.
pub struct Host {
    dir: tempfile::TempDir,
    ports: [u16; 2],
    server: Option<Process>,
}

impl Host {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("phrase"), "correct horse\n").unwrap();
        Self { dir, ports: [free_port(), free_port()], server: None }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = test_command(&*CLUSTERD);
        command.args(line.split_whitespace());
        command.env("KUBECONFIG", self.path("kubeconfig")).current_dir(self.dir.path());
        command.env("CLUSTERD_SNAPSHOT_DIR", self.path("kept"));
        for (name, _) in std::env::vars_os() {
            let upper = name.to_string_lossy().to_uppercase();
            if upper.starts_with("AWS_") || upper.ends_with("_PROXY") {
                command.env_remove(name);
            }
        }
        command
    }

    pub fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    pub fn must(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.must(line)).unwrap()
    }

    /// Creates an object as the administrator and returns the response.
    pub fn post(&self, path: &str, body: Value) -> Value {
        let access = kubeconfig::load(&self.path("kubeconfig"), None).unwrap();
        support::post(&access, path, &body)
    }

    /// Starts a server on the data directory `data`, which writes its kubeconfig to `kubeconfig`.
    pub fn start(&mut self, data: &str, kubeconfig: &str, more: &str) {
        let [port, kubelet] = self.ports;
        let line = format!(
            "server --disable-agent --bind-address 127.0.0.1 --node-ip 127.0.0.1 --node-name snap \
             --https-port {port} --kubelet-port {kubelet} --data-dir {} --write-kubeconfig {} {more}",
            self.text(data),
            self.text(kubeconfig)
        );
        self.server = Some(Process::logged(&mut self.command(&line), &self.path("log")));
        eventually("the server is ready", || {
            self.server.as_mut().unwrap().assert_running();
            let ready = format!("ctl --kubeconfig {} get --raw /readyz", self.text(kubeconfig));
            self.run(&ready).status.success().then_some(())
        });
    }

    pub fn stop(&mut self) {
        assert!(self.server.take().unwrap().end(Signal::TERM).success());
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.server = None;
        print_log_on_failure("server", &self.path("log"));
    }
}

#[test]
fn manual_snapshots_use_the_configured_passphrase() {
    let mut host = Host::new();
    host.start("data", "kubeconfig", "");

    std::fs::create_dir_all(host.path("kept")).unwrap();
    std::fs::write(host.path("kept/passphrase"), "generated").unwrap();
    std::fs::write(host.path("phrase"), "configured").unwrap();
    std::fs::write(host.path("config"), "snapshot-passphrase-file: phrase").unwrap();
    let configured = |line: &str| {
        let output = host.command(line).env("CLUSTERD_CONFIG", "config").output().unwrap();
        assert!(output.status.success(), "{line}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    };

    let older = configured("snapshot save --passphrase-file kept/passphrase");
    host.must("ctl create namespace later");
    let newer = configured("snapshot save");

    let rejected = text(&host.run(&format!("snapshot restore {newer} --data-dir a")));
    assert!(rejected.contains("wrong passphrase"), "{rejected}");
    configured(&format!("snapshot restore {newer} --data-dir b"));
    configured(&format!("snapshot restore {older} --data-dir c"));
}

#[test]
fn a_restore_keeps_credentials_and_changes_the_cluster_id() {
    let mut host = Host::new();
    let flags =
        "--service-cidr 10.77.0.0/16 --cluster-dns 10.77.0.10 --tls-san cluster.example.org";
    host.start("data", "kubeconfig", flags);
    let secret = json!({"metadata": {"name": "pass"}, "stringData": {"word": "open-sesame"}});
    host.post("/api/v1/namespaces/default/secrets", secret);
    let account = json!({"metadata": {"name": "robot"}});
    host.post("/api/v1/namespaces/default/serviceaccounts", account);
    let binding = json!({
        "metadata": {"name": "robot"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "ServiceAccount", "name": "robot", "namespace": "default"}],
    });
    host.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding);
    let token_request = json!({"spec": {"expirationSeconds": 3600}});
    let token = host.post("/api/v1/namespaces/default/serviceaccounts/robot/token", token_request);
    let token = meta::text(&token, &["status", "token"]).to_owned();
    // Permission to get every non-resource URL does not allow downloading a snapshot.
    let watcher = json!({"metadata": {"name": "watcher"},
        "rules": [{"verbs": ["get"], "nonResourceURLs": ["*"]}]});
    host.post("/apis/rbac.authorization.k8s.io/v1/clusterroles", watcher);
    let binding = json!({
        "metadata": {"name": "watcher"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "watcher"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "watcher"}],
    });
    host.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding);
    let metrics = host.must("ctl get --raw /metrics --as watcher");
    assert!(metrics.contains("\netcd_debugging_server_alarms{"), "{metrics}");
    let rejected = text(&host.run("ctl get --raw /clusterd/v1/snapshot --as watcher"));
    assert!(rejected.contains("only members of system:masters"), "{rejected}");

    let before = host.json("ctl get secret pass -o json");
    let rejected = text(&host.run("snapshot save"));
    assert!(rejected.contains("must be encrypted"), "{rejected}");
    let kept = host.must(&format!("snapshot save {PHRASE}"));
    let encrypted = host.must("snapshot save --dir sealed --passphrase-file phrase");
    // A write after the snapshot is lost, and its revision must not be reused.
    host.must("ctl label secret pass late=yes");
    let late = host.json("ctl get secret pass -o json");

    let (kept, encrypted) = (kept.trim(), encrypted.trim());
    assert!(host.must("snapshot ls").contains(kept));
    let report = host.must(&format!("snapshot inspect {kept}"));
    assert!(report.contains("secrets: ") && report.contains("whole:       yes"), "{report}");
    let bytes = std::fs::read(host.path("sealed").join(encrypted)).unwrap();
    std::fs::write(host.path("cut"), &bytes[..bytes.len() - 40]).unwrap();
    assert!(text(&host.run("snapshot inspect cut")).contains("truncated"));
    let truncated = host.run("snapshot inspect cut -o json");
    let report: Value = serde_json::from_slice(&truncated.stdout).unwrap();
    assert!(!truncated.status.success() && report["valid"] == false, "{report}");
    check_json_output(&host);
    let rejected = text(&host.run(&format!("snapshot restore {kept} --data-dir data {PHRASE}")));
    assert!(rejected.contains("stop it first"), "{rejected}");
    host.stop();
    let rejected = text(&host.run(&format!("snapshot restore {kept} --data-dir data {PHRASE}")));
    assert!(rejected.contains("already contains a cluster"), "{rejected}");

    let restore = format!("snapshot restore sealed/{encrypted} --data-dir new");
    let rejected = text(&host.run(&restore));
    assert!(rejected.contains("--passphrase-file"), "{rejected}");
    host.must(&format!("{restore} --passphrase-file phrase"));
    // The cluster settings are restored, so no flag is repeated.
    host.start("new", "kubeconfig.new", "");

    // The new certificate also contains the old `--tls-san` name.
    let certificate = CertificateDer::from_pem_file(host.path("new/pki/apiserver.crt")).unwrap();
    let name = b"cluster.example.org";
    assert!(certificate.windows(name.len()).any(|part| part == name));

    // The old administrator's kubeconfig still works.
    let after = host.json("ctl get secret pass -o json");
    assert_eq!(after, before);
    let service = host.json("ctl get service kubernetes -o json");
    assert_eq!(meta::text(&service, &["spec", "clusterIP"]), "10.77.0.1");
    let stale = format!(
        "ctl get --raw /api/v1/secrets?watch=true&timeoutSeconds=5&resourceVersion={}",
        meta::resource_version(&late)
    );
    let stale = text(&host.run(&stale));
    assert!(stale.contains("too old resource version"), "{stale}");
    host.must("ctl label secret pass again=yes");
    let next = meta::resource_version(&host.json("ctl get secret pass -o json")).to_owned();
    let newest: u64 = meta::resource_version(&late).parse().unwrap();
    assert!(next.parse::<u64>().unwrap() > newest + 1_000_000);
    // So does the old service account token.
    let config = std::fs::read_to_string(host.path("kubeconfig")).unwrap();
    let user = config.find("    client-certificate-data:").unwrap();
    let rest = config.find("contexts:").unwrap();
    let config = format!("{}    token: {}\n{}", &config[..user], token, &config[rest..]);
    std::fs::write(host.path("robot"), config).unwrap();
    host.must("ctl --kubeconfig robot get pods");
    // The restored cluster has a new cluster ID.
    let id = |data: &str| std::fs::read_to_string(host.path(data).join("cluster-id")).unwrap();
    assert_ne!(id("data"), id("new"));
    // Snapshot names contain the cluster ID, so neither cluster prunes the other's snapshots.
    let next = host.must(&format!("snapshot save {PHRASE}"));
    for (name, data) in [(kept, "data"), (next.trim(), "new")] {
        let fits = name.contains(&id(data)[..8]) && name.ends_with("-manual.snapshot");
        assert!(fits, "{name} of {}", id(data));
    }
    host.stop();
}

/// Runs every `snapshot` subcommand with `-o json`, in a directory of its own.
fn check_json_output(host: &Host) {
    let run = |line: &str| host.json(&format!("snapshot {line} --dir json -o json"));
    let saved = run(&format!("save {PHRASE}"));
    let name = saved["name"].as_str().unwrap();
    let size = std::fs::metadata(host.path("json").join(name)).unwrap().len();
    let entry = json!({"name": name, "revision": saved["revision"], "sizeBytes": size,
        "takenAt": saved["takenAt"], "manual": true});
    assert_eq!(run("ls"), json!({"location": "json", "snapshots": [entry]}));
    let report = run(&format!("inspect {name}"));
    assert!(report["valid"] == true && report["objects"]["secrets"].is_u64(), "{report}");
    let restored = run(&format!("restore {name} --data-dir from-json {PHRASE}"));
    assert_eq!(restored["revision"], saved["revision"]);
    assert_eq!(run("prune --keep 1"), json!({"deleted": []}));
    assert_eq!(run(&format!("delete {name}")), json!({"deleted": [name]}));
}

#[test]
fn a_failing_snapshot_has_an_event_a_series_and_an_alert() {
    let mut host = Host::new();
    std::fs::write(host.path("kept"), "not a directory").unwrap();
    let intervals = "--rule-evaluation-interval 1s --monitoring-scrape-interval 1s";
    let schedule = "--snapshot-schedule 1h --snapshot-passphrase-file phrase";
    host.start("data", "kubeconfig", &format!("{schedule} {intervals}"));

    for (command, expected) in [
        ("ctl get events", "SnapshotFailed"),
        ("ctl get --raw /metrics", "last_success_timestamp_seconds{name=\"snapshot\""),
        ("ctl alerts", "SnapshotFailing"),
    ] {
        eventually(expected, || text(&host.run(command)).contains(expected).then_some(()));
    }
    host.stop();
}

#[test]
fn without_a_passphrase_snapshots_are_encrypted_and_stay_in_the_data_directory() {
    let mut host = Host::new();
    let intervals = "--rule-evaluation-interval 1s --monitoring-scrape-interval 1s";
    host.start("data", "kubeconfig", &format!("--snapshot-schedule 1h {intervals}"));

    let name = eventually("a snapshot", || {
        let listed = host.json("snapshot ls --dir data/snapshots -o json");
        listed["snapshots"][0]["name"].as_str().map(str::to_owned)
    });
    let report = host.json(&format!("snapshot inspect data/snapshots/{name} -o json"));
    assert_eq!(report["encrypted"], true);
    assert!(!host.path("kept").exists());

    eventually("the alert", || {
        text(&host.run("ctl alerts")).contains("SnapshotPassphraseMissing").then_some(())
    });
    host.stop();
    host.must(&format!("snapshot restore data/snapshots/{name} --data-dir new"));
}

#[test]
fn scheduled_snapshots_are_taken_and_pruned() {
    let mut host = Host::new();
    let location = host.text("auto");
    host.start(
        "data",
        "kubeconfig",
        &format!(
            "--snapshot-schedule 1s --snapshot-retention 2 --snapshot-dir {location} \
             --snapshot-passphrase-file phrase"
        ),
    );
    let names = || {
        let files = std::fs::read_dir(&location).into_iter().flatten();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.filter(|name| name.ends_with(".snapshot")).collect();
        names.sort();
        names
    };
    let first = eventually("a first snapshot", || names().first().cloned());
    eventually("the first one is pruned", || (!names().contains(&first)).then_some(()));
    host.stop();
    let left = names();
    assert!((2..=3).contains(&left.len()), "{left:?}");
    assert!(host.must(&format!("snapshot inspect {location}/{}", left[0])).contains("yes"));

    // The command takes its defaults from the server's configuration file.
    let config = format!("data-dir: {}\nsnapshot-dir: {location}\n", host.text("new"));
    std::fs::write(host.path("config.yaml"), config).unwrap();
    let run_with_config = |line: &str| {
        let mut command = host.command(line);
        command.env("CLUSTERD_CONFIG", host.path("config.yaml"));
        let output = command.env_remove("CLUSTERD_SNAPSHOT_DIR").output().unwrap();
        assert!(output.status.success(), "{line}: {}", text(&output));
        text(&output)
    };
    let listed = run_with_config("snapshot ls");
    assert!(listed.contains(&left[0]) && listed.contains(&location), "{listed}");
    run_with_config(&format!("snapshot restore {} {PHRASE}", left[0]));
    assert!(host.path("new/store").exists());
}

#[test]
fn the_api_saves_and_lists_snapshots_with_the_configured_passphrase() {
    let mut host = Host::new();
    host.start("data", "kubeconfig", "--snapshot-passphrase-file phrase");
    let list = "ctl get --raw /clusterd/v1/snapshots";
    assert_eq!(host.json(list)["snapshots"], json!([]));
    assert!(text(&host.run(&format!("{list} --as somebody"))).contains("forbidden"));

    let saved = host.post("/clusterd/v1/snapshots", json!({}));
    let listed = host.json(list);
    assert_eq!(listed["snapshots"], host.json("snapshot ls -o json")["snapshots"]);
    assert_eq!(listed["snapshots"][0]["name"], saved["name"]);
    assert_eq!(listed["snapshots"][0]["manual"], true);
    assert_eq!((&listed["master"], &listed["encrypted"]), (&json!("snap"), &json!(true)));

    let restore = format!("snapshot restore {} --data-dir restored", meta::text(&saved, &["name"]));
    assert!(text(&host.run(&restore)).contains("passphrase"));
    host.must(&format!("{restore} --passphrase-file phrase"));
}
