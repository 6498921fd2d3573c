//! The Raft transport between masters, over mutual TLS on the API port.
//!
//! Each master opens a connection to every other master and sends on it; it receives on the connections
//! that the others open. The member ID in the certificate identifies the peer, so addresses can be
//! reassigned. A master announces its current address in the handshake, and the receiver connects to that
//! address and stores it.
//!
//! Sending never blocks on a slow peer. Each queue is bounded and drops what does not fit; Raft
//! retransmits.

mod handshake;
mod inbound;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::RwLock;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::handshake::ClusterMismatch;
use crate::api::masters::records::{MemberRecord, MemberRecords};
use crate::certificates::Pki;
use crate::certificates::member::id_text;
use crate::cluster::membership::addresses::{self, AddressBook};
use crate::cluster::membership::outage::MasterOutageTracker;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::thread_safety::prove_send_and_sync;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Store, Transport};

/// The ALPN name of the peer protocol.
pub const ALPN: &[u8] = b"clusterd-peer/1";
/// Reconnect backoff. It is short because the quorum may depend on this connection.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// How often a master without a leader tries the API's floating address.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of queued messages per peer; more are dropped.
const QUEUE_MESSAGES_MAX: usize = 4096;
/// Maximum queued bytes per peer. A single larger message is still accepted.
const QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The identity of this master.
pub struct LocalMember {
    /// The member ID.
    pub id: u64,
    /// The cluster ID.
    pub cluster: String,
    /// The IDs of earlier clusters that this one replaced through a restore or quorum-loss recovery.
    pub former_clusters: BTreeSet<String>,
    pub record: MemberRecord,
}

/// The outbound queue and connection state of one peer.
struct PeerConnection {
    queue: mpsc::Sender<Vec<u8>>,
    queued: AtomicUsize,
    up: AtomicBool,
    /// The URL in the peer's latest answer to a handshake.
    announced_url: RwLock<String>,
    /// Notified when the peer connects to this master, which must then connect back to send responses.
    inbound_connected: Notify,
    stop: CancellationToken,
}

/// This master's connections to all other masters.
pub struct Peers {
    own: LocalMember,
    book: Arc<AddressBook>,
    links: RwLock<HashMap<u64, Arc<PeerConnection>>>,
    connected_peers: watch::Sender<BTreeSet<u64>>,
    started: OnceLock<(Store, Arc<Pki>)>,
    /// Whether this master has finished startup and is a Raft voter.
    serving: AtomicBool,
    /// Whether another master of this cluster is known to have finished startup.
    cluster_is_live: AtomicBool,
    tasks: Tasks,
}

prove_send_and_sync! {
    Peers: own, book, links, connected_peers, started, serving, cluster_is_live, tasks,
}

impl Transport for Peers {
    fn send(&self, to: u64, message: Vec<u8>) -> bool {
        let links = self.links.read();
        let Some(link) = links.get(&to).filter(|link| link.up.load(Ordering::Acquire)) else {
            return false;
        };

        let size = message.len();
        let waiting = link.queued.fetch_add(size, Ordering::AcqRel);
        let has_capacity = waiting == 0 || waiting + size <= QUEUE_BYTES_MAX;
        let sent = has_capacity && link.queue.try_send(message).is_ok();
        if !sent {
            link.queued.fetch_sub(size, Ordering::AcqRel);
        }
        sent
    }
}

impl Peers {
    /// Creates the transport. No connection is opened before [`Peers::start`]. `tasks` must outlive the
    /// store's tasks, because the store transfers leadership when it shuts down.
    pub fn new(own: LocalMember, book: Arc<AddressBook>, tasks: &Tasks) -> Arc<Self> {
        Arc::new(Self {
            own,
            book,
            links: RwLock::default(),
            connected_peers: watch::Sender::default(),
            started: OnceLock::new(),
            serving: AtomicBool::new(false),
            cluster_is_live: AtomicBool::new(false),
            tasks: tasks.clone(),
        })
    }

