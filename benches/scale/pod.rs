//! A pod on a simulated node: the requests of the kubelet's pod worker, from admission to deletion.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use serde::Deserialize;
use tokio::task::spawn_local;

use crate::client::Verb;
use crate::node::{Node, RootCertificate, now};
use crate::scan;
use crate::watch::Change;

pub const IMAGE: &str = "registry.example/app:1.0";
/// The time that the engine takes to start a sandbox, and to start or stop a container.
const ENGINE_DELAY: Duration = Duration::from_millis(200);
const NOT_READY: &str = r#""status":"False","reason":"ContainersNotReady","message":"containers with unready status: [app]""#;
const COMPLETED: &str = r#""status":"False","reason":"PodCompleted""#;
const TRUE: &str = r#""status":"True""#;
const FALSE: &str = r#""status":"False""#;
const TRUE_AGAIN: &str = r#""status":"True","reason":null,"message":null"#;

#[derive(Clone, Copy, PartialEq)]
enum State {
    Starting,
    Running,
    /// Marked for deletion.
    Stopping,
}

pub struct Pod {
    namespace: String,
    name: String,
    uid: String,
    pub ip: Ipv4Addr,
    /// The name of the service account's volume.
    volume: String,
    state: Cell<State>,
    root_certificate: Rc<RootCertificate>,
}

#[derive(Deserialize)]
struct Event<'a> {
    #[serde(borrow)]
    object: Object<'a>,
}

#[derive(Deserialize)]
struct Object<'a> {
    #[serde(borrow)]
    metadata: Metadata<'a>,
}

#[derive(Deserialize)]
struct Metadata<'a> {
    namespace: &'a str,
    name: &'a str,
    uid: &'a str,
}

