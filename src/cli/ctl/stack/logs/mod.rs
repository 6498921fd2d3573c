//! Prints the logs of a stack's containers. A log that cannot be read does not hide the others.

mod lines;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryStreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use self::lines::{Format, Source};
use super::containers::instance;
use super::objects::{self, Stack, WORKLOADS, decode, empty_if_unreadable};
use super::{SERVICE_LABEL, label};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::past_time::parse_time;
use crate::cli::ctl::resource::logs::{Lines, open_log};
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::client::http::{object_path, with_query};
use crate::compose::names::label_value;
use crate::model::container_logs::timestamps::timestamp_of;
use crate::model::stack::command;
use crate::model::stack::one_off::RUN_BY;
use crate::object::Status;
use crate::object::stack::{AFTER_RUN, ALL_RUNS, LAST_RUN};
use crate::reconcile::Object;

/// How often `--follow` looks for new containers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FOLLOWED_MAX: usize = 500;
/// How many requests for logs wait for their answers at once. Each takes a seat of the API server.
const OPENING_MAX: usize = 16;

#[derive(Args, Debug)]
pub(crate) struct LogOptions {
    /// Stream new lines, also of containers that start later
    #[arg(long, short)]
    follow: bool,
    /// Number of most recent lines to print for each container [default: all]
    #[arg(long, value_name = "LINES", value_parser = parse_tail, allow_negative_numbers = true)]
    tail: Option<Tail>,
    /// With a number or `all`, the same as --tail; otherwise the same as --namespace
    #[arg(short = 'n', value_name = "LINES|NAMESPACE")]
    lines_or_namespace: Vec<String>,
    /// Namespace of the stack
    // This replaces the flag that all commands have, whose -n is taken here.
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Print only lines newer than this time, such as 5s, 2h or 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Print only lines older than this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
    /// Prefix each line with its timestamp
    #[arg(long, short)]
    timestamps: bool,
    /// Leave out the container's name before each line
    #[arg(long)]
    no_log_prefix: bool,
    /// Use no colours, as always
    #[arg(long)]
    no_color: bool,
    /// Print only the log of this container of one service, counted from the oldest
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    index: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tail {
    All,
    Lines(u64),
}

/// The log of one container of a pod, over all its runs.
struct Log {
    /// The pod's UID and the container's name.
    key: String,
    container: String,
    /// The ID of the latest run.
    run: String,
    has_earlier_runs: bool,
    path: String,
    prefix: String,
}

/// Which part of a log to print.
#[derive(Clone, Copy)]
enum Part<'a> {
    /// What `--tail` selects.
    Tail,
    /// All of a container that has appeared since the command began.
    Whole,
    /// The runs after this one.
    After(&'a str),
}

fn parse_tail(text: &str) -> Result<Tail> {
    if text == "all" {
        return Ok(Tail::All);
    }
    let lines: i64 = text.parse().context("give a number, or `all`")?;
    Ok(lines.try_into().map_or(Tail::All, Tail::Lines))
}

fn is_of_service(pod: &Pod, service: &str) -> bool {
    pod.label(SERVICE_LABEL) == Some(&label_value(service))
}

/// A container that waits, as a stopped one does, may name its last run only in its last state.
fn latest_run(status: &ContainerStatus) -> Option<&String> {
    let last = || status.last_state.as_ref()?.terminated.as_ref()?.container_id.as_ref();
    status.container_id.as_ref().or_else(last)
}

impl LogOptions {
    /// Gives each value of `-n` its meaning, and returns the flags with the namespace.
    pub(crate) async fn read_short_flag(&mut self, global: &GlobalFlags) -> Result<GlobalFlags> {
        let mut flags = global.clone();
        for value in std::mem::take(&mut self.lines_or_namespace) {
            let Ok(tail) = parse_tail(&value) else {
                flags.namespace = Some(value);
                continue;
            };

            // A namespace can have a name such as 2026.
            let session = &Session::open(global)?;
            let stacks = objects::list(session, &["stacks.stack.clusterd.io"], &value, "").await;
            match empty_if_unreadable(stacks).is_empty() || flags.namespace.is_some() {
                true => self.tail = Some(tail),
                false => flags.namespace = Some(value),
            }
        }
        Ok(flags)
    }

