//! The open connections to backends, and the endpoints to which a connect recently failed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::http1::Http1Connection;
use super::http2::Http2Connection;
use super::silence::SilentEndpoints;
use super::{AddressGuard, Attempt, Target, has_endpoint};
use crate::ingress::table::{Backend, NamespaceId};
use crate::stdx::tasks::Tasks;

/// Each thread keeps HTTP/1 connections in one shard, and looks into the others only if that has none.
const SHARDS: usize = 16;
const IDLE_PER_SHARD_MAX: usize = 2048;
/// More concurrent requests open another connection. Servers should allow at least this many (RFC 9113).
const HTTP2_STREAMS_MAX: usize = 100;
/// How often a pool that is not empty closes expired connections.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// A connection is closed after it was unused for this many intervals.
const IDLE_INTERVALS_MAX: u64 = 60;
/// How long other endpoints are preferred after a timeout, unless a probe tells when the endpoint is back.
pub(super) const AVOID_AFTER_TIMEOUT: Duration = Duration::from_secs(30);

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);
thread_local! {
    static OWN_SHARD: usize = NEXT_SHARD.fetch_add(1, Ordering::Relaxed) % SHARDS;
}

#[derive(Default)]
pub(in crate::ingress::proxy) struct Pool {
    http1: [Shard; SHARDS],
    /// Each request holds a reference to its connection.
    http2: Mutex<BTreeMap<Target, Vec<Pooled<Arc<Http2Connection>>>>>,
    /// Until when each endpoint is avoided. A namespace that a policy stops must not make others avoid it.
    failed: Mutex<BTreeMap<(SocketAddr, Option<NamespaceId>), Instant>>,
    /// Whether `failed` has entries, so that requests normally need not lock it.
    has_failed: AtomicBool,
    silent: Arc<SilentEndpoints>,
    /// The number of expiry runs. It serves as a clock that costs nothing to read.
    interval: AtomicU64,
    is_expiry_running: AtomicBool,
    /// They end by themselves when the pool is empty, and never delay the exit of the process.
    pub(super) tasks: Tasks,
    /// `None` in a proxy that is not part of a node.
    pub(super) guard: Option<Arc<AddressGuard>>,
}

/// Aligned, so that two shards share no cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard(Mutex<IdleConnections>);

#[derive(Default)]
struct IdleConnections {
    /// The most recently used is last.
    by_target: BTreeMap<Target, Vec<Pooled<Box<Http1Connection>>>>,
    count: usize,
}

struct Pooled<T> {
    connection: T,
    last_used: u64,
}

impl Shard {
    fn pop(&self, target: &Target) -> Option<Box<Http1Connection>> {
        let mut idle = self.0.lock();
        let connection = idle.by_target.get_mut(target)?.pop()?.connection;
        idle.count -= 1;
        Some(connection)
    }
}

impl Pool {
    pub(in crate::ingress::proxy) fn new(guard: Option<Arc<AddressGuard>>) -> Arc<Self> {
        Arc::new(Self { guard, ..Self::default() })
    }

    /// Takes an idle connection that the backend has not closed.
    pub(super) fn take_http1(
        &self,
        target: &Target,
        is_idempotent: bool,
    ) -> Option<Box<Http1Connection>> {
        let (before, rest) = self.http1.split_at(OWN_SHARD.with(|index| *index));
        for shard in rest.iter().chain(before) {
            while let Some(connection) = shard.pop(target) {
                // A request that cannot be repeated is worth a system call.
                if connection.seems_open() && (is_idempotent || connection.is_open()) {
                    return Some(connection);
                }
            }
        }
        None
    }

    pub(super) fn put_http1(self: &Arc<Self>, connection: Box<Http1Connection>) {
        let pooled = Pooled { connection, last_used: self.interval.load(Ordering::Relaxed) };
        let mut idle = self.http1[OWN_SHARD.with(|index| *index)].0.lock();
        if idle.count < IDLE_PER_SHARD_MAX {
            idle.count += 1;
            idle.by_target.entry(pooled.connection.target.clone()).or_default().push(pooled);
        }
        drop(idle);
        self.start_expiry();
    }

    /// Returns a connection with room for another stream. Its first user opens it.
    pub(super) fn share_http2(self: &Arc<Self>, attempt: &Attempt<'_>) -> Arc<Http2Connection> {
        let last_used = self.interval.load(Ordering::Relaxed);
        let mut by_target = self.http2.lock();
        let shared = by_target.entry(attempt.target.clone()).or_default();
        shared.retain(|pooled| !pooled.connection.is_closed());

        let has_room =
            |connection: &Arc<Http2Connection>| Arc::strong_count(connection) <= HTTP2_STREAMS_MAX;
        if let Some(pooled) = shared.iter_mut().find(|pooled| has_room(&pooled.connection)) {
            pooled.last_used = last_used;
            return pooled.connection.clone();
        }

        let connection = Arc::new(Http2Connection::new(attempt.backend.map(Arc::downgrade)));
        shared.push(Pooled { connection: connection.clone(), last_used });
        drop(by_target);
        self.start_expiry();
        connection
    }

