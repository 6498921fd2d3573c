//! TLSRoute, TCPRoute, UDPRoute and BackendTLSPolicy with the real executable, curl and OpenSSL's server.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::ingress::gateway::{
    GROUP, backend, definition, gateway, install, install_gateway_api, object, route,
    wait_for_condition,
};
use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::{
    OTHER_IP, curl, in_namespace, ingress, service, tls_secret, wait_for_backend, wait_for_reply,
};
use crate::support::installed;
use crate::support::process::{CLUSTERD, Process, test_command};
use crate::support::wait::eventually;

const TLS_PORT: u16 = 8443;
const BACKEND_NAME: &str = "vault.test";
const BACKEND_URI: &str = "spiffe://cluster.test/vault";
const PAGE: &str = "from the TLS backend";

/// An OpenSSL server behind the Service `vault`. Its CA is in the cluster's file `ca.crt`.
fn start_tls_backend(cluster: &Cluster) -> Process {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(rcgen::DnType::CommonName, "test CA");
    let ca_key = KeyPair::generate().unwrap();
    fs::write(cluster.path("ca.crt"), ca.self_signed(&ca_key).unwrap().pem()).unwrap();

    let mut leaf = CertificateParams::new([BACKEND_NAME.to_owned()]).unwrap();
    leaf.subject_alt_names.push(SanType::URI(BACKEND_URI.try_into().unwrap()));
    let key = KeyPair::generate().unwrap();
    let certificate = leaf.signed_by(&key, &Issuer::new(ca, ca_key)).unwrap();
    fs::write(cluster.path("vault.pem"), certificate.pem() + &key.serialize_pem()).unwrap();

    fs::write(cluster.path("page"), PAGE).unwrap();
    cluster.apply(&service("default", "vault", &[TLS_PORT]));

    let line = format!("s_server -WWW -accept {NODE_IP}:{TLS_PORT} -cert vault.pem");
    let mut command = Command::new("openssl");
    command.args(line.split(' ')).current_dir(cluster.path(""));
    Process(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}

/// Starts a server that greets with its name and then returns each line, behind a Service.
fn tcp_backend(cluster: &Cluster, namespace: &str, name: &'static str) {
    let listener = TcpListener::bind((NODE_IP, 0)).unwrap();
    cluster.apply(&service(namespace, name, &[listener.local_addr().unwrap().port()]));

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                writeln!(stream, "{name}")?;
                std::io::copy(&mut stream.try_clone()?, &mut stream)
            });
        }
    });
}

/// Starts a server that returns each datagram, behind the Service `echo`.
fn udp_backend(cluster: &Cluster) {
    let socket = UdpSocket::bind((NODE_IP, 0)).unwrap();
    let mut objects = service("default", "echo", &[socket.local_addr().unwrap().port()]);
    objects[0]["spec"]["ports"][0]["protocol"] = json!("UDP");
    objects[1]["ports"][0]["protocol"] = json!("UDP");
    cluster.apply(&objects);

    std::thread::spawn(move || {
        let mut buffer = vec![0; 65_536];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            socket.send_to(&buffer[..length], client).unwrap();
        }
    });
}

struct TcpClient(BufReader<TcpStream>);

impl TcpClient {
    fn connect() -> Option<Self> {
        let stream = TcpStream::connect((NODE_IP, 5300)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        Some(Self(BufReader::new(stream)))
    }

    /// Waits until a new connection gets this greeting. "" stands for one that is closed.
    fn wait_for(greeting: &str) -> Self {
        eventually(&format!("the TCP port greets with {greeting:?}"), || {
            let mut client = Self::connect()?;
            (client.read_line() == greeting).then_some(client)
        })
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).ok();
        line.trim_end().to_owned()
    }

    fn assert_echoes(&mut self) {
        writeln!(self.0.get_mut(), "hello").unwrap();
        assert_eq!(self.read_line(), "hello");
    }
}

/// The socket is connected to the node's second address, so it accepts no reply from the first.
fn wait_for_udp_echo() {
    let client = UdpSocket::bind((NODE_IP, 0)).unwrap();
    client.connect((OTHER_IP, 5300)).unwrap();
    client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();

    let datagram = vec![7; 60_000];
    let mut buffer = vec![0; 65_536];
    eventually("the UDP port returns a datagram", || {
        client.send(&datagram).ok()?;
        let length = client.recv(&mut buffer).ok()?;
        (buffer[..length] == datagram).then_some(())
    });
}

fn gateway_with(listeners: Value) -> Value {
    let mut public = gateway("public");
    public["spec"]["listeners"] = listeners;
    public
}

/// Returns a route that has the name of its listener.
fn stream_route(kind: &str, listener: &str, backends: Value) -> Value {
    let parents = json!([{"name": "public", "sectionName": listener}]);
    let spec = json!({"parentRefs": parents, "rules": [{"backendRefs": backends}]});

    let mut route = object(kind, listener, spec);
    if kind != "TLSRoute" {
        route["apiVersion"] = json!(format!("{GROUP}/v1alpha2"));
    }
    route
}

