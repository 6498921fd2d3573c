//! Groups of three: writes through all members, and the time without a leader.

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
/// Between two attempts to write. None waits for the one before: etcd sits on a write that went to
/// the dead leader, and the figure would be this client's timeout.
const PAUSE: Duration = Duration::from_millis(20);
/// Attempts after which no leader will come any more.
const ATTEMPTS_MAX: u32 = 500;

/// An address and a process.
pub type Member = (SocketAddr, u32);

/// Reads `ADDRESS=PID`.
pub fn parse(members: &[&str]) -> anyhow::Result<Vec<Member>> {
    let read = |member: &&str| {
        let (address, pid) = member.split_once('=').context("ADDRESS=PID")?;
        Ok((address.parse()?, pid.parse()?))
    };
    members.iter().map(read).collect()
}

/// One round of 500 clients on all members.
pub async fn writes(members: &[Member]) -> anyhow::Result<()> {
    let addresses: Vec<SocketAddr> = members.iter().map(|member| member.0).collect();
    let mut figures = load::run(&addresses, Work::Put(1024), CLIENTS, ROUND).await?;
    let resident = members.iter().map(|member| meter::resident_mb(member.1)).sum::<f64>();
    println!("{:.0} three members, writes/s", figures.per_second);
    println!("{:.2} three members, p99 in ms", meter::percentile(&mut figures.times, 0.99));
    println!("{:.0} three members, MB resident each", resident / members.len() as f64);
    Ok(())
}

/// Kills the leader and writes until somebody takes it.
pub async fn failover(members: &[Member]) -> anyhow::Result<()> {
    let mut leader = None;
    for (address, pid) in members {
        let answer = load::once(*address, "Maintenance/Status", &rpc::StatusRequest {}).await?;
        let status = rpc::StatusResponse::decode(&answer.context("no status")?[..])?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            leader = Some(*pid);
        }
    }
    let leader = leader.context("nobody leads")?;
    let left = members.iter().filter(|member| member.1 != leader).map(|member| member.0);
    let left: Vec<SocketAddr> = left.collect();
    let began = Instant::now();
    let pid = Pid::from_raw(i32::try_from(leader)?).context("a process id")?;
    kill_process(pid, Signal::KILL)?;
    let put = rpc::PutRequest { key: "failover".into(), value: "x".into(), ..Default::default() };
    let attempt = async |number: u32| {
        tokio::time::sleep(PAUSE * number).await;
        let answer = load::once(left[number as usize % left.len()], "KV/Put", &put).await;
        matches!(answer, Ok(Some(_)))
    };
    let attempts: FuturesUnordered<_> = (0..ATTEMPTS_MAX).map(attempt).collect();
    anyhow::ensure!(attempts.any(std::future::ready).await, "nobody takes a write");
    println!("{} leader killed, ms to the next write", began.elapsed().as_millis());
    Ok(())
}
