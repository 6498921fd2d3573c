//! Follows the Clusters: connects to them, watches the kinds that are placed there, and lets them go.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::copies::Effects;
use super::delivery::Link;
use super::key::Resource;
use super::record::{self, Kinds};
use super::{Control, DISCOVERY_RETRY, Propagation, Requeue};
use crate::federation::members::Member;
use crate::object::status::Result;
use crate::reconcile::{Object, ObjectKey};

/// Whether a Cluster is being removed without its copies, which are then no longer ours to change.
pub(super) fn is_abandoned(member: &Member) -> bool {
    member.cluster.is_deleting() && !member.cluster.spec.delete_workloads
}

fn is_same(old: &Member, new: &Member) -> bool {
    let connection = |member: &Member| member.connection.as_ref().map(Arc::as_ptr);
    let before = &old.cluster.metadata;
    let after = &new.cluster.metadata;

    old.health == new.health
        && connection(old) == connection(new)
        && old.cluster.spec == new.cluster.spec
        && (&before.uid, &before.labels) == (&after.uid, &after.labels)
        && before.deletion_timestamp == after.deletion_timestamp
}

impl Propagation {
    /// Plans the objects again whose policies select a cluster that has changed.
    pub(super) async fn follow_members(&self) -> anyhow::Result<()> {
        let mut changes = self.context.members.changes();
        let mut known: BTreeMap<String, Arc<Member>> = BTreeMap::new();
        loop {
            let mut changed = Vec::new();
            let mut before = std::mem::take(&mut known);
            for member in self.context.members.list() {
                match before.remove(member.name()) {
                    Some(old) if is_same(&old, &member) => {}
                    old => changed.extend(old.into_iter().chain([member.clone()])),
                }
                known.insert(member.name().to_owned(), member);
            }
            changed.extend(before.into_values());

            self.on_members_changed(&changed);
            changes.changed().await?;
        }
    }

    fn on_members_changed(&self, changed: &[Arc<Member>]) {
        let mut policies = self.context.policies.list("");
        policies
            .retain(|it| changed.iter().any(|member| member.matches(&it.spec.cluster_selector)));
        let mut affected: Vec<ObjectKey> = policies.iter().map(|it| it.key()).collect();
        affected.sort();

        let state = self.state.lock();
        self.enqueue(state.reports.selected_by(&|policy| affected.binary_search(policy).is_ok()));
        for member in changed {
            self.control.add(Control::Cluster(member.name().to_owned()));
            if let Some(member) = state.members.get(member.name()) {
                self.enqueue(member.keys().cloned().collect());
            }
        }
    }

    pub(super) fn follow_up(&self, cluster: &str, effects: Effects) {
        self.enqueue(effects.objects);
        if effects.are_kinds_changed {
            self.control.add(Control::Cluster(cluster.to_owned()));
        }
    }

    pub(super) async fn sync_cluster(self: &Arc<Self>, name: String) -> Result<Requeue> {
        let member = self.context.members.get(&name);
        let Some(member) = member.clone().filter(|it| !is_abandoned(it) && !it.is_hub()) else {
            self.state.lock().members.remove(&name);
            if let Some(member) = member.filter(|it| it.cluster.is_deleting()) {
                record::write(&self.context.client, &member.cluster.target(), &Kinds::new())
                    .await?;
            }
            return Ok(None);
        };

        let cluster = &member.cluster;
        let written = self.state.lock().members.get(&name).and_then(|it| it.record.clone());
        let written = written.filter(|it| it.0 == cluster.uid()).map(|it| it.1);
        let recorded = written.unwrap_or_else(|| record::read(&cluster.metadata));

        let (resources, mut kinds) = self.kinds_in(&member, &recorded);
        let requeue = (!kinds.is_empty()).then_some(DISCOVERY_RETRY);
        kinds.extend(resources.iter().map(|it| it.gvk()));
        if kinds != recorded || !record::is_written(&cluster.metadata, &kinds) {
            record::write(&self.context.client, &cluster.target(), &kinds).await?;
        }

        let mut state = self.state.lock();
        let own = state.members.entry(name.clone()).or_default();
        own.record = Some((cluster.uid().to_owned(), kinds));
        let Some(connection) = member.connection.as_ref().filter(|_| !resources.is_empty()) else {
            own.link = None;
            return Ok(requeue);
        };

        let link = own.link.get_or_insert_with(|| Link::start(self, &name, connection.clone()));
        for resource in resources {
            let Some(copies) = own.kinds.get_mut(&resource.kind) else { continue };
            if copies.watch.as_ref().is_none_or(|watch| watch.0 != resource) {
                copies.stop();
                copies.watch = Some((resource.clone(), link.watch(self, &name, &resource)));
            }
        }
        Ok(requeue)
    }

    /// Returns the kinds that may have copies in a member, and the recorded ones that the hub does not serve.
    fn kinds_in(
        self: &Arc<Self>,
        member: &Member,
        recorded: &Kinds,
    ) -> (Vec<Arc<Resource>>, Kinds) {
        let mut served = Vec::new();
        let mut unserved = Kinds::new();
        for kind in recorded {
            match self.watch_kind(kind) {
                Some(resource) => served.push(resource),
                None if member.cluster.is_deleting() => {}
                None => unserved.extend([kind.clone()]),
            }
        }

        let mut state = self.state.lock();
        let state = &mut *state;
        let own = state.members.entry(member.name().to_owned()).or_default();
        let connection = member.connection.as_ref().map(Arc::as_ptr);
        if own.link.as_ref().is_some_and(|it| Some(Arc::as_ptr(&it.connection)) != connection) {
            own.disconnect();
        }

        for resource in served {
            own.kinds.entry(resource.kind.clone()).or_default();
        }
        own.kinds.retain(|_, copies| !copies.is_synced || !copies.slots.is_empty());
        let sources = own.kinds.keys().filter_map(|kind| state.sources.get(kind));
        (sources.map(|source| source.resource.clone()).collect(), unserved)
    }
}
