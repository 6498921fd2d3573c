//! Deployments of builds that the client pushes meanwhile, or never.

use serde_json::json;

use super::world::NAMESPACE;
use super::{SETTLE_SECONDS, Simulation};
use crate::model::shared_images::catalog::{Catalog, bring_back};
use crate::model::shared_images::reference::canonical_name;
use crate::model::shared_images::{ImageId, SharedImage};
use crate::model::stack::images::{PUSH_TIME_MAX, name_with_id};
use crate::model::stack::kind::{Outcome, StackSpec};
use crate::stdx::tasks::Tasks;

fn id(version: &str) -> ImageId {
    ImageId::of_config(version.as_bytes())
}

fn name(version: &str) -> String {
    name_with_id("shop-web", id(version).as_str())
}

impl Simulation {
    fn deploy_pending(&mut self, version: &str) {
        let web = json!({"image": "shop-web", "command": ["serve", "80", version]});
        let spec = StackSpec {
            project: Some(json!({"services": {"web": web}})),
            builds: [("web".to_owned(), name(version))].into(),
            pending_builds: [(name(version), id(version).to_string())].into(),
            ..StackSpec::default()
        };
        self.request(format!("deploy the build {version}"), |stack| stack.spec = spec);
    }

    /// Pushes the image of `content` under the name of `version`.
    async fn push(&self, version: &str, content: &str) {
        let image = SharedImage {
            namespace: NAMESPACE.to_owned(),
            namespace_uid: String::new(),
            name: canonical_name(&name(version)),
            id: id(content),
            archive_bytes: 1,
            pushed_at: self.world.clock.now(),
            kept_for: Default::default(),
        };
        bring_back(&*self.world.server.client(), &[image]).await.unwrap();
    }

    /// Returns the outcome after enough time for any deployment that waits for nothing.
    async fn outcome(&mut self) -> Outcome {
        for _ in 0..SETTLE_SECONDS {
            self.step(0.0).await;
        }
        self.stack().unwrap().status.deployment.unwrap().outcome
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_new_service_starts_before_its_build_is_stored() {
    let tasks = Tasks::new();
    let mut stack = Simulation::new(1, &tasks);

    stack.deploy_pending("1");
    assert_eq!(stack.outcome().await, Outcome::Deploying);
    assert_eq!(stack.world.events, ["start web 1"]);
    assert!(!stack.stack().unwrap().status.deployment.unwrap().services["web"].is_settled);
    assert!(
        stack.stack().unwrap().status.deployment_activity().unwrap().contains("interrupted push")
    );
    stack.push("1", "1").await;
    assert_eq!(stack.outcome().await, Outcome::Succeeded);

    stack.deploy_pending("2");
    assert_eq!(stack.outcome().await, Outcome::Deploying);
    assert_eq!(stack.world.events, ["start web 1"]);
    stack.push("2", "2").await;
    assert_eq!(stack.outcome().await, Outcome::Succeeded);
    assert_eq!(stack.world.events, ["start web 1", "start web 2"]);
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_deployment_fails_if_its_build_is_never_stored() {
    let tasks = Tasks::new();
    let mut stack = Simulation::new(1, &tasks);

    stack.deploy_pending("1");
    stack.push("1", "another image").await;
    assert_eq!(stack.outcome().await, Outcome::Deploying);

    tokio::time::sleep(PUSH_TIME_MAX).await;
    assert_eq!(stack.outcome().await, Outcome::Failed);
    let history = stack.stack().unwrap().status.history;
    assert!(
        history.len() == 1 && history[0].message.contains("has not been pushed"),
        "{history:?}"
    );
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_repeated_spec_does_not_wait_for_a_build_that_has_been_removed() {
    let tasks = Tasks::new();
    let mut stack = Simulation::new(1, &tasks);
    stack.deploy_pending("1");
    stack.push("1", "1").await;
    assert_eq!(stack.outcome().await, Outcome::Succeeded);

    let client = stack.world.server.client();
    let removed = canonical_name(&name("1"));
    let remove = |catalog: &mut Catalog| {
        assert!(catalog.remove(NAMESPACE, &removed));
        Ok(())
    };
    Catalog::update(&*client, remove).await.unwrap();

    stack.request("repeat".to_owned(), |stack| stack.spec.request = "again".to_owned());
    assert_eq!(stack.outcome().await, Outcome::Succeeded);
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_chosen_service_waits_for_the_pending_build_of_another_one() {
    let tasks = Tasks::new();
    let mut stack = Simulation::new(1, &tasks);
    let project = json!({"services": {
        "web": {"image": "shop-web", "build": {"context": "/src"}, "command": ["serve", "80", "1"]},
        "worker": {"image": "shop-web", "command": ["serve", "80", "1"]}}});
    let only = |service: &str| StackSpec {
        project: Some(project.clone()),
        services: vec![service.to_owned()],
        ..StackSpec::default()
    };

    let with_build = StackSpec {
        builds: [("web".to_owned(), name("1"))].into(),
        pending_builds: [(name("1"), id("1").to_string())].into(),
        ..only("web")
    };
    stack.request("deploy web".to_owned(), |stack| stack.spec = with_build);
    assert_eq!(stack.outcome().await, Outcome::Deploying);

    stack.request("deploy worker".to_owned(), |stack| stack.spec = only("worker"));
    assert_eq!(stack.outcome().await, Outcome::Deploying);
    assert_eq!(stack.world.events, ["start web 1", "start worker 1"]);

    stack.push("1", "1").await;
    assert_eq!(stack.outcome().await, Outcome::Succeeded);
    tasks.shutdown().await;
}
