//! A closed-loop load generator: each client sends its next request as soon as it has a response.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clusterd::etcd::rpc;
use futures::future::try_join_all;
use prost::Message;

use crate::wire::{GrpcConnection, StreamEvent};

/// The number of clients per connection, as in etcd's own benchmark (1,000 clients on 100).
const CLIENTS_PER_CONNECTION: usize = 10;
/// The number of distinct keys.
const KEYS: usize = 10_000;
/// The number of puts per transaction when filling a store. etcd's limit is 128.
const FILL_OPS: usize = 100;
/// The maximum size of a fill transaction. It fits in the initial HTTP/2 window.
const FILL_BYTES: usize = 50_000;
/// The number of in-flight fill transactions.
const FILL_WIDTH: usize = 8;

/// The type of request that clients send.
#[derive(Clone, Copy)]
pub enum Work {
    /// A put with a value of this size.
    Put(usize),
    /// A linearizable or serializable read of one key.
    Get { linearizable: bool },
}

/// One server's results for one round.
pub struct Stats {
    pub per_second: f64,
    pub times: Vec<Duration>,
}

fn key(number: usize) -> Vec<u8> {
    // Scatter the keys, so that consecutive requests are not adjacent in key order.
    format!("/bench/{:08}", number.wrapping_mul(7_919) % KEYS).into_bytes()
}

impl Work {
    pub fn method(self) -> &'static str {
        match self {
            Work::Put(_) => "KV/Put",
            Work::Get { .. } => "KV/Range",
        }
    }

    fn message(self, number: usize) -> Vec<u8> {
        let key = key(number).into();
        match self {
            Work::Put(bytes) => {
                let value = vec![b'x'; bytes].into();
                rpc::PutRequest { key, value, ..Default::default() }.encode_to_vec()
            }
            Work::Get { linearizable } => {
                let serializable = !linearizable;
                rpc::RangeRequest { key, serializable, ..Default::default() }.encode_to_vec()
            }
        }
    }
}

/// Runs `width` clients on one connection until `end`, each with one request in flight.
async fn connection(
    mut grpc: GrpcConnection,
    work: Work,
    first: usize,
    width: usize,
    end: Instant,
) -> anyhow::Result<Vec<Duration>> {
    let mut began: HashMap<u32, (Instant, bool)> = HashMap::with_capacity(width);
    let (mut times, mut number, mut idle, mut failed) = (Vec::new(), first, width, 0_usize);
    loop {
        while idle > 0 && Instant::now() < end {
            let message = work.message(number);
            if !grpc.can_send(message.len()) {
                break;
            }
            began.insert(grpc.call(&message, false), (Instant::now(), false));
            (number, idle) = (number + 1, idle - 1);
        }
        if began.is_empty() && Instant::now() >= end {
            anyhow::ensure!(failed == 0, "{failed} requests failed");
            return Ok(times);
        }
        grpc.poll_events(|stream, event| match event {
            StreamEvent::Data(_) => {
                if let Some((_, has_response)) = began.get_mut(&stream) {
                    *has_response = true;
                }
            }
            StreamEvent::End => {
                if let Some((start, has_response)) = began.remove(&stream) {
                    times.push(start.elapsed());
                    failed += usize::from(!has_response);
                    idle += 1;
                }
            }
        })
        .await?;
    }
}

/// Runs `clients` clients for one round, spread over the members.
pub async fn run(
    members: &[SocketAddr],
    work: Work,
    clients: usize,
    round: Duration,
) -> anyhow::Result<Stats> {
    let mut connections = Vec::new();
    for i in 0..clients.div_ceil(CLIENTS_PER_CONNECTION) {
        let width = (clients - i * CLIENTS_PER_CONNECTION).min(CLIENTS_PER_CONNECTION);
        connections.push((
            GrpcConnection::connect(members[i % members.len()], work.method()).await?,
            i,
            width,
        ));
    }
    let began = Instant::now();
    let end = began + round;
    // Start connections at distant keys. Rewriting the same keys would let a store skip most of its work.
    let key_stride = KEYS / connections.len();
    let all = connections
        .into_iter()
        .map(|(grpc, i, width)| connection(grpc, work, i * key_stride, width, end));
    let times: Vec<Duration> = try_join_all(all).await?.into_iter().flatten().collect();
    Ok(Stats { per_second: times.len() as f64 / began.elapsed().as_secs_f64(), times })
}

/// Makes one call on a new connection. Returns `None` if the call failed.
pub async fn once(
    address: SocketAddr,
    method: &str,
    message: &impl Message,
) -> anyhow::Result<Option<Vec<u8>>> {
    call_unary(&mut GrpcConnection::connect(address, method).await?, message).await
}

/// Makes one call and returns the response message, or `None` if the call failed.
pub async fn call_unary(
    grpc: &mut GrpcConnection,
    message: &impl Message,
) -> anyhow::Result<Option<Vec<u8>>> {
    grpc.call(&message.encode_to_vec(), false);
    let (mut response, mut ended) = (Vec::new(), false);
    while !ended {
        grpc.poll_events(|_, event| match event {
            StreamEvent::Data(chunk) => response.extend_from_slice(chunk),
            StreamEvent::End => ended = true,
        })
        .await?;
    }
    // Strip the 5-byte gRPC message prefix.
    Ok((response.len() >= 5).then(|| response.split_off(5)))
}

/// Makes the same call `count` times on one connection, with `width` in flight.
pub async fn repeat(
    address: SocketAddr,
    method: &str,
    message: &[u8],
    count: usize,
    width: usize,
) -> anyhow::Result<()> {
    let mut grpc = GrpcConnection::connect(address, method).await?;
    let (mut calls, mut responses, mut ends) = (0, 0, 0);
    while ends < count {
        while calls < count && calls - ends < width && grpc.can_send(message.len()) {
            grpc.call(message, false);
            calls += 1;
        }
        grpc.poll_events(|_, event| match event {
            StreamEvent::Data(_) => responses += 1,
            StreamEvent::End => ends += 1,
        })
        .await?;
    }
    anyhow::ensure!(responses >= count, "{} calls failed", count - responses);
    Ok(())
}

/// Writes `count` keys with values of size `bytes`, batched in transactions.
pub async fn fill(address: SocketAddr, count: usize, bytes: usize) -> anyhow::Result<()> {
    let mut grpc = GrpcConnection::connect(address, "KV/Txn").await?;
    let ops = FILL_OPS.min(FILL_BYTES / (bytes + 40)).max(1);
    let (mut filled, mut calls, mut responses, mut ends) = (0, 0, 0, 0);
    while filled < count || ends < calls {
        while filled < count && calls - ends < FILL_WIDTH {
            let until = (filled + ops).min(count);
            let put = |number: usize| rpc::RequestOp {
                request: Some(rpc::request_op::Request::Put(rpc::PutRequest {
                    key: format!("/fill/{number:010}").into(),
                    value: vec![b'x'; bytes].into(),
                    ..Default::default()
                })),
            };
            let success = (filled..until).map(put).collect();
            let message = rpc::TxnRequest { success, ..Default::default() }.encode_to_vec();
            if !grpc.can_send(message.len()) {
                break;
            }
            grpc.call(&message, false);
            (filled, calls) = (until, calls + 1);
        }
        grpc.poll_events(|_, event| match event {
            StreamEvent::Data(_) => responses += 1,
            StreamEvent::End => ends += 1,
        })
        .await?;
    }
    anyhow::ensure!(responses >= calls, "{} transactions failed", calls - responses);
    Ok(())
}
