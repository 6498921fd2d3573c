//! Creates a RuntimeClass for each runtime that a node's Docker has, such as `nvidia`.
//!
//! A class that exists is never changed or deleted: it may be an operator's, and pods may still name it.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::node::v1::RuntimeClass;

use crate::client::{Target, WriteOptions};
use crate::object::names::validate_dns_label;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Object, ObjectKey};

/// Every Docker has this runtime, and pods get it without a class.
const STANDARD_RUNTIME: &str = "runc";
/// Limits the objects that one node can have created.
const RUNTIMES_PER_NODE_MAX: usize = 16;

pub(super) struct RuntimeClassController {
    nodes: Informer<Node>,
}

impl RuntimeClassController {
    pub(super) fn new(informers: &Informers) -> Self {
        Self { nodes: informers.of() }
    }
}

/// Returns the runtimes of a node that get a class. A handler must be a DNS label, which rules out the
/// names of containerd's shims.
fn runtimes(node: &Node) -> BTreeSet<&str> {
    let handlers = node.status.iter().flat_map(|status| status.runtime_handlers.iter().flatten());
    handlers
        .filter_map(|handler| handler.name.as_deref())
        .filter(|name| *name != STANDARD_RUNTIME && !name.contains('.'))
        .filter(|name| validate_dns_label(name).is_empty())
        .take(RUNTIMES_PER_NODE_MAX)
        .collect()
}

#[async_trait]
impl Controller for RuntimeClassController {
    fn name(&self) -> &'static str {
        "runtime-classes"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.nodes.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let nodes = self.nodes.list("");
        let names: BTreeSet<&str> = nodes.iter().flat_map(|node| runtimes(node)).collect();
        names.into_iter().map(|name| ObjectKey::new("", name)).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.nodes.subscribe(move |event| {
            let Some(node) = &event.new else { return };
            let known = event.old.as_ref().map(|old| runtimes(old)).unwrap_or_default();
            for name in runtimes(node).difference(&known) {
                queue.add(ObjectKey::new("", *name));
            }
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        // Most clusters have no such runtime, so the classes are read here and not cached.
        let gvr = RuntimeClass::gvr();
        match pass.client().get(&Target::object(&gvr, "", &key.name)).await {
            Ok(_) => return Ok(Action::Await),
            Err(status) if status.is_not_found() => {}
            Err(status) => return Err(status),
        }

        let mut class = RuntimeClass { handler: key.name.to_string(), ..RuntimeClass::default() };
        class.metadata.name = Some(key.name.to_string());

        let all = Target::all(&gvr, "");
        pass.client().create(&all, class.to_value(), &WriteOptions::default()).await?;
        Ok(Action::Await)
    }
}
