//! A seeded simulation of the controller: deployments, rollbacks and removals meet crashing versions, failed
//! writes and restarts.
//!
//! After every pass it checks that no deployment is recorded as a success unless its version runs, and that a
//! site that answers keeps answering. `SIM_SEEDS=500` runs more seeds, and `SIM_SEED=n` replays one.

mod builds;
mod daily;
mod world;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;

use self::world::{NAMESPACE, Node, World, is_ready, program};
use super::Context;
use super::objects::{
    DEPLOYMENT, NETWORK, POD, REPLICA_SET, SECRET, SERVICE, annotation, template,
};
use super::pass::{Memory, Pass};
use super::preparations::Preparations;
use super::scope::Scope;
use crate::interfaces::fan_out::FanOut;
use crate::model::stack::kind::{Outcome, Rollback, Stack, StackSpec};
use crate::model::stack::parts::DATA_OF;
use crate::object::annotations::FORMER_PORTS;
use crate::object::stack::{CONTROLLER, FINALIZER, Submission};
use crate::object::well_known::label::POD_TEMPLATE_HASH;
use crate::object::{Status, meta, time};
use crate::reconcile::Object;
use crate::stdx::clock::TokioClock;
use crate::stdx::tasks::Tasks;

const SEEDS: u64 = 4;
const REQUESTS: usize = 12;
/// Enough for any deployment to succeed or fail.
const SETTLE_SECONDS: u32 = 60;
/// A new version is on trial then.
const UNDO_AFTER_SECONDS: u32 = 12;

struct Simulation {
    seed: u64,
    random: StdRng,
    world: World,
    context: Arc<Context>,
    preparations: Preparations,
    memory: Memory,
    /// The share of the controller's writes that fail.
    failure_rate: Arc<Mutex<f64>>,
    versions: u32,
    /// How each revision of the present Stack has ended.
    outcomes: BTreeMap<u32, Outcome>,
    site_answers: bool,
    log: Vec<String>,
}

impl Simulation {
    fn new(seed: u64, tasks: &Tasks) -> Self {
        let world = World::new(TokioClock::from("2027-01-01T00:00:00Z".parse().unwrap()));
        let server = world.server.clone();
        let failure_rate = Arc::new(Mutex::new(0.0));

        let rate = failure_rate.clone();
        let random = Mutex::new(StdRng::seed_from_u64(seed));
        server.set_gate(move |request, _| {
            let may_fail = [CONTROLLER, "author"].contains(&request.user.as_str());
            (may_fail && random.lock().random_bool(*rate.lock()))
                .then(|| Status::unavailable("the disk is full"))
        });

        let node = Arc::new(Node(server.clone()));
        let context = Context {
            client: server.client_as(CONTROLLER),
            client_of: Arc::new(move |user| server.client_as(&user.name)),
            nodes: FanOut::new(node.clone()),
            pushed_images: node,
            clock: world.clock.clone(),
        };
        Self {
            seed,
            random: StdRng::seed_from_u64(seed),
            world,
            context: Arc::new(context),
            preparations: Preparations::new(tasks),
            memory: Memory::default(),
            failure_rate,
            versions: 0,
            outcomes: BTreeMap::new(),
            site_answers: false,
            log: Vec::new(),
        }
    }

    fn check(&self, holds: bool, problem: &str) {
        let status = self.stack().map(|stack| json!(stack.status.deployment));
        assert!(
            holds,
            "SIM_SEED={}: {problem}, after:\n{}\n{:#}",
            self.seed,
            self.log.join("\n"),
            json!(status)
        );
    }

    fn stack(&self) -> Option<Stack> {
        self.world.server.all(&Stack::gvr()).pop().map(|stack| Stack::from_value(stack).unwrap())
    }

    /// Changes the Stack as the API server would for a user.
    fn request(&mut self, description: String, change: impl FnOnce(&mut Stack)) {
        let mut stack = self.stack().unwrap_or_else(|| Stack::new(NAMESPACE, "shop", "shop"));
        if stack.is_deleting() {
            return;
        }
        change(&mut stack);

        let generation = stack.generation() + 1;
        let time = time::seconds(self.world.clock.now());
        self.log.push(format!("{time} {description}"));
        stack.metadata.generation = Some(generation);
        stack.status.submitted =
            Submission { generation, time, user: "author".to_owned(), ..Submission::default() };

        let mut object = stack.to_manifest();
        object["status"] = json!(stack.status);
        self.world.server.put(&Stack::gvr(), object);
    }

