//! Automatic certificates from pebble, with a real server in a network namespace.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::{curl, in_namespace, ingress, tls_secret, wait_for_reply};
use crate::support::installed;
use crate::support::process::Process;
use crate::support::wait::{eventually, print_log_on_failure};

const DIRECTORY: &str = "https://localhost:14000/dir";
/// The key for external account binding, in base64url.
const BINDING_KEY: &str = "Y2x1c3RlcmQtdGVzdC1iaW5kaW5nLWtleS0wMTIzNDU2Nzg5";

/// An ACME server, and the DNS server that it asks.
pub(crate) struct Pebble {
    dir: tempfile::TempDir,
    server: Option<Process>,
    dns_address: &'static str,
    _dns: Process,
}

/// Runs curl against a server on loopback, and returns the body if it succeeds.
fn fetch(arguments: &[&str]) -> Option<String> {
    let output = Command::new("curl").args(["-fsk", "--noproxy", "*"]).args(arguments).output();
    let output = output.unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

impl Pebble {
    /// Starts pebble with a DNS server that resolves every name to the node.
    fn start() -> Self {
        let mut dns = Command::new("pebble-challtestsrv");
        dns.args([
            "-defaultIPv4",
            NODE_IP,
            "-defaultIPv6=",
            "-http01=",
            "-https01=",
            "-tlsalpn01=",
        ]);
        dns.args(["-dns01=127.0.0.1:8053", "-management=127.0.0.1:8055"]);
        Self::with_dns(Process(dns.stdout(Stdio::null()).spawn().unwrap()), "127.0.0.1:8053")
    }

    pub(crate) fn with_dns(dns: Process, dns_address: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut pebble = Self { dir, server: None, dns_address, _dns: dns };
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let config = json!({"pebble": {
            "listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
            "certificate": pebble.path("tls.crt"), "privateKey": pebble.path("tls.key"),
            "httpPort": 80, "tlsPort": 443, "externalAccountBindingRequired": true,
            "externalAccountMACKeys": {"test": BINDING_KEY},
        }});
        fs::write(pebble.path("tls.crt"), identity.cert.pem()).unwrap();
        fs::write(pebble.path("tls.key"), identity.signing_key.serialize_pem()).unwrap();
        fs::write(pebble.path("binding.key"), format!("{BINDING_KEY}\r\n")).unwrap();
        fs::write(pebble.path("config.json"), config.to_string()).unwrap();
        pebble.restart();
        pebble
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Starts the ACME server with a new root CA and without accounts.
    fn restart(&mut self) {
        self.server = None;
        let log = File::create(self.path("log")).unwrap();
        let mut command = Command::new("pebble");
        command.args(["-config", &self.path("config.json"), "-dnsserver", self.dns_address]);
        command.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0")]);
        command.env("PEBBLE_AUTHZREUSE", "0");
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.server = Some(Process(command.spawn().unwrap()));
        eventually("pebble responds", || fetch(&[DIRECTORY]));
        let root = eventually("pebble has a root", || fetch(&["https://localhost:15000/roots/0"]));
        fs::write(self.path("root.crt"), root).unwrap();
    }

    /// Restarts the server so that, like Let's Encrypt, it needs no external account binding.
    fn admit_any_account(&mut self) {
        let text = fs::read_to_string(self.path("config.json")).unwrap();
        let mut config: Value = serde_json::from_str(&text).unwrap();
        config["pebble"]["externalAccountBindingRequired"] = false.into();
        fs::write(self.path("config.json"), config.to_string()).unwrap();
        self.restart();
    }

    pub(crate) fn flags(&self) -> Vec<String> {
        vec![
            format!("--acme-server={DIRECTORY}"),
            "--acme-email=admin@example.test".to_owned(),
            format!("--acme-ca-file={}", self.path("tls.crt")),
            "--acme-eab-key-id=test".to_owned(),
            format!("--acme-eab-key-file={}", self.path("binding.key")),
        ]
    }

    pub(crate) fn order_count(&self) -> usize {
        fs::read_to_string(self.path("log")).unwrap().matches("Added order").count()
    }

    /// Waits until a host is served with a certificate from this server's current root CA.
    pub(crate) fn wait_for_trusted_site(&self, host: &str) {
        let arguments = ["--cacert", &self.path("root.crt")];
        wait_for_reply(&format!("https://{host}/"), &arguments, |reply| reply.backend() == "web");
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        print_log_on_failure("pebble", &self.dir.path().join("log"));
    }
}

pub(crate) fn acme_ingress(name: &str, host: &str, secret: &str) -> Value {
    let mut object = ingress(name, host, "/", "web");
    object["metadata"]["annotations"] = json!({"kubernetes.io/tls-acme": "true"});
    object["spec"]["tls"] = json!([{"hosts": [host], "secretName": secret}]);
    object
}

/// Replaces the certificate in the Secret `site` with an expired one that is marked as ours.
pub(crate) fn expire_certificate(cluster: &Cluster, hosts: [&str; 2]) -> Value {
    let mut parameters = rcgen::CertificateParams::new(hosts.map(str::to_owned)).unwrap();
    parameters.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let chain = parameters.self_signed(&key).unwrap().pem();
    let digest: String = Sha256::digest(&chain).iter().map(|byte| format!("{byte:02x}")).collect();
    let patch = json!({
        "metadata": {"annotations": {"clusterd.io/acme-certificate-sha256": digest}},
        "data": {"tls.crt": STANDARD.encode(chain), "tls.key": STANDARD.encode(key.serialize_pem())},
    });
    cluster.ctl(&format!("patch secret site --type merge -p {patch}"));
    patch["data"]["tls.crt"].clone()
}

/// Checks that a failed order has a backoff, and moves its retry beyond the end of the test.
///
/// An order that is cut short is placed again, so the number of attempts can be more than one.
fn postpone_retry(cluster: &Cluster, name: &str, failure: &Value) {
    let key = format!("acme.clusterd.io/{name}");
    let state = |ingress: &Value| -> Value {
        let text = ingress["metadata"]["annotations"][&key].as_str().unwrap_or_default();
        serde_json::from_str(text).unwrap_or_default()
    };
    let has_error = |ingress: &Value| state(ingress)["error"].is_string();
    let mut state = state(&cluster.wait_for(&format!("ingress {name}"), "has an error", has_error));

    let time = |text: &Value| text.as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
    let backoff = time(&state["retryAt"]).duration_since(time(&failure["firstTimestamp"]));
    assert!(backoff.as_secs() >= 100, "{state} follows {failure}");
    assert_eq!(state["challenges"], Value::Null);

    (state["retryAt"], state["error"]) = ("2999-01-01T00:00:00Z".into(), "none".into());
    cluster.ctl(&format!("annotate --overwrite ingress {name} {key}={state}"));
}

#[test]
fn certificates_are_ordered_once_renewed_and_retried_with_backoff() {
    if !installed("pebble") {
        return;
    }
    in_namespace(|| {
        let mut pebble = Pebble::start();
        let flags = pebble.flags();
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let mut cluster = Cluster::start("acme", &flags);
        let _backend = cluster.backend("web");

        let (own_secret, own_chain) = tls_secret("own", &["own.test"]);
        let mut for_cert_manager = acme_ingress("managed", "managed.test", "managed");
        for_cert_manager["metadata"]["annotations"]["cert-manager.io/issuer"] = "other".into();
        let mut site = acme_ingress("site", "site.test", "site");
        let ranges = "nginx.ingress.kubernetes.io/whitelist-source-range";
        let mut restricted = acme_ingress("www", "www.site.test", "site");
        restricted["metadata"]["annotations"][ranges] = "192.0.2.0/24".into();
        site["metadata"]["annotations"]["nginx.ingress.kubernetes.io/ssl-redirect"] =
            "false".into();
        cluster.apply(&[own_secret, acme_ingress("own", "own.test", "own")]);
        cluster.apply(&[for_cert_manager, site]);
        pebble.wait_for_trusted_site("site.test");
        cluster.wait_for_event("site", "CertificateIssued");
        cluster.wait_for("ingress site", "the order's annotation is removed", |ingress| {
            ingress["metadata"]["annotations"]["acme.clusterd.io/site"].is_null()
        });
        assert_eq!(curl("http://site.test/.well-known/acme-challenge/other", &[]).backend(), "web");
        assert_eq!(pebble.order_count(), 1);

        // A second host is validated although its Ingress denies all clients.
        cluster.apply(&[restricted]);
        let trusted = ["--cacert", &pebble.path("root.crt")].map(str::to_owned);
        let trusted = [trusted[0].as_str(), trusted[1].as_str()];
        wait_for_reply("https://www.site.test/", &trusted, |reply| reply.status == 403);
        assert_eq!(pebble.order_count(), 2);

        cluster.wait_for_event("own", "SecretNotManaged");
        assert_eq!(cluster.get("secret own")["data"]["tls.crt"], STANDARD.encode(own_chain));
        assert_eq!(cluster.get("secret managed"), Value::Null);

        // This address has no route.
        let record = json!({"host": "lost.test", "addresses": ["10.98.200.1"]}).to_string();
        fetch(&["-d", &record, "http://127.0.0.1:8055/add-a"]).unwrap();
        cluster.apply(&[acme_ingress("lost", "lost.test", "lost")]);
        let failure = cluster.wait_for_event("lost", "could not validate lost.test");
        postpone_retry(&cluster, "lost", &failure);

        // After a restart, only the renewal is ordered: with a new account, because pebble lost the old.
        pebble.restart();
        cluster.restart(&flags);
        let expired = expire_certificate(&cluster, ["site.test", "www.site.test"]);
        pebble.wait_for_trusted_site("site.test");
        assert_ne!(cluster.get("secret site")["data"]["tls.crt"], expired);
        assert_eq!(pebble.order_count(), 1);
    });
}

#[test]
fn one_command_turns_certificates_on_and_another_publishes_the_dashboard() {
    if !installed("pebble") {
        return;
    }
    in_namespace(|| {
        let mut pebble = Pebble::start();
        pebble.admit_any_account();
        let mut cluster = Cluster::stopped("enable");
        let config = cluster.write("config.yaml", "");
        cluster.restart(&["--config", &config]);
        let _backend = cluster.backend("web");
        cluster.apply(&[acme_ingress("site", "site.test", "site")]);

        let acme = |line: &str| {
            let output = cluster.run(&format!("acme {line}"));
            let message = String::from_utf8(output.stderr).unwrap();
            if output.status.success() { Ok(message) } else { Err(message) }
        };
        let enable = format!("enable --server {DIRECTORY}");
        assert!(acme(&enable).unwrap_err().contains("nothing was changed"));
        let message = acme(&format!("{enable} --ca-file {}", pebble.path("tls.crt"))).unwrap();
        assert!(message.contains("accepts the CA's terms"), "{message}");
        pebble.wait_for_trusted_site("site.test");

        let refusal = acme("enable --server letsencrypt --email ops@example.com").unwrap_err();
        assert!(refusal.contains("refuses the contact address"), "{refusal}");

        publish_the_dashboard(&cluster, &pebble.path("root.crt"));
        assert!(acme("disable").unwrap().contains("Certificates are off"));
    });
}

fn publish_the_dashboard(cluster: &Cluster, root: &str) {
    let refusal = cluster.try_ctl("dashboard publish site.test").unwrap_err();
    assert!(refusal.contains("default/site serves site.test"), "{refusal}");

    cluster.ctl("dashboard publish dash.test");
    let trust = ["--cacert", root];
    wait_for_reply("https://dash.test/ui/", &trust, |reply| reply.status == 200);
    assert_eq!(curl("http://dash.test/ui/", &[]).status, 308);
    assert_eq!(curl("https://dash.test/api/v1/secrets", &trust).status, 401);

    // The token of a pod neither calls the API there, nor starts a session.
    cluster.ctl("create serviceaccount operator");
    let token = cluster.ctl("create token operator");
    let as_pod = ["--cacert", root, "--oauth2-bearer", token.lines().next().unwrap()];
    assert_eq!(curl("https://dash.test/api", &as_pod).status, 401);
    let sign_in = [&as_pod[..], &["--data", "{}"]].concat();
    assert_eq!(curl("https://dash.test/ui/auth/session", &sign_in).status, 403);

    cluster.apply(&[ingress("guest", "dash.test", "/api", "web")]);
    cluster.wait_for_event("guest", "was first to reserve the host dash.test");

    let link = cluster.ctl("dashboard");
    let code = link.lines().next().unwrap().strip_prefix("https://dash.test/ui/#login=").unwrap();
    let body = json!({"code": code}).to_string();
    let redeem = |origin: &str| {
        let arguments = ["--cacert", root, "--header", origin, "--data", &body];
        curl("https://dash.test/ui/auth/redeem", &arguments)
    };
    assert_eq!(redeem("Origin: https://site.test").status, 403);
    let session = redeem("Origin: https://dash.test").json();
    let arguments = ["--cacert", root, "--oauth2-bearer", session["token"].as_str().unwrap()];
    assert_eq!(curl("https://dash.test/api/v1/namespaces", &arguments).status, 200);

    // Publishing again without --allow must not open the route to everybody.
    cluster.ctl("dashboard publish dash.test --allow 192.0.2.0/24");
    assert!(cluster.ctl("dashboard publish dash.test").contains("from 192.0.2.0/24"));
    wait_for_reply("https://dash.test/ui/", &trust, |reply| reply.status == 403);

    cluster.ctl("delete ingress guest");
    cluster.ctl("dashboard publish --undo");
    assert!(!cluster.ctl("dashboard").contains("dash.test"));
    wait_for_reply("https://dash.test/ui/", &["-k"], |reply| reply.status == 404);
}
