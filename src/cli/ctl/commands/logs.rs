//! `ctl logs`: prints or follows the logs of containers.

use std::time::Duration;

use clap::Args;
use futures::{StreamExt, TryStreamExt};

use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::logs::{ContainerLogSource, print_stream};
use crate::cli::ctl::resource::pods;
use crate::cli::ctl::session::Session;
use crate::client::http::{object_path, with_query};
use crate::model::view::pods::Pod;
use crate::stdx::encoding::duration;

/// Default `--tail` when pods are selected by label, as in kubectl.
const TAIL_BY_LABEL: i64 = 10;

/// Arguments of `ctl logs`.
#[derive(Args, Clone, Debug)]
pub struct Logs {
    /// Pod name, or a workload such as deploy/web
    #[arg(value_name = "POD | TYPE/NAME", required_unless_present = "selector")]
    pod: Option<String>,
    /// Container name (alternative to -c)
    #[arg(value_name = "CONTAINER")]
    container_arg: Option<String>,
    /// Container name [default: the pod's default container]
    #[arg(long, short = 'c', value_name = "NAME", default_value = "", hide_default_value = true)]
    container: String,
    /// Print the logs of all pods that match this label selector
    #[arg(long, short = 'l', value_name = "LABELS", conflicts_with = "pod")]
    selector: Option<String>,
    /// Stream new log lines as they are written
    #[arg(long, short = 'f')]
    follow: bool,
    /// Number of most recent lines to print; -1 prints all
    #[arg(long, value_name = "LINES", allow_hyphen_values = true)]
    tail: Option<i64>,
    /// Print only lines newer than this duration, such as 5s or 2h
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    since: Option<Duration>,
    /// Print only lines after this RFC 3339 timestamp
    #[arg(long, value_name = "TIME", conflicts_with = "since")]
    since_time: Option<String>,
    /// Prefix each line with its timestamp
    #[arg(long)]
    timestamps: bool,
    /// Print the logs of the previous container instance
    #[arg(long, short = 'p')]
    previous: bool,
    /// Print the logs of all containers in the pod
    #[arg(long)]
    all_containers: bool,
    /// Prefix each line with its pod and container name
    #[arg(long)]
    prefix: bool,
    /// Maximum number of bytes to print per container
    #[arg(long, value_name = "BYTES")]
    limit_bytes: Option<u64>,
    /// Print the logs of all pods of a workload, with --prefix
    #[arg(long)]
    all_pods: bool,
    /// Maximum number of logs to follow at once
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    max_log_requests: usize,
}

impl Logs {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let pods = match (&self.pod, &self.selector) {
            (Some(reference), _) => {
                let mut pods = pods::resolve_pod_reference(session, reference).await?;
                if pods.len() > 1 && !self.all_pods {
                    let first = &pods[0].metadata.name;
                    notice!("Found {} pods, using pod/{first}", pods.len());
                    pods.truncate(1);
                }
                pods
            }
            (None, Some(labels)) => pods::list_by_selector(session, labels).await?,
            (None, None) => anyhow::bail!("specify a pod or a label selector (-l)"),
        };
        if pods.is_empty() {
            notice!("No resources found in {} namespace.", session.namespace);
            return Ok(0);
        }

        let mut streams = Vec::new();
        for pod in &pods {
            streams.extend(self.container_log_sources(session, pod).await?);
        }

        if !self.follow {
            for stream in &streams {
                print_stream(session, stream).await?;
            }
            return Ok(0);
        }

        anyhow::ensure!(
            streams.len() <= self.max_log_requests,
            "you are attempting to follow {} log streams, but maximum allowed concurrency is \
             {}, use --max-log-requests to increase the limit",
            streams.len(),
            self.max_log_requests
        );
        let all = streams.iter().map(|stream| print_stream(session, stream));
        futures::stream::iter(all)
            .buffer_unordered(self.max_log_requests)
            .try_collect::<()>()
            .await?;
        Ok(0)
    }

    async fn container_log_sources(
        &self,
        session: &Session,
        pod: &Pod,
    ) -> anyhow::Result<Vec<ContainerLogSource>> {
        let containers = if self.all_containers {
            let all = pod.spec.init_containers.iter().chain(&pod.spec.containers);
            all.map(|container| container.name.clone()).collect()
        } else {
            let named = self.container_arg.as_deref().unwrap_or(&self.container);
            vec![pods::container(pod, named)?]
        };

        let by_label = self.selector.is_some().then_some(TAIL_BY_LABEL);
        let tail = self.tail.or(by_label).filter(|lines| *lines >= 0);
        let text = |number: Option<u64>| number.map(|n| n.to_string()).unwrap_or_default();
        let tail = tail.map(|lines| lines.to_string()).unwrap_or_default();
        let since = text(self.since.map(|since| since.as_secs().max(1)));
        let limit = text(self.limit_bytes);
        let flag = |on: bool| if on { "true" } else { "" };

        let kind = session.kind("pods").await?;
        let target = session.target(kind, &pod.metadata.namespace, &pod.metadata.name).sub("log");
        let path = object_path(&target)?;

        let stream = |container: String| {
            let query = [
                ("container", container.as_str()),
                ("follow", flag(self.follow)),
                ("previous", flag(self.previous)),
                ("timestamps", flag(self.timestamps)),
                ("tailLines", &tail),
                ("sinceSeconds", &since),
                ("sinceTime", self.since_time.as_deref().unwrap_or("")),
                ("limitBytes", &limit),
            ];
            let prefix = match self.prefix || self.all_pods {
                true => format!("[pod/{}/{container}] ", pod.metadata.name),
                false => String::new(),
            };
            ContainerLogSource { path: with_query(path.clone(), &query), prefix }
        };
        Ok(containers.into_iter().map(stream).collect())
    }
}