fn wait_for_route(cluster: &Cluster, route: &str, type_: &str, expected: &str) {
    wait_for_condition(cluster, route, "/status/parents/0", type_, expected);
}

fn check_tcp_and_udp(cluster: &Cluster) {
    cluster.ctl("create namespace data");
    tcp_backend(cluster, "default", "blue");
    tcp_backend(cluster, "data", "green");
    udp_backend(cluster);
    cluster.apply(&[
        stream_route("TCPRoute", "tcp", json!([backend("blue")])),
        stream_route("UDPRoute", "udp", json!([backend("echo")])),
    ]);

    let mut early = TcpClient::wait_for("blue");
    wait_for_udp_echo();
    wait_for_route(cluster, "udproute udp", "ResolvedRefs", "True ResolvedRefs");

    let weighted = json!([{"name": "blue", "port": 80, "weight": 0},
        {"namespace": "data", "name": "green", "port": 80}]);
    cluster.apply(&[stream_route("TCPRoute", "tcp", weighted)]);
    wait_for_route(cluster, "tcproute tcp", "ResolvedRefs", "False RefNotPermitted");
    TcpClient::wait_for("");

    let from = json!([{"group": GROUP, "kind": "TCPRoute", "namespace": "default"}]);
    cluster.apply(&[json!({"apiVersion": format!("{GROUP}/v1beta1"), "kind": "ReferenceGrant",
        "metadata": {"namespace": "data", "name": "public"},
        "spec": {"from": from, "to": [{"group": "", "kind": "Service"}]}})]);
    TcpClient::wait_for("green");
    for _ in 0..10 {
        assert_eq!(TcpClient::connect().unwrap().read_line(), "green");
    }
    early.assert_echoes();

    let metrics = cluster.ctl(&format!("get --raw /api/v1/nodes/{}/proxy/metrics", cluster.node));
    let series = r#"clusterd_ingress_stream_sent_bytes_total{kind="UDPRoute",namespace="default""#;
    assert!(metrics.contains(series), "{metrics}");
}

fn check_tls(cluster: &Cluster) {
    let _vault = start_tls_backend(cluster);
    let _web = cluster.backend("web");
    let _plain = cluster.backend("plain");
    let (secret, certificate) = tls_secret("plain", &["plain.test"]);
    fs::write(cluster.path("plain.crt"), certificate).unwrap();

    let mut passthrough = stream_route("TLSRoute", "passthrough", json!([backend("vault")]));
    passthrough["spec"]["hostnames"] = json!([BACKEND_NAME]);
    let mut terminate = stream_route("TLSRoute", "terminate", json!([backend("plain")]));
    terminate["spec"]["hostnames"] = json!(["plain.test"]);
    cluster.apply(&[secret, passthrough, terminate, ingress("web", "web.test", "/", "web")]);

    // Only the backend has a certificate of this CA.
    let ca = cluster.path("ca.crt");
    let arguments = ["--cacert", ca.to_str().unwrap()];
    wait_for_reply("https://vault.test/page", &arguments, |reply| reply.body == PAGE);
    wait_for_route(cluster, "tlsroute passthrough", "Accepted", "True Accepted");

    let ca = cluster.path("plain.crt");
    let arguments = ["--cacert", ca.to_str().unwrap()];
    let reply = wait_for_reply("https://plain.test/", &arguments, |it| it.backend() == "plain");
    assert!(reply.json()["headers"]["x-forwarded-for"].is_null(), "it was read as HTTP");

    let reply = wait_for_backend("https://web.test/", "web");
    assert_eq!(reply.json()["headers"]["x-forwarded-proto"], "https");
    assert_eq!(curl("https://other.test/", &["-k"]).status, 404);
}

/// The process that a reload has started, by its pid file. It is killed on drop.
struct Successor(PathBuf);

impl Drop for Successor {
    fn drop(&mut self) {
        let pid = fs::read_to_string(&self.0).ok().and_then(|text| text.trim().parse().ok());
        if let Some(pid) = pid.and_then(Pid::from_raw) {
            kill_process(pid, Signal::KILL).ok();
        }
    }
}

fn check_reload(cluster: &Cluster) {
    let mut open = TcpClient::wait_for("green");

    let mut command = test_command(&*CLUSTERD);
    let output = command.args(["reload", "--data-dir"]).arg(cluster.path("data")).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    open.assert_echoes();
    assert_eq!(TcpClient::connect().unwrap().read_line(), "green");
    wait_for_udp_echo();
}

