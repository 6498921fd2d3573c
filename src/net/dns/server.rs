//! The DNS server's sockets: one UDP socket per core and one TCP listener, for each family.
//!
//! With SO_REUSEPORT the kernel spreads clients over the UDP sockets, and the snapshot is read without a
//! lock. Forwarded queries run concurrently with the receive loop and do not block it.

use std::future::Future;
use std::io::{self, IoSlice};
use std::net::{SocketAddr, UdpSocket};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_proto::op::Message;
use hickory_proto::rr::Name;
use hickory_proto::serialize::binary::BinDecodable as _;
use rustix::net::addr::SocketAddrArg as _;
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, sendmmsg};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::answer::{Outcome, Response, STREAM_BYTES_MAX, Transport, answer};
use super::forward::{Forwarder, finish_with_answers, query_for};
use super::metrics::{ForwardEvent, Tally};
use super::pods::PodResolver;
use super::wire::{self, Code, HEADER, Question};
use super::zone::Snapshot;
use crate::stdx::net::ip::{Family, HasFamily as _};
use crate::stdx::net::sockets::{self, Purpose};
use crate::stdx::tasks::data_plane::DataPlane;
use crate::stdx::tasks::{RESTART, Tasks};

/// Maximum number of pending forwarded queries per UDP socket. Further ones are dropped; clients retry.
const PENDING_MAX: usize = 1_000;
/// Maximum number of UDP requests that are read before their responses are sent.
const BATCH_REQUESTS: usize = 32;
/// The number of full batches, about 2 ms of work, after which other tasks get the thread.
const BATCHES_PER_TURN: usize = 8;
/// Maximum number of open TCP connections. Further ones wait in the listen backlog.
const TCP_CONNECTIONS_MAX: usize = 256;
/// Idle timeout of a TCP connection.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum request size.
const REQUEST_BYTES_MAX: usize = 4_096;
/// The TCP listen backlog.
const BACKLOG: i32 = 128;

/// State shared by all DNS sockets.
pub struct Server {
    /// The current records of the cluster zone.
    pub snapshot: ArcSwap<Snapshot>,
    /// Resolves names outside the cluster zone.
    pub forwarder: Forwarder,
}

impl Server {
    /// Returns the response to a request, or `None` if the request should be dropped.
    pub(super) async fn response_for_outcome(
        &self,
        request: &[u8],
        transport: Transport,
        outcome: Outcome,
        client: Option<SocketAddr>,
    ) -> Option<Vec<u8>> {
        let pod = client.and_then(|client| self.forwarder.resolver_of(client.ip()));
        let outcome = match (&pod, outcome) {
            (Some(pod), Outcome::Forward(question)) => pod
                .answer_short_name(request, &question, &self.snapshot.load(), transport)
                .unwrap_or(Outcome::Forward(question)),
            (_, outcome) => outcome,
        };

        let mut tally = Tally::start();
        let pod = pod.as_deref();
        let response = if let Outcome::Forward(question) = &outcome
            && let Some(target) = self.forwarder.rewrite(&question.name).await
        {
            // Boxed, so that the futures of all other queries stay small.
            let found = Box::pin(self.resolve_rewritten(&target, request, question, pod)).await;
            let mut response = Response::new(request, question, transport);
            response.not_authoritative();
            match found {
                Some(message) => finish_with_answers(response, &message),
                None => response.finish(Code::ServFail),
            }
        } else {
            self.complete(request, transport, outcome, pod).await?
        };

        tally.add(request, &response);
        tally.finish(transport, client.map_or(Family::V4, |client| client.family()));
        Some(response)
    }

    async fn complete(
        &self,
        request: &[u8],
        transport: Transport,
        outcome: Outcome,
        pod: Option<&PodResolver>,
    ) -> Option<Vec<u8>> {
        Some(match outcome {
            Outcome::Send(response) => response,
            Outcome::Drop => return None,
            Outcome::Forward(question) => match pod {
                Some(pod) => {
                    self.forwarder.forward_for_pod(pod, request, &question, transport).await
                }
                None => self.forwarder.forward(request, &question, transport).await,
            },
            Outcome::Chase(question, target, response) => {
                self.forwarder.chase(request, &question, target, response).await
            }
        })
    }