    /// Gives a connection no further requests. Its running ones continue.
    pub(super) fn remove_http2(&self, target: &Target, connection: &Arc<Http2Connection>) {
        if let Some(shared) = self.http2.lock().get_mut(target) {
            shared.retain(|pooled| !Arc::ptr_eq(&pooled.connection, connection));
        }
    }

    pub(super) fn close_idle(&self, target: &Target) {
        for shard in &self.http1 {
            while shard.pop(target).is_some() {}
        }
    }

    pub(super) fn mark_failed(self: &Arc<Self>, target: &Target, duration: Duration) {
        let mut failed = self.failed.lock();
        failed.insert((target.address, target.chosen_by), Instant::now() + duration);
        self.has_failed.store(true, Ordering::Relaxed);
        drop(failed);
        self.start_expiry();
    }

    /// Avoids an endpoint that answers no packet, and closes its idle connections.
    pub(super) fn mark_silent(self: &Arc<Self>, target: &Target, backend: Option<&Arc<Backend>>) {
        self.close_idle(target);

        // An address that a tenant chose may be closed to that tenant alone, and probes bypass the guard.
        let is_probed = target.chosen_by.is_none()
            && backend.is_some_and(|backend| self.silent.add(target.address, backend, &self.tasks));
        if !is_probed {
            self.mark_failed(target, AVOID_AFTER_TIMEOUT);
        }
    }

    pub(super) fn is_silent(&self, address: SocketAddr) -> bool {
        self.silent.contains(address)
    }

    pub(super) fn has_failed_recently(
        &self,
        address: SocketAddr,
        chosen_by: Option<NamespaceId>,
    ) -> bool {
        let has_failed = self.has_failed.load(Ordering::Relaxed)
            && self.failed.lock().contains_key(&(address, chosen_by));
        has_failed || self.is_silent(address)
    }

    /// Call it after adding an entry.
    fn start_expiry(self: &Arc<Self>) {
        if self.is_expiry_running.load(Ordering::SeqCst)
            || self.is_expiry_running.swap(true, Ordering::SeqCst)
        {
            return;
        }

        let pool = self.clone();
        self.tasks.spawn_once("ingress connection expiry", async move {
            loop {
                tokio::time::sleep(EXPIRY_INTERVAL).await;
                // Cleared first, so that an entry added behind this run starts another task.
                pool.is_expiry_running.store(false, Ordering::SeqCst);
                if !pool.remove_expired() || pool.is_expiry_running.swap(true, Ordering::SeqCst) {
                    return;
                }
            }
        });
    }

    /// Returns whether entries remain. Also closes the idle connections of removed endpoints, because some
    /// servers wait for those before they exit.
    fn remove_expired(&self) -> bool {
        let interval = self.interval.fetch_add(1, Ordering::Relaxed);
        let is_wanted = |target: &Target, backend: &Option<Weak<Backend>>, last_used: u64| {
            let is_listed = |backend: Arc<Backend>| has_endpoint(&backend, target.address);
            interval < last_used + IDLE_INTERVALS_MAX
                && backend.as_ref().is_none_or(|backend| backend.upgrade().is_some_and(is_listed))
        };

        let mut has_entries = false;
        for shard in &self.http1 {
            let mut idle = shard.0.lock();
            idle.by_target.retain(|target, connections| {
                connections.retain(|Pooled { connection, last_used }| {
                    connection.seems_open() && is_wanted(target, &connection.backend, *last_used)
                });
                !connections.is_empty()
            });
            idle.count = idle.by_target.values().map(Vec::len).sum();
            has_entries |= idle.count > 0;
        }

        let mut by_target = self.http2.lock();
        by_target.retain(|target, shared| {
            shared.retain(|Pooled { connection, last_used }| {
                !connection.is_closed() && is_wanted(target, &connection.backend, *last_used)
            });
            !shared.is_empty()
        });

        let mut failed = self.failed.lock();
        let now = Instant::now();
        failed.retain(|_, until| *until > now);
        self.has_failed.store(!failed.is_empty(), Ordering::Relaxed);

        has_entries || !by_target.is_empty() || !failed.is_empty()
    }
}