/// Handles an event of the node's pod watch. The echoes of its own status writes are not parsed.
pub fn handle_event(node: &Rc<Node>, change: Change, line: &[u8]) {
    let is_deleting = scan::after(line, r#""deletionTimestamp":""#).is_some();
    if change == Change::Modified && !is_deleting {
        return;
    }
    let tally = &node.fleet.tally;
    let Metadata { namespace, name, uid } = match serde_json::from_slice::<Event>(line) {
        Ok(event) => event.object.metadata,
        Err(error) => return tally.fail("pod event", 0, || error.to_string()),
    };
    let known = node.pods.borrow().get(uid).cloned();
    if known.is_none() && change != Change::Added {
        return;
    }
    let pod = known.unwrap_or_else(|| {
        let suffix = scan::text(line, r#""name":"kube-api-access-"#).unwrap_or_default();
        let pod = Rc::new(Pod {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
            ip: node.allocate_pod_ip(),
            volume: format!("kube-api-access-{suffix}"),
            state: Cell::new(State::Starting),
            root_certificate: node.root_certificate(namespace),
        });
        node.pods.borrow_mut().insert(uid.to_owned(), pod.clone());
        tally.bound_pods.add(1);
        spawn_local(pod.clone().start(node.clone()));
        pod
    });
    let is_gone = change == Change::Deleted;
    if (is_deleting || is_gone) && pod.state.replace(State::Stopping) == State::Running {
        tally.running_pods.decrement();
        if !is_gone {
            spawn_local(pod.stop(node.clone()));
        }
    }
    if is_gone {
        forget(node, uid);
    }
}

fn forget(node: &Node, uid: &str) {
    if node.pods.borrow_mut().remove(uid).is_some() {
        node.fleet.tally.bound_pods.decrement();
    }
}

fn conditions(list: &[(&str, &str)]) -> String {
    let time = now();
    let condition = |(kind, fields): &(&str, &str)| {
        format!(
            r#"{{"type":"{kind}",{fields},"lastTransitionTime":"{time}","observedGeneration":1}}"#
        )
    };
    format!(r#""conditions":[{}]"#, list.iter().map(condition).collect::<Vec<_>>().join(","))
}

impl Pod {
    pub fn path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods/{}", self.namespace, self.name)
    }

    async fn start(self: Rc<Self>, node: Rc<Node>) {
        let (host, ip) = (node.ip, self.ip);
        let created = conditions(&[
            ("PodReadyToStartContainers", FALSE),
            ("Initialized", TRUE),
            ("Ready", NOT_READY),
            ("ContainersReady", NOT_READY),
            ("PodScheduled", TRUE),
        ]);
        let waiting = self
            .container(false, r#""imageID":"","state":{"waiting":{"reason":"ContainerCreating"}}"#);
        let fields = format!(
            r#"{created},{waiting},"hostIP":"{host}","hostIPs":[{{"ip":"{host}"}}],
"observedGeneration":1,"startTime":"{}""#,
            now()
        );
        self.write_status(&node, fields).await;
        self.prepare(&node).await;

        tokio::time::sleep(ENGINE_DELAY).await;
        let sandbox = conditions(&[("PodReadyToStartContainers", TRUE)]);
        self.write_status(&node, format!(r#"{sandbox},"podIP":"{ip}","podIPs":[{{"ip":"{ip}"}}]"#))
            .await;
        let pulled = format!(
            r#"Container image \"{IMAGE}\" already present on machine and can be accessed by the pod"#
        );
        self.record(&node, "Pulled", &pulled).await;
        self.record(&node, "Created", "Container created").await;

        tokio::time::sleep(ENGINE_DELAY).await;
        self.record(&node, "Started", "Container started").await;
        let ready = conditions(&[("Ready", TRUE_AGAIN), ("ContainersReady", TRUE_AGAIN)]);
        let running =
            self.existing_container(true, &format!(r#""running":{{"startedAt":"{}"}}"#, now()));
        self.write_status(&node, format!(r#"{ready},{running},"phase":"Running""#)).await;

        if self.state.get() == State::Stopping {
            return Box::pin(self.stop(node)).await;
        }
        self.state.set(State::Running);
        node.fleet.tally.running_pods.add(1);
        node.fleet.tally.started_pods.add(1);
        node.fleet.pods.borrow_mut().push(Rc::downgrade(&self));
    }

    /// Reads what the pod's volume and its network need.
    async fn prepare(&self, node: &Node) {
        let Self { namespace, name, uid, .. } = self;
        let request = format!(
            r#"{{"apiVersion":"authentication.k8s.io/v1","kind":"TokenRequest","spec":{{"audiences":[],
"expirationSeconds":3607,
"boundObjectRef":{{"apiVersion":"v1","kind":"Pod","name":"{name}","uid":"{uid}"}}}}}}"#
        );
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/default/token");
        node.call("token", Verb::Post, &path, &request).await;
        self.root_certificate.read(node, namespace).await;
        let path = format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies");
        node.call("NetworkPolicy list", Verb::Get, &path, "").await;
    }

    async fn stop(self: Rc<Self>, node: Rc<Node>) {
        self.record(&node, "Killing", "Stopping container app").await;
        tokio::time::sleep(ENGINE_DELAY).await;
        let time = now();
        let state = format!(
            r#""terminated":{{"exitCode":0,"reason":"Completed","startedAt":"{time}","finishedAt":"{time}"}}"#
        );
        let ended = conditions(&[
            ("PodReadyToStartContainers", FALSE),
            ("Ready", COMPLETED),
            ("ContainersReady", COMPLETED),
        ]);
        let container = self.existing_container(false, &state);
        self.write_status(&node, format!(r#"{ended},{container},"phase":"Succeeded""#)).await;
        let options = format!(
            r#"{{"apiVersion":"v1","kind":"DeleteOptions","gracePeriodSeconds":0,"preconditions":{{"uid":"{}"}}}}"#,
            self.uid
        );
        node.call("pod deletion", Verb::Delete, &self.path(), &options).await;
        // A watch that has to list again gets no event for it.
        forget(&node, &self.uid);
    }

    fn container(&self, is_ready: bool, fields: &str) -> String {
        let volume = &self.volume;
        format!(
            r#""containerStatuses":[{{"name":"app","image":"{IMAGE}",{fields},"lastState":{{}},
"ready":{is_ready},"started":{is_ready},"restartCount":0,"volumeMounts":[{{"name":"{volume}",
"mountPath":"/var/run/secrets/kubernetes.io/serviceaccount","readOnly":true,"recursiveReadOnly":"Disabled"}}]}}]"#
        )
    }

    fn existing_container(&self, is_ready: bool, state: &str) -> String {
        let (id, requests) = (self.uid.replace('-', ""), r#"{"cpu":"100m","memory":"64Mi"}"#);
        let fields = format!(
            r#""state":{{{state}}},"containerID":"docker://{id}{id}","imageID":"registry.example/app@sha256:{:064x}",
"allocatedResources":{requests},"resources":{{"requests":{requests}}}"#,
            1
        );
        self.container(is_ready, &fields)
    }

    async fn write_status(&self, node: &Node, fields: String) {
        let body = format!(r#"{{"metadata":{{"uid":"{}"}},"status":{{{fields}}}}}"#, self.uid);
        let path = format!("{}/status?fieldManager=kubelet", self.path());
        node.call("pod status", Verb::StrategicPatch, &path, &body).await;
    }

    async fn record(&self, node: &Node, reason: &str, message: &str) {
        let Self { namespace, name, uid, .. } = self;
        let regarding = format!(
            r#"{{"apiVersion":"v1","fieldPath":"spec.containers{{app}}","kind":"Pod","name":"{name}",
"namespace":"{namespace}","uid":"{uid}"}}"#
        );
        node.record((namespace, name), &regarding, reason, message).await;
    }
}
