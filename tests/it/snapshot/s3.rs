//! Snapshots in a bucket, against two S3 servers on loopback: moto (`pip install 'moto[server]'`) and
//! SeaweedFS (conda-forge's `seaweedfs`), which also verifies signatures.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tempfile::NamedTempFile;

use super::Host;
use crate::support::ports::free_port;
use crate::support::wait::{eventually, print_log_on_failure, text};
use crate::support::{installed, skipped};

const CREDENTIALS: &str = "[default]\naws_access_key_id = id\naws_secret_access_key = secret\n";

/// The process of an S3 server, and its log.
struct S3Server(Child, NamedTempFile);

impl S3Server {
    /// Returns `None` if the program is not installed.
    fn start(command: &mut Command) -> Option<Self> {
        let log = NamedTempFile::new().unwrap();
        let process = command.stdout(Stdio::null()).stderr(log.reopen().unwrap()).spawn().ok()?;
        Some(Self(process, log))
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        print_log_on_failure("S3 server", self.1.path());
    }
}

/// Sends a request without a signature or a body, and returns the response if it is a success.
fn request(port: u16, method: &str, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    let headers = format!("Host: 127.0.0.1:{port}\r\nContent-Length: 0\r\nConnection: close");
    stream.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.starts_with("HTTP/1.1 200").then_some(response)
}

fn dir_flag(endpoint: &str) -> String {
    format!("--dir s3://backups/a/b+c?endpoint={endpoint}&credentials=credentials")
}

/// Saves, lists, restores and prunes snapshots of one part and of several.
fn check_round_trip(host: &mut Host, port: u16) {
    eventually("the bucket is created", || request(port, "PUT", "/backups"));
    std::fs::write(host.path("credentials"), CREDENTIALS).unwrap();
    let location = dir_flag(&format!("http://127.0.0.1:{port}"));
    host.start("data", "kubeconfig", "");
    let small = host.must(&format!("snapshot save {location} --passphrase-file phrase"));
    for number in 0..8 {
        let mut noise = vec![0_u8; 700_000];
        rand::fill(&mut noise[..]);
        let data = json!({"noise": STANDARD.encode(noise)});
        let secret = json!({"metadata": {"name": format!("noise-{number}")}, "data": data});
        host.post("/api/v1/namespaces/default/secrets", secret);
    }
    let name = host.must(&format!("snapshot save {location} --passphrase-file phrase"));
    let listed = host.json(&format!("snapshot ls {location} -o json"));
    assert_eq!(listed["snapshots"][1]["name"], name.trim());
    assert!(listed["snapshots"][1]["sizeBytes"].as_u64().unwrap() > 5 << 20, "{listed}");
    assert!(!request(port, "GET", "/backups?uploads").unwrap().contains("<Upload>"));
    for name in [&small, &name] {
        assert_eq!(
            host.json(&format!("snapshot inspect {name} {location} -o json"))["valid"],
            true
        );
    }
    let before = host.json("ctl get secret noise-7 -o json");
    host.stop();
    host.must(&format!(
        "snapshot restore {name} {location} --data-dir new --passphrase-file phrase"
    ));
    host.start("new", "kubeconfig.new", "");
    assert_eq!(host.json("ctl get secret noise-7 -o json"), before);
    host.stop();
    let pruned = host.json(&format!("snapshot prune --keep 1 {location} -o json"));
    assert_eq!(pruned["deleted"], json!([small.trim()]));
    host.must(&format!("snapshot delete {name} {location}"));
    assert_eq!(host.json(&format!("snapshot ls {location} -o json"))["snapshots"], json!([]));
    let wrong = text(&host.run(&format!("snapshot ls {}", location.replace("backups", "nowhere"))));
    assert!(wrong.contains("NoSuchBucket"), "{wrong}");
}

/// A master creates its volume backup repository itself, and restic accepts it.
fn check_volume_repository(port: u16) {
    if !installed("restic") {
        return;
    }

    let mut host = Host::new();
    let endpoint = format!("http://127.0.0.1:{port}");
    let parameters = format!("endpoint={endpoint}&credentials={}", host.text("credentials"));
    let flag = format!("--volume-backup-repository s3://backups/volumes?{parameters}");
    std::fs::write(host.path("credentials"), CREDENTIALS).unwrap();
    host.start("data", "kubeconfig", &flag);

    eventually("the repository is complete", || {
        let record = host.run("ctl -n kube-system get configmap volume-backup-repository -o json");
        (record.status.success() && !text(&record).contains("seed")).then_some(())
    });

    let mut restic = Command::new("restic");
    restic.args(["check", "--no-cache", "--no-lock"]).env_clear();
    restic.env("PATH", std::env::var_os("PATH").unwrap());
    restic.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "secret");
    restic.env("RESTIC_REPOSITORY", format!("s3:{endpoint}/backups/volumes"));
    restic.env("RESTIC_PASSWORD", host.must("ctl volume password").trim());

    let checked = restic.output().unwrap();
    assert!(checked.status.success(), "{}", text(&checked));
}

#[test]
fn snapshots_can_be_stored_in_moto() {
    let port = free_port();
    let mut command = Command::new("moto_server");
    let Some(_server) = S3Server::start(command.args(["-H", "127.0.0.1", "-p", &port.to_string()]))
    else {
        return skipped("no moto_server here (pip install 'moto[server]')");
    };
    check_round_trip(&mut Host::new(), port);
    check_volume_repository(port);
}

