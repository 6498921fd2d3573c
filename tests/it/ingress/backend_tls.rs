//! The ingress in front of OpenSSL servers that accept only older TLS settings.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::{in_namespace, ingress, service, wait_for_reply};
use crate::support::installed;
use crate::support::process::Process;

const FIRST_PORT: u16 = 8440;
const RSA: &str = "-newkey rsa:2048";
const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1";
const P521: &str = "-newkey ec -pkeyopt ec_paramgen_curve:secp521r1";

/// A server of TLS 1.2 for the files in the cluster's directory.
fn start_openssl_server(cluster: &Cluster, port: u16, key: &str, ciphers: &str) -> Process {
    let openssl = |line: String| {
        let mut command = Command::new("openssl");
        command.args(line.split(' ')).current_dir(cluster.path(""));
        command.stdout(Stdio::null()).stderr(Stdio::null());
        command
    };

    let create = format!("req -x509 -nodes -subj /CN=a {key} -keyout {port}.key -out {port}.crt");
    assert!(openssl(create).status().unwrap().success());

    let serve = format!(
        "s_server -WWW -tls1_2 -accept {NODE_IP}:{port} -cipher {ciphers} -key {port}.key -cert {port}.crt"
    );
    Process(openssl(serve).spawn().unwrap())
}

/// Publishes a port of the node as an HTTPS backend, and returns the URL of the file `page`.
fn publish(cluster: &Cluster, port: u16) -> String {
    let name = format!("tls-{port}");
    let mut object = ingress(&name, &format!("{name}.test"), "/", &name);
    object["metadata"]["annotations"] =
        json!({"nginx.ingress.kubernetes.io/backend-protocol": "HTTPS"});

    cluster.apply(&service("default", &name, &[port]));
    cluster.apply(&[object]);
    format!("http://{name}.test/page")
}

#[test]
fn backends_with_cbc_suites_or_p521_keys_are_served() {
    if !installed("openssl") {
        return;
    }

    in_namespace(|| {
        let cluster = Cluster::start("backend-tls", &[]);
        let page = "more than one record ".repeat(5000);
        fs::write(cluster.path("page"), &page).unwrap();

        let settings = [
            (P521, "DEFAULT"),
            (RSA, "ECDHE-RSA-AES128-SHA256:AES128-GCM-SHA256"),
            (RSA, "ECDHE-RSA-AES128-SHA"),
            (RSA, "ECDHE-RSA-AES256-SHA"),
            (P256, "ECDHE-ECDSA-AES128-SHA256"),
            (P256, "ECDHE-ECDSA-AES128-SHA"),
            (P521, "ECDHE-ECDSA-AES256-SHA"),
        ];
        for (port, (key, ciphers)) in (FIRST_PORT..).zip(settings) {
            let _server = start_openssl_server(&cluster, port, key, ciphers);
            let reply = wait_for_reply(&publish(&cluster, port), &[], |reply| reply.status == 200);
            assert!(reply.body == page, "{key} {ciphers}");
        }

        let port = FIRST_PORT - 1;
        let _server = start_openssl_server(&cluster, port, RSA, "AES128-GCM-SHA256");
        let url = publish(&cluster, port);
        let reply = wait_for_reply(&url, &[], |reply| reply.body.contains("no cipher suite"));
        assert_eq!(reply.status, 502);
    });
}
