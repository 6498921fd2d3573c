//! A model of everything around the stack controller: the Deployment controller, one node, and a visitor.
//!
//! A container's arguments say what it does: `serve PORT VERSION` or `crash PORT VERSION`.

use std::collections::BTreeMap;

use async_trait::async_trait;
use http::{Request, Response};
use http_body_util::BodyExt;
use serde_json::json;

use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, PatchKind, Target, WriteOptions};
use crate::compose::names::short_hash;
use crate::interfaces::fan_out::NodeDirectory;
use crate::interfaces::node::{NodeBody, full_body};
use crate::model::shared_images::{PushedImages, SharedImage, catalog};
use crate::model::stack::images::Pin;
use crate::model::stack::node_calls::{Answer, ImageAction, NODE_SERVICE, Question};
use crate::model::stack::operation::stop_mark;
use crate::object::annotations::{FORMER_PORTS, TRIAL, former_ports, trial_ports};
use crate::object::lifecycle::{
    Interruption, RESTART_REQUEST, RESTARTED_CONDITION, STOPPED, STOPPED_CONDITION, STOPPED_REASON,
};
use crate::object::status::Result;
use crate::object::well_known::annotation::REVISION;
use crate::object::well_known::label::POD_TEMPLATE_HASH;
use crate::object::{Value, meta, time};
use crate::stacks::objects::{
    DEPLOYMENT, Kind, NETWORK, POD, REPLICA_SET, ROUTES, SECRET, SERVICE, annotation, items, label,
    recreates, service_label, template,
};
use crate::stdx::clock::SharedClock;

pub(super) const NAMESPACE: &str = "shop";
pub(super) const NODE: &str = "node";
const TRIAL_SECONDS: u64 = 10;
/// A crashing container runs for this long, and then waits as long for its restart.
const CRASH_SECONDS: u64 = 3;

pub(super) struct Program<'a> {
    pub crashes: bool,
    pub port: u16,
    pub version: &'a str,
}

pub(super) fn program(pod: &Value) -> Program<'_> {
    let word = |index: usize| pod["spec"]["containers"][0]["args"][index].as_str().unwrap();
    Program { crashes: word(0) == "crash", port: word(1).parse().unwrap(), version: word(2) }
}

pub(super) fn is_ready(pod: &Value) -> bool {
    pod["status"]["conditions"][0]["status"] == "True"
}

fn is_stopped(pod: &Value) -> bool {
    !annotation(pod, STOPPED).is_empty()
}

fn is_owned_by(object: &Value, owner: &Value) -> bool {
    meta::owners(object).iter().any(|reference| reference["uid"] == meta::uid(owner))
}

fn owned_object(kind: Kind, name: String, owner: &Value, metadata: &Value, spec: Value) -> Value {
    let mut object = json!({"apiVersion": kind.api_version, "kind": kind.name, "metadata": metadata, "spec": spec});
    object["metadata"]["name"] = name.into();
    object["metadata"]["namespace"] = NAMESPACE.into();
    object["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": owner["kind"],
        "name": meta::name(owner), "uid": meta::uid(owner), "controller": true}]);
    object
}

pub(super) struct World {
    pub server: FakeServer,
    pub clock: SharedClock,
    /// For how many seconds each pod's container has been started, by the pod's UID.
    ages: BTreeMap<String, u64>,
    /// The containers that have started and that have been stopped on request, as in `start web v1`.
    pub events: Vec<String>,
}

