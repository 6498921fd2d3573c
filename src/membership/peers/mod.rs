//! The masters' way to each other: the store's messages, over TLS on the API's port.
//!
//! Each master keeps a connection to every other one, shows its certificate for masters there and
//! speaks; it hears the others on the connections that they opened. A name in the certificate says
//! which master the other side is, so an address may change hands. A master that came back with
//! another address says so in its greeting, is called back there, and whoever hears it tells the
//! store.
//!
//! Nothing here waits for a slow peer: its queue is bounded, and what does not fit is lost. The
//! store sends again what matters.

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

use self::handshake::Foreign;
use crate::api::masters::records::Record;
use crate::api::pki::Pki;
use crate::api::pki::member::id_text;
use crate::membership::addresses::{self, Book};
use crate::stdx::backoff::Backoff;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Store, Transport};

/// The protocol's name in the TLS handshake.
pub const ALPN: &[u8] = b"clusterd-peer/1";
/// Pauses between attempts. Short, as a cluster may be waiting for this one connection.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Messages that wait for one peer; more are dropped.
const QUEUE_MESSAGES_MAX: usize = 4096;
/// Bytes that wait for one peer, or one message however large.
const QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Who this master is.
pub struct Own {
    /// Its number.
    pub id: u64,
    /// The cluster's id.
    pub cluster: String,
    /// The ids of those that it went on from.
    pub former: BTreeSet<String>,
    /// Its name and address.
    pub record: Record,
}

/// What waits for one peer.
struct Link {
    queue: mpsc::Sender<Vec<u8>>,
    queued: AtomicUsize,
    up: AtomicBool,
    /// The peer has called, and can do nothing until it is called back.
    has_called: Notify,
    stop: CancellationToken,
}

/// The connections of this master.
pub struct Peers {
    own: Own,
    book: Arc<Book>,
    links: RwLock<HashMap<u64, Arc<Link>>>,
    reached: watch::Sender<BTreeSet<u64>>,
    started: OnceLock<(Store, Arc<Pki>)>,
    /// This master takes part: what it says is the cluster's word.
    arrived: AtomicBool,
    /// Another master of this cluster does.
    lives: AtomicBool,
    tasks: Tasks,
}

impl Transport for Peers {
    fn send(&self, to: u64, message: Vec<u8>) -> bool {
        let links = self.links.read();
        let Some(link) = links.get(&to).filter(|link| link.up.load(Ordering::Acquire)) else {
            return false;
        };
        let size = message.len();
        let waiting = link.queued.fetch_add(size, Ordering::AcqRel);
        let fits = waiting == 0 || waiting + size <= QUEUE_BYTES_MAX;
        let sent = fits && link.queue.try_send(message).is_ok();
        if !sent {
            link.queued.fetch_sub(size, Ordering::AcqRel);
        }
        sent
    }
}

impl Peers {
    /// Connects to nobody before [`Peers::start`]. `tasks` must outlive the store's: it hands over
    /// its leadership when it stops.
    pub fn new(own: Own, book: Arc<Book>, tasks: &Tasks) -> Arc<Self> {
        Arc::new(Self {
            own,
            book,
            links: RwLock::default(),
            reached: watch::Sender::default(),
            started: OnceLock::new(),
            arrived: AtomicBool::new(false),
            lives: AtomicBool::new(false),
            tasks: tasks.clone(),
        })
    }

    /// This master takes part from now on.
    pub fn arrived(&self) {
        self.arrived.store(true, Ordering::Release);
    }

    /// This master's own name and address.
    pub fn record(&self) -> &Record {
        &self.own.record
    }

