//! Runs the rollback and rollout planners together, one simulated second at a time.

use super::*;
use crate::object::{meta, patch};

struct World {
    deployment: Deployment,
    sets: Vec<Arc<ReplicaSet>>,
    /// When the controller started.
    started: Timestamp,
    now: Timestamp,
    /// The images whose pods become available.
    working: Vec<&'static str>,
    events: Vec<String>,
    writes: usize,
}

impl World {
    fn new(strategy: Value, image: &str) -> Self {
        let labels = json!({"app": "web"});
        let deployment = json!({"metadata": {"name": "web", "uid": "d", "generation": 1,
            "resourceVersion": "1"},
            "spec": {"replicas": 4, "selector": {"matchLabels": labels}, "strategy": strategy,
                "progressDeadlineSeconds": 10, "template": {"metadata": {"labels": labels},
                    "spec": {"containers": [{"name": "c", "image": image}]}}}});
        Self {
            deployment: Deployment::from_value(deployment).unwrap(),
            sets: Vec::new(),
            started: Timestamp::UNIX_EPOCH,
            now: Timestamp::UNIX_EPOCH,
            working: vec!["one", "two"],
            events: Vec::new(),
            writes: 0,
        }
    }

    fn edit(&mut self, pointer: &[&str], to: Value) {
        let mut value = self.deployment.to_value();
        meta::set(&mut value, pointer, to);
        self.store(value);
    }

    fn enable(&mut self) {
        self.edit(&["metadata", "annotations", AUTO_ROLLBACK], json!("true"));
    }

    fn set_image(&mut self, image: &str) {
        self.edit(&["metadata", "annotations", CHANGE_CAUSE], json!(image));
        let containers = json!([{"name": "c", "image": image}]);
        self.edit(&["spec", "template", "spec", "containers"], containers);
    }

    fn image(&self) -> String {
        image_of(&self.deployment.to_value()).to_owned()
    }

    fn store(&mut self, mut object: Value) {
        if object["kind"] == "Deployment" {
            object["metadata"]["generation"] = (meta::generation(&object) + 1).into();
            self.deployment = Deployment::from_value(object).unwrap();
            return;
        }
        let size = object["spec"]["replicas"].clone();
        let works = self.working.contains(&image_of(&object));
        let available = if works { size.clone() } else { json!(0) };
        object["status"] =
            json!({"replicas": size, "readyReplicas": available, "availableReplicas": available});
        object["metadata"]["uid"] = object["metadata"]["name"].clone();
        self.sets.retain(|set| set.name() != meta::name(&object));
        self.sets.push(Arc::new(ReplicaSet::from_value(object).unwrap()));
    }

    /// Sets how many pods with this image are ready, without making them available.
    fn set_ready(&mut self, image: &str, ready: i32) {
        let set = self.sets.iter_mut().find(|set| image_of(&set.to_value()) == image).unwrap();
        Arc::make_mut(set).status.as_mut().unwrap().ready_replicas = Some(ready);
    }

    /// Makes the pods with this image available.
    fn start_pods(&mut self, image: &'static str) {
        self.working.push(image);
        self.sets.clone().iter().for_each(|set| self.store(set.to_value()));
    }

    fn apply(&mut self, change: Change) {
        self.writes += 1;
        match change {
            Change::Create { object, .. } | Change::Update { object, .. } => self.store(object),
            Change::Patch { kind: PatchKind::Json, body, .. } => {
                self.store(patch::json::apply(&self.deployment.to_value(), &body).unwrap());
            }
            Change::Patch { body, .. } => {
                self.store(patch::merge::apply(&self.deployment.to_value(), &body));
            }
            Change::Event { reason, .. } => self.events.push(reason),
            other => panic!("{other:?}"),
        }
    }

    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            let Rollback { write, event, .. } =
                plan(&self.deployment, &self.sets, self.started, self.now);
            let has_written = write.is_some();
            write.into_iter().chain(event).for_each(|change| self.apply(change));
            if has_written {
                continue;
            }
            let plan = crate::controllers::deployment::plan::plan(
                &self.deployment,
                &self.sets,
                false,
                self.now,
            );
            plan.steps.into_iter().for_each(|step| self.apply(step.change));
            if let Some(revision) = plan.revision {
                self.edit(&["metadata", "annotations", REVISION], json!(revision));
            }
            if plan.status.is_some() {
                self.writes += 1;
                self.deployment.status = plan.status;
            }
        }
    }

    /// Runs until nothing is written any more, and returns the reason of the Progressing condition.
    fn settle(&mut self) -> String {
        self.run(60);
        self.writes = 0;
        self.run(30);
        assert_eq!(self.writes, 0);
        let status = self.deployment.status.as_ref().unwrap();
        progress::find(status, "Progressing").unwrap().reason.clone().unwrap()
    }
}

fn image_of(object: &Value) -> &str {
    object["spec"]["template"]["spec"]["containers"][0]["image"].as_str().unwrap()
}

fn rolling() -> Value {
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}})
}