    pub(crate) async fn print(&self, stack: &Stack<'_>, services: &[String]) -> Result<()> {
        let Stack { name, namespace, .. } = stack;
        let ps = command("ps", name, namespace);
        ensure!(self.index.is_none() || services.len() == 1, "--index needs exactly one service");

        let mut pods = pods_with_logs(stack).await?;
        let has_pods = |service: &String| pods.iter().any(|pod| is_of_service(pod, service));
        if pods.is_empty() || !services.iter().all(has_pods) {
            // A scheduled service has no pod before its first run.
            let workloads = empty_if_unreadable(stack.list(&WORKLOADS).await);
            let exists = !(pods.is_empty() && workloads.is_empty());
            ensure!(exists, "the stack {name:?} has no pods in the namespace {namespace}");

            for service in services.iter().filter(|service| !has_pods(service)) {
                let wanted = label_value(service);
                let exists = workloads.iter().any(|own| label(own, SERVICE_LABEL) == wanted);
                ensure!(exists, "the service {service:?} has no pods; see `{ps}`");
            }
        }
        self.select(&mut pods, services)?;

        let logs = self.logs_of(&pods)?;
        if logs.is_empty() {
            notice!("No container has started yet; see `{ps}`.");
        }
        if self.follows() {
            return self.follow(stack, services, logs).await;
        }

        ensure!(self.print_merged(stack, &logs).await?, "some logs could not be read");
        Ok(())
    }

    /// Prints the logs as one, in the order of their times. Returns whether all could be read.
    async fn print_merged(&self, stack: &Stack<'_>, logs: &[Log]) -> Result<bool> {
        let needs_order = logs.len() > 1;
        if needs_order {
            stack.session.http.share_connection_between(logs.len());
        }

        let mut requests = Vec::new();
        for log in logs {
            let path = self.path(log, Part::Tail, needs_order);
            let request = async move {
                let lines = open_or_warn(stack, log, &path).await?;
                anyhow::Ok(lines.map(|lines| Source::new(log.prefix.clone(), lines)))
            };
            requests.push(request.boxed());
        }
        let opened: Vec<Option<Source>> =
            futures::stream::iter(requests).buffered(OPENING_MAX).try_collect().await?;

        let sources = Vec::from_iter(opened.into_iter().flatten());
        let are_all_open = sources.len() == logs.len();
        let format = self.format(needs_order);
        Ok(lines::merge(sources, &format, &mut output::bytes).await? && are_all_open)
    }

    fn follows(&self) -> bool {
        self.follow && self.until.is_none_or(|until| Timestamp::now() < until)
    }

    /// Keeps the pods that the command asks for.
    fn select(&self, pods: &mut Vec<Pod>, services: &[String]) -> Result<()> {
        if !services.is_empty() {
            pods.retain(|pod| services.iter().any(|service| is_of_service(pod, service)));
        }
        if let (Some(_), [service]) = (self.index, services) {
            *pods = vec![instance(pods, service, self.index)?.clone()];
        }
        Ok(())
    }

    async fn follow(
        &self,
        stack: &Stack<'_>,
        services: &[String],
        mut logs: Vec<Log>,
    ) -> Result<()> {
        let mut streams = FuturesUnordered::new();
        let mut streaming = BTreeSet::new();
        // The last run that has been asked for, by the key of its log.
        let mut last_runs = BTreeMap::<String, String>::new();
        let mut first_part = Part::Tail;

        while self.follows() {
            let present = BTreeSet::from_iter(logs.iter().map(|log| &log.key));
            last_runs.retain(|key, _| present.contains(key));

            // A run waits for the end of the one before it, so that their lines stay in order.
            logs.retain(|log| {
                !streaming.contains(&log.key) && last_runs.get(&log.key) != Some(&log.run)
            });
            if streams.len() + logs.len() > 1 {
                stack.session.http.share_connection_between(streams.len() + logs.len());
            }

            for log in logs {
                let earlier = last_runs.insert(log.key.clone(), log.run.clone());
                let part = earlier.as_deref().map_or(first_part, Part::After);
                let path = self.path(&log, part, false);
                streaming.insert(log.key.clone());
                streams.push(async move {
                    self.print_as_received(stack, &log, &path).await.map(|()| log.key)
                });
            }
            ensure!(
                streams.len() <= FOLLOWED_MAX,
                "cannot follow more than {FOLLOWED_MAX} containers: name fewer services"
            );
            first_part = Part::Whole;

            // The streams are read meanwhile, or their unread data could block the connection.
            let mut next_pods = Box::pin(async {
                tokio::time::sleep(POLL_INTERVAL).await;
                pods_with_logs(stack).await
            });
            let mut pods = loop {
                tokio::select! {
                    pods = &mut next_pods => break pods?,
                    Some(key) = streams.next() => drop(streaming.remove(&key?)),
                }
            };

            // The container of --index is missing for a moment while it is replaced.
            logs = match self.select(&mut pods, services) {
                Ok(()) => self.logs_of(&pods)?,
                Err(_) => Vec::new(),
            };
        }
        Ok(())
    }

