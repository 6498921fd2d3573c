//! Compares clusterd's etcd endpoint with a real etcd. `scripts/bench store` starts both.
//!
//! The same client uses the same protocol with both servers, so the results are what clients see.
//!
//! Commands: `compare CLUSTERD PID ETCD PID NULL DIR` (addresses and process IDs), `watch CLUSTERD ETCD`,
//! `row ADDRESS PID put|get|stale CLIENTS` (one quick measurement), `fill ADDRESS COUNT BYTES`, `start
//! ADDRESS PROGRAM ARGUMENTS…`, `members ADDRESS=PID…` (one cluster), `failover ADDRESS=PID…`, `medians
//! FILE`, `null ADDRESS`.

mod compare;
mod load;
mod medians;
mod members;
#[path = "../api/meter.rs"]
#[allow(dead_code)] // shared with the other load generator
mod meter;
mod null;
mod start;
mod watchers;
mod wire;

use anyhow::Context as _;

async fn run(arguments: Vec<String>) -> anyhow::Result<()> {
    let all: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match all[..] {
        ["compare", own, own_pid, etcd, etcd_pid, null, dir] => {
            let own = compare::Side::new("clusterd", own, own_pid)?;
            let etcd = compare::Side::new("etcd", etcd, etcd_pid)?;
            compare::run(&own, &etcd, null.parse()?, dir.as_ref()).await
        }
        ["row", address, pid, work, clients] => {
            let work = match work {
                "put" => load::Work::Put(compare::VALUE_BYTES),
                "get" => load::Work::Get { linearizable: true },
                _ => load::Work::Get { linearizable: false },
            };
            let side = compare::Side::new(work.method(), address, pid)?;
            compare::measure(&side, work, clients.parse().context("CLIENTS")?).await.map(drop)
        }
        ["watch", own, etcd] => compare::watch(own.parse()?, etcd.parse()?).await,
        ["fill", address, count, bytes] => {
            let (count, bytes) = (count.parse().context("COUNT")?, bytes.parse().context("BYTES")?);
            load::fill(address.parse()?, count, bytes).await
        }
        ["start", address, program, ref rest @ ..] => {
            start::run(address.parse()?, program, rest).await
        }
        ["members", ref members @ ..] => members::writes(&members::parse(members)?).await,
        ["failover", ref members @ ..] => members::failover(&members::parse(members)?).await,
        ["medians", file] => medians::run(file.as_ref()),
        ["null", address] => null::serve(address.parse()?).await,
        // `cargo test --benches` and a plain `cargo bench` pass no command.
        _ => {
            println!("this needs running servers: use scripts/bench store");
            Ok(())
        }
    }
}

fn main() -> anyhow::Result<()> {
    let arguments = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    // Use one thread, because the client is pinned to one core and the servers to the other.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run(arguments))
}