#[test]
fn snapshots_can_be_stored_in_seaweedfs() {
    let (mut host, port) = (Host::new(), free_port());
    let identities = json!({"identities": [
        {"name": "anonymous", "actions": ["Admin"]},
        {"name": "clusterd", "credentials": [{"accessKey": "id", "secretKey": "secret"}],
         "actions": ["Read", "Write", "List"]},
    ]});
    std::fs::write(host.path("identities.json"), identities.to_string()).unwrap();
    std::fs::create_dir(host.path("weed")).unwrap();
    let flags = "server -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -dir=weed \
        -master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=0 -filer -s3 \
        -s3.config=identities.json -s3.port.iceberg=0 -s3.localSocket=s3.sock \
        -filer.localSocket=filer.sock";
    let others = ["master", "volume", "filer"].map(|part| format!("{part}.port"));
    let grpc = ["master", "volume", "filer", "s3"].map(|part| format!("{part}.port.grpc"));
    let mut command = Command::new("weed");
    command.args(flags.split(' ')).arg(format!("-s3.port={port}")).current_dir(host.path(""));
    command.args(others.iter().chain(&grpc).map(|flag| format!("-{flag}={}", free_port())));
    let Some(_server) = S3Server::start(&mut command) else {
        return skipped("no weed here (conda-forge's seaweedfs)");
    };
    check_round_trip(&mut host, port);
    check_volume_repository(port);

    let list = format!("snapshot ls --dir s3://backups?endpoint=http://127.0.0.1:{port}");
    for (secret, expected) in [("secret", "NAME"), ("wrong", "SignatureDoesNotMatch")] {
        let mut command = host.command(&list);
        command.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", secret);
        let output = text(&command.output().unwrap());
        assert!(output.contains(expected), "{output}");
    }
}

/// Listens on a loopback address other than 127.0.0.1, for which no proxy would be used.
fn loopback_listener() -> TcpListener {
    listener_on("127.0.0.2:0")
}

fn listener_on(address: &str) -> TcpListener {
    let listener = TcpListener::bind(address).unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

/// Runs a command until it connects to `listener`, and returns the first line that it sends.
fn first_line_sent(command: &mut Command, listener: &TcpListener) -> String {
    let mut child = command.stderr(Stdio::null()).spawn().unwrap();
    let (stream, _) = eventually("a connection", || listener.accept().ok());
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line).unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    line
}

#[test]
fn proxy_variables_are_honored() {
    let (host, proxy, server) = (Host::new(), loopback_listener(), loopback_listener());
    std::fs::write(host.path("credentials"), CREDENTIALS).unwrap();
    let address = server.local_addr().unwrap();
    let proxy_url = format!("http://{}", proxy.local_addr().unwrap());
    let list = |scheme| {
        host.command(&format!("snapshot ls {}", dir_flag(&format!("{scheme}://{address}"))))
    };
    let line = first_line_sent(list("https").env("HTTPS_PROXY", &proxy_url), &proxy);
    assert!(line.starts_with(&format!("CONNECT {address} ")), "{line}");
    let line = first_line_sent(list("http").env("HTTP_PROXY", &proxy_url), &proxy);
    assert!(line.starts_with(&format!("GET http://{address}/backups?")), "{line}");
    let excluded = [("HTTP_PROXY", &*proxy_url), ("NO_PROXY", "127.0.0.2")];
    let line = first_line_sent(list("http").envs(excluded), &server);
    assert!(line.starts_with("GET /backups?"), "{line}");
    let local = listener_on("127.0.0.1:0");
    let endpoint = format!("http://{}", local.local_addr().unwrap());
    let mut list = host.command(&format!("snapshot ls {}", dir_flag(&endpoint)));
    let line = first_line_sent(list.env("HTTP_PROXY", &proxy_url), &local);
    assert!(line.starts_with("GET /backups?"), "{line}");
}

#[test]
fn without_credentials_nothing_is_sent() {
    let (host, server) = (Host::new(), loopback_listener());
    let url = format!("http://{}", server.local_addr().unwrap());
    // With this server as the proxy, a request to any other address would arrive here too.
    let mut command = host.command(&format!("snapshot ls --dir s3://backups?endpoint={url}"));
    let output = command.env("ALL_PROXY", &url).output().unwrap();
    assert!(text(&output).contains("no credentials for the bucket"), "{}", text(&output));
    assert_eq!(output.status.code(), Some(1));
    assert!(server.accept().is_err());
}

#[test]
fn a_server_is_trusted_only_with_its_ca() {
    // The API server stands in for an S3 server with a private CA, and rejects the request.
    let mut host = Host::new();
    host.start("data", "kubeconfig", "");
    std::fs::write(host.path("credentials"), CREDENTIALS).unwrap();
    let list = format!("snapshot ls {}", dir_flag(&format!("https://127.0.0.1:{}", host.ports[0])));
    let untrusted = text(&host.run(&list));
    assert!(untrusted.contains("UnknownIssuer"), "{untrusted}");
    let trusted = text(&host.run(&format!("{list}&ca=data/pki/ca.crt")));
    assert!(trusted.contains("/backups: 40"), "{trusted}");
    host.stop();
}
