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

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use parking_lot::RwLock;
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;

use super::book::{self, Book, Record};
use super::wire;
use crate::api::pki::member::{self, id_text};
use crate::api::pki::{self, Leaf, Pinned, Pki};
use crate::api::server::Protocol;
use crate::client::User;
use crate::client::node::Connection;
use crate::stdx::backoff::Backoff;
use crate::stdx::format;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Store, Transport};

/// The protocol's name in the TLS handshake.
pub const ALPN: &[u8] = b"clusterd-peer/1";
/// How long a machine may take to accept a connection: it is near, or it is not there.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the handshake and the greeting may take.
const GREET_TIMEOUT: Duration = Duration::from_secs(5);
/// Pauses between attempts. Short, as a cluster may be waiting for this one connection.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Messages that wait for one peer; more are dropped.
const QUEUE_MESSAGES_MAX: usize = 4096;
/// Bytes that wait for one peer, or one message however large.
const QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long a master that starts waits to hear one of its own cluster that serves, when another
/// cluster says that it went on from this one. Shorter than an election: two that start must not
/// hold one meanwhile.
const OWN_TIMEOUT: Duration = Duration::from_millis(500);

/// What masters tell each other first.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Greeting {
    cluster: String,
    /// It takes part already: its cluster lives.
    #[serde(default)]
    serves: bool,
    /// The newest cluster version that its release supports.
    supports: Option<u32>,
    #[serde(flatten)]
    record: Record,
}

/// The answer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Welcome {
    Greeting(Greeting),
    /// You were a member once.
    Removed,
    /// I belong to this other cluster, which may have gone on from yours.
    Foreign {
        cluster: String,
        went_on: bool,
    },
    /// Why not.
    Refused(String),
}