impl World {
    pub(super) fn new(clock: SharedClock) -> Self {
        let server = FakeServer::new(clock.clone());
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NODE},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        server.put(&crate::object::Gvr::new("", "v1", "nodes"), node);
        Self { server, clock, ages: BTreeMap::new(), events: Vec::new() }
    }

    pub(super) fn all(&self, kind: Kind) -> Vec<Value> {
        self.server.all(&kind.gvr())
    }

    fn named(&self, kind: Kind, name: &str) -> Option<Value> {
        self.all(kind).into_iter().find(|object| meta::name(object) == name)
    }

    pub(super) fn owned(&self, kind: Kind, owner: &Value) -> Vec<Value> {
        self.all(kind).into_iter().filter(|object| is_owned_by(object, owner)).collect()
    }

    async fn delete(&self, kind: Kind, object: &Value) {
        let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        let target = Target::object(&kind.gvr(), NAMESPACE, meta::name(object));
        self.server.client().delete(&target, &options).await.unwrap();
    }

    /// Lets one second pass.
    pub(super) async fn tick(&mut self) {
        let sets = self.all(REPLICA_SET);
        for pod in self.all(POD) {
            match meta::is_deleting(&pod) || !sets.iter().any(|set| is_owned_by(&pod, set)) {
                true => self.delete(POD, &pod).await,
                false => self.run_container(pod),
            }
        }

        for deployment in self.all(DEPLOYMENT) {
            match meta::is_deleting(&deployment) {
                true => self.finish_deletion(&deployment).await,
                false => self.roll_out(deployment).await,
            }
        }
    }

    fn run_container(&mut self, mut pod: Value) {
        if is_stopped(&pod) {
            return self.stop_container(pod);
        }

        // A request for a restart is answered at once.
        let request = pod["metadata"]["annotations"][RESTART_REQUEST].as_str().map(str::to_owned);
        let answer = json!(Interruption { request, ..Interruption::default() }).to_string();
        if pod["status"]["conditions"][1]["message"] != answer {
            self.ages.remove(meta::uid(&pod));
        }

        let age = self.ages.entry(meta::uid(&pod).to_owned()).or_default();
        *age += 1;
        if *age == 1 {
            self.events.push(format!("start {} {}", service_label(&pod), program(&pod).version));
        }
        let Program { crashes, port, .. } = program(&pod);
        let restarts = if crashes { *age / (2 * CRASH_SECONDS) } else { 0 };
        let runs = !crashes || *age % (2 * CRASH_SECONDS) < CRASH_SECONDS;

        let trial = pod["metadata"]["annotations"][TRIAL].as_str();
        let has_passed = |ports: &str| {
            !crashes && *age > TRIAL_SECONDS && trial_ports(ports).all(|wanted| wanted == port)
        };
        let is_ready = runs && trial.is_none_or(has_passed);

        let started = time::seconds(
            self.clock.now() - std::time::Duration::from_secs(if crashes { 0 } else { *age - 1 }),
        );
        let state = match runs {
            true => json!({"running": {"startedAt": started}}),
            false => json!({"waiting": {"reason": "CrashLoopBackOff"}}),
        };
        let last = if crashes { json!({"terminated": {"exitCode": 1}}) } else { json!({}) };
        pod["status"] = json!({"phase": "Running",
            "conditions": [{"type": "Ready", "status": if is_ready { "True" } else { "False" }},
                {"type": RESTARTED_CONDITION, "status": "True", "message": answer}],
            "containerStatuses": [{"name": "main", "state": state, "lastState": last, "started": runs,
                "ready": is_ready, "restartCount": restarts}]});
        self.server.put(&POD.gvr(), pod);
    }

    fn stop_container(&mut self, mut pod: Value) {
        if self.ages.remove(meta::uid(&pod)).is_some() {
            self.events.push(format!("stop {}", service_label(&pod)));
        }

        let interruption = json!(Interruption::default()).to_string();
        pod["status"] = json!({"phase": "Running",
            "conditions": [{"type": "Ready", "status": "False"},
                {"type": STOPPED_CONDITION, "status": "True", "message": interruption}],
            "containerStatuses": [{"name": "main", "state": {"waiting": {"reason": STOPPED_REASON}}}]});
        self.server.put(&POD.gvr(), pod);
    }

    async fn finish_deletion(&self, deployment: &Value) {
        for set in self.owned(REPLICA_SET, deployment) {
            for pod in self.owned(POD, &set) {
                self.delete(POD, &pod).await;
            }
            self.delete(REPLICA_SET, &set).await;
        }

        let target = Target::object(&DEPLOYMENT.gvr(), NAMESPACE, meta::name(deployment));
        let patch = json!({"metadata": {"finalizers": null}});
        self.server
            .client()
            .patch(&target, PatchKind::Merge, patch, &WriteOptions::default())
            .await
            .unwrap();
    }

    async fn roll_out(&self, mut deployment: Value) {
        let hash = short_hash(template(&deployment).to_string().as_bytes());
        let name = format!("{}-{hash}", meta::name(&deployment));
        let current = self.named(REPLICA_SET, &name).unwrap_or_else(|| {
            let mut template = template(&deployment).clone();
            template["metadata"]["labels"][POD_TEMPLATE_HASH] = hash.as_str().into();
            let metadata =
                json!({"labels": template["metadata"]["labels"], "annotations": {REVISION: hash}});
            let set = owned_object(
                REPLICA_SET,
                name.clone(),
                &deployment,
                &metadata,
                json!({"template": template}),
            );
            self.server.put(&REPLICA_SET.gvr(), set)
        });

        let is_taking_over =
            recreates(&deployment) || self.owned(POD, &current).iter().any(is_ready);
        let mut present = 0;
        for mut set in self.owned(REPLICA_SET, &deployment) {
            let is_current = meta::uid(&set) == meta::uid(&current);
            if is_current && self.owned(POD, &set).is_empty() {
                let name = format!("{name}-{}", self.server.revision());
                let mut pod = owned_object(
                    POD,
                    name,
                    &set,
                    &template(&set)["metadata"],
                    template(&set)["spec"].clone(),
                );
                pod["spec"]["nodeName"] = NODE.into();
                if let Some(mark) = stop_mark(&deployment) {
                    pod["metadata"]["annotations"][STOPPED] = mark.into();
                }
                self.server.put(&POD.gvr(), pod);
            }
            for pod in self.owned(POD, &set).iter().filter(|pod| {
                !is_current && (is_taking_over || !(is_ready(pod) || is_stopped(pod)))
            }) {
                self.delete(POD, pod).await;
            }

            let pods = self.owned(POD, &set);
            present += pods.len();
            set["spec"]["replicas"] = pods.len().into();
            set["status"] =
                json!({"readyReplicas": pods.iter().filter(|pod| is_ready(pod)).count()});
            self.server.put(&REPLICA_SET.gvr(), set);
        }

        let available = self
            .all(POD)
            .iter()
            .filter(|pod| service_label(pod) == service_label(&deployment) && is_ready(pod))
            .count();
        deployment["metadata"]["annotations"][REVISION] = hash.into();
        deployment["status"] = json!({"observedGeneration": meta::generation(&deployment), "replicas": present,
            "updatedReplicas": 1, "availableReplicas": available});
        self.server.put(&DEPLOYMENT.gvr(), deployment);
    }

    /// Returns the version that answers a request for the site, or why a request may fail.
    pub(super) fn visit(&self) -> std::result::Result<String, &'static str> {
        let ingress = self.all(ROUTES[0]).pop().ok_or("there is no route")?;
        let backend = &ingress["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"];
        let service = self
            .named(SERVICE, meta::text(backend, &["name"]))
            .ok_or("the route has no Service")?;
        let mut ports = items(&service["spec"]["ports"]).iter();
        let target = &ports
            .find(|port| port["port"] == backend["port"]["number"])
            .ok_or("the Service lacks the port")?["targetPort"];

        let mut version = Err("no pod is ready");
        for pod in self
            .all(POD)
            .iter()
            .filter(|pod| service_label(pod) == service_label(&service) && is_ready(pod))
        {
            let mut former = former_ports(annotation(&service, FORMER_PORTS));
            let former = former.find(|entry| {
                entry.revision == label(pod, POD_TEMPLATE_HASH) && *target == entry.target
            });
            let program = program(pod);
            if program.crashes
                || former.map_or(target.clone(), |entry| entry.port.into()) != program.port
            {
                return Err("a ready pod does not answer on the port");
            }

            let secret =
                &pod["spec"]["containers"][0]["env"][0]["valueFrom"]["secretKeyRef"]["name"];
            self.named(SECRET, secret.as_str().unwrap())
                .ok_or("the pod could not be restarted without its Secret")?;
            self.check_policy(pod)?;
            version = Ok(program.version.to_owned());
        }
        version
    }

    /// Fails if the policy of the database keeps out a pod that is meant to reach it.
    fn check_policy(&self, client: &Value) -> std::result::Result<(), &'static str> {
        let Some(policy) = self.named(NETWORK[1], "db") else { return Ok(()) };
        let peers = items(&policy["spec"]["ingress"]).iter().flat_map(|rule| items(&rule["from"]));
        let mut selectors = peers.filter_map(|peer| peer["podSelector"]["matchLabels"].as_object());

        let is_admitted =
            selectors.any(|labels| labels.iter().all(|(key, value)| *value == label(client, key)));
        if is_admitted { Ok(()) } else { Err("the pod is cut off from its database") }
    }
}

