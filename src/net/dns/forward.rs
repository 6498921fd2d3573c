//! Forwards queries outside the cluster zone to the host's name servers and caches the responses.
//!
//! Queries are passed on unchanged, because the host's resolver already applies its own policy (search
//! order, DNSSEC, split zones). In-flight queries and the number, size and age of cache entries are all
//! bounded. [`Overrides`] answer some names locally, and select other name servers for some domains.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};
use parking_lot::Mutex;
use rand::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::answer::{DATAGRAM_BYTES_MAX, Response, Transport, limit};
use super::metrics::ForwardEvent;
use super::netns::NetworkNamespace;
use super::overrides::Overrides;
use super::pods::{OwnServers, PodResolver, PodResolvers};
use super::upstreams::{HostServers, SilentServers};
use super::wire::{Code, HEADER, Name, Question, Record, kind, question, record};
use crate::stdx::clock::SharedClock;
use crate::stdx::net::connector;
use crate::stdx::net::ip::{DualStack, HasFamily as _};

/// Maximum number of in-flight upstream queries. Further queries get SERVFAIL.
const IN_FLIGHT_MAX: usize = 1_000;
/// Maximum number of cached responses. The oldest is evicted first.
const CACHE_ENTRIES_MAX: usize = 10_000;
/// Responses larger than this are not cached.
const CACHE_ENTRY_BYTES_MAX: usize = 4_096;
/// Upper bound on how long a response is cached, regardless of its TTL.
const CACHE_TTL_MAX: Duration = Duration::from_secs(30);
/// Timeout of one attempt against one name server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the query that only checks whether a name server answers at all.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// How many times each name server is tried.
const ATTEMPTS_PER_SERVER: usize = 2;
/// Minimum interval between warnings about rejected queries.
const OVERLOAD_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Cache key: name, type, class, and the DNSSEC OK flag if the client uses EDNS.
type CacheKey = (Name, u16, u16, Option<bool>);

struct CacheEntry {
    response: Arc<[u8]>,
    at: Duration,
    expires_at: Duration,
}

#[derive(Default)]
struct Cache {
    answers: HashMap<CacheKey, CacheEntry>,
    order: VecDeque<(CacheKey, Duration)>,
}

/// The queries that were rejected since the last warning.
#[derive(Default)]
struct Overload {
    rejected: u64,
    warned_at: Option<Duration>,
}

impl Overload {
    /// Counts a rejected query. Returns the number to report if a warning is due.
    fn count(&mut self, now: Duration) -> Option<u64> {
        self.rejected += 1;
        if self.warned_at.is_some_and(|at| now < at + OVERLOAD_WARNING_INTERVAL) {
            return None;
        }

        self.warned_at = Some(now);
        Some(std::mem::take(&mut self.rejected))
    }
}

/// A caching DNS forwarder.
pub struct Forwarder {
    clock: SharedClock,
    in_flight: Semaphore,
    overload: Mutex<Overload>,
    cache: Mutex<Cache>,
    host_servers: Arc<HostServers>,
    silent_servers: SilentServers,
    overrides: ArcSwap<Overrides>,
    /// False while queries wait for the first overrides.
    has_overrides: watch::Sender<bool>,
    pods: Option<Arc<PodResolvers>>,
}

impl Forwarder {
    /// Creates a forwarder that uses the name servers in the resolv.conf at `config`, which is reloaded
    /// when it changes. `own_addresses` are skipped, to avoid a loop on hosts that use the cluster DNS.
    pub(super) fn new(
        config: PathBuf,
        own_addresses: DualStack<IpAddr>,
        clock: SharedClock,
    ) -> Self {
        Self {
            clock,
            in_flight: Semaphore::new(IN_FLIGHT_MAX),
            overload: Mutex::default(),
            cache: Mutex::default(),
            host_servers: HostServers::load(config, own_addresses),
            silent_servers: SilentServers::default(),
            overrides: ArcSwap::default(),
            has_overrides: watch::Sender::new(true),
            pods: None,
        }
    }

    /// Returns a forwarder that treats the queries of these pods as Docker's resolver does.
    pub(in crate::net) fn with_pods(self, pods: Arc<PodResolvers>) -> Self {
        Self { pods: Some(pods), ..self }
    }