#[test]
fn tls_tcp_and_udp_routes_are_served() {
    if !installed("openssl") {
        return;
    }

    in_namespace(|| {
        let cluster = Cluster::start("gateway-streams", &[]);
        let definitions = [
            definition("TLSRoute", "tlsroutes", "v1"),
            definition("TCPRoute", "tcproutes", "v1alpha2"),
            definition("UDPRoute", "udproutes", "v1alpha2"),
        ];
        install(&cluster, &definitions);
        install_gateway_api(&cluster);

        cluster.apply(&[gateway_with(json!([
            {"name": "tcp", "port": 5300, "protocol": "TCP"},
            {"name": "udp", "port": 5300, "protocol": "UDP"},
            {"name": "passthrough", "port": 443, "protocol": "TLS", "tls": {"mode": "Passthrough"}},
            {"name": "terminate", "port": 443, "protocol": "TLS", "hostname": "plain.test",
                "tls": {"mode": "Terminate", "certificateRefs": [{"name": "plain"}]}},
        ]))]);
        check_tcp_and_udp(&cluster);
        check_tls(&cluster);

        let _successor = Successor(cluster.path("data/clusterd.pid"));
        check_reload(&cluster);

        cluster.ctl("delete gateway public");
        eventually("the ports are closed", || {
            let is_udp_free = UdpSocket::bind((NODE_IP, 5300)).is_ok();
            (is_udp_free && TcpClient::connect().is_none()).then_some(())
        });
    });
}

fn policy(name: &str, validation: Value) -> Value {
    let targets = json!([{"group": "", "kind": "Service", "name": "vault"}]);
    object("BackendTLSPolicy", name, json!({"targetRefs": targets, "validation": validation}))
}

fn with_ca(hostname: &str, alternative_names: Value) -> Value {
    json!({"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}],
        "hostname": hostname, "subjectAltNames": alternative_names})
}

fn set_ca(cluster: &Cluster, pem: &str) {
    cluster.apply(&[json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "default", "name": "ca"}, "data": {"ca.crt": pem}})]);
}

fn wait_for_policy(cluster: &Cluster, name: &str, expected: &str) {
    let object = format!("backendtlspolicy {name}");
    wait_for_condition(cluster, &object, "/status/ancestors/0", "Accepted", expected);
}

fn wait_for_text(text: &str) {
    wait_for_reply("http://site.test/page", &[], |reply| reply.body.contains(text));
}

const UNTRUSTED: &str = "does not satisfy the BackendTLSPolicy";
const INVALID: &str = "BackendTLSPolicy is invalid";

/// Each case has another outcome than the one before, so waiting for it shows that the change took effect.
fn check_validations(cluster: &Cluster) {
    let uri = |uri: &str| json!([{"type": "URI", "uri": uri}]);
    let hostname = json!([{"type": "Hostname", "hostname": BACKEND_NAME}]);
    let well_known =
        |name: &str| json!({"wellKnownCACertificates": name, "hostname": BACKEND_NAME});

    for (validation, expected) in [
        (with_ca("other.test", json!([])), UNTRUSTED),
        (with_ca("other.test", uri(BACKEND_URI)), PAGE),
        (with_ca(BACKEND_NAME, uri("spiffe://cluster.test/other")), UNTRUSTED),
        (with_ca("other.test", hostname), PAGE),
        (well_known("System"), UNTRUSTED),
        (well_known("example.com/own"), INVALID),
        (with_ca("other.test", uri(BACKEND_URI)), PAGE),
    ] {
        cluster.apply(&[policy("first", validation)]);
        wait_for_text(expected);
    }
}

/// The node is an agent, so it reads the ConfigMap with the rights that the leader gives it.
#[test]
fn a_backend_tls_policy_verifies_the_backend_and_fails_closed() {
    if !installed("openssl") {
        return;
    }

    in_namespace(|| {
        let mut cluster = Cluster::start("gateway-policy", &["--disable-agent"]);
        cluster.join_agent();
        install(&cluster, &[definition("BackendTLSPolicy", "backendtlspolicies", "v1")]);
        install_gateway_api(&cluster);
        let _vault = start_tls_backend(&cluster);

        cluster.apply(&[
            policy("first", with_ca(BACKEND_NAME, json!([]))),
            gateway("public"),
            route("site", "public", json!([{"backendRefs": [backend("vault")]}])),
        ]);
        wait_for_text(INVALID);
        wait_for_policy(&cluster, "first", "False NoValidCACertificate");

        let ca = fs::read_to_string(cluster.path("ca.crt")).unwrap();
        set_ca(&cluster, &format!("\u{feff}{}", ca.replace('\n', "\r\n")));
        wait_for_text(PAGE);
        wait_for_policy(&cluster, "first", "True Accepted");
        check_validations(&cluster);

        // Matching subjectAltNames do not make up for the wrong CA.
        set_ca(&cluster, &tls_secret("other", &[BACKEND_NAME]).1);
        wait_for_text(UNTRUSTED);
        set_ca(&cluster, &ca);

        let mut second = policy("second", with_ca("other.test", json!([])));
        cluster.apply(&[second.clone()]);
        wait_for_policy(&cluster, "second", "False Conflicted");
        wait_for_text(PAGE);

        // The policy of a port takes precedence over that of its Service.
        second["spec"]["targetRefs"][0]["sectionName"] = json!("http");
        cluster.apply(&[second]);
        wait_for_policy(&cluster, "second", "True Accepted");
        wait_for_text(UNTRUSTED);
    });
}
