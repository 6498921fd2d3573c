//! The current route table of a node, and the changes to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::backend::TlsPolicies;
use super::backlog::TableChange;
use super::budget::Ledger;
use super::names::{Listener, Source};
use super::references::References;
use super::route::{Route, RouteSet};
use super::{InsertedSet, RouteTable};

/// The maximum number of objects that [`Router::listener_sources`] returns.
const LISTENER_SOURCES_MAX: usize = 10;

/// Connects the controllers, which write routes, with the proxy, which reads them without a lock.
#[derive(Default)]
pub(crate) struct Router {
    table: ArcSwap<RouteTable>,
    references: References,
    ledger: Ledger,
    tls_policies: TlsPolicies,
    /// Notified after each update.
    updates: watch::Sender<()>,
    listeners: watch::Sender<Vec<Listener>>,
    is_loaded: watch::Sender<bool>,
    state: Mutex<WriterState>,
    warnings: Mutex<BTreeMap<Source, Warnings>>,
}

/// The warnings of one object that only nodes can find.
#[derive(Clone)]
pub(crate) struct Warnings {
    pub(crate) uid: String,
    pub(crate) messages: Vec<String>,
}

#[derive(Default)]
struct WriterState {
    route_sets: BTreeMap<Source, InsertedSet>,
    /// The listeners of the set that was inserted last. Most sets have the same, and share them.
    last_listeners: Arc<[Listener]>,
    are_listeners_paused: bool,
}

impl WriterState {
    fn record_insertion(&mut self, source: Source, set: RouteSet) {
        if *self.last_listeners != *set.listeners {
            self.last_listeners = set.listeners.into();
        }

        let inserted = InsertedSet {
            listeners: self.last_listeners.clone(),
            certificate_hosts: set.certificates.iter().map(|offer| offer.host.clone()).collect(),
            routes: set.routes.into(),
        };
        self.route_sets.insert(source, inserted);
    }
}

impl Router {
    pub(crate) fn references(&self) -> &References {
        &self.references
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub(crate) fn tls_policies(&self) -> &TlsPolicies {
        &self.tls_policies
    }

    /// Returns a receiver that is notified after each update of the table.
    pub(crate) fn updates(&self) -> watch::Receiver<()> {
        self.updates.subscribe()
    }

    /// Returns the current table. Do not hold it across an await.
    pub(crate) fn table(&self) -> Guard<Arc<RouteTable>> {
        self.table.load()
    }

    /// Returns the ports to bind: sorted, one listener per port, without addresses.
    pub(crate) fn listeners(&self) -> watch::Receiver<Vec<Listener>> {
        self.listeners.subscribe()
    }

    /// Replaces or, for `None`, removes the routes of some objects. Requests see all changes or none.
    pub(crate) fn update(&self, changes: Vec<TableChange>) {
        let mut state = self.state.lock();
        let mut table = RouteTable::clone(&self.table());

        let mut changed_hosts = BTreeSet::new();
        for (source, routes) in changes {
            if let Some(old) = state.route_sets.remove(&source) {
                changed_hosts.extend(old.routes.iter().map(|route| route.host.clone()));
                table.remove(&source, &old);
            }
            if let Some(routes) = routes {
                // An equal source of a route replaces this one, so that the names are stored once.
                let shared = routes.routes.first().map(|route| &route.source);
                let source = shared.filter(|it| **it == source).cloned().unwrap_or(source);
                changed_hosts.extend(routes.routes.iter().map(|route| route.host.clone()));
                table.insert(&source, &routes);
                state.record_insertion(source, routes);
            }
        }

        for host in &changed_hosts {
            table.apply_invitations(host);
        }

        self.table.store(Arc::new(table));
        self.references.remove_unused();
        self.publish_listeners(&state);
        self.updates.send_replace(());
    }

    /// Replaces the warnings of an object. They are reported after the next update.
    pub(crate) fn set_warnings(&self, source: &Source, warnings: Option<Warnings>) {
        let mut all = self.warnings.lock();
        // The reporter can look up the UID of an Ingress, but not that of an IngressRoute.
        match warnings.filter(|it| !it.messages.is_empty() || source.kind != "Ingress") {
            Some(warnings) => all.insert(source.clone(), warnings),
            None => all.remove(source),
        };
    }

    pub(crate) fn uid_of(&self, source: &Source) -> Option<String> {
        self.warnings.lock().get(source).map(|warnings| warnings.uid.clone())
    }

    pub(crate) fn clear_warnings(&self) {
        self.warnings.lock().clear();
    }

    pub(crate) fn warnings(&self) -> BTreeMap<Source, Warnings> {
        self.warnings.lock().clone()
    }

    /// Pauses or resumes changes to [`Self::listeners`], so that no port opens on an incomplete table.
    pub(crate) fn set_listeners_paused(&self, is_paused: bool) {
        let mut state = self.state.lock();
        state.are_listeners_paused = is_paused;
        self.publish_listeners(&state);
    }

    /// Records that the table has all the routes that this node serves.
    pub(crate) fn set_loaded(&self) {
        self.is_loaded.send_replace(true);
    }

    /// Whether the table has all routes and Secrets, so that what it lacks does not exist.
    pub(crate) fn is_complete(&self) -> bool {
        let is_loaded = *self.is_loaded.borrow();
        is_loaded && !self.state.lock().are_listeners_paused
    }

    /// Waits for [`Self::set_loaded`].
    pub(crate) async fn loaded(&self) {
        // Waiting cannot fail: `self` holds the sender.
        let _ = self.is_loaded.subscribe().wait_for(|is_loaded| *is_loaded).await;
    }

    fn publish_listeners(&self, state: &WriterState) {
        let listeners = self.table().listeners_to_bind();
        if !state.are_listeners_paused && *self.listeners.borrow() != listeners {
            self.listeners.send_replace(listeners);
        }
    }

    /// Returns the objects that have routes in the table.
    pub(crate) fn sources(&self) -> Vec<Source> {
        self.state.lock().route_sets.keys().cloned().collect()
    }

    pub(crate) fn routes_of(&self, source: &Source) -> Vec<Arc<Route>> {
        self.state.lock().route_sets.get(source).map(|set| set.routes.to_vec()).unwrap_or_default()
    }

    /// Returns the first few objects that need a port.
    pub(crate) fn listener_sources(&self, port: u16) -> Vec<Source> {
        let state = self.state.lock();
        let needs_port = |set: &InsertedSet| set.listeners.iter().any(|it| it.port == port);
        let sources = state.route_sets.iter().filter(|(_, routes)| needs_port(routes));
        sources.map(|(source, _)| source.clone()).take(LISTENER_SOURCES_MAX).collect()
    }
}
