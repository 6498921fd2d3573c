//! Input as people write it: encodings, configuration files, kubeconfigs with exec plugins, and hosts
//! without a default route.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clusterd::client::kubeconfig::{self, Access};
use serde_json::{Value, json};

use crate::net::namespace::Namespace;
use crate::snapshot::Host;
use crate::support::process::{CLUSTERD, Process, test_command};
use crate::support::wait::eventually;

/// Returns `text` with CRLF line endings, in each encoding that tools on Windows write.
fn windows_forms(text: &str) -> [Vec<u8>; 4] {
    let text = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{text}");
    let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
    [
        text.into_bytes(),
        marked.clone().into_bytes(),
        utf16(&marked, u16::to_le_bytes),
        utf16(&marked, u16::to_be_bytes),
    ]
}

fn started(flags: &str) -> (Host, Access) {
    let mut host = Host::new();
    host.start("data", "kubeconfig", flags);
    let access = kubeconfig::load(&host.path("kubeconfig"), None).unwrap();
    (host, access)
}

/// Writes the kubeconfig `user.yaml`, and its CA certificate as `ca.pem`.
fn write_kubeconfig(host: &Host, access: &Access, user: &Value) {
    fs::write(host.path("ca.pem"), &access.authority).unwrap();
    let cluster = json!({"server": access.server, "certificate-authority": "ca.pem"});
    let config = json!({"current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "u", "user": user}]});
    fs::write(host.path("user.yaml"), config.to_string()).unwrap();
}

fn error_output(host: &Host, line: &str) -> (Option<i32>, String) {
    let output = host.run(line);
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn files_saved_on_windows_are_read_as_the_plain_files() {
    let (host, access) = started("");
    let (certificate, key) = access.identity.clone().unwrap();
    write_kubeconfig(&host, &access, &json!({"client-certificate": "crt", "client-key": "key"}));
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let files = [
        ("user.yaml", fs::read_to_string(host.path("user.yaml")).unwrap()),
        ("ca.pem", text(&access.authority)),
        ("crt", text(&certificate)),
        ("key", text(&key)),
        (
            "map",
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: shop, namespace: kube-public}\n\
                 data:\n  a: |\n    é\n"
                .to_owned(),
        ),
        ("patch", "data:\n  b: ü\n".to_owned()),
        ("template", "{.data.a}{.data.b}\n".to_owned()),
        ("config.yaml", "node-name: a\nhttps-port: 0\n".to_owned()),
    ];
    for form in 0..4 {
        for (name, text) in &files {
            fs::write(host.path(name), &windows_forms(text)[form]).unwrap();
        }
        let ctl = |line: &str| host.must(&format!("ctl --kubeconfig user.yaml {line}"));
        ctl("create -f map");
        ctl("patch -f map --patch-file patch");
        assert_eq!(ctl("get -f map -o jsonpath-file=template"), "é\nü\n", "form {form}");
        ctl("delete -f map");
        let (code, error) = error_output(&host, "server --config config.yaml --data-dir unused");
        assert!(code == Some(64) && error.contains("the key https-port in"), "{error}");
    }
}

/// Makes `user.yaml` use a plugin that prints `statuses` in turn, and then repeats the last one.
fn write_plugin(host: &Host, access: &Access, version: &str, statuses: &[Value]) {
    let version = format!("client.authentication.k8s.io/{version}");
    let line = |status| json!({"apiVersion": version, "kind": "ExecCredential", "status": status});
    let lines: Vec<String> = statuses.iter().map(|status| line(status).to_string()).collect();
    fs::write(host.path("answers"), lines.join("\n")).unwrap();
    fs::write(host.path("calls"), "").unwrap();
    let script = r#"echo "$KUBERNETES_EXEC_INFO" >>"$CALLS"; head -n "$(wc -l <"$CALLS")" answers | tail -n 1"#;
    let exec = json!({"apiVersion": version, "command": "sh", "args": ["-c", script],
        "env": [{"name": "CALLS", "value": "calls"}], "interactiveMode": "IfAvailable",
        "provideClusterInfo": true});
    write_kubeconfig(host, access, &json!({"exec": exec}));
}

#[test]
fn exec_plugins_supply_tokens_and_certificates() {
    let (host, access) = started("");
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    host.post(accounts, json!({"metadata": {"name": "robot"}}));
    let token =
        &host.post(&format!("{accounts}/robot/token"), json!({"spec": {}}))["status"]["token"];
    let calls = || -> Vec<Value> {
        let calls = fs::read_to_string(host.path("calls")).unwrap();
        calls.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let whoami = "ctl --kubeconfig user.yaml auth whoami";

    write_plugin(&host, &access, "v1", &[json!({"token": "revoked"}), json!({"token": token})]);
    assert!(host.must(whoami).contains("system:serviceaccount:default:robot"));
    assert_eq!(calls().len(), 2, "one more call after the 401");
    let cluster = json!({"server": access.server, "config": null,
        "certificate-authority-data": STANDARD.encode(&access.authority)});
    assert_eq!(calls()[0]["spec"], json!({"interactive": false, "cluster": cluster}));

    let (certificate, key) = access.identity.clone().unwrap();
    let identity = json!({"clientCertificateData": String::from_utf8(certificate).unwrap(),
        "clientKeyData": String::from_utf8(key).unwrap()});
    let expired = json!({"token": token, "expirationTimestamp": "2001-01-01T00:00:00Z"});
    write_plugin(&host, &access, "v1beta1", &[expired, identity]);
    assert!(host.must("ctl --kubeconfig user.yaml get namespaces").contains("kube-system"));
    assert_eq!(calls().len(), 2, "one more call after the expiry");

    write_plugin(&host, &access, "v1", &[json!({"token": "revoked"})]);
    let (_, error) = error_output(&host, whoami);
    assert!(error.contains("You must be logged in") && !error.contains("revoked"), "{error}");

    let version = "client.authentication.k8s.io/v1";
    for (command, mode, words) in [
        ("./missing", "Never", "not found\n\nInstall it."),
        ("false", "Never", "failed with exit code 1"),
        ("true", "Never", "not an ExecCredential"),
        ("true", "Always", "not a terminal"),
    ] {
        let exec = json!({"apiVersion": version, "command": command, "interactiveMode": mode,
            "installHint": "Install it."});
        write_kubeconfig(&host, &access, &json!({"exec": exec}));
        let (code, error) = error_output(&host, whoami);
        assert!(code == Some(1) && error.contains(words), "{error}");
    }
}

#[test]
fn a_server_starts_from_a_k3s_file_with_drop_ins() {
    let mut host = Host::new();
    fs::create_dir(host.path("config.yaml.d")).unwrap();
    let file =
        "write-kubeconfig-mode: 0644\ncluster-init: true\nservice-cidr: 10.96.0.0/12\ntls-san: a";
    fs::write(host.path("config.yaml"), file).unwrap();
    fs::write(host.path("config.yaml.d/names.yaml"), "tls-san+: [b.example]").unwrap();
    host.start("data", "kubeconfig", "--config config.yaml");
    eventually("the kubeconfig has its mode", || {
        let mode = fs::metadata(host.path("kubeconfig")).unwrap().permissions().mode();
        (mode & 0o777 == 0o644).then_some(())
    });
    let settings = host.json("ctl -n kube-system get configmap clusterd-node-config -o json");
    assert_eq!(settings["data"]["clusterDNS"], "10.96.0.10");
    let config = fs::read_to_string(host.path("kubeconfig")).unwrap();
    for (name, is_covered) in [("a", true), ("b.example", true), ("c", false)] {
        let named =
            config.replace("    server:", &format!("    tls-server-name: {name}\n    server:"));
        fs::write(host.path("named"), named).unwrap();
        assert_eq!(
            host.run("ctl --kubeconfig named get --raw /readyz").status.success(),
            is_covered
        );
    }
}

/// Starts a server with a low descriptor limit, after `setup` has configured its network namespace.
fn start_isolated(host: &Host, setup: &str, flags: &str) -> Process {
    let script = format!(
        "ulimit -Sn 1024 && ip link set lo up && {setup} && exec \"$0\" server --disable-agent \
         --node-name a --data-dir data --write-kubeconfig kubeconfig --config /dev/null {flags}"
    );
    let mut command = test_command("unshare");
    command.args(["--net", "sh", "-c", &script, &CLUSTERD]).current_dir(host.path(""));
    command.env("NOTIFY_SOCKET", host.path("notify")).stdin(Stdio::null());
    Process(command.stderr(fs::File::create(host.path("log")).unwrap()).spawn().unwrap())
}

fn log_with(host: &Host, words: &str) -> String {
    let read = || fs::read_to_string(host.path("log")).ok().filter(|log| log.contains(words));
    eventually(words, read)
}

#[test]
fn a_server_without_a_default_route_waits_for_an_address_and_warns() {
    if Namespace::new().is_none() {
        return;
    }
    let host = Host::new();
    let systemd = std::os::unix::net::UnixDatagram::bind(host.path("notify")).unwrap();
    let server = start_isolated(&host, "ip link add eth0 type veth peer name veth0", "");
    log_with(&host, "for a network address");
    let pid = server.0.id().to_string();
    let script = "ip address add 10.98.9.5/24 dev eth0; ip link set veth0 up; ip link set eth0 up";
    let added = test_command("nsenter").args(["-t", &pid, "-n", "sh", "-c", script]).status();
    assert!(added.unwrap().success());
    assert!(log_with(&host, "--join https://10.98.9.5:6443").contains("no default route"));
    let mut message = [0; 64];
    let length = systemd.recv(&mut message).unwrap();
    assert!(message[..length].starts_with(b"EXTEND_TIMEOUT_USEC="));
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let files: Vec<u64> = files.split_whitespace().filter_map(|it| it.parse().ok()).collect();
    assert_eq!(files[0], files[1].min(1_000_000));

    let host = Host::new();
    let _server = start_isolated(&host, "true", "");
    let log = log_with(&host, "Other machines cannot join");
    assert!(log.contains("found no network address") && !log.contains("--join"), "{log}");

    let host = Host::new();
    let mut server = start_isolated(&host, "true", "--bind-address 10.98.9.6");
    assert_eq!(server.0.wait().unwrap().code(), Some(64));
    log_with(&host, "--bind-address 10.98.9.6: no network interface");
}