    /// Resolves `target`, and gives its records the name that was asked for: clients discard any others.
    /// The target is not rewritten again, so rules cannot loop.
    async fn resolve_rewritten(
        &self,
        target: &str,
        request: &[u8],
        question: &Question,
        pod: Option<&PodResolver>,
    ) -> Option<Message> {
        let query = query_for(&wire::name(target)?, request, question);
        let outcome = answer(&query, &self.snapshot.load(), Transport::Tcp);
        let response = self.complete(&query, Transport::Tcp, outcome, pod).await?;
        let mut message = Message::from_vec(&response).ok()?;

        let asked = Name::from_bytes(&request[HEADER..]).ok()?;
        let resolved = &message.queries.first()?.name;
        for record in message.answers.iter_mut().filter(|record| record.name == *resolved) {
            record.name = asked.clone();
        }
        Some(message)
    }

    /// Like [`answer`], but a pod of a stack also finds the names in the networks that it shares.
    fn answer_client(
        &self,
        request: &[u8],
        snapshot: &Snapshot,
        transport: Transport,
        client: SocketAddr,
    ) -> Outcome {
        let outcome = answer(request, snapshot, transport);
        if let Outcome::Send(response) = &outcome
            && response[3] & 0x0f == Code::NxDomain as u8
            && let Some(pod) = self.forwarder.resolver_of(client.ip())
            && let Some(shared) = pod.answer_searched_name(request, snapshot, transport)
        {
            return shared;
        }
        outcome
    }
}

/// Binds the sockets and serves until `tasks` stop. Returns the bound address, which is useful with port
/// 0.
pub(super) fn listen(
    server: Arc<Server>,
    address: SocketAddr,
    tasks: &Tasks,
) -> io::Result<SocketAddr> {
    let listener = sockets::listen_permanently(Purpose::Dns, address, BACKLOG)?;
    let bound = listener.local_addr()?;

    let data_plane = tasks.data_plane();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let group = sockets::bind_udp_group(Purpose::Dns, bound, cores)?;
    let count = group.len();
    for (index, socket) in group.into_iter().enumerate() {
        let socket = Arc::new(register_for_reading(socket)?);
        let server = server.clone();
        spawn_server(format!("dns udp {index}"), &data_plane, move |data_plane| {
            serve_udp(server.clone(), socket.clone(), data_plane)
        });
    }

    let listener = Arc::new(listener);
    spawn_server("dns tcp".to_owned(), &data_plane, move |data_plane| {
        serve_tcp(server.clone(), listener.clone(), data_plane)
    });

    tracing::info!(address = %bound, sockets = count, "DNS server listening");
    Ok(bound)
}

/// Runs `serve` from the takeover on. It returns once it has drained, and the task then ends with its group.
fn spawn_server<F>(
    name: String,
    data_plane: &DataPlane,
    serve: impl Fn(DataPlane) -> F + Send + 'static,
) where
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let shared = data_plane.clone();
    data_plane.tasks.spawn_loop(name, RESTART, move || {
        let data_plane = shared.clone();
        let served = serve(shared.clone());
        async move {
            data_plane.wait_for_takeover().await;
            let busy = data_plane.delay_exit();
            served.await?;

            drop(busy);
            std::future::pending().await
        }
    });
}

/// Has a socket polled only for reading. Otherwise each response would wake a thread, to report that the
/// socket is writable again.
#[allow(deprecated)] // `with_interest` is sound for a socket that owns its descriptor.
fn register_for_reading(socket: UdpSocket) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, Interest::READABLE)
}

type PendingFutures = FuturesUnordered<Pin<Box<dyn Future<Output = ()> + Send>>>;

async fn serve_udp(
    server: Arc<Server>,
    socket: Arc<AsyncFd<UdpSocket>>,
    data_plane: DataPlane,
) -> anyhow::Result<()> {
    let mut pending: PendingFutures = FuturesUnordered::new();
    let mut buffer = vec![0; REQUEST_BYTES_MAX];
    let mut drain = pin!(data_plane.wait_for_drain());

    loop {
        let mut readiness = tokio::select! {
            readiness = socket.readable() => readiness?,
            Some(()) = pending.next(), if !pending.is_empty() => continue,
            () = &mut drain => break,
        };

        let mut has_more = true;
        for _ in 0..BATCHES_PER_TURN {
            has_more = serve_batch(&server, &socket, &mut buffer, &pending);
            if !has_more || !pending.is_empty() {
                break;
            }
        }

        // Forwarded queries must keep pace even if the socket is always readable.
        while let Poll::Ready(Some(())) = futures::poll!(pending.next()) {}
        match has_more {
            true => tokio::task::yield_now().await,
            false => readiness.clear_ready(),
        }
    }

    while pending.next().await.is_some() {}
    Ok(())
}

