//! Reports a port that this node cannot bind, as events on the Node and on the objects that need the port.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::Ingress;
use tokio::sync::watch;

use super::NodeContext;
use super::translate::INGRESS_KIND;
use crate::ingress::proxy::Binding;
use crate::ingress::table::{Router, Source};
use crate::ingress::traefik::{self, IngressRoute};
use crate::reconcile::change::reference_to;
use crate::reconcile::{EventType, Recorder};
use crate::stdx::tasks::Tasks;

/// The interval at which a lasting failure is reported again, because events expire.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10 * 60);
const REASON: &str = "PortUnavailable";

pub(super) async fn report_bind_errors(
    mut bindings: watch::Receiver<Vec<Binding>>,
    router: Arc<Router>,
    context: NodeContext,
    tasks: Tasks,
) -> anyhow::Result<()> {
    let node = &context.node_name;
    let mut recorder = None;
    loop {
        let current = bindings.borrow_and_update().clone();
        for binding in &current {
            let Err(error) = &binding.result else { continue };
            tracing::warn!(%error, "failed to bind an ingress port");

            let recorder = recorder.get_or_insert_with(|| {
                let client = context.informers.client();
                let clock = context.clock.clone();
                Recorder::new(client, clock, &tasks, "ingress", node)
            });
            let sources = router.listener_sources(binding.listener.port);
            let objects = sources.iter().map(|source| source_reference(source, &context));
            for object in objects.chain([node_reference(node)]) {
                recorder.event(
                    &object,
                    EventType::Warning,
                    REASON,
                    format!("node {node}: {error}"),
                );
            }
        }

        let has_errors = current.iter().any(|binding| binding.result.is_err());
        tokio::select! {
            changed = bindings.changed() => changed?,
            () = tokio::time::sleep(REPEAT_INTERVAL), if has_errors => {}
        }
    }
}

pub(super) fn source_reference(source: &Source, context: &NodeContext) -> ObjectReference {
    let is_ingress = source.kind == INGRESS_KIND;
    let ingresses = context.informers.of::<Ingress>();
    if is_ingress && let Some(ingress) = ingresses.get(&source.namespace, &source.name) {
        return reference_to(&*ingress);
    }

    let api_version = match source.kind {
        INGRESS_KIND => Ingress::API_VERSION,
        traefik::ROUTE_KIND => IngressRoute::API_VERSION,
        _ => "gateway.networking.k8s.io/v1",
    };
    ObjectReference {
        api_version: Some(api_version.to_owned()),
        kind: Some(source.kind.to_owned()),
        namespace: Some(source.namespace.to_string()),
        name: Some(source.name.to_string()),
        ..ObjectReference::default()
    }
}

/// As in the kubelet's events, the name also serves as the UID.
fn node_reference(node: &str) -> ObjectReference {
    let name = Some(node.to_owned());
    let uid = Some(node.to_owned());
    ObjectReference { kind: Some("Node".to_owned()), name, uid, ..ObjectReference::default() }
}