    /// From now on the members are connected, as they come and go.
    pub fn start(self: &Arc<Self>, store: &Store, pki: &Arc<Pki>) {
        if self.started.set((store.clone(), pki.clone())).is_err() {
            return;
        }
        self.book.follow(store, &self.tasks);
        addresses::keep_pruned(store, &self.tasks);
        store.spawn_version_reporter(&self.tasks);
        let (this, store) = (self.clone(), store.clone());
        self.tasks.spawn_loop("connections to masters", RESTART, move || {
            let (this, mut members) = (this.clone(), store.watch_members());
            async move {
                let mut known = this.book.watch();
                loop {
                    let mut wanted = addresses::all_of(&members.borrow_and_update());
                    wanted.remove(&this.own.id);
                    let records = known.borrow_and_update().clone();
                    if records.get(&this.own.id).is_some_and(|own| own.removed) {
                        this.retire();
                    }
                    // Also who is no member as far as this one has heard: it may have missed how the
                    // other became one, and without it never hear of it.
                    for (id, record) in records.into_iter().filter(|(id, _)| *id != this.own.id) {
                        if record.removed {
                            wanted.remove(&id);
                        } else {
                            wanted.insert(id);
                        }
                    }
                    this.adjust(&wanted);
                    tokio::select! {
                        changed = members.changed() => changed?,
                        changed = known.changed() => changed?,
                    }
                }
            }
        });
    }

    /// Opens and ends links so that there is one to each of `wanted`.
    fn adjust(self: &Arc<Self>, wanted: &BTreeSet<u64>) {
        let mut links = self.links.write();
        links.retain(|id, link| {
            let stays = wanted.contains(id);
            if !stays {
                link.stop.cancel();
            }
            stays
        });
        for id in wanted {
            links.entry(*id).or_insert_with(|| self.open(*id));
        }
    }

    fn open(self: &Arc<Self>, id: u64) -> Arc<Link> {
        let (queue, mut waiting) = mpsc::channel(QUEUE_MESSAGES_MAX);
        let link = Arc::new(Link {
            queue,
            queued: AtomicUsize::new(0),
            up: AtomicBool::new(false),
            has_called: Notify::new(),
            stop: self.tasks.stop_token().child_token(),
        });
        let (this, made) = (self.clone(), link.clone());
        self.tasks.spawn_once(format!("connection to master {}", id_text(id)), async move {
            let stop = made.stop.clone();
            tokio::select! {
                () = this.keep(id, &made, &mut waiting) => {}
                () = stop.cancelled() => {}
            }
            this.mark(id, &made, false);
        });
        link
    }

    fn mark(&self, id: u64, link: &Link, up: bool) {
        link.up.store(up, Ordering::Release);
        self.reached.send_if_modified(|all| if up { all.insert(id) } else { all.remove(&id) });
    }

    /// Keeps one peer connected, for ever.
    async fn keep(&self, id: u64, link: &Link, queue: &mut mpsc::Receiver<Vec<u8>>) {
        let mut known = self.book.watch();
        let mut failures = 0;
        let (mut was_up, mut was_foreign) = (false, false);
        loop {
            let record = known.borrow_and_update().get(&id).cloned();
            let called = link.has_called.notified();
            let connected = match &record {
                Some(record) => self.call(record, Some(id)).await,
                None => Err(anyhow::anyhow!("its address is not known yet")),
            };
            match connected {
                Ok((stream, _)) => {
                    failures = 0;
                    // What waited here when the last connection ended is old.
                    while let Ok(old) = queue.try_recv() {
                        link.queued.fetch_sub(old.len(), Ordering::AcqRel);
                    }
                    tracing::info!(master = %self.name(id), "connected");
                    self.mark(id, link, true);
                    let taken = |bytes: usize| {
                        link.queued.fetch_sub(bytes, Ordering::AcqRel);
                    };
                    let end = wire::speak(stream, queue, taken).await;
                    self.mark(id, link, false);
                    was_up = true;
                    let why = end.err().map_or_else(|| "closed".to_owned(), |why| why.to_string());
                    tracing::warn!(master = %self.name(id), "connection lost: {why}");
                }
                Err(error) => {
                    if std::mem::take(&mut was_up) && is_refusal(&error) {
                        // Its machine is there, its process is not.
                        if let Some((store, _)) = self.started.get() {
                            store.has_ended(id);
                        }
                    }
                    let is_foreign = error.is::<Foreign>();
                    let is_news = failures == 0 || (is_foreign && !was_foreign);
                    was_foreign = is_foreign;
                    match is_news {
                        true => {
                            tracing::warn!(master = %self.name(id), "not reached, trying on: {error:#}")
                        }
                        false => tracing::debug!(master = %self.name(id), "not reached: {error:#}"),
                    }
                }
            }
            failures += 1;
            let pause = tokio::time::sleep(RETRY.delay(failures));
            let moved = known.wait_for(|known| known.get(&id) != record.as_ref());
            tokio::select! {
                () = pause => {}
                () = called, if !was_up => {}
                _ = moved => {}
            }
        }
    }