/// Answers a batch of queued requests, and adds those that must be forwarded to `pending`. Returns whether
/// more requests may be queued.
fn serve_batch(
    server: &Arc<Server>,
    socket: &Arc<AsyncFd<UdpSocket>>,
    buffer: &mut [u8],
    pending: &PendingFutures,
) -> bool {
    let snapshot = server.snapshot.load();
    let mut responses = Vec::with_capacity(BATCH_REQUESTS);
    let mut tally = Tally::start();
    let mut has_more = true;

    for _ in 0..BATCH_REQUESTS {
        let (request, client) = match socket.get_ref().recv_from(buffer) {
            Ok((length, client)) => (&buffer[..length], client),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                has_more = false;
                break;
            }
            // A UDP receive error refers to an earlier response that could not be delivered. The socket
            // still works.
            Err(error) => {
                tracing::debug!(%error, "failed to receive DNS request");
                continue;
            }
        };

        match server.answer_client(request, &snapshot, Transport::Udp, client) {
            Outcome::Drop => {}
            Outcome::Send(response) => {
                tally.add(request, &response);
                responses.push((response, client));
            }
            outcome if pending.len() < PENDING_MAX => {
                let server = server.clone();
                let socket = socket.clone();
                let request = request.to_vec();
                pending.push(Box::pin(async move {
                    let result = server
                        .response_for_outcome(&request, Transport::Udp, outcome, Some(client))
                        .await;
                    if let Some(response) = result {
                        send_udp_responses(socket.get_ref(), &[(response, client)]);
                    }
                }));
            }
            _ => {
                ForwardEvent::Rejected.count();
                tracing::debug!(limit = PENDING_MAX, "too many pending DNS queries; dropping one");
            }
        }
    }

    send_udp_responses(socket.get_ref(), &responses);
    if let Some((_, client)) = responses.first() {
        tally.finish(Transport::Udp, client.family());
    }
    has_more
}

/// Sends responses in one system call. One that cannot be sent at once is dropped, and its client retries.
fn send_udp_responses(socket: &UdpSocket, responses: &[(Vec<u8>, SocketAddr)]) {
    let mut parts: Vec<_> = responses
        .iter()
        .map(|(bytes, to)| (to.as_any(), [IoSlice::new(bytes)], SendAncillaryBuffer::default()))
        .collect();
    let mut messages: Vec<_> = parts
        .iter_mut()
        .map(|(to, payload, control)| MMsgHdr::new_with_addr(to, payload, control))
        .collect();

    let mut next = 0;
    while let Some((_, client)) = responses.get(next) {
        next += match sendmmsg(socket, &mut messages[next..], SendFlags::empty()) {
            Ok(sent) => sent.max(1),
            Err(error) => {
                tracing::debug!(%client, %error, "failed to send DNS response");
                1
            }
        };
    }
}

async fn serve_tcp(
    server: Arc<Server>,
    listener: Arc<TcpListener>,
    data_plane: DataPlane,
) -> anyhow::Result<()> {
    let mut open: PendingFutures = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if open.len() < TCP_CONNECTIONS_MAX => {
                let (stream, client) = accepted?;
                let server = server.clone();
                open.push(Box::pin(async move {
                    if let Err(error) = serve_connection(&server, stream, client).await {
                        tracing::debug!(%client, %error, "DNS TCP connection failed");
                    }
                }));
            }
            Some(()) = open.next(), if !open.is_empty() => {}
            () = data_plane.wait_for_drain() => break,
        }
    }

    while open.next().await.is_some() {}
    Ok(())
}

async fn serve_connection(
    server: &Server,
    mut stream: TcpStream,
    client: SocketAddr,
) -> io::Result<()> {
    loop {
        let request = match timeout(TCP_IDLE_TIMEOUT, read_request(&mut stream)).await {
            Ok(Ok(Some(request))) => request,
            Ok(Ok(None)) | Err(_) => return Ok(()),
            Ok(Err(error)) => return Err(error),
        };

        let outcome =
            server.answer_client(&request, &server.snapshot.load(), Transport::Tcp, client);
        let response = server.response_for_outcome(&request, Transport::Tcp, outcome, Some(client));
        let Some(response) = response.await else { return Ok(()) };

        let length = response.len().min(STREAM_BYTES_MAX) as u16;
        let framed = [&length.to_be_bytes()[..], &response].concat();
        timeout(TCP_IDLE_TIMEOUT, stream.write_all(&framed)).await??;
    }
}

/// Reads one length-prefixed request. Returns `None` at EOF.
async fn read_request(stream: &mut TcpStream) -> io::Result<Option<Vec<u8>>> {
    let length = match stream.read_u16().await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => usize::from(other?),
    };
    if length > REQUEST_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "DNS request is too long"));
    }

    let mut request = vec![0; length];
    stream.read_exact(&mut request).await?;
    Ok(Some(request))
}