    /// Records that this master has finished startup.
    pub fn set_serving(&self) {
        self.serving.store(true, Ordering::Release);
    }

    /// Returns this master's name and address.
    pub fn record(&self) -> &MemberRecord {
        &self.own.record
    }

    /// Returns the last known URLs of all masters, including this one.
    pub(crate) fn known_urls(&self) -> Vec<String> {
        let records = self.book.watch().borrow().clone();
        records.into_values().filter(|record| !record.removed).map(|record| record.url).collect()
    }

    /// Follows the masters' names and addresses, which are known without the store.
    pub(crate) fn watch_records(&self) -> watch::Receiver<MemberRecords> {
        self.book.watch()
    }

    /// Starts maintaining a connection to each member as the membership changes.
    pub fn start(self: &Arc<Self>, store: &Store, pki: &Arc<Pki>) {
        if self.started.set((store.clone(), pki.clone())).is_err() {
            return;
        }

        self.book.follow(store, &self.tasks);
        addresses::spawn_record_pruner(store, &self.tasks);
        store.spawn_version_reporter(&self.tasks);

        let this = self.clone();
        let store = store.clone();
        self.tasks.spawn_loop("peer links", RESTART, move || {
            let this = this.clone();
            let mut members = store.watch_members();
            async move {
                let mut known = this.book.watch();
                loop {
                    let mut wanted = addresses::member_ids(&members.borrow_and_update());
                    wanted.remove(&this.own.id);
                    let records = known.borrow_and_update().clone();
                    if records.get(&this.own.id).is_some_and(|own| own.removed) {
                        this.stop_as_removed();
                    }

                    // Also connect to masters that are in the address book but not in the local Raft
                    // configuration. This master may have missed the configuration change that added
                    // them, and may only learn of it from them.
                    for (id, record) in records.into_iter().filter(|(id, _)| *id != this.own.id) {
                        if record.removed {
                            wanted.remove(&id);
                        } else {
                            wanted.insert(id);
                        }
                    }

                    this.sync_peer_connections(&wanted);
                    tokio::select! {
                        changed = members.changed() => changed?,
                        changed = known.changed() => changed?,
                    }
                }
            }
        });
    }

    /// Opens and closes outbound connections so that there is exactly one to each member in `wanted`.
    fn sync_peer_connections(self: &Arc<Self>, wanted: &BTreeSet<u64>) {
        let mut links = self.links.write();
        links.retain(|id, link| {
            let is_wanted = wanted.contains(id);
            if !is_wanted {
                link.stop.cancel();
            }
            is_wanted
        });

        for id in wanted {
            links.entry(*id).or_insert_with(|| self.open_peer_connection(*id));
        }
    }

    fn open_peer_connection(self: &Arc<Self>, id: u64) -> Arc<PeerConnection> {
        let (queue, mut waiting) = mpsc::channel(QUEUE_MESSAGES_MAX);
        let link = Arc::new(PeerConnection {
            queue,
            queued: AtomicUsize::new(0),
            up: AtomicBool::new(false),
            announced_url: RwLock::default(),
            inbound_connected: Notify::new(),
            stop: self.tasks.stop_token().child_token(),
        });

        let this = self.clone();
        let task_link = link.clone();
        self.tasks.spawn_once(format!("connection to master {}", id_text(id)), async move {
            let stop = task_link.stop.clone();
            tokio::select! {
                () = this.maintain_peer_connection(id, &task_link, &mut waiting) => {}
                () = stop.cancelled() => {}
            }
            this.set_connected(id, &task_link, false);
        });
        link
    }

    fn set_connected(&self, id: u64, link: &PeerConnection, up: bool) {
        link.up.store(up, Ordering::Release);
        self.connected_peers
            .send_if_modified(|all| if up { all.insert(id) } else { all.remove(&id) });

        if up && let Some((store, _)) = self.started.get() {
            store.report_member_connected(id);
        }
    }

