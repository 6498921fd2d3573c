//! Benchmarks three-member clusters: write throughput and leader failover time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clusterd::etcd::rpc;
use futures::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use rustix::process::{Pid, Signal, kill_process};

use crate::load::{self, Work};
use crate::meter;

const CLIENTS: usize = 500;
const ROUND: Duration = Duration::from_secs(4);
/// The interval between write attempts. They run concurrently, because etcd holds a write sent to the
/// dead leader and the result would otherwise be this client's timeout.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(20);
/// The number of write attempts before giving up.
const ATTEMPTS_MAX: u32 = 500;

/// A member's address and process ID.
pub type Member = (SocketAddr, u32);

/// Parses `ADDRESS=PID` arguments.
pub fn parse(members: &[&str]) -> anyhow::Result<Vec<Member>> {
    let read = |member: &&str| {
        let (address, pid) = member.split_once('=').context("ADDRESS=PID")?;
        Ok((address.parse()?, pid.parse()?))
    };
    members.iter().map(read).collect()
}

/// Runs one round of writes with 500 clients spread over all members.
pub async fn writes(members: &[Member]) -> anyhow::Result<()> {
    let addresses: Vec<SocketAddr> = members.iter().map(|member| member.0).collect();
    let mut stats = load::run(&addresses, Work::Put(1024), CLIENTS, ROUND).await?;
    let resident = members.iter().map(|member| meter::resident_mb(member.1)).sum::<f64>();
    println!("{:.0} three members, writes/s", stats.per_second);
    println!("{:.2} three members, p99 in ms", meter::percentile(&mut stats.times, 0.99));
    println!("{:.0} three members, MB resident each", resident / members.len() as f64);
    Ok(())
}

/// Kills the leader and measures the time until a write succeeds.
pub async fn failover(members: &[Member]) -> anyhow::Result<()> {
    let mut leader = None;
    for (address, pid) in members {
        let response = load::once(*address, "Maintenance/Status", &rpc::StatusRequest {}).await?;
        let status = rpc::StatusResponse::decode(&response.context("no status")?[..])?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            leader = Some(*pid);
        }
    }
    let leader = leader.context("the cluster has no leader")?;
    let survivors = members.iter().filter(|member| member.1 != leader).map(|member| member.0);
    let survivors: Vec<SocketAddr> = survivors.collect();
    let began = Instant::now();
    let pid = Pid::from_raw(i32::try_from(leader)?).context("a process id")?;
    kill_process(pid, Signal::KILL)?;
    let put = rpc::PutRequest { key: "failover".into(), value: "x".into(), ..Default::default() };
    let attempt = async |number: u32| {
        tokio::time::sleep(ATTEMPT_INTERVAL * number).await;
        let response =
            load::once(survivors[number as usize % survivors.len()], "KV/Put", &put).await;
        matches!(response, Ok(Some(_)))
    };
    let attempts: FuturesUnordered<_> = (0..ATTEMPTS_MAX).map(attempt).collect();
    anyhow::ensure!(attempts.any(std::future::ready).await, "no write succeeded");
    println!("{} leader killed, ms to the next write", began.elapsed().as_millis());
    Ok(())
}
