//! What a site's visitors see while hosts and masters are down.

use serde_json::json;

use super::{WAIT_TIMEOUT, pod};
use crate::support::cluster::DevCluster;
use crate::support::process::output;
use crate::support::wait::eventually;

const SERVICE_URL: &str = "http://web.default.svc.cluster.local/";

impl DevCluster {
    /// Requests the site from host1's ingress. The answer names the pod.
    fn visit(&self, host_name: &str, seconds: u32) -> Result<String, String> {
        let mut curl = self.command();
        curl.args(["exec", "host1", "curl", "-fsS", "--noproxy", "*"]);
        curl.args(["--max-time", &seconds.to_string(), "-H", &format!("Host: {host_name}")]);
        output(curl.arg("http://10.97.0.1/"))
    }

    fn wait_for_answer_from(&self, pod: &str) {
        let is_from_pod = || self.visit("web.test", 10).ok().filter(|page| page.contains(pod));
        eventually(&format!("the pod {pod} answers"), is_from_pod);
    }

    fn publish(&self, host_name: &str) {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});
        self.apply(&[json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": host_name, "namespace": "default"},
            "spec": {"rules": [{"host": host_name, "http": {"paths": [path]}}]}})]);
    }

    /// Requests a URL from inside the pod `near`, without the API.
    fn fetch_from_pod(&self, url: &str) -> Result<String, String> {
        // Without a quorum, a Service keeps a dead endpoint, and connecting to that takes two minutes.
        let script = "container=$(docker ps -q -f label=io.kubernetes.container.name=web)
            timeout 5 docker exec $container /sample get $0";
        output(self.command().args(["exec", "host1", "sh", "-c", script, url]))
    }
}

#[test]
fn a_site_survives_a_dead_host_and_a_restart_without_a_quorum() {
    let Some(cluster) = DevCluster::start("outages", "2 --masters 2", "") else { return };
    cluster.apply(&[pod("near", "host1")]);
    cluster.apply(&[pod("far", "host2")]);
    cluster.apply(&[json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}})]);
    cluster.publish("web.test");
    cluster.ctl(&format!("wait pod/near pod/far --for=condition=Ready --timeout={WAIT_TIMEOUT}"));
    cluster.wait_for_answer_from("near");
    cluster.wait_for_answer_from("far");

    // Without a quorum the endpoint stays listed, so only the proxy can avoid it. The limit is below the
    // read timeout, which a request on a pooled connection would otherwise wait for.
    cluster.script(&["cut", "host2"]);
    for _ in 0..20 {
        assert!(cluster.visit("web.test", 40).unwrap().contains("near"));
    }

    cluster.script(&["kill", "host1"]);
    cluster.script(&["start", "host1"]);
    cluster.wait_for_answer_from("near");
    eventually("DNS and the Service work", || cluster.fetch_from_pod(SERVICE_URL).ok());

    // The early network and ingress go on following the cluster, and the kubelet joins them.
    cluster.script(&["heal", "host2"]);
    cluster.wait_for_answer_from("far");
    eventually("the API answers", || cluster.try_ctl("get --raw /readyz").ok());
    cluster.publish("new.test");
    eventually("the new route answers", || cluster.visit("new.test", 10).ok());

    cluster.apply(&[pod("late", "host1")]);
    cluster.wait_for_answer_from("late");
    let restarts = "get pods -o jsonpath={.items[*].status.containerStatuses[0].restartCount}";
    assert_eq!(cluster.ctl(restarts), "0 0 0");
}