    pub(super) fn resolver_of(&self, client: IpAddr) -> Option<Arc<PodResolver>> {
        self.pods.as_ref()?.of_client(client)
    }

    /// Makes queries wait for [`Self::set_overrides`]. The host's name servers would give wrong answers for
    /// overridden names.
    pub(super) fn wait_for_overrides(&self) {
        self.has_overrides.send_replace(false);
    }

    /// Replaces the overrides. Empties the cache if name servers have changed.
    pub(super) fn set_overrides(&self, overrides: Overrides) {
        let overrides = Arc::new(overrides);
        if self.overrides.swap(overrides.clone()).servers != overrides.servers {
            *self.cache.lock() = Cache::default();
        }
        self.has_overrides.send_replace(true);
    }

    /// Returns the upstream response to `request`, or SERVFAIL if no name server responds.
    pub async fn forward(
        &self,
        request: &[u8],
        question: &Question,
        transport: Transport,
    ) -> Vec<u8> {
        let response = self.resolve(request, question, transport).await;
        fit_to_client(response, request, question, transport)
    }

    /// Like [`Self::forward`], but asks a pod's own name servers if it has any. Their responses are not
    /// cached, because they are only for that pod.
    pub(super) async fn forward_for_pod(
        &self,
        pod: &PodResolver,
        request: &[u8],
        question: &Question,
        transport: Transport,
    ) -> Vec<u8> {
        let (Some(pods), Some(servers)) = (&self.pods, &pod.own_servers) else {
            return self.forward(request, question, transport).await;
        };
        if let Some(response) = self.overrides.load().answer(request, question, transport) {
            return response;
        }

        let response = match pods.charge_query(pod) {
            Ok(_charge) => query_own_servers(servers, request, question, transport).await,
            Err(error) => {
                ForwardEvent::Rejected.count();
                tracing::debug!(%error, "refused a DNS query");
                None
            }
        };
        fit_to_client(response, request, question, transport)
    }

    /// Resolves the external target of a CNAME chain and appends its records to `response`.
    pub(crate) async fn chase(
        &self,
        request: &[u8],
        original: &Question,
        target: Name,
        mut response: Response,
    ) -> Vec<u8> {
        let bytes = query_for(&target, request, original);
        let Ok(target_question) = question(&bytes) else {
            return response.finish(Code::ServFail);
        };

        let found = self.resolve(&bytes, &target_question, Transport::Tcp).await;
        response.not_authoritative();
        match found.and_then(|bytes| Message::from_vec(&bytes).ok()) {
            Some(message) => finish_with_answers(response, &message),
            None => response.finish(Code::ServFail),
        }
    }

    /// Returns the name that a rule puts in place of `name`.
    pub(super) async fn rewrite(&self, name: &[u8]) -> Option<String> {
        self.overrides_loaded().await?;
        self.overrides.load().rewrite(name)
    }

    async fn overrides_loaded(&self) -> Option<()> {
        let has_overrides = *self.has_overrides.borrow();
        if !has_overrides {
            self.has_overrides.subscribe().wait_for(|loaded| *loaded).await.ok()?;
        }
        Some(())
    }

    /// Returns the overridden, cached or upstream response, with this request's ID and name casing.
    async fn resolve(
        &self,
        request: &[u8],
        question: &Question,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        self.overrides_loaded().await?;
        if let Some(response) = self.overrides.load().answer(request, question, transport) {
            return Some(response);
        }

        let dnssec = question.edns.map(|edns| edns.dnssec);
        let key: CacheKey = (question.name.clone(), question.kind, question.class, dnssec);
        if let Some(response) = self.cache_get(&key) {
            ForwardEvent::CacheHit.count();
            return Some(address_to_client(response, request, question));
        }
        ForwardEvent::CacheMiss.count();

        let permit = self.in_flight.try_acquire();
        let Ok(_permit) = permit else {
            ForwardEvent::Rejected.count();
            if let Some(rejected) = self.overload.lock().count(self.clock.monotonic()) {
                let limit = IN_FLIGHT_MAX;
                tracing::warn!(limit, rejected, "too many in-flight upstream DNS queries");
            }
            return None;
        };

        let servers = self.overrides.load().servers.find(&question.name);
        let servers = match servers {
            Some(servers) => servers,
            None => self.host_servers.list(self.clock.monotonic()).await,
        };

        let response = self.query_in_turn(&servers, request, question, transport).await?;
        self.cache_insert(key, &response, question.end);
        Some(address_to_client(response, request, question))
    }

