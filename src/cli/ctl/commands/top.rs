//! `ctl top`: shows CPU and memory usage from the Metrics API, with the same column widths as kubectl.

use std::cmp::Reverse;

use clap::{Args, Subcommand};
use serde::Deserialize;

use crate::cli::ctl::output::{self, ColumnWidths, notice};
use crate::cli::ctl::session::Session;
use crate::client::{ListOptions, Target};
use crate::model::view::nodes::Node;
use crate::model::view::{self, Metadata, Quantities};
use crate::object::quantity::Quantity;
use crate::object::{Gvr, Value};

/// Arguments of `ctl top`.
#[derive(Args, Clone, Debug)]
pub struct Top {
    #[command(subcommand)]
    action: TopSubcommand,
}

#[derive(Clone, Debug, Subcommand)]
enum TopSubcommand {
    /// Show the CPU and memory usage of nodes
    #[command(visible_aliases = ["nodes", "no"])]
    Node {
        #[command(flatten)]
        common: CommonArgs,
        /// Compute percentages from node capacity instead of allocatable resources
        #[arg(long)]
        show_capacity: bool,
    },
    /// Show the CPU and memory usage of pods
    #[command(visible_aliases = ["pods", "po"])]
    Pod {
        #[command(flatten)]
        common: CommonArgs,
        /// Show usage per container
        #[arg(long)]
        containers: bool,
        /// Select objects in all namespaces
        #[arg(long, short = 'A')]
        all_namespaces: bool,
        /// Filter by field selector
        #[arg(long, value_name = "FIELDS", default_value = "", hide_default_value = true)]
        field_selector: String,
        /// Add a row with the total usage
        #[arg(long)]
        sum: bool,
    },
}

#[derive(Args, Clone, Debug)]
struct CommonArgs {
    /// Show only the object with this name
    name: Option<String>,
    /// Filter by label selector
    #[arg(long, short = 'l', value_name = "LABELS", default_value = "", hide_default_value = true)]
    selector: String,
    /// Sort by usage, highest first
    #[arg(long, value_name = "cpu|memory", value_parser = ["cpu", "memory"])]
    sort_by: Option<String>,
    /// Do not print the header row
    #[arg(long)]
    no_headers: bool,
}

/// The NodeMetrics of a node, or the PodMetrics of a pod.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Metrics {
    metadata: Metadata,
    usage: Quantities,
    containers: Vec<ContainerMetrics>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ContainerMetrics {
    name: String,
    usage: Quantities,
}

/// CPU usage in millicores and memory usage in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    millis: i64,
    bytes: i64,
}

impl Usage {
    fn of(usage: &Quantities) -> Self {
        let quantity = |name: &str| {
            let parsed = usage.get(name).and_then(|it| Quantity::parse(&it.to_string()).ok());
            parsed.unwrap_or(Quantity::ZERO)
        };
        Self { millis: quantity("cpu").millis(), bytes: quantity("memory").units() }
    }

    fn plus(self, other: Self) -> Self {
        Self { millis: self.millis + other.millis, bytes: self.bytes + other.bytes }
    }

    fn table_cells(self) -> [String; 2] {
        [format!("{}m", self.millis), format!("{}Mi", self.bytes >> 20)]
    }

    /// Returns a sort key that orders the highest usage first.
    fn sort_key(self, by: Option<&str>) -> Reverse<i64> {
        Reverse(match by {
            Some("cpu") => self.millis,
            Some(_) => self.bytes,
            None => 0,
        })
    }
}

impl CommonArgs {
    fn check_name_or_selector(&self, fields: &str) -> anyhow::Result<()> {
        let selects = !self.selector.is_empty() || !fields.is_empty();
        let flag = if fields.is_empty() { "--selector" } else { "selector" };
        anyhow::ensure!(
            self.name.is_none() || !selects,
            "only one of NAME or {flag} can be provided"
        );
        Ok(())
    }

    async fn fetch_metrics(
        &self,
        session: &Session,
        resource: &str,
        namespace: &str,
        fields: &str,
    ) -> anyhow::Result<Vec<Metrics>> {
        let gvr = Gvr::new("metrics.k8s.io", "v1beta1", resource);
        let served = session.kinds().await?.iter().find(|kind| kind.gvr == gvr);
        let kind = served.ok_or_else(|| anyhow::anyhow!("Metrics API not available"))?;

        if let Some(name) = &self.name {
            return Ok(vec![view::read(
                &session.get(&Target::object(&gvr, namespace, name)).await?,
            )]);
        }

        let options = ListOptions {
            label_selector: self.selector.clone(),
            field_selector: fields.to_owned(),
            ..ListOptions::default()
        };
        let (found, _) = session.list(kind, &Target::all(&gvr, namespace), &options).await?;
        Ok(view::read_all(&found))
    }

    fn print_table(&self, header: &[&str], mut rows: Vec<Vec<String>>) -> anyhow::Result<()> {
        if !self.no_headers {
            rows.insert(0, header.iter().map(|&name| name.to_owned()).collect());
        }
        // kubectl ends every cell with a tab, so the last cell is padded too.
        rows.iter_mut().for_each(|row| row.push(String::new()));
        output::print(&ColumnWidths::default().lines(&rows))
    }
}

