//! Clients that ask again as soon as they are answered, and what they saw.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clusterd::etcd::rpc;
use futures::future::try_join_all;
use prost::Message;

use crate::wire::{News, Wire};

/// Clients that share a connection, as those of etcd's own benchmark do (1,000 on 100).
const CLIENTS_PER_CONNECTION: usize = 10;
/// Keys that are written and read.
const KEYS: usize = 10_000;
/// Puts of one transaction when a store is filled: etcd takes 128.
const FILL_OPS: usize = 100;
/// Bytes of such a transaction: what every server's first window takes.
const FILL_BYTES: usize = 50_000;
/// Such transactions under way at once.
const FILL_WIDTH: usize = 8;

/// What the clients do.
#[derive(Clone, Copy)]
pub enum Work {
    /// Puts of so many bytes.
    Put(usize),
    /// Reads of one key: linearizable, or from what a member has.
    Get { linearizable: bool },
}

/// What one side did in a round.
pub struct Figures {
    pub per_second: f64,
    pub times: Vec<Duration>,
}

fn key(number: usize) -> Vec<u8> {
    // Spread, so that neighbours in time are no neighbours in order.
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

/// One connection with `width` clients, each with one request under way, until `end`.
async fn connection(
    mut wire: Wire,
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
            if !wire.has_room(message.len()) {
                break;
            }
            began.insert(wire.call(&message, false), (Instant::now(), false));
            (number, idle) = (number + 1, idle - 1);
        }
        if began.is_empty() && Instant::now() >= end {
            anyhow::ensure!(failed == 0, "{failed} requests were refused");
            return Ok(times);
        }
        wire.turn(|stream, news| match news {
            News::Data(_) => {
                if let Some((_, answered)) = began.get_mut(&stream) {
                    *answered = true;
                }
            }
            News::End => {
                if let Some((start, answered)) = began.remove(&stream) {
                    times.push(start.elapsed());
                    failed += usize::from(!answered);
                    idle += 1;
                }
            }
        })
        .await?;
    }
}

/// So many clients for so long, spread over the members.
pub async fn run(
    members: &[SocketAddr],
    work: Work,
    clients: usize,
    round: Duration,
) -> anyhow::Result<Figures> {
    let mut wires = Vec::new();
    for at in 0..clients.div_ceil(CLIENTS_PER_CONNECTION) {
        let width = (clients - at * CLIENTS_PER_CONNECTION).min(CLIENTS_PER_CONNECTION);
        wires.push((Wire::connect(members[at % members.len()], work.method()).await?, at, width));
    }
    let began = Instant::now();
    let end = began + round;
    // Far apart: connections that write the same keys in a row would let a store skip most of its work.
    let apart = KEYS / wires.len();
    let all =
        wires.into_iter().map(|(wire, at, width)| connection(wire, work, at * apart, width, end));
    let times: Vec<Duration> = try_join_all(all).await?.into_iter().flatten().collect();
    Ok(Figures { per_second: times.len() as f64 / began.elapsed().as_secs_f64(), times })
}

/// One call on a connection of its own; `None`: it was refused.
pub async fn once(
    address: SocketAddr,
    method: &str,
    message: &impl Message,
) -> anyhow::Result<Option<Vec<u8>>> {
    ask(&mut Wire::connect(address, method).await?, message).await
}

/// Waits for one call's answer, joined from its pieces; `None`: it was refused.
pub async fn ask(wire: &mut Wire, message: &impl Message) -> anyhow::Result<Option<Vec<u8>>> {
    wire.call(&message.encode_to_vec(), false);
    let (mut answer, mut ended) = (Vec::new(), false);
    while !ended {
        wire.turn(|_, news| match news {
            News::Data(piece) => answer.extend_from_slice(piece),
            News::End => ended = true,
        })
        .await?;
    }
    // Behind the five bytes that gRPC puts before a message.
    Ok((answer.len() >= 5).then(|| answer.split_off(5)))
}

/// The same call so many times, `width` at once on one connection.
pub async fn repeat(
    address: SocketAddr,
    method: &str,
    message: &[u8],
    count: usize,
    width: usize,
) -> anyhow::Result<()> {
    let mut wire = Wire::connect(address, method).await?;
    let (mut calls, mut answers, mut ends) = (0, 0, 0);
    while ends < count {
        while calls < count && calls - ends < width && wire.has_room(message.len()) {
            wire.call(message, false);
            calls += 1;
        }
        wire.turn(|_, news| match news {
            News::Data(_) => answers += 1,
            News::End => ends += 1,
        })
        .await?;
    }
    anyhow::ensure!(answers >= count, "{} calls were refused", count - answers);
    Ok(())
}

/// Writes so many keys of so many bytes, many a transaction.
pub async fn fill(address: SocketAddr, count: usize, bytes: usize) -> anyhow::Result<()> {
    let mut wire = Wire::connect(address, "KV/Txn").await?;
    let ops = FILL_OPS.min(FILL_BYTES / (bytes + 40)).max(1);
    let (mut filled, mut calls, mut answers, mut ends) = (0, 0, 0, 0);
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
            if !wire.has_room(message.len()) {
                break;
            }
            wire.call(&message, false);
            (filled, calls) = (until, calls + 1);
        }
        wire.turn(|_, news| match news {
            News::Data(_) => answers += 1,
            News::End => ends += 1,
        })
        .await?;
    }
    anyhow::ensure!(answers >= calls, "{} transactions were refused", calls - answers);
    Ok(())
}
