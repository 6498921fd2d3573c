//! A simulated node. It makes the requests of an agent (`roles::agent`), and runs no containers.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::task::spawn_local;

use crate::client::{Access, Client, Reply, Verb, back_off};
use crate::pod::{self, Pod};
use crate::tally::Tally;
use crate::watch::{Change, Handler, Start, Watch};
use crate::{scan, tunnel};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// An unchanged status is written with every 30th heartbeat.
const STATUS_HEARTBEATS: u32 = 30;
const ROOT_CERTIFICATE_AGE_MAX: Duration = Duration::from_secs(5 * 60);
const IMAGES: usize = 10;
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// The watches whose events go to every node.
const CLUSTER_WATCHES: [&str; 3] =
    ["/api/v1/nodes", "/api/v1/services", "/apis/discovery.k8s.io/v1/endpointslices"];
/// The watches that get no events from this load.
const QUIET_WATCHES: [&str; 9] = [
    "/apis/networking.k8s.io/v1/networkpolicies",
    "/apis/networking.k8s.io/v1/servicecidrs",
    "/apis/networking.k8s.io/v1/ingresses",
    "/apis/networking.k8s.io/v1/ingressclasses",
    "/api/v1/namespaces/kube-system/configmaps?fieldSelector=metadata.name%3Dkube-dns",
    "/api/v1/namespaces/kube-system/configmaps?fieldSelector=metadata.name%3Dclusterd-node-config",
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions\
     ?fieldSelector=metadata.name%3Dgatewayclasses.gateway.networking.k8s.io",
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions\
     ?fieldSelector=metadata.name%3Dservicemonitors.monitoring.coreos.com",
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions\
     ?fieldSelector=metadata.name%3Dpodmonitors.monitoring.coreos.com",
];

/// What all nodes of a run share.
pub struct Fleet {
    pub tally: Rc<Tally>,
    pub start: Start,
    pub has_cluster_watches: bool,
    /// A kubelet watches `kube-root-ca.crt`, whereas an agent reads it.
    pub watches_root_certificates: bool,
    /// To how many masters a node opens a tunnel.
    pub tunnels: usize,
    /// The pods that were started and that nobody has chosen for deletion.
    pub pods: RefCell<Vec<Weak<Pod>>>,
}

pub struct Node {
    pub name: String,
    pub ip: Ipv4Addr,
    pub fleet: Rc<Fleet>,
    client: Rc<Client>,
    /// The first address of the pod CIDR, once the node has seen it.
    pod_range: Cell<Option<Ipv4Addr>>,
    last_pod_address: Cell<u8>,
    is_ready: Cell<bool>,
    /// When the Lease was last renewed.
    pub renewed: Cell<Instant>,
    /// By uid.
    pub pods: RefCell<HashMap<String, Rc<Pod>>>,
    /// By namespace.
    root_certificates: RefCell<HashMap<String, Weak<RootCertificate>>>,
    watches: RefCell<Vec<Watch>>,
}

/// The ConfigMap `kube-root-ca.crt` of a namespace, which every pod mounts.
pub enum RootCertificate {
    Watched(Watch),
    ReadAt(Cell<Option<Instant>>),
}

impl RootCertificate {
    pub async fn read(&self, node: &Node, namespace: &str) {
        match self {
            Self::Watched(watch) => watch.current().await,
            Self::ReadAt(at)
                if at.get().is_none_or(|at| at.elapsed() > ROOT_CERTIFICATE_AGE_MAX) =>
            {
                let path = format!("/api/v1/namespaces/{namespace}/configmaps/kube-root-ca.crt");
                node.call("root certificate", Verb::Get, &path, "").await;
                at.set(Some(Instant::now()));
            }
            Self::ReadAt(_) => {}
        }
    }
}

/// Returns the current time in whole seconds.
pub fn now() -> String {
    format!("{:.0}", jiff::Timestamp::now())
}

impl Node {
    /// Registers a node, and returns it when all its watches have their initial objects.
    pub async fn join(name: String, access: Access, fleet: Rc<Fleet>) -> Rc<Self> {
        let node = Rc::new(Self {
            name,
            ip: access.source,
            fleet,
            client: Client::new(access),
            pod_range: Cell::new(None),
            last_pod_address: Cell::new(0),
            is_ready: Cell::new(true),
            renewed: Cell::new(Instant::now()),
            pods: RefCell::default(),
            root_certificates: RefCell::default(),
            watches: RefCell::default(),
        });
        node.register().await;
        spawn_local(node.clone().send_heartbeats());
        let access = &node.client.access;
        for master in access.masters.iter().take(node.fleet.tunnels) {
            spawn_local(tunnel::maintain(access.clone(), *master, node.fleet.tally.clone()));
        }
        let watches = node.start_watches();
        for watch in &watches {
            watch.current().await;
        }
        node.watches.replace(watches);
        node.fleet.tally.joined_nodes.add(1);
        node
    }