#[test]
fn every_failed_rollout_returns_to_the_last_completed_revision() {
    for strategy in [rolling(), json!({"type": "Recreate"})] {
        let mut world = World::new(strategy, "one");
        world.enable();
        world.settle();
        world.set_image("two");
        world.settle();
        world.set_image("bad");
        world.run(5);
        world.set_image("worse");
        assert_eq!(world.settle(), "NewReplicaSetAvailable");
        assert_eq!(world.image(), "two");
        assert_eq!(
            world.deployment.annotation(ROLLED_BACK),
            Some("Revision 4 made no progress for 10s and was rolled back to revision 2.")
        );
        assert_eq!(world.deployment.annotation(CHANGE_CAUSE), Some("two"));
        assert!(world.sets.iter().all(|set| set.annotation(ROLLED_BACK).is_none()));

        world.set_image("worse");
        world.run(10);
        assert_eq!(world.image(), "worse", "another attempt gets the whole deadline");
        assert_eq!(world.deployment.annotation(ROLLED_BACK), None);
        world.settle();
        assert_eq!(world.image(), "two");
        assert_eq!(world.events, ["RolledBack", "RolledBack"]);
    }
}

#[test]
fn one_update_can_enable_rollback_and_change_the_template() {
    let mut world = World::new(rolling(), "one");
    world.settle();
    world.enable();
    world.set_image("bad");
    world.settle();
    assert_eq!(world.image(), "one");
}

/// Starts a rollout of `image`, whose pods do not become ready by themselves.
fn rolling_out(image: &str) -> World {
    let mut world = World::new(rolling(), "one");
    world.edit(&["spec", "minReadySeconds"], json!(8));
    world.enable();
    world.settle();
    world.set_image(image);
    world.run(5);
    world
}

#[test]
fn pods_that_crash_after_becoming_ready_do_not_postpone_the_rollback() {
    let mut world = rolling_out("crashing");
    for ready in [1, 0, 1, 0, 1, 0] {
        world.set_ready("crashing", ready);
        world.run(3);
    }
    assert_eq!(world.image(), "one");
}

#[test]
fn a_pod_that_is_ready_within_the_deadline_gets_the_time_to_become_available() {
    let mut world = rolling_out("slow");
    world.run(5);
    world.set_ready("slow", 1);
    world.run(8);
    world.start_pods("slow");
    assert_eq!(world.settle(), "NewReplicaSetAvailable");
    assert_eq!(world.image(), "slow");
}

#[test]
fn an_outage_of_the_masters_rolls_back_only_what_still_fails_afterwards() {
    for (recovers, image) in [(true, "new"), (false, "one")] {
        let mut world = rolling_out("new");
        world.now += Duration::from_secs(3600);
        world.started = world.now;
        world.run(8);
        if recovers {
            world.start_pods("new");
        }
        assert_eq!(world.settle(), "NewReplicaSetAvailable");
        assert_eq!(world.image(), image);
    }
}

#[test]
fn a_paused_deployment_is_rolled_back_only_after_it_is_resumed() {
    let mut world = rolling_out("bad");
    world.edit(&["spec", "paused"], json!(true));
    assert_eq!(world.settle(), "DeploymentPaused");
    world.edit(&["spec", "paused"], json!(false));
    world.run(9);
    assert_eq!(world.image(), "bad");
    world.settle();
    assert_eq!(world.image(), "one");
}

#[test]
fn a_failed_rollback_stays_failed() {
    let mut world = World::new(json!({"type": "Recreate"}), "one");
    world.enable();
    world.settle();
    world.working.clear();
    world.set_image("bad");
    assert_eq!(world.settle(), "ProgressDeadlineExceeded");
    assert_eq!(world.image(), "one");
    world.events.dedup();
    assert_eq!(world.events, ["RolledBack", "RollbackImpossible"]);
}

#[test]
fn a_revision_that_never_had_pods_is_no_target() {
    let mut world = World::new(rolling(), "bad");
    world.enable();
    world.edit(&["spec", "replicas"], json!(0));
    world.settle();
    world.edit(&["spec", "replicas"], json!(4));
    world.set_image("worse");
    assert_eq!(world.settle(), "ProgressDeadlineExceeded");
    assert_eq!(world.image(), "worse");
}

#[test]
fn nothing_is_rolled_back_without_the_annotation() {
    let mut world = World::new(rolling(), "one");
    world.settle();
    world.set_image("bad");
    assert_eq!(world.settle(), "ProgressDeadlineExceeded");
    assert!(world.events.is_empty());
    assert!(world.sets.iter().all(|set| completed_revision(set) == 0));
}

#[test]
fn a_propagated_deployment_follows_its_combined_status() {
    // No pod runs in this cluster.
    let mut world = World::new(rolling(), "one");
    world.edit(&["spec", "replicas"], json!(0));
    world.enable();
    let report = |world: &mut World, reason: &str, updated: i32| {
        world.settle();
        let status = json!({"observedGeneration": world.deployment.metadata.generation,
            "replicas": 3, "availableReplicas": 3, "updatedReplicas": updated,
            "conditions": [{"type": "Propagated", "status": "True"}, {"type": "Progressing",
                "status": "True", "reason": reason, "lastUpdateTime": "1970-01-01T00:00:00Z"}]});
        let mut combined = world.deployment.to_value();
        combined["status"] = status;
        let combined = Deployment::from_value(combined).unwrap();
        let write = plan(&combined, &world.sets, world.started, world.now).write;
        write.into_iter().for_each(|it| world.apply(it));
    };
    report(&mut world, "NewReplicaSetAvailable", 3);
    world.set_image("bad");
    report(&mut world, "NewReplicaSetAvailable", 0);
    report(&mut world, "ProgressDeadlineExceeded", 1);
    assert_eq!(world.image(), "one");
}
