//! Fills the device cache once a pod may need it, and requeues the pods that wait for devices.

use std::sync::Arc;

use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};

use super::devices::NAME;
use super::devices::claims::{allocation_of, consumers_of};
use super::event_handlers::EventHandlers;
use super::framework::EventKind;
use super::queue::POD_BACKOFF;
use super::run::Scheduler;
use crate::client::pages::Pages;
use crate::client::{ListOptions, Target};
use crate::model::device_claims::DeviceTaintRule;
use crate::object::raw_json::member;
use crate::object::status::Result;
use crate::reconcile::Object;
use crate::reconcile::errors::log_failure;
use crate::reconcile::informer::{CacheSync, InformerEvent};
use crate::stdx::tasks::retry::Retry;

const PAGE_CLAIMS: u64 = 500;

impl Scheduler {
    /// Keeps the device cache current until the future is dropped.
    pub(super) async fn follow_devices(self: Arc<Self>) {
        self.devices_needed.notified().await;

        let mut handlers = EventHandlers::default();
        self.register_handler::<DeviceClass>(&mut handlers, Self::class_changed);
        self.register_handler::<ResourceSlice>(&mut handlers, Self::slice_changed);
        self.register_handler::<ResourceClaim>(&mut handlers, Self::resource_claim_changed);
        self.register_handler::<DeviceTaintRule>(&mut handlers, Self::taint_rule_changed);
        handlers.wait_for_cache_sync().await;

        let mut retry = Retry::new(POD_BACKOFF);
        while let Err(status) = self.catch_up_with_claims().await {
            log_failure!(&status, false, error = %status, "failed to list ResourceClaims");
            retry.sleep().await;
        }

        self.state.lock().devices.is_ready = true;
        self.requeue_rejected_by(NAME);
        std::future::pending::<()>().await;
    }

    /// The informer may be older than this scheduler, and lack the former leader's last allocations.
    async fn catch_up_with_claims(&self) -> Result<()> {
        let informer = self.context.informers.of::<ResourceClaim>();
        let target = Target::all(&ResourceClaim::gvr(), "");
        let options = ListOptions { limit: PAGE_CLAIMS, ..ListOptions::default() };

        let mut pages = Pages::new(&*self.context.client, &target, options);
        while let Some(page) = pages.next_page().await? {
            // The informer would learn the list's own revision only from the next bookmark.
            let newest = page.items.iter().filter_map(|claim| revision_of(claim)).max();
            informer.reached(newest.unwrap_or(0)).await;
        }
        Ok(())
    }

    fn class_changed(&self, event: InformerEvent<'_, DeviceClass>) {
        let Some(class) = event.newest() else { return };
        let mut state = self.state.lock();
        state.devices.classes.set(class.name(), event.new.cloned());
        let resources = state.devices.classes.resources();
        state.cluster.table.set_device_resources(resources);
        drop(state);

        self.requeue_rejected_by(NAME);
        self.requeue_rejected_by("NodeResourcesFit");
    }

    fn slice_changed(&self, event: InformerEvent<'_, ResourceSlice>) {
        let mut state = self.state.lock();
        event.old.into_iter().for_each(|slice| state.devices.pools.remove(slice));
        event.new.into_iter().for_each(|slice| state.devices.pools.add(slice));
        drop(state);

        self.requeue_rejected_by(NAME);
    }

    fn taint_rule_changed(&self, event: InformerEvent<'_, DeviceTaintRule>) {
        let Some(rule) = event.newest() else { return };
        let mut state = self.state.lock();
        if event.new.is_some() {
            state.devices.taint_rules.insert(rule.name().to_owned(), rule.clone());
        } else {
            state.devices.taint_rules.remove(rule.name());
        }
        drop(state);

        if event.old.is_some_and(|old| event.new.is_none_or(|new| new.spec != old.spec)) {
            self.requeue_rejected_by(NAME);
        }
    }

    fn resource_claim_changed(&self, event: InformerEvent<'_, ResourceClaim>) {
        let Some(claim) = event.newest() else { return };
        let now = self.context.clock.monotonic();
        let mut state = self.state.lock();
        let frees_devices = match event.new {
            Some(claim) => state.devices.claims.set(claim),
            None => state.devices.claims.remove(&claim.key()),
        };
        if !state.devices.is_ready || !(frees_devices || may_help_its_pods(event)) {
            return;
        }

        let owner = claim.controller().filter(|owner| owner.kind == "Pod");
        if let Some(owner) = owner {
            state.queue.wake(&owner.uid, now);
        }

        // Most claims are generated for one pod, and need no search of the queue.
        if frees_devices || owner.is_none() || claim.metadata.generate_name.is_none() {
            state.queue.on_cluster_event(&[EventKind::Node], now, |pod, by| {
                let specs = pod.pod.spec.iter();
                let mut listed = specs.flat_map(|spec| spec.resource_claims.iter().flatten());
                let is_user = pod.pod.namespace() == claim.namespace()
                    && listed.any(|it| it.resource_claim_name == claim.metadata.name);
                by.contains(&NAME) && (frees_devices || is_user)
            });
        }
        self.wake.notify_one();
    }
}

fn may_help_its_pods(event: InformerEvent<'_, ResourceClaim>) -> bool {
    let Some((old, new)) = event.old.zip(event.new) else { return true };
    old.uid() != new.uid()
        || allocation_of(old).is_some() != allocation_of(new).is_some()
        || (old.status != new.status && consumers_of(new).len() <= consumers_of(old).len())
}

fn revision_of(object: &[u8]) -> Option<u64> {
    let version = member(member(object, "metadata")?, "resourceVersion")?;
    std::str::from_utf8(version).ok()?.trim().trim_matches('"').parse().ok()
}