    /// Connects to one peer and reconnects with backoff. Never returns.
    async fn maintain_peer_connection(
        &self,
        id: u64,
        link: &PeerConnection,
        queue: &mut mpsc::Receiver<Vec<u8>>,
    ) {
        let mut known = self.book.watch();
        let mut retry = Retry::new(RETRY);
        let mut outage = MasterOutageTracker::default();
        let mut was_connected = false;
        let mut was_mismatch = false;

        loop {
            let record = known.borrow_and_update().get(&id).cloned();
            let peer_connected = link.inbound_connected.notified();
            let connected = match &record {
                Some(record) => self.connect(record, Some(id)).await,
                None => Err(anyhow::anyhow!("peer address is not known yet")),
            };

            match connected {
                Ok((stream, announced)) => {
                    *link.announced_url.write() = announced.url;
                    retry.reset();
                    outage = MasterOutageTracker::default();
                    // Discard stale messages from the previous connection.
                    while let Ok(old) = queue.try_recv() {
                        link.queued.fetch_sub(old.len(), Ordering::AcqRel);
                    }

                    tracing::info!(master = %self.member_display_name(id), "connected to peer");
                    self.set_connected(id, link, true);
                    let on_dequeue = |bytes: usize| {
                        link.queued.fetch_sub(bytes, Ordering::AcqRel);
                    };
                    let end = wire::send_frames(stream, queue, on_dequeue).await;
                    self.set_connected(id, link, false);

                    was_connected = true;
                    let reason =
                        end.err().map_or_else(|| "closed".to_owned(), |reason| reason.to_string());
                    tracing::info!(master = %self.member_display_name(id), %reason, "lost connection to peer");
                }
                Err(error) => {
                    if std::mem::take(&mut was_connected) && is_connection_refused(&error) {
                        // Connection refused means that the peer's process has exited, so report it as
                        // down without waiting for a timeout.
                        if let Some((store, _)) = self.started.get() {
                            store.report_member_down(id);
                        }
                    }

                    let is_mismatch = error.is::<ClusterMismatch>();
                    if is_mismatch && !was_mismatch {
                        tracing::warn!(master = %self.member_display_name(id), %error, "peer belongs to another cluster");
                    } else {
                        outage.log(
                            "peer is unreachable, retrying",
                            &self.member_display_name(id),
                            &error,
                        );
                    }
                    was_mismatch = is_mismatch;
                }
            }

            let backoff = tokio::time::sleep(retry.next_delay());
            let moved = known.wait_for(|known| known.get(&id) != record.as_ref());
            tokio::select! {
                () = backoff => {}
                () = peer_connected, if !was_connected => {}
                _ = moved => {}
            }
        }
    }

    fn member_display_name(&self, id: u64) -> String {
        let known = self.book.watch();
        let name = known.borrow().get(&id).map(|record| record.name.clone());
        name.unwrap_or_else(|| id_text(id))
    }

    /// Stops this master because it was removed from the cluster.
    fn stop_as_removed(&self) {
        self.tasks.fail(
            "this master was removed from the cluster: run `clusterd uninstall`, or move `store` \
             out of its data directory and join again"
                .to_owned(),
        );
    }

    /// Rediscovers the cluster through `url`, for a master that was offline while all others changed
    /// their addresses. A cluster mismatch on the first attempt is fatal. On retries it is not: this
    /// master may be serving by then, and the peer may be an old master that was started by mistake.
    pub async fn rediscover(self: &Arc<Self>, url: &str) -> anyhow::Result<()> {
        let target = MemberRecord { url: url.to_owned(), ..MemberRecord::default() };
        match self.connect(&target, None).await {
            // The handshake has recorded the peer's address, which is all that was needed.
            Ok(_) => return Ok(()),
            Err(error) if error.is::<ClusterMismatch>() => anyhow::bail!(
                "--join {url} is a master of another cluster: {error}. To keep this cluster, \
                 start without --join"
            ),
            Err(error) => tracing::debug!(url, "failed to reach the --join address: {error:#}"),
        }

        self.rediscover_in_background(url);
        Ok(())
    }