/// The node's services. It has every image, and room for every pod.
pub(super) struct Node(pub FakeServer);

#[async_trait]
impl NodeDirectory for Node {
    fn names(&self) -> Vec<String> {
        vec![NODE.to_owned()]
    }

    fn leader(&self) -> Option<String> {
        None
    }

    async fn call(&self, _: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        let is_question = request.uri().path().ends_with(NODE_SERVICE);
        let body = request.into_body().collect().await.unwrap().to_bytes();

        let answer = match is_question.then(|| serde_json::from_slice(&body).unwrap()) {
            Some(Question::Image(question)) if question.action == ImageAction::Look => {
                json!(Answer::Image(Pin {
                    ids: vec![format!("sha256:{}", question.name)],
                    ..Pin::default()
                }))
            }
            Some(_) => json!(Answer::Yes),
            None => Value::from_iter(self.0.all(&POD.gvr()).iter().map(|pod| {
                let address = format!("0.0.0.0:{}", program(pod).port);
                (meta::uid(pod), json!([{"is_udp": false, "address": address}]))
            })),
        };
        Ok(Response::new(full_body(answer.to_string())))
    }
}

#[async_trait]
impl PushedImages for Node {
    async fn adopt(&self, _: &str, _: &crate::model::stack::git_calls::Built) -> Result<()> {
        Ok(())
    }

    async fn usable_in(&self, _: &str) -> Result<Vec<SharedImage>> {
        catalog::listed(&*self.0.client()).await
    }

    async fn remove(&self, _: &str, name: &str) -> Result<()> {
        panic!("{name} has never been pushed")
    }

    async fn share(
        &self,
        from: &str,
        _: &str,
        _: &std::collections::BTreeSet<String>,
    ) -> Result<()> {
        panic!("nothing has been pushed to {from}")
    }
}