    /// Deploys a new version of the site, with any name, port, network and password.
    fn deploy(&mut self, crashes: bool, prune: bool) {
        self.versions += 1;
        let version = format!("v{}", self.versions);
        let name = ["web", "web", "app"][self.random.random_range(0..3)];
        let port = ["7000", "8000", "9000"][self.random.random_range(0..3)];
        let network = ["default", "back", "private"][self.random.random_range(0..3)];

        let site = json!({"image": "site:1", "command": [if crashes { "crash" } else { "serve" }, port, version],
            "expose": [port], "environment": {"PASSWORD": version}, "networks": ["front", network],
            "depends_on": ["db"], "x-clusterd": {"hosts": ["shop.example.com"]}});
        let db = json!({"image": "db:1", "command": ["serve", "5432", "db"], "restart": "always",
            "networks": [network], "volumes": ["data:/data"]});
        let project = json!({"services": {name: site, "db": db}, "volumes": {"data": {}},
            "networks": {"front": {}, "back": {"internal": true}, "private": {"internal": true}}});

        let description = format!(
            "deploy {version} as {name}:{port} in {network}, crashes: {crashes}, prune: {prune}"
        );
        self.request(description, |stack| {
            stack.spec = StackSpec { project: Some(project), prune, ..StackSpec::default() }
        });
    }

    async fn random_request(&mut self) {
        let prune = self.random.random_bool(0.5);
        match self.random.random_range(0..13) {
            0..=3 => self.deploy(false, prune),
            4..=6 => self.deploy(true, prune),
            choice @ 7..=9 => {
                let to = (choice == 9).then(|| self.random.random_range(1..=self.versions + 1));
                let spec = StackSpec {
                    rollback: Some(Rollback { to, ..Rollback::default() }),
                    prune,
                    ..StackSpec::default()
                };
                self.request(format!("roll back to {to:?}, prune: {prune}"), |stack| {
                    stack.spec = spec
                });
            }
            10 | 11 => {
                self.deploy(true, prune);
                self.run_for(UNDO_AFTER_SECONDS, 0.0).await;
                self.undo_rollouts();
            }
            _ => self.remove(),
        }
    }

