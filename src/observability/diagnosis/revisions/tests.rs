//! Which revision is chosen, what a rollback writes, and what is said about removed images.

use jiff::Timestamp;
use serde_json::json;

use super::*;
use crate::model::finding::Finding;
use crate::model::shared_images::catalog::Catalog;
use crate::model::shared_images::{ImageId, SharedImage, UserKey};
use crate::object::rollout::{FAILED_REVISION, RESTORED_REVISION};
use crate::object::well_known::annotation::{RESTART_TIME, REVISION};
use crate::observability::diagnosis::{containers, images, next_step, risks, workloads};

const IMAGE: &str = "docker.io/library/app:latest";

fn ago(seconds: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 - seconds).unwrap()
}

fn build(number: u8) -> ImageId {
    ImageId::of_config(&[number])
}

/// The Deployment `web`, with its ReplicaSets and pods, and the pushed images.
#[derive(Default)]
struct World {
    sets: Vec<Value>,
    pods: Vec<Value>,
    catalog: Catalog,
}

impl World {
    /// Adds a revision with this argument and this mark of a restart.
    fn deploy(&mut self, argument: &str, restart: &str) -> &mut Value {
        let number = self.sets.len() + 1;
        let name = format!("web-{number}");
        let owner = json!({"kind": "Deployment", "name": "web", "uid": "web", "controller": true});

        self.sets.push(json!({"kind": "ReplicaSet",
            "metadata": {"name": name, "namespace": "shop", "uid": name, "ownerReferences": [owner],
                "creationTimestamp": ago(600 - number as i64), "labels": {"pod-template-hash": name},
                "annotations": {REVISION: number.to_string()}},
            "spec": {"replicas": 0, "template": {"metadata": {"annotations": {RESTART_TIME: restart}},
                "spec": {"containers": [{"name": "web", "image": "app", "args": [argument]}]}}}}));
        self.sets.last_mut().unwrap()
    }

    /// Pushes a build. The revisions that have none of their own keep the one that it replaces.
    fn push(&mut self, number: u8) {
        let users = self.sets.iter().map(|set| UserKey::new(meta::uid(set), meta::name(set)));
        let images = &mut self.catalog.images;
        let users = users.filter(|user| images.iter().all(|image| !image.kept_for.contains(user)));
        let kept_for = users.collect();

        if let Some(replaced) = images.last_mut() {
            replaced.name = format!("{IMAGE}@{}", replaced.id.short());
            replaced.kept_for = kept_for;
        }
        images.push(SharedImage {
            namespace: "shop".to_owned(),
            namespace_uid: String::new(),
            name: IMAGE.to_owned(),
            id: build(number),
            archive_bytes: 1,
            pushed_at: ago(1000),
            kept_for: Default::default(),
        });
    }

    fn remove_image(&mut self) {
        assert!(self.catalog.remove("shop", IMAGE));
        self.catalog.note_removal("shop", IMAGE, ago(100));
    }

    fn add_pod(&mut self, status: Value) {
        self.pods.push(json!({"kind": "Pod", "metadata": {"name": "alone", "namespace": "shop"},
            "spec": {"restartPolicy": "Always", "containers": [{"name": "web", "image": "app"}]},
            "status": {"phase": "Running", "containerStatuses": [status]}}));
    }

    fn deployment(&self) -> Value {
        let current = self.sets.last().unwrap();
        json!({"kind": "Deployment", "spec": {"template": current["spec"]["template"]},
            "metadata": {"name": "web", "namespace": "shop", "uid": "web",
                "annotations": current["metadata"]["annotations"]}})
    }

    fn inventory(&self) -> Inventory {
        let objects = [vec![self.deployment()], self.sets.clone(), self.pods.clone()].concat();
        let mut inventory = Inventory::of(ago(0), workloads::KINDS, &objects);
        inventory.images = self.catalog.clone();
        inventory
    }

    fn find(&self, wanted: Wanted) -> Found {
        Found::new(&self.inventory(), Kind::DEPLOYMENT, self.deployment(), wanted).unwrap()
    }

    fn target(&self) -> Option<i64> {
        self.find(Wanted::Recommended).history.target
    }

    fn advise(&self) -> Finding {
        let finding = Finding::broken("ContainerExits", "It fails.").since(Some(ago(500)));
        let mut finding = finding.about(Kind::DEPLOYMENT.subject("shop", "web"));
        next_step::fit(&self.inventory(), &mut finding);
        finding
    }
}

#[test]
fn a_restart_is_a_new_version_only_if_it_brings_another_build() {
    let mut world = World::default();
    world.push(1);
    world.deploy("first", "");
    world.deploy("new database", "");
    world.deploy("new database", "monday");
    assert_eq!(world.target(), Some(1));

    world.push(2);
    let current = world.find(Wanted::Recommended).history.revisions.pop().unwrap();
    assert_eq!(current.images[0].build.as_deref(), Some(build(1).short()));
    assert_eq!(current.images[0].newer_build.as_deref(), Some(build(2).short()));

    world.deploy("new database", "tuesday");
    world.push(3);
    world.deploy("new database", "wednesday");
    assert_eq!(world.target(), Some(4));
    assert_eq!(world.advise().command, "clusterd ctl rollout undo deployment/web -n shop");
}