    fn name(&self, id: u64) -> String {
        let known = self.book.watch();
        let name = known.borrow().get(&id).map(|record| record.name.clone());
        name.unwrap_or_else(|| id_text(id))
    }

    /// The cluster goes on without this master.
    fn retire(&self) {
        self.tasks.fail(
            "this master was removed from the cluster: `clusterd uninstall` it, or move `store` in \
             its data directory away and join again"
                .to_owned(),
        );
    }

    /// Finds the others again by an address at which one of them answers, for a master that has
    /// been away while they all moved. Who answers at once must be of this cluster. Later that is
    /// no reason to end: this master may serve, and the other be an old one started by mistake.
    pub async fn look_at(self: &Arc<Self>, url: &str) -> anyhow::Result<()> {
        let place = Record { url: url.to_owned(), ..Record::default() };
        match self.call(&place, None).await {
            // Its greeting told where it is; that is all there was to learn.
            Ok(_) => return Ok(()),
            Err(error) if error.is::<Foreign>() => anyhow::bail!(
                "--join {url} is a master of another cluster: {error}. If this one counts, start \
                 it without --join"
            ),
            Err(error) => tracing::debug!("{url}: {error:#}"),
        }
        let this = self.clone();
        self.tasks.spawn_loop("looking for masters", RESTART, move || {
            let (this, place) = (this.clone(), place.clone());
            async move {
                let mut reached = this.reached.subscribe();
                let mut failures = 0;
                loop {
                    failures += 1;
                    let found =
                        async { reached.wait_for(|reached| !reached.is_empty()).await.map(drop) };
                    if tokio::time::timeout(RETRY.delay(failures), found).await.is_ok() {
                        return std::future::pending().await;
                    }
                    match this.call(&place, None).await {
                        Ok(_) => std::future::pending().await,
                        Err(error) => tracing::debug!("{}: {error:#}", place.url),
                    }
                }
            }
        });
        Ok(())
    }

    /// The addresses of the masters that take part and are reached from here, this one's among them,
    /// now and as they change.
    pub fn alive(&self, tasks: &Tasks) -> anyhow::Result<watch::Receiver<Vec<IpAddr>>> {
        let (store, _) = self.started.get().context("not started")?;
        let (own, members) = (self.own.id, store.watch_members());
        let (reached, known) = (self.reached.subscribe(), self.book.watch());
        let own_ip = self.own.record.ip();
        let (told, addresses) = watch::channel(own_ip.into_iter().collect());
        tasks.spawn_loop("masters alive", RESTART, move || {
            let told = told.clone();
            let (mut members, mut reached, mut known) =
                (members.clone(), reached.clone(), known.clone());
            async move {
                loop {
                    let voters = members.borrow_and_update().voters.clone();
                    let mut all: BTreeMap<u64, IpAddr> =
                        own_ip.map(|ip| (own, ip)).into_iter().collect();
                    {
                        let (reached, known) =
                            (reached.borrow_and_update(), known.borrow_and_update());
                        let others = voters.iter().filter(|id| reached.contains(id));
                        all.extend(others.filter_map(|id| Some((*id, known.get(id)?.ip()?))));
                    }
                    let all: Vec<IpAddr> = all.into_values().collect();
                    told.send_if_modified(|before| {
                        let changed = *before != all;
                        *before = all;
                        changed
                    });
                    tokio::select! {
                        changed = members.changed() => changed?,
                        changed = reached.changed() => changed?,
                        changed = known.changed() => changed?,
                    }
                }
            }
        });
        Ok(addresses)
    }
}

/// Nobody listens there.
fn is_refusal(error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<std::io::Error>();
    error.is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}