/// Why masters of two clusters with the same keys have nothing to say to each other.
#[derive(Debug, thiserror::Error)]
#[error(
    "it belongs to cluster {theirs}, this one to {own}: one of them went on without the other \
     (`clusterd member recover`, `clusterd snapshot restore`) and counts; on the other move \
     `store` in the data directory away and join again"
)]
struct Foreign {
    theirs: String,
    own: String,
}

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

    fn greeting(&self) -> Greeting {
        let serves = self.arrived.load(Ordering::Acquire);
        let (cluster, record) = (self.own.cluster.clone(), self.own.record.clone());
        Greeting { cluster, serves, supports: Some(format::SUPPORTED), record }
    }

    /// Refuses a peer whose release could not read the cluster's data.
    fn check_version(&self, peer: &Greeting) -> Result<(), String> {
        let supports = peer.supports.unwrap_or(format::INITIAL);
        self.started.get().map_or(Ok(()), |(store, _)| store.admit_version(supports))
    }

    /// From now on the members are connected, as they come and go.
    pub fn start(self: &Arc<Self>, store: &Store, pki: &Arc<Pki>) {
        if self.started.set((store.clone(), pki.clone())).is_err() {
            return;
        }
        self.book.follow(store, &self.tasks);
        book::keep_pruned(store, &self.tasks);
        store.spawn_version_reporter(&self.tasks);
        let (this, store) = (self.clone(), store.clone());
        self.tasks.spawn_loop("connections to masters", RESTART, move || {
            let (this, mut members) = (this.clone(), store.watch_members());
            async move {
                let mut known = this.book.watch();
                loop {
                    let mut wanted = book::all_of(&members.borrow_and_update());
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

    /// Connects and greets; `id` is who must answer, or `None` for any master. Another one is heard first,
    /// all the same: it may say that the cluster went on, with new numbers.
    async fn call(
        &self,
        to: &Record,
        id: Option<u64>,
    ) -> anyhow::Result<(TlsStream<TcpStream>, u64)> {
        let (_, pki) = self.started.get().context("not started")?;
        let (host, port) = to.place().with_context(|| format!("{:?} is no URL", to.url))?;
        let connecting = timeout(CONNECT_TIMEOUT, TcpStream::connect((&*host, port)));
        let tcp = connecting.await.with_context(|| format!("{host}:{port} does not answer"))??;
        tcp.set_nodelay(true)?;
        let identity = Some(pki.identity(Leaf::Member)?);
        let config = Pinned { ca_pem: pki.ca().pem().to_owned(), identity };
        let config = pki::client_config(&config, &[ALPN])?;
        let greeted = async {
            let connector = TlsConnector::from(Arc::new(config));
            let mut stream = connector.connect(ServerName::try_from(member::ANY)?, tcp).await?;
            let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let other = shown.and_then(member::of_certificate);
            let other = other.context("who answers is no master")?;
            wire::write(&mut stream, &serde_json::to_vec(&self.greeting())?).await?;
            let answer = wire::read(&mut stream, &AtomicBool::default()).await?;
            match serde_json::from_slice(&answer)? {
                Welcome::Refused(why) => anyhow::bail!(why),
                Welcome::Foreign { cluster, went_on } => {
                    let told = Foreign { theirs: cluster, own: self.own.cluster.clone() };
                    if went_on && !self.arrived.load(Ordering::Acquire) {
                        self.give_way(&to.url, &told).await;
                    }
                    anyhow::bail!(told)
                }
                Welcome::Removed => {
                    self.retire();
                    anyhow::bail!("this master was removed")
                }
                Welcome::Greeting(greeting) => {
                    self.check_version(&greeting).map_err(anyhow::Error::msg)?;
                    self.lives.fetch_or(greeting.serves, Ordering::AcqRel);
                    anyhow::ensure!(self.book.meet(other, greeting.record), "it was removed");
                    let is_it = id.is_none_or(|id| id == other);
                    anyhow::ensure!(is_it, "who answers is not that master");
                    Ok((stream, other))
                }
            }
        };
        timeout(GREET_TIMEOUT, greeted).await.context("the greeting takes too long")?
    }

    /// Another cluster went on from this one, says the master at `url`, and this one only starts. It
    /// ends: two that have lost the others could serve what they know as a second cluster. But not
    /// where its own still lives: then the other is a mistake, or a copy to practise on.
    async fn give_way(&self, url: &str, told: &Foreign) {
        tokio::time::sleep(OWN_TIMEOUT).await;
        if !self.lives.load(Ordering::Acquire) {
            self.tasks.fail(format!(
                "{url} is a master of another cluster, which has gone on from this one: {told}. If \
                 this one counts after all, stop that one first"
            ));
        }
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

    /// Answers a greeting; whom it refuses is told why.
    fn welcome(&self, id: u64, greeting: Result<&Greeting, &serde_json::Error>) -> Welcome {
        let greeting = match greeting {
            Ok(greeting) => greeting,
            Err(error) => return Welcome::Refused(format!("no greeting of a master: {error}")),
        };
        if self.own.cluster != greeting.cluster {
            let went_on = self.own.former.contains(&greeting.cluster);
            return Welcome::Foreign { cluster: self.own.cluster.clone(), went_on };
        }
        if !self.book.meet(id, greeting.record.clone()) {
            return Welcome::Removed;
        }
        if let Err(why) = self.check_version(greeting) {
            return Welcome::Refused(why);
        }
        Welcome::Greeting(self.greeting())
    }

    /// Sees to it that the store knows the address that a master has told this one. When all have
    /// moved, the one that leads may look for it in vain, and only who reaches both can help.
    async fn pass_on(&self, store: &Store, id: u64, url: &str) {
        let mut leadership = store.leadership();
        let mut failures = 0;
        // Without a leader there is nobody to ask.
        while leadership.wait_for(|now| now.leader_id.is_some()).await.is_ok() {
            match book::pass_on(store, id, url).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::debug!(master = %self.name(id), "its address is not written: {error}");
                }
            }
            failures += 1;
            tokio::time::sleep(RETRY.delay(failures)).await;
        }
    }
}

/// Nobody listens there.
fn is_refusal(error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<std::io::Error>();
    error.is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}

#[async_trait]
impl Protocol for Peers {
    fn name(&self) -> &'static [u8] {
        ALPN
    }

    async fn serve(&self, user: User, mut stream: Connection, from: SocketAddr) {
        let Some(id) = member::of_user(&user) else {
            return tracing::warn!(%from, user = %user.name, "refused: it is no master");
        };
        let Some((store, _)) = self.started.get() else { return };
        let greeted = async {
            let greeting = wire::read(&mut stream, &AtomicBool::default()).await?;
            let greeting = serde_json::from_slice::<Greeting>(&greeting);
            let welcome = self.welcome(id, greeting.as_ref());
            wire::write(&mut stream, &serde_json::to_vec(&welcome)?).await?;
            match welcome {
                Welcome::Greeting(_) => Ok(greeting?.record),
                Welcome::Removed => Err(std::io::Error::other("it was removed from the cluster")),
                Welcome::Foreign { cluster: own, .. } => {
                    Err(std::io::Error::other(Foreign { theirs: greeting?.cluster, own }))
                }
                Welcome::Refused(why) => Err(std::io::Error::other(why)),
            }
        };
        let record = match greeted.await {
            Ok(record) => record,
            Err(error) => {
                return tracing::warn!(%from, master = %self.name(id), "refused: {error}");
            }
        };
        if let Some(link) = self.links.read().get(&id) {
            link.has_called.notify_waiters();
        }
        let deliver = |message: &[u8]| {
            store.deliver(id, message).or_else(|error| match error {
                crate::store::Error::Closed => Err(std::io::Error::other(error)),
                // One message of a wrong kind; the next may be good.
                error => {
                    tracing::warn!(master = %self.name(id), "a message is refused: {error}");
                    Ok(())
                }
            })
        };
        let stop = self.tasks.stop_token();
        let mut known = self.book.watch();
        // Only while it is connected: once it has moved on, what it said is no longer true.
        let told = async {
            self.pass_on(store, id, &record.url).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = told => {}
            end = wire::listen(stream, deliver) => {
                tracing::debug!(master = %self.name(id), "hears no more: {end:?}");
            }
            // It calls again, and is told.
            _ = known.wait_for(|all| all.get(&id).is_some_and(|one| one.removed)) => {}
            () = stop.cancelled() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::authn::x509::Certificates;
    use crate::api::pki::Shared;
    use crate::stdx::clock::SystemClock;
    use crate::store::{Config, Error, KeyRange, Keyspace, Op, Txn};
    use std::path::Path;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    const PATIENCE: Duration = Duration::from_secs(60);

    /// A master's store, and its port on loopback with nothing but this protocol on it.
    struct Master {
        store: Store,
        pki: Arc<Pki>,
        record: Record,
        tasks: Tasks,
    }

    impl Master {
        async fn start(dir: &Path, id: u64, friend: Option<(&Master, u64)>) -> Self {
            let tasks = Tasks::new();
            let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("https://{}", socket.local_addr().unwrap());
            let record = Record { name: format!("m{id}"), url, removed: false };
            let book = Arc::new(Book::open(dir).unwrap());
            if let Some((friend, number)) = friend {
                let keys: Shared = friend.pki.shared().unwrap();
                keys.install(&dir.join("pki")).unwrap();
                book.learn([(number, friend.record.clone())].into());
            }
            let former = BTreeSet::from(["former".to_owned()]);
            let own = Own { id, cluster: "c".to_owned(), former, record: record.clone() };
            let peers = Peers::new(own, book, &tasks);
            let config = Config {
                node_id: id,
                cluster_id: "c".to_owned(),
                joining: friend.is_some(),
                transport: Some(peers.clone()),
                ballast_bytes: 0,
                ..Config::new(dir.join("store"))
            };
            let store = Store::open(config, &tasks).await.unwrap();
            let options = pki::Options {
                dir: dir.join("pki"),
                hostname: "host".to_owned(),
                node_name: record.name.clone(),
                addresses: Vec::new(),
                service_ip: "10.43.0.1".parse().unwrap(),
                domain: "cluster.local".to_owned(),
                sans: Vec::new(),
                member: id,
            };
            let pki = Arc::new(Pki::open(options, SystemClock::shared()).unwrap());
            peers.start(&store, &pki);
            answer(socket, peers, &pki, &tasks);
            Self { store, pki, record, tasks }
        }
    }

    /// What the API server's listener does.
    fn answer(socket: TcpListener, peers: Arc<Peers>, pki: &Pki, tasks: &Tasks) {
        let tls = pki::server_config(pki.member(), &[pki.ca()], &[ALPN]).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let judge = Arc::new(Certificates::new(pki.ca(), SystemClock::shared()).unwrap());
        let connections = tasks.clone();
        let stop = tasks.stop_token();
        tasks.spawn_once("port", async move {
            while let Some(Ok((tcp, from))) = stop.run_until_cancelled(socket.accept()).await {
                let (acceptor, judge, peers) = (acceptor.clone(), judge.clone(), peers.clone());
                connections.spawn_once("connection", async move {
                    let Ok(stream) = acceptor.accept(tcp).await else { return };
                    let shown = stream.get_ref().1.peer_certificates().unwrap_or_default();
                    let user = judge.authenticate(shown).unwrap().expect("a certificate");
                    peers.serve(user, Box::new(stream), from).await;
                });
            }
        });
    }

    /// Two masters with a vote each.
    async fn pair(dirs: &[tempfile::TempDir; 2]) -> (Master, Master) {
        let first = Master::start(dirs[0].path(), 1, None).await;
        let second = Master::start(dirs[1].path(), 2, Some((&first, 1))).await;
        first.store.add_learner(2).await.unwrap();
        book::put(&first.store, 2, &second.record).await.unwrap();
        let joined = async {
            loop {
                match second.store.promote(2).await {
                    Ok(()) => return,
                    Err(Error::Behind { .. } | Error::Timeout) => tokio::task::yield_now().await,
                    Err(error) => panic!("{error}"),
                }
            }
        };
        timeout(PATIENCE, joined).await.expect("it gets a vote");
        (first, second)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_master_joins_over_the_wire_and_is_told_when_it_is_removed() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (first, second) = pair(&dirs).await;
        let put = Txn::new(Keyspace::Kubernetes).then(Op::put("k", "v"));
        second.store.txn(put).await.unwrap();
        let view = first.store.linearizable_view(Keyspace::Kubernetes).await.unwrap();
        assert_eq!(view.get(b"k").unwrap().value, "v");

        first.store.remove(2).await.unwrap();
        let told = second.tasks.stop_token();
        timeout(PATIENCE, told.cancelled()).await.expect("it is told");
        assert!(second.tasks.failure().unwrap().contains("was removed"));
        first.tasks.shutdown().await;
        second.tasks.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_is_started_to_join_another_cluster_than_its_own_is_refused() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (first, tasks) = (Master::start(dirs[0].path(), 1, None).await, Tasks::new());
        let look = async |cluster: &str| {
            let record = first.record.clone();
            let own = Own { id: 1, cluster: cluster.to_owned(), former: BTreeSet::new(), record };
            let book = Arc::new(Book::open(dirs[1].path()).unwrap());
            let peers = Peers::new(own, book, &tasks);
            peers.start(&first.store, &first.pki);
            peers.look_at(&first.record.url).await
        };
        look("c").await.unwrap();
        let refused = look("d").await.unwrap_err().to_string();
        assert!(refused.contains("cluster c, this one to d"), "{refused}");
        tasks.shutdown().await;
        first.tasks.shutdown().await;
    }

    /// A master of the cluster that the first one went on from, with the first one's store and keys.
    fn left_behind(
        first: &Master,
        (id, record): (u64, &Record),
        dir: &Path,
        tasks: &Tasks,
    ) -> Arc<Peers> {
        let (cluster, former) = ("former".to_owned(), BTreeSet::new());
        let own = Own { id, cluster, former, record: record.clone() };
        let peers = Peers::new(own, Arc::new(Book::open(dir).unwrap()), tasks);
        peers.start(&first.store, &first.pki);
        peers
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_starts_after_the_cluster_went_on_without_it_ends_and_who_serves_does_not() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let first = Master::start(dirs[0].path(), 1, None).await;
        for serves in [true, false] {
            let tasks = Tasks::new();
            let peers = left_behind(&first, (2, &first.record), dirs[1].path(), &tasks);
            if serves {
                peers.arrived();
            }
            // After a restore the master at that address has another number.
            let told = peers.call(&first.record, Some(7)).await.err().unwrap();
            assert!(told.is::<Foreign>(), "{told}");
            assert_eq!(tasks.failure().is_none(), serves);
            tasks.shutdown().await;
        }
        first.tasks.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_starts_where_its_cluster_lives_goes_on_beside_a_copy_of_it() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let (first, tasks) = (Master::start(dirs[0].path(), 1, None).await, Tasks::new());
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", socket.local_addr().unwrap());
        let record = Record { url, ..first.record.clone() };
        let serving = left_behind(&first, (3, &record), dirs[1].path(), &tasks);
        serving.arrived();
        answer(socket, serving, &first.pki, &tasks);
        let starting = left_behind(&first, (2, &first.record), dirs[2].path(), &tasks);
        starting.call(&record, None).await.unwrap();
        let told = starting.call(&first.record, None).await.err().unwrap();
        assert!(told.is::<Foreign>(), "{told}");
        assert_eq!(tasks.failure(), None);
        tasks.shutdown().await;
        first.tasks.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_hears_that_a_master_has_moved_tells_the_store() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (first, second) = pair(&dirs).await;
        second.tasks.shutdown().await;
        drop(second);
        let mut changes = first.store.watch(Keyspace::Internal, KeyRange::all(), 0).unwrap();
        // Its port is another one now; it writes nothing itself here.
        let second = Master::start(dirs[1].path(), 2, None).await;
        let told = async {
            while book::records(&first.store)[&2] != second.record {
                changes.next().await.expect("the store goes on").unwrap();
            }
        };
        timeout(PATIENCE, told).await.expect("the store knows where it is");
        first.tasks.shutdown().await;
        second.tasks.shutdown().await;
    }
}