#[test]
fn the_revision_that_still_serves_is_chosen_and_named() {
    let mut world = World::default();
    world.deploy("good", "")["status"] = json!({"readyReplicas": 1});
    world.deploy("broken", "");
    world.deploy("broken too", "");

    assert_eq!(world.target(), Some(1));
    assert_eq!(world.find(Wanted::Previous).history.target, Some(2));

    let Finding { advice, command, .. } = world.advise();
    assert!(advice.starts_with("Revision 1 still serves."), "{advice}");
    assert_eq!(command, "clusterd ctl rollout undo --to-revision 1 deployment/web -n shop");
}

#[test]
fn revisions_that_have_failed_or_were_undone_are_skipped() {
    let mut world = World::default();
    world.deploy("good", "");
    world.deploy("broken", "")["metadata"]["annotations"][FAILED_REVISION] = json!("2");
    world.deploy("unwanted", "");
    assert_eq!(world.target(), Some(1));

    let mut restored = world.sets.remove(0);
    restored["metadata"]["annotations"][REVISION] = json!("4");
    world.sets.push(restored);
    assert_eq!(world.target(), None);
}

#[test]
fn a_rollback_restores_the_template_unless_its_image_was_removed() {
    let mut world = World::default();
    world.push(1);
    world.deploy("good", "")["metadata"]["annotations"]["note"] = json!("first");
    world.deploy("broken", "");

    let operations = patch::of(&world.find(Wanted::Previous), Wanted::Previous).unwrap().unwrap();
    assert_eq!(operations[2]["value"], world.sets[0]["spec"]["template"]);
    assert_eq!(operations[3]["value"], json!({REVISION: "2", "note": "first"}));

    let patch_for = |world: &World, wanted| patch::of(&world.find(wanted), wanted);
    assert_eq!(patch_for(&world, Wanted::Number(2)).unwrap(), None);
    assert!(patch_for(&world, Wanted::Number(7)).unwrap_err().message.contains("revision 7"));

    world.remove_image();
    assert_eq!(world.target(), None);
    assert!(patch_for(&world, Wanted::Previous).unwrap_err().message.contains("was removed"));
}

#[test]
fn a_rollback_is_refused_after_a_change_that_the_user_has_not_seen() {
    let mut world = World::default();
    world.deploy("good", "");
    world.deploy("broken", "");
    let history = world.find(Wanted::Recommended).history;

    for (query, is_allowed) in
        [("", true), ("uid=web&from=2", true), ("uid=web&from=1", false), ("uid=old&from=2", false)]
    {
        assert_eq!(ensure_unchanged(&history, &Parameters::parse(query)).is_ok(), is_allowed);
    }
}

#[test]
fn the_rollback_of_a_stateful_set_asks_its_controller_to_replace_failing_pods() {
    let owner = json!({"kind": "StatefulSet", "name": "db", "uid": "db", "controller": true});
    let revision = |number: i64| {
        json!({"kind": "ControllerRevision", "revision": number,
            "metadata": {"name": format!("db-{number}"), "namespace": "shop", "ownerReferences": [owner]},
            "data": {"spec": {"template": {"$patch": "replace", "spec": {"priority": number}}}}})
    };
    let inventory = Inventory::of(ago(0), &[Kind::REVISION], &[revision(1), revision(2)]);
    let set = json!({"metadata": {"name": "db", "namespace": "shop", "uid": "db"}});

    let found = Found::new(&inventory, Kind::STATEFUL_SET, set, Wanted::Recommended).unwrap();
    let operations = patch::of(&found, Wanted::Recommended).unwrap().unwrap();
    assert_eq!(operations[2]["value"], json!({"spec": {"priority": 1}}));
    assert_eq!(operations[3]["value"], json!({RESTORED_REVISION: "db-1"}));
}

#[test]
fn a_removed_image_is_a_risk_until_a_container_has_found_it_elsewhere() {
    let mut world = World::default();
    world.push(1);
    world.deploy("good", "");
    assert_eq!(images::uses(&world.inventory())[0].workloads[0].to_string(), "Deployment web");
    assert!(risks::removed_images(&world.inventory()).is_empty());

    world.remove_image();
    assert_eq!(risks::removed_images(&world.inventory())[0].place, "shop/web");

    world.add_pod(json!({"name": "web", "state": {"running": {"startedAt": ago(50)}}}));
    assert!(risks::removed_images(&world.inventory()).is_empty());
}

#[test]
fn a_container_that_cannot_start_again_names_the_removal() {
    for (waiting, started, expected) in [
        ("CrashLoopBackOff", 500, "ImageRemoved"),
        ("ImagePullBackOff", 500, "ImageRemoved"),
        ("CrashLoopBackOff", 50, "ProgramEnds"),
    ] {
        let mut world = World::default();
        world.push(1);
        world.deploy("good", "");
        world.remove_image();

        let exit = json!({"exitCode": 0, "startedAt": ago(started), "finishedAt": ago(20)});
        world.add_pod(json!({"name": "web", "lastState": {"terminated": exit},
            "state": {"waiting": {"reason": waiting, "message": "dial tcp: no such host"}}}));

        let inventory = world.inventory();
        let containers = containers::of_pod(&inventory, &inventory.all(Kind::POD)[0]);
        assert_eq!(containers[0].failure().unwrap().reason, expected);
    }
}
