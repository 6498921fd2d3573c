//! Benchmarks 1,000 watchers of one key: event throughput, and the latency until all have received an
//! event.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clusterd::etcd::rpc;
use futures::future::try_join_all;
use prost::Message;
use tokio::sync::watch;

use crate::load;
use crate::wire::{GrpcConnection, StreamEvent};

const WATCHERS: usize = 1_000;
const WATCHERS_PER_CONNECTION: usize = 10;
const KEY: &str = "/watched";
/// The size of each event's value.
const VALUE_BYTES: usize = 128;
/// The number of events in the throughput phase.
const EVENTS: usize = 1_000;
/// The number of concurrent writers in the throughput phase.
const WRITERS: usize = 16;
/// The number of events in the latency phase. Each is written after all watchers have the previous one.
const SINGLES: usize = 30;
/// The protobuf tag of `WatchResponse.count_events`: field 11, length-delimited.
const EVENT: u64 = 11 << 3 | 2;

/// One server's results.
pub struct Stats {
    pub per_second: f64,
    /// The latency of each single event, from before the write until the last watcher has it.
    pub singles: Vec<Duration>,
}

/// Decodes a varint and returns it with the remaining bytes.
fn read_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut sum = 0_u64;
    for (at, byte) in bytes.iter().enumerate().take(10) {
        sum |= u64::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Some((sum, &bytes[at + 1..]));
        }
    }
    None
}

/// Counts the events in a response without decoding them.
fn count_events(mut message: &[u8]) -> usize {
    let mut count = 0;
    while let Some((tag, rest)) = read_varint(message) {
        let Some((length, rest)) = read_varint(rest) else { break };
        count += usize::from(tag == EVENT);
        let skipped = if tag & 7 == 2 { length as usize } else { 0 };
        message = &rest[skipped.min(rest.len())..];
    }
    count
}

/// Runs watches on one connection until each has `expected` events. Publishes their lowest count to
/// `progress`.
async fn connection(
    address: SocketAddr,
    expected: usize,
    progress: &watch::Sender<HashMap<usize, usize>>,
    name: usize,
) -> anyhow::Result<()> {
    let mut grpc = GrpcConnection::connect(address, "Watch/Watch").await?;
    let create = rpc::WatchCreateRequest { key: KEY.into(), ..Default::default() };
    let request = Some(rpc::watch_request::Request::Create(create));
    let message = rpc::WatchRequest { request }.encode_to_vec();
    // Per stream: the buffered partial message, and the event count, which is `None` until the watch is
    // created.
    let mut streams: HashMap<u32, (Vec<u8>, Option<usize>)> = HashMap::new();
    for _ in 0..WATCHERS_PER_CONNECTION {
        streams.insert(grpc.call(&message, true), (Vec::new(), None));
    }
    let mut published = None;
    while published != Some(expected) {
        let mut ended = false;
        grpc.poll_events(|stream, event| match (event, streams.get_mut(&stream)) {
            (StreamEvent::Data(chunk), Some((buffer, count))) => {
                buffer.extend_from_slice(chunk);
                let mut rest = &buffer[..];
                while let Some((head, body)) = rest.split_at_checked(5) {
                    let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]);
                    let Some((message, next)) = body.split_at_checked(length as usize) else {
                        break;
                    };
                    *count = Some(count.unwrap_or(0) + count_events(message));
                    rest = next;
                }
                let left = rest.len();
                buffer.drain(..buffer.len() - left);
            }
            _ => ended = true,
        })
        .await?;
        anyhow::ensure!(!ended, "a watch has ended");
        let lowest = streams.values().map(|(_, count)| *count).min().flatten();
        if lowest != published {
            published = lowest;
            progress.send_modify(|all| {
                all.insert(name, lowest.unwrap_or(0));
            });
        }
    }
    Ok(())
}

/// Starts the watchers, then writes.
pub async fn run(address: SocketAddr) -> anyhow::Result<Stats> {
    let progress = watch::Sender::new(HashMap::new());
    let connections = WATCHERS / WATCHERS_PER_CONNECTION;
    let all = (0..connections).map(|name| connection(address, SINGLES + EVENTS, &progress, name));
    let write = async {
        let mut progress_rx = progress.subscribe();
        let mut reached = async |count: usize| {
            let everyone = |all: &HashMap<usize, usize>| {
                all.len() == connections && all.values().all(|received| *received >= count)
            };
            progress_rx.wait_for(everyone).await.map(drop)
        };
        reached(0).await?;
        let value = vec![b'x'; VALUE_BYTES];
        let put = rpc::PutRequest { key: KEY.into(), value: value.into(), ..Default::default() };
        let mut grpc = GrpcConnection::connect(address, "KV/Put").await?;
        let mut singles = Vec::new();
        for number in 1..=SINGLES {
            let began = Instant::now();
            load::call_unary(&mut grpc, &put).await?;
            reached(number).await?;
            singles.push(began.elapsed());
        }
        let began = Instant::now();
        load::repeat(address, "KV/Put", &put.encode_to_vec(), EVENTS, WRITERS).await?;
        reached(SINGLES + EVENTS).await?;
        let per_second = (EVENTS * WATCHERS) as f64 / began.elapsed().as_secs_f64();
        anyhow::Ok(Stats { per_second, singles })
    };
    let (stats, _) = futures::try_join!(write, try_join_all(all))?;
    Ok(stats)
}
