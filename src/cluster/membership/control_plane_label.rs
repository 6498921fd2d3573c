//! Puts the control-plane role label on a master's own Node.
//!
//! The master does it, because NodeRestriction forbids a kubelet to give itself a role.

use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use tokio::sync::watch;

use crate::client::{PatchKind, SharedClient, Target, WriteOptions};
use crate::object::well_known::label;
use crate::reconcile::{Informer, Object};
use crate::stdx::tasks::{RESTART, Tasks};

/// The control-plane role label. Its value is empty, as with kubeadm.
const LABEL: &str = label::CONTROL_PLANE;

/// Adds the control-plane role label whenever the Node `name` lacks it. A value set by an administrator
/// is preserved.
pub fn spawn(name: String, nodes: Informer<Node>, client: SharedClient, tasks: &Tasks) {
    tasks.spawn_loop("control-plane label", RESTART, move || {
        run(name.clone(), nodes.clone(), client.clone())
    });
}

async fn run(name: String, nodes: Informer<Node>, client: SharedClient) -> anyhow::Result<()> {
    let target = Target::object(&Node::gvr(), "", &name);
    let (notify, mut changes) = watch::channel(());
    let own = name.clone();
    let _subscription = nodes.subscribe(move |event| {
        if event.new.is_some_and(|node| node.name() == own) {
            notify.send_replace(());
        }
    });

    loop {
        if nodes.get("", &name).is_some_and(|node| node.label(LABEL).is_none()) {
            let patch = json!({"metadata": {"labels": {LABEL: ""}}});
            client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;
        }
        changes.changed().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::reconcile::Informers;
    use crate::stdx::clock::SystemClock;

    #[tokio::test(start_paused = true)]
    async fn an_existing_node_is_labelled_once_and_no_other() {
        let (server, tasks) = (FakeServer::new(SystemClock::shared()), Tasks::new());
        for name in ["agent", "master"] {
            server.put(&Node::gvr(), json!({"metadata": {"name": name}}));
        }
        let before = server.revision();
        let nodes: Informer<Node> = Informers::new(server.client(), &tasks).of();
        spawn("master".to_owned(), nodes.clone(), server.client(), &tasks);
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        assert_eq!(nodes.get("", "master").unwrap().label(LABEL), Some(""));
        assert_eq!(server.revision(), before + 1);
        tasks.shutdown().await;
    }
}