    /// Returns the first response. The servers are asked in their order, but silent ones come last.
    async fn query_in_turn(
        &self,
        servers: &[SocketAddr],
        request: &[u8],
        question: &Question,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let silent = &self.silent_servers;
        if let Some(server) = silent.take_due(servers, self.clock.monotonic()) {
            self.check_server(server).await;
        }

        let servers = silent.move_to_end(servers);
        for &server in servers.iter().cycle().take(servers.len() * ATTEMPTS_PER_SERVER) {
            let query = query_server(server, None, request, question, transport);
            match timeout(ATTEMPT_TIMEOUT, query).await {
                Ok(Ok(response)) => {
                    silent.remove(server);
                    return Some(response);
                }
                Ok(Err(error)) => tracing::debug!(%server, %error, "upstream DNS query failed"),
                Err(_) => tracing::debug!(%server, "upstream DNS query timed out"),
            }

            if servers.len() > 1 && !silent.contains(server) {
                self.check_server(server).await;
            }
        }

        ForwardEvent::NoServerResponded.count();
        None
    }

    /// Records whether a server responds to a query that needs no recursion. One slow name must not demote a
    /// server, which may be the only one that knows a private zone.
    async fn check_server(&self, server: SocketAddr) {
        // A header with one question, and then the question `. NS IN`.
        const REQUEST: [u8; 17] = [0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
        let Ok(question) = question(&REQUEST) else { return };

        let query = query_server(server, None, &REQUEST, &question, Transport::Udp);
        match timeout(CHECK_TIMEOUT, query).await {
            Ok(Ok(_)) => self.silent_servers.remove(server),
            _ => self.silent_servers.add(server, self.clock.monotonic()),
        }
    }

    /// Returns the cached response with its TTLs reduced by its age.
    fn cache_get(&self, key: &CacheKey) -> Option<Vec<u8>> {
        let now = self.clock.monotonic();
        let (mut response, age) = {
            let cache = self.cache.lock();
            let found = cache.answers.get(key).filter(|found| now < found.expires_at)?;
            (found.response.to_vec(), (now - found.at).as_secs() as u32)
        };

        for at in ttl_offsets(&response).unwrap_or_default() {
            let ttl = u32::from_be_bytes(*response[at..].first_chunk()?);
            response[at..at + 4].copy_from_slice(&ttl.saturating_sub(age).to_be_bytes());
        }
        Some(response)
    }

    fn cache_insert(&self, key: CacheKey, response: &[u8], question_end: usize) {
        let Some(age) = cache_ttl(response, question_end) else { return };
        if age.is_zero() || response.len() > CACHE_ENTRY_BYTES_MAX {
            return;
        }

        let now = self.clock.monotonic();
        let mut cache = self.cache.lock();

        while cache.order.len() >= CACHE_ENTRIES_MAX {
            let Some((oldest, at)) = cache.order.pop_front() else { break };
            // Skip the eviction if the cache entry was refreshed after it entered the eviction queue.
            if cache.answers.get(&oldest).is_some_and(|found| found.at == at) {
                cache.answers.remove(&oldest);
            }
        }

        let expires_at = now + age.min(CACHE_TTL_MAX);
        cache.order.push_back((key.clone(), now));
        cache.answers.insert(key, CacheEntry { response: response.into(), at: now, expires_at });
    }
}

/// Returns a query like `request`, for another name.
pub(super) fn query_for(name: &[u8], request: &[u8], original: &Question) -> Vec<u8> {
    let mut bytes = request[..HEADER].to_vec();
    // Ask for recursion, with one question and no other records.
    bytes[2..HEADER].copy_from_slice(&[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    bytes.extend_from_slice(name);
    bytes.extend(original.kind.to_be_bytes());
    bytes.extend(original.class.to_be_bytes());
    bytes
}

/// Completes a response with the answers and the response code of another.
pub(super) fn finish_with_answers(mut response: Response, message: &Message) -> Vec<u8> {
    for record in message.answers.iter().filter(|record| record.record_type() != RecordType::OPT) {
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_name_encoding(NameEncoding::Uncompressed);
        if record.emit(&mut encoder).is_ok() {
            response.record(&bytes);
        }
    }

    match message.metadata.response_code.low() {
        0 => response.finish(Code::NoError),
        3 => response.finish(Code::NxDomain),
        _ => response.finish(Code::ServFail),
    }
}

/// Gives a response the ID of the client's request, and its casing of the name.
fn address_to_client(mut response: Vec<u8>, request: &[u8], question: &Question) -> Vec<u8> {
    response[..2].copy_from_slice(&request[..2]);
    response[HEADER..question.end].copy_from_slice(&request[HEADER..question.end]);
    response
}

/// Returns a response that the client can take, or SERVFAIL if there is none.
fn fit_to_client(
    response: Option<Vec<u8>>,
    request: &[u8],
    question: &Question,
    transport: Transport,
) -> Vec<u8> {
    let Some(bytes) = response else {
        return Response::new(request, question, transport).finish(Code::ServFail);
    };

    if bytes.len() > limit(question, transport) {
        // The response may have been cached for a client with a larger buffer. Set TC so that this
        // client retries over TCP.
        let mut truncated = Response::new(request, question, transport).finish(Code::NoError);
        truncated[2] |= 2;
        return truncated;
    }
    bytes
}

/// Tries each of a pod's own name servers once. As in Docker, one that fails or refuses leaves the query to
/// the next.
async fn query_own_servers(
    servers: &OwnServers,
    request: &[u8],
    question: &Question,
    transport: Transport,
) -> Option<Vec<u8>> {
    for server in &servers.addresses {
        let query = query_server(*server, Some(&servers.netns), request, question, transport);
        let Ok(Ok(mut response)) = timeout(ATTEMPT_TIMEOUT, query).await else {
            tracing::debug!(%server, "a pod's own name server did not respond");
            continue;
        };

        let code = response[3] & 0xf;
        if code != Code::ServFail as u8 && code != Code::Refused as u8 {
            response[..2].copy_from_slice(&request[..2]);
            return Some(response);
        }
    }
    None
}

/// Queries one server over UDP. Retries over TCP if the response is truncated and the client uses TCP.
/// The query is sent from `netns`, or from the host.
async fn query_server(
    server: SocketAddr,
    netns: Option<&NetworkNamespace>,
    request: &[u8],
    question: &Question,
    transport: Transport,
) -> io::Result<Vec<u8>> {
    let id: [u8; 2] = rand::rng().random();
    let mut sent = request.to_vec();
    sent[..2].copy_from_slice(&id);

    let response = query_udp(server, netns, &sent, question).await?;
    let truncated = response[2] & 2 != 0;
    if truncated && transport == Transport::Tcp {
        query_tcp(server, netns, &sent, question).await
    } else {
        Ok(response)
    }
}

async fn query_udp(
    server: SocketAddr,
    netns: Option<&NetworkNamespace>,
    sent: &[u8],
    question: &Question,
) -> io::Result<Vec<u8>> {
    // A new connected socket per query has a random source port and only receives from this server.
    let socket = match netns {
        None => UdpSocket::bind((server.family().unspecified(), 0)).await?,
        Some(netns) => netns.udp_socket(server.family()).await?,
    };

    socket.connect(server).await?;
    socket.send(sent).await?;

    let mut buffer = vec![0; DATAGRAM_BYTES_MAX.max(CACHE_ENTRY_BYTES_MAX)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if is_response_to(&buffer[..length], sent, question) {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

async fn query_tcp(
    server: SocketAddr,
    netns: Option<&NetworkNamespace>,
    sent: &[u8],
    question: &Question,
) -> io::Result<Vec<u8>> {
    let mut stream = match netns {
        None => connector::dial(server).await?,
        Some(netns) => netns.connect(server).await?,
    };

    let framed = [&(sent.len() as u16).to_be_bytes()[..], sent].concat();
    stream.write_all(&framed).await?;

    let length = stream.read_u16().await?;
    let mut buffer = vec![0; usize::from(length)];
    stream.read_exact(&mut buffer).await?;

    let matches = is_response_to(&buffer, sent, question);
    matches
        .then_some(buffer)
        .ok_or_else(|| io::Error::other("DNS response does not match the query"))
}

/// Returns whether a received DNS message is the response to the forwarded query `sent`.
fn is_response_to(message: &[u8], sent: &[u8], question: &Question) -> bool {
    message.len() >= question.end
        && message[..2] == sent[..2]
        && message[2] & 0x80 != 0
        && message[4..6] == [0, 1]
        && message[HEADER..question.end].eq_ignore_ascii_case(&sent[HEADER..question.end])
}

/// Returns the offsets of all TTL fields in a response, except that of the OPT record.
fn ttl_offsets(response: &[u8]) -> Option<Vec<usize>> {
    Some(records_with_ttl(response)?.iter().map(|record| record.ttl_at).collect())
}

/// Returns all records except OPT, whose TTL field holds flags.
fn records_with_ttl(response: &[u8]) -> Option<Vec<Record>> {
    let header = response.first_chunk::<HEADER>()?;
    let count = |at: usize| usize::from(u16::from_be_bytes([header[at], header[at + 1]]));

    // Skip the question: its name, then the terminator, type and class.
    let mut at = HEADER;
    while *response.get(at)? != 0 {
        at += 1 + usize::from(response[at]);
    }
    at += 5;

    let mut found = Vec::new();
    for _ in 0..count(6) + count(8) + count(10) {
        let next = record(response, at)?;
        if next.kind != kind::OPT {
            found.push(next);
        }
        at = next.end;
    }
    Some(found)
}

/// Returns how long a response may be cached: its smallest TTL, which is the SOA's for a negative
/// response. Errors and truncated responses are not cached.
fn cache_ttl(response: &[u8], question_end: usize) -> Option<Duration> {
    const TRUNCATED: u8 = 2;
    let header = response.first_chunk::<HEADER>().filter(|_| response.len() >= question_end)?;
    let code = header[3] & 0xf;
    if header[2] & TRUNCATED != 0 || !matches!(code, 0 | 3) {
        return None;
    }

    let shortest = records_with_ttl(response)?.iter().map(|record| record.ttl).min();
    shortest.map(|seconds| Duration::from_secs(u64::from(seconds)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::clock::ManualClock;

    const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 43, 0, 10));

    #[test]
    fn overload_is_reported_once_per_interval_with_a_count() {
        let mut overload = Overload::default();
        let seconds = (0..=120).map(Duration::from_secs);
        let warnings: Vec<u64> = seconds.filter_map(|now| overload.count(now)).collect();
        assert_eq!(warnings, [1, 60, 60]);
    }

    fn cacheable_test_response(name: &str, ttl: u32) -> (CacheKey, Vec<u8>, usize) {
        let name = crate::net::dns::wire::name(name).unwrap();
        let mut bytes = vec![0, 0, 0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
        bytes.extend_from_slice(&name);
        bytes.extend([0, 1, 0, 1]);
        let end = bytes.len();
        bytes.extend(crate::net::dns::zone::record_bytes(&[0xc0, 12], kind::A, ttl, &[1, 2, 3, 4]));
        ((name, kind::A, 1, None), bytes, end)
    }

    #[test]
    fn cache_entries_expire_and_the_cache_is_bounded() {
        let clock = ManualClock::at(jiff::Timestamp::UNIX_EPOCH);
        let forwarder =
            Forwarder::new(PathBuf::from("/nowhere"), DualStack::single(OWN), clock.clone());
        let (key, bytes, end) = cacheable_test_response("example.org", 20);
        forwarder.cache_insert(key.clone(), &bytes, end);
        clock.advance(Duration::from_secs(5));
        let aged = forwarder.cache_get(&key).unwrap();
        assert_eq!(records_with_ttl(&aged).unwrap()[0].ttl, 15);
        clock.advance(Duration::from_secs(15));
        assert!(forwarder.cache_get(&key).is_none());
        for n in 0..CACHE_ENTRIES_MAX + 10 {
            let (key, bytes, end) = cacheable_test_response(&format!("n{n}.example.org"), 20);
            forwarder.cache_insert(key, &bytes, end);
        }
        assert_eq!(forwarder.cache.lock().answers.len(), CACHE_ENTRIES_MAX);
        let (key, mut bytes, end) = cacheable_test_response("failed.example.org", 20);
        bytes[3] |= 2;
        forwarder.cache_insert(key.clone(), &bytes, end);
        assert!(forwarder.cache_get(&key).is_none(), "errors must not be cached");
    }
}