    /// Tries `url` until it answers or another master is connected.
    pub(crate) fn rediscover_in_background(self: &Arc<Self>, url: &str) {
        let target = MemberRecord { url: url.to_owned(), ..MemberRecord::default() };
        let this = self.clone();
        self.tasks.spawn_loop("master rediscovery", RESTART, move || {
            let this = this.clone();
            let target = target.clone();
            async move {
                let mut connected_peers = this.connected_peers.subscribe();
                let mut retry = Retry::new(RETRY);
                loop {
                    let found =
                        async { connected_peers.wait_for(|ids| !ids.is_empty()).await.map(drop) };
                    if tokio::time::timeout(retry.next_delay(), found).await.is_ok() {
                        return std::future::pending().await;
                    }
                    match this.connect(&target, None).await {
                        Ok(_) => std::future::pending().await,
                        Err(error) => tracing::debug!(url = %target.url, "failed to reach the --join address: {error:#}"),
                    }
                }
            }
        });
    }

    /// Greets the owner of the API's floating address whenever there is no leader. If all masters have
    /// new addresses, that one gets to know them all, and can be elected.
    pub(crate) fn search_at(self: &Arc<Self>, url: String, store: &Store) {
        let this = self.clone();
        let store = store.clone();
        self.tasks.spawn_loop("search for the masters", RESTART, move || {
            let this = this.clone();
            let target = MemberRecord { url: url.clone(), ..MemberRecord::default() };
            let store = store.clone();
            async move {
                let mut leadership = store.leadership();
                let mut retry = Retry::every(SEARCH_INTERVAL);
                loop {
                    retry.sleep().await;
                    leadership.wait_for(|now| now.leader_id.is_none()).await?;

                    if store.members().voters.len() > 1
                        && let Err(error) = this.connect(&target, None).await
                    {
                        tracing::debug!("found no master at --api-vip: {error:#}");
                    }
                }
            }
        });
    }

    /// Publishes the IP addresses of this master and of the voters that it is connected to.
    pub fn watch_reachable_voter_ips(
        &self,
        tasks: &Tasks,
    ) -> anyhow::Result<watch::Receiver<Vec<IpAddr>>> {
        let (store, _) = self.started.get().context("peer transport is not started")?;
        let own = self.own.id;
        let members = store.watch_members();
        let connected_peers = self.connected_peers.subscribe();
        let known = self.book.watch();

        let own_ip = self.own.record.ip();
        let (sender, addresses) = watch::channel(own_ip.into_iter().collect());
        tasks.spawn_loop("reachable masters", RESTART, move || {
            let sender = sender.clone();
            let mut members = members.clone();
            let mut connected_peers = connected_peers.clone();
            let mut known = known.clone();
            async move {
                loop {
                    let voters = members.borrow_and_update().voters.clone();
                    let mut all: BTreeMap<u64, IpAddr> =
                        own_ip.map(|ip| (own, ip)).into_iter().collect();
                    {
                        let connected_peers = connected_peers.borrow_and_update();
                        let known = known.borrow_and_update();
                        let others = voters.iter().filter(|id| connected_peers.contains(id));
                        all.extend(others.filter_map(|id| Some((*id, known.get(id)?.ip()?))));
                    }

                    let all: Vec<IpAddr> = all.into_values().collect();
                    sender.send_if_modified(|before| {
                        let changed = *before != all;
                        *before = all;
                        changed
                    });

                    tokio::select! {
                        changed = members.changed() => changed?,
                        changed = connected_peers.changed() => changed?,
                        changed = known.changed() => changed?,
                    }
                }
            }
        });
        Ok(addresses)
    }
}

fn is_connection_refused(error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<std::io::Error>();
    error.is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}