impl Top {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        match &self.action {
            TopSubcommand::Node { common, show_capacity } => {
                print_node_usage(session, common, *show_capacity).await
            }
            TopSubcommand::Pod { common, containers, all_namespaces, field_selector, sum } => {
                common.check_name_or_selector(field_selector)?;
                let namespace = if *all_namespaces { "" } else { session.namespace.as_str() };
                let found =
                    common.fetch_metrics(session, "pods", namespace, field_selector).await?;
                if found.is_empty() {
                    match all_namespaces {
                        true => notice!("No resources found"),
                        false => notice!("No resources found in {namespace} namespace."),
                    }
                    return Ok(0);
                }
                print_pod_usage(common, found, *containers, *all_namespaces, *sum)
            }
        }
    }
}

async fn print_node_usage(
    session: &Session,
    common: &CommonArgs,
    capacity: bool,
) -> anyhow::Result<i32> {
    common.check_name_or_selector("")?;
    let mut found = common.fetch_metrics(session, "nodes", "", "").await?;
    anyhow::ensure!(!found.is_empty(), "metrics not available yet");

    let kind = session.kind("nodes").await?;
    let nodes: Vec<Value> = match &common.name {
        Some(name) => vec![session.get(&session.target(kind, "", name)).await?],
        None => {
            let options =
                ListOptions { label_selector: common.selector.clone(), ..ListOptions::default() };
            session.list(kind, &Target::all(&kind.gvr, ""), &options).await?.0
        }
    };
    let mut all: Vec<Node> = view::read_all(&nodes);

    let by = common.sort_by.as_deref();
    found.sort_by_cached_key(|it| (Usage::of(&it.usage).sort_key(by), it.metadata.name.clone()));

    let mut rows = Vec::new();
    for item in found {
        let index = all.iter().position(|node| node.metadata.name == item.metadata.name);
        let status = index.map(|index| all.swap_remove(index).status).unwrap_or_default();
        let available = if capacity { status.capacity } else { status.allocatable };
        let available = Usage::of(&available.unwrap_or_default());

        let usage = Usage::of(&item.usage);
        let [cpu, memory] = usage.table_cells();
        let cpu_percent = percentage(usage.millis, available.millis);
        let memory_percent = percentage(usage.bytes, available.bytes);
        rows.push(vec![item.metadata.name, cpu, cpu_percent, memory, memory_percent]);
    }

    // Also list the nodes for which the Metrics API returned no usage.
    for node in &all {
        let unknown = std::iter::repeat_n("<unknown>".to_owned(), 4);
        rows.push([node.metadata.name.clone()].into_iter().chain(unknown).collect());
    }
    common.print_table(&["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)"], rows)?;
    Ok(0)
}

fn percentage(usage: i64, total: i64) -> String {
    match total {
        0 => "0%".to_owned(),
        total => format!("{}%", (usage as f64 / total as f64 * 100.0) as i64),
    }
}

fn usage_by_container(pod: &Metrics) -> Vec<(String, Usage)> {
    pod.containers.iter().map(|it| (it.name.clone(), Usage::of(&it.usage))).collect()
}

fn total_pod_usage(pod: &Metrics) -> Usage {
    usage_by_container(pod).into_iter().fold(Usage::default(), |sum, (_, usage)| sum.plus(usage))
}

fn print_pod_usage(
    common: &CommonArgs,
    mut found: Vec<Metrics>,
    by_container: bool,
    with_namespace: bool,
    with_sum: bool,
) -> anyhow::Result<i32> {
    let by = common.sort_by.as_deref();
    found.sort_by_cached_key(|pod| {
        (
            total_pod_usage(pod).sort_key(by),
            pod.metadata.namespace.clone(),
            pod.metadata.name.clone(),
        )
    });

    let mut rows = Vec::new();
    for pod in &found {
        let namespace_cell = || with_namespace.then(|| pod.metadata.namespace.clone()).into_iter();
        let name = pod.metadata.name.clone();
        if !by_container {
            rows.push(
                namespace_cell().chain([name]).chain(total_pod_usage(pod).table_cells()).collect(),
            );
            continue;
        }

        let mut containers = usage_by_container(pod);
        containers.sort_by_cached_key(|(name, usage)| (usage.sort_key(by), name.clone()));
        for (container, usage) in containers {
            rows.push(
                namespace_cell()
                    .chain([name.clone(), container])
                    .chain(usage.table_cells())
                    .collect(),
            );
        }
    }

    let mut header = vec!["NAME", "CPU(cores)", "MEMORY(bytes)"];
    if by_container {
        header.insert(0, "POD");
    }
    if with_namespace {
        header.insert(0, "NAMESPACE");
    }

    if with_sum {
        let sum = found.iter().map(total_pod_usage).fold(Usage::default(), Usage::plus);
        let padding = || std::iter::repeat_n(String::new(), header.len() - 2);
        rows.push(padding().chain(["________".to_owned(), "________".to_owned()]).collect());
        rows.push(padding().chain(sum.table_cells()).collect());
    }
    common.print_table(&header, rows)?;
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn usage_is_summed_and_rounded_as_kubectl_does() {
        let pod = json!({"containers": [
            {"name": "a", "usage": {"cpu": "1500123n", "memory": "12092Ki"}},
            {"name": "b", "usage": {"cpu": "0", "memory": "1Mi"}}]});
        assert_eq!(total_pod_usage(&view::read(&pod)).table_cells(), ["2m", "12Mi"]);
        assert!(
            Usage { millis: 2, bytes: 0 }.sort_key(Some("cpu"))
                < Usage::default().sort_key(Some("cpu"))
        );
    }
}