    /// Returns the logs of the containers that have started, with those of `pre_start` steps.
    fn logs_of(&self, pods: &[Pod]) -> Result<Vec<Log>> {
        let mut logs = Vec::new();
        for pod in pods {
            let Some(status) = &pod.status else { continue };
            let all = [&status.init_container_statuses, &status.container_statuses];

            for container in all.into_iter().flatten().flatten() {
                let Some(run) = latest_run(container) else { continue };
                logs.push(Log {
                    key: format!("{}/{}", pod.uid(), container.name),
                    container: container.name.clone(),
                    run: run.clone(),
                    has_earlier_runs: container.restart_count > 0,
                    path: object_path(&pod.target().sub("log"))?,
                    prefix: if self.no_log_prefix {
                        String::new()
                    } else {
                        format!("{} | ", pod.name())
                    },
                });
            }
        }
        Ok(logs)
    }

    fn path(&self, log: &Log, part: Part<'_>, needs_order: bool) -> String {
        let flag = |is_set: bool| if is_set { "true" } else { "" };
        let tail = match (part, self.tail) {
            (Part::Tail, Some(Tail::Lines(lines))) => lines.to_string(),
            _ => String::new(),
        };
        let since = self.since.map(|since| since.to_string()).unwrap_or_default();

        let query = [
            ("container", log.container.as_str()),
            ("follow", flag(self.follows())),
            ("timestamps", flag(self.timestamps || self.format(needs_order).hides_timestamps)),
            ("tailLines", &tail),
            ("sinceTime", &since),
            (ALL_RUNS, flag(log.has_earlier_runs)),
            (AFTER_RUN, if let Part::After(run) = part { run } else { "" }),
            (LAST_RUN, if self.follow { &log.run } else { "" }),
        ];
        with_query(log.path.clone(), &query)
    }

    async fn print_as_received(&self, stack: &Stack<'_>, log: &Log, path: &str) -> Result<()> {
        let Some(mut received) = open_or_warn(stack, log, path).await? else { return Ok(()) };

        let format = self.format(false);
        while let Some(lines) = received.try_next().await? {
            output::bytes(&format.apply(&log.prefix, &lines))?;
        }
        Ok(())
    }

    fn format(&self, needs_order: bool) -> Format {
        Format {
            hides_timestamps: !self.timestamps && (needs_order || self.until.is_some()),
            until: self.until.map(timestamp_of),
        }
    }
}

/// Returns `None` if the server does not give the log. Other errors end the command.
async fn open_or_warn(stack: &Stack<'_>, log: &Log, path: &str) -> Result<Option<Lines>> {
    let status = match open_log(stack.session, path).await {
        Ok(lines) => return Ok(Some(lines)),
        Err(error) => error.downcast::<Status>()?,
    };

    notice!("Warning: {}{}", log.prefix, status.message);
    Ok(None)
}

/// Lists the pods of the services and of their scheduled commands, the oldest of each service first. The
/// output of `stack run` is for its own user.
async fn pods_with_logs(stack: &Stack<'_>) -> Result<Vec<Pod>> {
    let selector = format!("{},!{RUN_BY}", stack.selector());
    let listed = objects::list(stack.session, &["pods"], stack.namespace, &selector).await?;

    let mut pods: Vec<Pod> = decode(listed)?;
    pods.sort_unstable_by(|first, second| {
        let [first, second] = [first, second].map(|pod| {
            let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
            (pod.label(SERVICE_LABEL), created, pod.name())
        });
        first.cmp(&second)
    });
    Ok(pods)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::ctl::stack::process::parse_later_flags;

    #[test]
    fn only_the_timestamps_that_the_command_adds_are_hidden() {
        let hides = |flags: &[&str], needs_order| {
            let flags = Vec::from_iter(flags.iter().map(|flag| (*flag).to_owned()));
            parse_later_flags::<LogOptions>("logs", &flags).format(needs_order).hides_timestamps
        };

        assert!(hides(&[], true) && hides(&["--until", "1h"], false));
        assert!(!hides(&[], false) && !hides(&["-t", "--until", "1h"], true));
    }
}
