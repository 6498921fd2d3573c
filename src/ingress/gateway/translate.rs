//! Translates an attached route to the routes of the table: one for each of its hosts and matches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tokio::runtime::{Handle, RuntimeFlavor};

use super::attachment::{Attachment, served_hostnames};
use super::cost::ITEM_BYTES;
use super::resources::RouteObject;
use super::rules::{TranslatedMatch, TranslatedRules};
use crate::ingress::table::budget::ENTRY_BYTES;
use crate::ingress::table::{
    Conditions, HostMatch, Listener, Route, RouteSet, Source, creation_seconds,
};
use crate::stdx::budget::{Charge, Exceeded};

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ServedHost<'a> {
    name: &'a str,
    /// The hosts that belong to more specific listeners.
    excluded: Vec<&'a str>,
}

/// The hosts for which a route is served, each with its listeners.
pub(super) struct ServedHosts<'a>(BTreeMap<ServedHost<'a>, BTreeSet<Listener>>);

impl<'a> ServedHosts<'a> {
    pub(super) fn new(
        attachments: &[Attachment<'a>],
        object: &'a RouteObject,
        node_ip: Option<IpAddr>,
        charge: &mut Charge,
    ) -> Result<Self, Exceeded> {
        let mut hosts: BTreeMap<ServedHost<'a>, BTreeSet<Listener>> = BTreeMap::new();
        for attachment in attachments {
            let gateway = attachment.gateway;
            for &resolved in attachment.listeners.iter().flatten() {
                let listeners = gateway.table_listeners(resolved, node_ip);
                if listeners.is_empty() {
                    continue;
                }

                for (name, excluded) in served_hostnames(gateway, resolved, object) {
                    charge.add(ENTRY_BYTES + (listeners.len() + excluded.len()) * ITEM_BYTES)?;
                    let host = ServedHost { name, excluded };
                    hosts.entry(host).or_default().extend(&listeners);
                }
            }
        }

        Ok(Self(hosts))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Charges what [`Self::routes`] builds.
    pub(super) fn charge_routes(
        &self,
        rules: &TranslatedRules,
        charge: &mut Charge,
    ) -> Result<(), Exceeded> {
        for (host, listeners) in &self.0 {
            let lists = (listeners.len() + host.excluded.len()) * size_of::<HostMatch>();
            charge.add_each(rules.matches.len(), ENTRY_BYTES + lists)?;
            charge.add(rules.matches.iter().map(|matched| matched.copy_cost).sum())?;
        }
        Ok(())
    }

    pub(super) fn routes(
        &self,
        source: &Source,
        object: &RouteObject,
        rules: &TranslatedRules,
    ) -> RouteSet {
        let created = creation_seconds(&object.metadata);
        let mut set = RouteSet::default();
        for (served, listeners) in &self.0 {
            let host = HostMatch::gateway(served.name);
            let excluded: Vec<_> =
                served.excluded.iter().map(|it| HostMatch::gateway(it)).collect();
            let listeners: Vec<Listener> = listeners.iter().copied().collect();

            for (index, matched) in (0..).zip(&rules.matches) {
                let TranslatedMatch { path, conditions, filters, action, .. } = matched;
                let mut route = Route::new(
                    source.clone(),
                    created,
                    index,
                    listeners.clone(),
                    host.clone(),
                    path.clone(),
                    action.clone(),
                );
                route.filters = filters.clone();
                route.conditions =
                    Arc::new(Conditions { excluded_hosts: excluded.clone(), ..conditions.clone() });
                set.routes.push(Arc::new(route));
            }
        }

        set
    }
}

/// Runs a translation, which may compile expressions, without holding up the other tasks of this thread.
pub(super) fn off_the_workers<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}