    fn watch(&self, path: String, handler: Handler) -> Watch {
        Watch::start(self.client.clone(), self.fleet.tally.clone(), self.fleet.start, path, handler)
    }

    fn handler(self: &Rc<Self>, handle: fn(&Rc<Self>, Change, &[u8])) -> Handler {
        let this = Rc::downgrade(self);
        Handler::Call(Box::new(move |change, line| {
            if let Some(node) = this.upgrade() {
                handle(&node, change, line);
            }
        }))
    }

    fn start_watches(self: &Rc<Self>) -> Vec<Watch> {
        let own_pods = format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{}", self.name);
        let own_node = format!("/api/v1/nodes?fieldSelector=metadata.name%3D{}", self.name);
        let mut watches = vec![
            self.watch(own_pods, self.handler(pod::handle_event)),
            self.watch(own_node, self.handler(|node, _, line| node.observe(line))),
        ];
        watches.extend(QUIET_WATCHES.map(|it| self.watch(it.to_owned(), Handler::Ignore)));
        if self.fleet.has_cluster_watches {
            watches
                .extend(CLUSTER_WATCHES.map(|it| self.watch(it.to_owned(), Handler::IgnoreFeed)));
        }
        watches
    }

    /// The pods of a namespace share the result. Its watch ends with the last of them.
    pub fn root_certificate(&self, namespace: &str) -> Rc<RootCertificate> {
        let mut watches = self.root_certificates.borrow_mut();
        watches.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            let query = "fieldSelector=metadata.name%3Dkube-root-ca.crt";
            let path = format!("/api/v1/namespaces/{namespace}/configmaps?{query}");
            let watch = Rc::new(match self.fleet.watches_root_certificates {
                true => RootCertificate::Watched(self.watch(path, Handler::Ignore)),
                false => RootCertificate::ReadAt(Cell::new(None)),
            });
            watches.insert(namespace.to_owned(), Rc::downgrade(&watch));
            watch
        })
    }

    /// Sends a request, and again after a 429. Returns the reply if it is a success, a 404 or a 409.
    async fn attempt(
        &self,
        what: &'static str,
        verb: Verb,
        path: &str,
        body: &str,
    ) -> Option<Reply> {
        let (tally, began) = (&self.fleet.tally, Instant::now());
        loop {
            let result = Box::pin(self.client.call(verb, path, body)).await;
            let reply =
                result.map_err(|error| tally.fail(what, 0, || format!("{error:#}"))).ok()?;
            if reply.is_success() || matches!(reply.code, 404 | 409) {
                tally.latencies.borrow_mut().push(began.elapsed());
                return Some(reply);
            }
            tally.fail(what, reply.code, || reply.excerpt());
            if !reply.wait_if_throttled().await {
                return None;
            }
        }
    }

    /// Repeats a request until the reply is a success, a 404 or a 409.
    pub async fn call(&self, what: &'static str, verb: Verb, path: &str, body: &str) -> Reply {
        let mut failures = 0;
        loop {
            if let Some(reply) = self.attempt(what, verb, path, body).await {
                return reply;
            }
            failures += 1;
            back_off(failures, 200, 5000).await;
        }
    }

    /// Creates an Event. `regarding` is the JSON of an object reference.
    pub async fn record(
        &self,
        (namespace, name): (&str, &str),
        regarding: &str,
        reason: &str,
        message: &str,
    ) {
        let (host, time, suffix) = (&self.name, now(), jiff::Timestamp::now().as_nanosecond());
        let body = format!(
            r#"{{"apiVersion":"v1","kind":"Event","count":1,"firstTimestamp":"{time}",
"involvedObject":{regarding},"lastTimestamp":"{time}","message":"{message}",
"metadata":{{"name":"{name}.{suffix:x}","namespace":"{namespace}"}},"reason":"{reason}",
"reportingComponent":"kubelet","reportingInstance":"{host}",
"source":{{"component":"kubelet","host":"{host}"}},"type":"Normal"}}"#
        );
        let path = format!("/api/v1/namespaces/{namespace}/events");
        self.attempt("Event", Verb::Post, &path, &body).await;
    }

    fn status(&self) -> Value {
        let time = now();
        let condition = |kind: &str, status: &str, reason: &str, message: &str| {
            json!({"type": kind, "status": status, "reason": reason, "message": message,
                "lastHeartbeatTime": time, "lastTransitionTime": time})
        };
        let image = |number: usize| {
            let name = format!("registry.example/image-{number}");
            json!({"names": [format!("{name}@sha256:{number:064x}"), format!("{name}:1.0")],
                "sizeBytes": 100_000_000 - number})
        };
        let room =
            json!({"cpu": "32", "memory": "128Gi", "ephemeral-storage": "500Gi", "pods": "110"});
        let id = format!("{:032x}", self.ip.to_bits());
        json!({
            "capacity": room,
            "allocatable": room,
            "addresses": [{"type": "InternalIP", "address": self.ip.to_string()},
                {"type": "Hostname", "address": self.name}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "nodeInfo": {"architecture": "amd64", "bootID": id, "machineID": id, "systemUUID": id,
                "containerRuntimeVersion": "docker://28.0.0", "kernelVersion": "6.12.0",
                "kubeProxyVersion": "v1.36.0", "kubeletVersion": "v1.36.0",
                "operatingSystem": "linux", "osImage": "Debian GNU/Linux 13 (trixie)"},
            "conditions": [
                condition("MemoryPressure", "False", "KubeletHasSufficientMemory",
                    "kubelet has sufficient memory available"),
                condition("DiskPressure", "False", "KubeletHasNoDiskPressure",
                    "kubelet has no disk pressure"),
                condition("PIDPressure", "False", "KubeletHasSufficientPID",
                    "kubelet has sufficient PID available"),
                condition("Ready", "True", "KubeletReady", "kubelet is posting ready status"),
            ],
            "images": (0..IMAGES).map(image).collect::<Vec<_>>(),
        })
    }

    async fn register(&self) {
        let name = &self.name;
        let labels = json!({"kubernetes.io/hostname": name, "kubernetes.io/os": "linux",
            "kubernetes.io/arch": "amd64", "beta.kubernetes.io/os": "linux",
            "beta.kubernetes.io/arch": "amd64",
            "topology.kubernetes.io/zone": format!("zone-{}", self.ip.to_bits() % 3)});
        let annotations = json!({"clusterd.io/ingress-ports": "80,443",
            "clusterd.io/identity-key": format!("{:064x}", self.ip.to_bits())});
        let node = json!({"apiVersion": "v1", "kind": "Node", "status": self.status(),
            "metadata": {"name": name, "labels": labels, "annotations": annotations}});
        let path = "/api/v1/nodes?fieldManager=kubelet";
        let created = self.call("Node creation", Verb::Post, path, &node.to_string()).await;
        let uid = scan::text(&created.body, r#""uid":""#).unwrap_or_default();
        let regarding = json!({"kind": "Node", "name": name, "uid": name}).to_string();
        self.record(("default", name), &regarding, "Starting", "Starting kubelet.").await;
        self.write_status().await;
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": name, "ownerReferences": [owner]}, "spec": self.lease_spec()});
        let path = format!("{LEASES}?fieldManager=kubelet");
        self.call("Lease creation", Verb::Post, &path, &lease.to_string()).await;
    }

    fn lease_spec(&self) -> Value {
        let time = format!("{:.6}", jiff::Timestamp::now());
        json!({"holderIdentity": self.name, "leaseDurationSeconds": 40, "renewTime": time})
    }

    async fn write_status(&self) {
        let path = format!("/api/v1/nodes/{}/status?fieldManager=kubelet", self.name);
        let body = json!({"status": self.status()}).to_string();
        self.call("Node status", Verb::StrategicPatch, &path, &body).await;
    }

    /// Both intervals start at a random point, as in a cluster whose nodes joined over time.
    async fn send_heartbeats(self: Rc<Self>) {
        let lease = format!("{LEASES}/{}?fieldManager=kubelet", self.name);
        tokio::time::sleep(HEARTBEAT_INTERVAL.mul_f64(rand::random())).await;
        for beat in rand::random_range(0..STATUS_HEARTBEATS)..u32::MAX {
            let body = json!({"spec": self.lease_spec()}).to_string();
            self.call("Lease renewal", Verb::MergePatch, &lease, &body).await;
            self.renewed.set(Instant::now());
            if !self.is_ready.get() || beat % STATUS_HEARTBEATS == 0 {
                self.call("Node read", Verb::Get, &format!("/api/v1/nodes/{}", self.name), "")
                    .await;
                self.write_status().await;
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Takes the pod CIDR and the Ready condition from the node's own Node.
    fn observe(&self, node: &[u8]) {
        let range = scan::text(node, r#""podCIDR":""#).and_then(|it| it.split('/').next());
        self.pod_range.set(range.and_then(|it| it.parse().ok()));
        let is_ready = scan::after(node, "NodeStatusUnknown").is_none();
        if self.is_ready.replace(is_ready) && !is_ready {
            self.fleet.tally.not_ready.add(1);
        }
    }

    pub fn has_pod_range(&self) -> bool {
        self.pod_range.get().is_some()
    }

    /// Returns the next address of the node's /24 that no pod has.
    pub fn allocate_pod_ip(&self) -> Ipv4Addr {
        let first = self.pod_range.get().map_or(0, Ipv4Addr::to_bits);
        loop {
            self.last_pod_address.set(self.last_pod_address.get() % 250 + 1);
            let ip = Ipv4Addr::from_bits(first + 1 + u32::from(self.last_pod_address.get()));
            if self.pods.borrow().values().all(|pod| pod.ip != ip) {
                return ip;
            }
        }
    }
}
