//! A real server in a network namespace, with backends and a client, for tests of the ingress.
//!
//! The backends are threads of the test behind Services without a selector, so no pod has to start.

mod backend;
mod client;

use serde_json::{Value, json};

pub use self::backend::Backend;
pub use self::client::{Reply, curl, wait_for_backend, wait_for_reply};
use crate::net::namespace::command;
use crate::support::cluster::{Cluster, NODE_IP, enter_host};
use crate::support::{installed, require_docker};

/// A second local address, for another client or a Gateway.
pub const OTHER_IP: &str = "10.98.14.2";

/// Runs a test in a new network namespace without a default route. Threads and processes inherit it.
pub fn in_namespace(test: impl FnOnce()) {
    if installed("curl") && require_docker().is_some() && enter_host().is_some() {
        command(&format!("ip address add {OTHER_IP}/24 dev out"));
        test();
    }
}

impl Cluster {
    /// Starts a backend behind a Service of the same name in the namespace `default`.
    pub fn backend(&self, name: &str) -> Backend {
        let backend = Backend::start(name);
        self.apply(&service("default", name, &[backend.port]));
        backend
    }
}

/// Returns a Service with port 80, named "http", and an EndpointSlice for each of these ports of the node.
pub fn service(namespace: &str, name: &str, ports: &[u16]) -> Vec<Value> {
    let service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"ports": [{"name": "http", "port": 80}]}});
    let slices = ports.iter().enumerate().map(|(index, port)| {
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"namespace": namespace, "name": format!("{name}-{index}"),
                "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "ports": [{"name": "http", "port": port}],
            "endpoints": [{"addresses": [NODE_IP]}]})
    });
    [service].into_iter().chain(slices).collect()
}

/// Returns an Ingress of the class `clusterd` with one path prefix. `host` may be "".
pub fn ingress(name: &str, host: &str, path: &str, service: &str) -> Value {
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"namespace": "default", "name": name},
        "spec": {"ingressClassName": "clusterd", "rules": [{"host": host, "http": {"paths": paths}}]}})
}

/// Returns a TLS Secret with a self-signed certificate, and that certificate in PEM format.
pub fn tls_secret(name: &str, hosts: &[&str]) -> (Value, String) {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let issued = rcgen::generate_simple_self_signed(hosts).unwrap();
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
        "metadata": {"namespace": "default", "name": name},
        "stringData": {"tls.crt": issued.cert.pem(), "tls.key": issued.signing_key.serialize_pem()}});
    (secret, issued.cert.pem())
}
