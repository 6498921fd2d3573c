//! Names the `pre_stop` hooks that fail while a command stops services.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{Event, Pod};

use super::SERVICE_LABEL;
use super::objects::{Stack, empty_if_unreadable};
use crate::client::{Client, ListOptions, Target};
use crate::model::stack::operation::stop_hook_time;
use crate::object::lifecycle::FAILED_PRE_STOP;
use crate::reconcile::Object;

/// What a stack had before the command.
pub(super) struct StopHooks {
    /// The services of the pods that have hooks, by the pods' UIDs.
    services: BTreeMap<String, String>,
    /// The resource versions of the events about earlier failures. No clock is trusted to tell those apart.
    earlier: BTreeSet<u64>,
}

async fn failures(stack: &Stack<'_>) -> Result<Vec<Event>> {
    let options = ListOptions {
        field_selector: format!("reason={FAILED_PRE_STOP}"),
        ..ListOptions::default()
    };
    let listed =
        stack.session.http.list(&Target::all(&Event::gvr(), stack.namespace), &options).await?;
    Ok(listed.items.iter().map(|json| Event::from_json(json)).collect::<serde_json::Result<_>>()?)
}

impl StopHooks {
    pub(super) async fn watch(stack: &Stack<'_>, pods: &[Pod]) -> Self {
        let mut services = BTreeMap::new();
        for pod in pods.iter().filter(|pod| !stop_hook_time(pod).is_zero()) {
            services
                .insert(pod.uid().to_owned(), pod.label(SERVICE_LABEL).unwrap_or("").to_owned());
        }

        let mut hooks = Self { services, earlier: BTreeSet::new() };
        if hooks.exist() {
            hooks
                .earlier
                .extend(empty_if_unreadable(failures(stack).await).iter().map(Object::revision));
        }
        hooks
    }

    pub(super) fn exist(&self) -> bool {
        !self.services.is_empty()
    }

    /// Fails if a hook has failed since [`Self::watch`], or if that is unknown.
    pub(super) async fn check(&self, stack: &Stack<'_>) -> Result<()> {
        if !self.exist() {
            return Ok(());
        }

        let events = failures(stack).await;
        let events =
            events.context("cannot read the events that tell whether a pre_stop hook failed")?;

        let mut lines = BTreeSet::new();
        for event in events {
            let service = event.involved_object.uid.as_ref().and_then(|uid| self.services.get(uid));
            if let Some(service) =
                service.filter(|_service| !self.earlier.contains(&event.revision()))
            {
                lines.insert(format!("\n  {service}: {}", event.message.unwrap_or_default()));
            }
        }

        ensure!(
            lines.is_empty(),
            "the containers were stopped although a pre_stop hook failed:{}",
            String::from_iter(lines)
        );
        Ok(())
    }
}