    fn remove(&mut self) {
        let now = self.world.clock.now();
        self.request("remove".to_owned(), |stack| {
            stack.metadata.deletion_timestamp =
                Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(now));
            stack.metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
        });
    }

    /// Does what `rollout undo` does to each Deployment whose old version still serves.
    fn undo_rollouts(&mut self) {
        self.log.push("rollout undo".to_owned());
        for mut deployment in self.world.all(DEPLOYMENT) {
            let sets = self.world.owned(REPLICA_SET, &deployment);
            if let Some(serving) = sets.iter().find(|set| set["status"]["readyReplicas"] == 1) {
                deployment["spec"]["template"] = template(serving).clone();
                meta::remove(
                    &mut deployment,
                    &["spec", "template", "metadata", "labels", POD_TEMPLATE_HASH],
                );
                deployment["metadata"]["generation"] = (meta::generation(&deployment) + 1).into();
                self.world.server.put(&DEPLOYMENT.gvr(), deployment);
            }
        }
    }

    async fn run_for(&mut self, seconds: u32, restart_rate: f64) {
        for _ in 0..seconds {
            self.step(restart_rate).await;
            self.check_history().await;
        }
    }

    /// Lets one second pass, in which the controller has one pass.
    async fn step(&mut self, restart_rate: f64) {
        self.world.tick().await;
        self.check_site();

        if self.random.random_bool(restart_rate) {
            self.memory = Memory::default();
        }
        if let Some(stack) = self.stack() {
            let scope = Scope::new(self.context.clone(), &stack);
            let mut pass = Pass {
                scope,
                stack: &stack,
                memory: &mut self.memory,
                preparations: &self.preparations,
            };
            let failure = pass.run().await.err();
            self.check(
                failure.as_ref().is_none_or(|failure| failure.code == 503),
                &format!("{failure:?}"),
            );
        }

        self.check_site();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    fn check_site(&mut self) {
        let visit = self.world.visit();
        let is_wanted = self.stack().is_some_and(|stack| !stack.is_deleting());
        self.check(
            visit.is_ok() || !self.site_answers || !is_wanted,
            &format!("the site is down: {visit:?}"),
        );
        self.site_answers = visit.is_ok();
    }

    async fn check_history(&mut self) {
        let Some(stack) = self.stack() else { return self.outcomes.clear() };
        for revision in
            stack.status.history.iter().filter(|revision| revision.outcome != Outcome::Deploying)
        {
            let earlier = self.outcomes.insert(revision.number, revision.outcome);
            self.check(
                earlier.is_none_or(|earlier| earlier == revision.outcome),
                "an outcome has changed",
            );
            if earlier.is_some() || revision.outcome != Outcome::Succeeded {
                continue;
            }

            let scope = Scope::new(self.context.clone(), &stack);
            let record = scope.read_record(revision.record.as_ref().unwrap()).await.unwrap();
            let (_, site) = record.services.iter().find(|(name, _)| *name != "db").unwrap();
            let version = program(template(&site.manifest)).version;
            self.check(
                self.world.visit().as_deref() == Ok(version),
                "a version that does not serve is a success",
            );
        }

        let latest = stack.status.history.last().filter(|latest| !latest.is_plain_rollback);
        let target = stack.status.rollback_to.filter(|_number| latest.is_some());
        self.check(
            target.is_none_or(|number| self.outcomes[&number] == Outcome::Succeeded),
            "a rollback would restore a failure",
        );
    }

    /// Whatever has happened, a good version is deployed, and a removal leaves only the volume.
    async fn check_recovery(&mut self) {
        *self.failure_rate.lock() = 0.0;
        self.run_for(10, 0.0).await;
        self.deploy(false, true);
        self.run_for(SETTLE_SECONDS, 0.0).await;

        let status = self.stack().unwrap().status;
        self.check(
            self.world.visit() == Ok(format!("v{}", self.versions)) && status.state == "Running",
            "no recovery",
        );
        let pods = self.world.all(POD);
        self.check(pods.len() == 2 && pods.iter().all(is_ready), "an old pod is left");
        let is_final = |service: &crate::object::Value| {
            annotation(service, FORMER_PORTS).is_empty() && service["spec"]["ports"][1].is_null()
        };
        self.check(self.world.all(SERVICE).iter().all(is_final), "a Service still has an old port");

        let records = self
            .world
            .all(SECRET)
            .into_iter()
            .filter(|secret| secret["metadata"]["labels"][DATA_OF].is_string());
        self.check(
            records.count() <= status.history.len(),
            "a record that no revision has is left",
        );

        self.remove();
        self.run_for(10, 0.0).await;
        let is_gone = [DEPLOYMENT, POD, SERVICE, NETWORK[1], SECRET]
            .iter()
            .all(|kind| self.world.all(*kind).is_empty());
        self.check(is_gone && self.stack().is_none(), "the removal has left something");
        self.check(self.world.all(super::objects::PVC).len() == 1, "the volume is gone");
    }
}

#[tokio::test(start_paused = true)]
async fn no_deployment_harms_the_serving_version_or_is_falsely_recorded_as_a_success() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds =
        number("SIM_SEED").map_or(0..number("SIM_SEEDS").unwrap_or(SEEDS), |seed| seed..seed + 1);

    for seed in seeds {
        let tasks = Tasks::new();
        let mut simulation = Simulation::new(seed, &tasks);
        *simulation.failure_rate.lock() = [0.0, 0.05][seed as usize % 2];

        for _ in 0..REQUESTS {
            simulation.random_request().await;
            let seconds = simulation.random.random_range(0..SETTLE_SECONDS);
            simulation.run_for(seconds, 0.03).await;
        }
        simulation.check_recovery().await;
        tasks.shutdown().await;
    }
}
