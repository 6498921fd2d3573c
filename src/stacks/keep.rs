//! Tells the nodes which images their garbage collection must leave alone.

use std::collections::BTreeSet;
use std::time::Duration;

use super::nodes;
use crate::interfaces::fan_out::FanOut;
use crate::model::stack::kind::Stack;
use crate::model::stack::node_calls::Question;
use crate::reconcile::Informer;
use crate::reconcile::informer::CacheSync;
use crate::stdx::tasks::{RESTART, Tasks};

/// How often nodes that are new, or that have not answered, are told.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The status of a Stack changes often during a deployment.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) fn start(fan_out: FanOut, stacks: Informer<Stack>, tasks: &Tasks) {
    tasks
        .spawn_loop("kept images of stacks", RESTART, move || run(fan_out.clone(), stacks.clone()));
}

async fn run(fan_out: FanOut, stacks: Informer<Stack>) -> anyhow::Result<()> {
    stacks.synced().await;
    let mut changes = stacks.changes();
    // The cache is also empty while the definition is being installed, so an empty list is only ever sent to
    // replace another one.
    let mut sent: Option<BTreeSet<String>> = None;
    let mut informed = BTreeSet::new();

    loop {
        let all = stacks.list("");
        let kept = all
            .iter()
            .flat_map(|stack| &stack.status.kept_images)
            .filter(|image| image.starts_with("sha256:"));
        let kept = BTreeSet::from_iter(kept.cloned());
        if sent.as_ref().map_or(!kept.is_empty(), |sent| *sent != kept) {
            sent = Some(kept);
            informed.clear();
        }

        if let Some(kept) = &sent {
            let mut others = fan_out.nodes();
            others.retain(|node| !informed.contains(node));
            informed.extend(
                nodes::ask(&fan_out, &others, &Question::Keep(kept.clone())).await.into_keys(),
            );
        }

        tokio::time::sleep(PAUSE).await;
        if let Ok(changed) = tokio::time::timeout(RETRY_INTERVAL, changes.changed()).await {
            changed?;
        }
    }
}
