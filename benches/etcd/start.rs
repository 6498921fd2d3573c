//! Measures the time from process start to the first linearizable read.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clusterd::etcd::rpc;
use rustix::process::{Pid, Signal, kill_process};

use crate::{load, meter};

/// The interval between read attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The timeout for the first successful read.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

pub async fn run(address: SocketAddr, program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut child = Command::new(program)
        .args(arguments)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .with_context(|| format!("cannot start {program}"))?;
    let read = rpc::RangeRequest { key: "a".into(), ..Default::default() };
    while !matches!(load::once(address, "KV/Range", &read).await, Ok(Some(_))) {
        if began.elapsed() > WAIT_TIMEOUT || child.try_wait()?.is_some() {
            let _ = child.kill();
            anyhow::bail!("{program} did not become ready");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let (elapsed, resident) = (began.elapsed(), meter::resident_mb(child.id()));
    println!("{} cold start, ms to the first read", elapsed.as_millis());
    println!("{resident:.0} cold start, MB resident");
    let pid = Pid::from_raw(i32::try_from(child.id())?).context("a process id")?;
    kill_process(pid, Signal::TERM)?;
    child.wait()?;
    Ok(())
}
