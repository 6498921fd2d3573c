//! Prints the logs of a stack's pods. A pod whose log cannot be read does not hide those of the others.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::objects::Stack;
use super::{SERVICE_LABEL, items, label};
use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::logs::{ContainerLogSource, print_stream};
use crate::client::http::{object_path, with_query};
use crate::object::stack::ALL_RUNS;
use crate::object::{Status, Value, meta};
use crate::stdx::encoding::duration;

/// How often `--follow` looks for new containers.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const FOLLOWED_MAX: usize = 90;

#[derive(Args, Debug)]
pub(crate) struct LogOptions {
    /// Stream new lines, also of containers that start later
    #[arg(long, short)]
    follow: bool,
    /// Number of most recent lines to print for each container [default: all]
    #[arg(long, value_name = "LINES")]
    tail: Option<u64>,
    /// Print only lines newer than this duration, such as 5s or 2h
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    since: Option<Duration>,
    /// Prefix each line with its timestamp
    #[arg(long, short)]
    timestamps: bool,
}

/// The log of one run of a container.
struct Log {
    container_id: String,
    source: ContainerLogSource,
}

impl LogOptions {
    pub(crate) async fn print(&self, stack: &Stack<'_>, services: &[String]) -> Result<()> {
        let Stack { name, namespace, .. } = stack;
        let pods = stack.list(&["pods"]).await?;
        ensure!(!pods.is_empty(), "the stack {name:?} has no pods in the namespace {namespace}");
        for service in services {
            let has_pods = pods.iter().any(|pod| label(pod, SERVICE_LABEL) == service);
            ensure!(has_pods, "the service {service:?} has no pods; see `ctl stack ps {name}`");
        }

        let logs = self.logs_of(stack, services, &pods, true).await?;
        if logs.is_empty() {
            notice!("No container has started yet; see `ctl stack ps {name}`.");
        }
        if self.follow {
            return self.follow(stack, services, logs).await;
        }

        let mut is_complete = true;
        for log in logs {
            is_complete &= print_or_warn(stack, log).await?;
        }
        ensure!(is_complete, "some logs could not be read");
        Ok(())
    }

    async fn follow(
        &self,
        stack: &Stack<'_>,
        services: &[String],
        mut logs: Vec<Log>,
    ) -> Result<()> {
        let mut streams = FuturesUnordered::new();
        let mut known = BTreeSet::new();

        loop {
            ensure!(
                logs.len() <= FOLLOWED_MAX,
                "cannot follow more than {FOLLOWED_MAX} containers: name fewer services"
            );
            let current = logs.iter().map(|log| log.container_id.clone()).collect();
            logs.retain(|log| !known.contains(&log.container_id));
            known = current;
            for log in logs {
                streams.push(print_or_warn(stack, log));
            }

            // The streams are read meanwhile, or their unread data could block the connection.
            let mut next_pods = Box::pin(async {
                tokio::time::sleep(POLL_INTERVAL).await;
                stack.list(&["pods"]).await
            });
            let pods = loop {
                tokio::select! {
                    pods = &mut next_pods => break pods?,
                    Some(printed) = streams.next() => { printed?; }
                }
            };
            logs = self.logs_of(stack, services, &pods, false).await?;
        }
    }

    /// Returns the logs of the selected services' containers that have started.
    async fn logs_of(
        &self,
        stack: &Stack<'_>,
        services: &[String],
        pods: &[Value],
        with_past: bool,
    ) -> Result<Vec<Log>> {
        let tail =
            self.tail.filter(|_| with_past).map(|lines| lines.to_string()).unwrap_or_default();
        let since = self.since.map(|since| since.as_secs().max(1).to_string()).unwrap_or_default();

        let mut logs = Vec::new();
        for pod in pods {
            let is_named = services.iter().any(|it| it == label(pod, SERVICE_LABEL));
            if !is_named && !services.is_empty() {
                continue;
            }

            let path = object_path(&stack.target(pod).await?.sub("log"))?;
            for status in items(&pod["status"]["containerStatuses"]) {
                let Some(id) = status["containerID"].as_str() else { continue };
                let query = [
                    ("container", meta::text(status, &["name"])),
                    ("follow", if self.follow { "true" } else { "" }),
                    ("timestamps", if self.timestamps { "true" } else { "" }),
                    ("tailLines", &tail),
                    (ALL_RUNS, if with_past && status["restartCount"] != 0 { "true" } else { "" }),
                    ("sinceSeconds", &since),
                ];

                let prefix = format!("{} | ", meta::name(pod));
                let source = ContainerLogSource { path: with_query(path.clone(), &query), prefix };
                logs.push(Log { container_id: id.to_owned(), source });
            }
        }
        Ok(logs)
    }
}

/// Returns whether the server gave the log. Other errors, such as a closed output, end the command.
async fn print_or_warn(stack: &Stack<'_>, log: Log) -> Result<bool> {
    let Err(error) = print_stream(stack.session, &log.source).await else { return Ok(true) };

    let status = error.downcast::<Status>()?;
    notice!("Warning: {}{}", log.source.prefix, status.message);
    Ok(false)
}
