//! No workload controller loops on pods that fail at once.

use serde_json::{Value, json};

use super::{World, gvr};

/// A single-pod workload that is pinned to `node-1` and retries forever.
fn workload(kind: &str, image: &str) -> Value {
    let mut spec = json!({"selector": {"matchLabels": {"app": "w"}}, "template": {
        "metadata": {"labels": {"app": "w"}},
        "spec": {"nodeName": "node-1", "containers": [{"name": "c", "image": image}]}}});
    match kind {
        "ReplicationController" => spec["selector"] = json!({"app": "w"}),
        "Job" => spec["backoffLimit"] = json!(100_000),
        _ => {}
    }
    json!({"spec": spec})
}

async fn pods_created_in_ten_minutes(world: &mut World) -> usize {
    world.run("advance 10m").await;
    let log = world.server.take_log();
    log.iter().filter(|it| it.verb == "create" && it.target.gvr == gvr("pods")).count()
}

#[tokio::test(start_paused = true)]
async fn rejected_pods_are_replaced_slowly_and_few_are_kept() {
    for kind in ["Deployment", "ReplicationController", "StatefulSet", "DaemonSet", "Job"] {
        let mut world = World::start().await;
        world.add(kind, "w", workload(kind, "rejected")).await;
        let created = pods_created_in_ten_minutes(&mut world).await;
        assert!((5..=15).contains(&created), "{kind}: {created}");
        assert!(world.server.all(&gvr("pods")).len() <= 6, "{kind}");
        if kind != "Job" {
            // A corrected template does not wait for the backoff.
            world.add(kind, "w", workload(kind, "good")).await;
            world.run("advance 10s").await;
            assert!(world.get("pods").contains("Running ready"), "{kind}");
        }
        world.tasks.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn pods_pinned_to_a_node_that_evicts_them_are_replaced_slowly() {
    for kind in ["Deployment", "StatefulSet", "Job"] {
        let mut world = World::start().await;
        world.command("patch nodes node-1", "spec: {taints: [{key: k, effect: NoExecute}]}").await;
        world.add(kind, "w", workload(kind, "good")).await;
        let created = pods_created_in_ten_minutes(&mut world).await;
        assert!((5..=15).contains(&created), "{kind}: {created}");
        // As upstream, a Job backs off without an event.
        if kind != "Job" {
            world.assert_event("Back-off replacing pods");
        }
        world.tasks.shutdown().await;
    }
}
