//! Benchmarks a running clusterd from outside. `scripts/bench` starts the servers.
//!
//! One program measures both clusterd and the baseline, so they share the same clock, client and `/proc`
//! readings.
//!
//! Commands: `create KUBECONFIG PID ETCD_URL ETCD_PID`, `list` (same arguments),
//! `ready KUBECONFIG PROGRAM ARGUMENTS…`, `pods KUBECONFIG`.

mod etcd;
mod load;
mod meter;
mod pods;
mod ready;

use std::path::Path;
use std::sync::Arc;

use clusterd::client::http::Http;
use clusterd::client::kubeconfig;
use clusterd::stdx::tasks::Tasks;

/// Creates a client. Its sequential requests share one connection.
fn connect(kubeconfig: &str, tasks: &Tasks) -> anyhow::Result<Arc<Http>> {
    let access = kubeconfig::load(Path::new(kubeconfig), None)?;
    Ok(Arc::new(Http::new(&access, "bench", tasks.clone())?))
}

async fn run(arguments: Vec<String>) -> anyhow::Result<()> {
    let tasks = Tasks::new();
    let all: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match all[..] {
        ["create", config, pid, url, etcd] => {
            load::create(&load::Servers::new(config, pid, url, etcd, &tasks)?).await
        }
        ["list", config, pid, url, etcd] => {
            load::list(&load::Servers::new(config, pid, url, etcd, &tasks)?).await
        }
        ["ready", config, program, ref rest @ ..] => ready::run(config, program, rest).await,
        ["pods", config] => pods::run(connect(config, &tasks)?, &tasks).await,
        // `cargo test --benches` and a plain `cargo bench` pass no command.
        _ => {
            println!("this needs a running server: use scripts/bench");
            Ok(())
        }
    }
}

fn main() -> anyhow::Result<()> {
    let arguments = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(run(arguments))
}
