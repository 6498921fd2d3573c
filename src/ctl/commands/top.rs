//! `ctl top`: what nodes and pods use now, from the metrics API.
//!
//! Why the widths of kubectl: people paste both outputs into one report.

use std::cmp::Reverse;

use clap::{Args, Subcommand};

use crate::client::{ListOptions, Target};
use crate::ctl::output::{self, Columns};
use crate::ctl::session::Session;
use crate::object::quantity::Quantity;
use crate::object::{Gvr, Value, meta};

/// Show what nodes or pods use
#[derive(Args, Clone, Debug)]
pub struct Top {
    #[command(subcommand)]
    what: What,
}

#[derive(Clone, Debug, Subcommand)]
enum What {
    /// Processor and memory of nodes
    #[command(visible_aliases = ["nodes", "no"])]
    Node {
        #[command(flatten)]
        which: Which,
        /// Show shares of the capacity instead of what pods may use
        #[arg(long)]
        show_capacity: bool,
    },
    /// Processor and memory of pods
    #[command(visible_aliases = ["pods", "po"])]
    Pod {
        #[command(flatten)]
        which: Which,
        /// A line for each container
        #[arg(long)]
        containers: bool,
        /// In all namespaces
        #[arg(long, short = 'A')]
        all_namespaces: bool,
        /// Only pods with these fields
        #[arg(long, value_name = "FIELDS", default_value = "", hide_default_value = true)]
        field_selector: String,
        /// Add a line with the sum
        #[arg(long)]
        sum: bool,
    },
}

#[derive(Args, Clone, Debug)]
struct Which {
    /// Only this one
    name: Option<String>,
    /// Only those with these labels
    #[arg(long, short = 'l', value_name = "LABELS", default_value = "", hide_default_value = true)]
    selector: String,
    /// Largest first
    #[arg(long, value_name = "cpu|memory", value_parser = ["cpu", "memory"])]
    sort_by: Option<String>,
    /// Leave the heading out
    #[arg(long)]
    no_headers: bool,
}

/// Thousandths of a processor, and bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Used {
    millis: i64,
    bytes: i64,
}

impl Used {
    fn read(usage: &Value) -> Self {
        let of = |name| Quantity::parse(meta::text(usage, &[name])).unwrap_or(Quantity::ZERO);
        Self { millis: of("cpu").millis(), bytes: of("memory").units() }
    }

    fn plus(self, other: Self) -> Self {
        Self { millis: self.millis + other.millis, bytes: self.bytes + other.bytes }
    }

    fn cells(self) -> [String; 2] {
        [format!("{}m", self.millis), format!("{}Mi", self.bytes >> 20)]
    }

    /// The key that sorts the largest first.
    fn rank(self, by: Option<&str>) -> Reverse<i64> {
        Reverse(match by {
            Some("cpu") => self.millis,
            Some(_) => self.bytes,
            None => 0,
        })
    }
}

impl Which {
    fn check(&self, fields: &str) -> anyhow::Result<()> {
        let selects = !self.selector.is_empty() || !fields.is_empty();
        let what = if fields.is_empty() { "--selector" } else { "selector" };
        anyhow::ensure!(
            self.name.is_none() || !selects,
            "only one of NAME or {what} can be provided"
        );
        Ok(())
    }

    async fn figures(
        &self,
        session: &Session,
        resource: &str,
        namespace: &str,
        fields: &str,
    ) -> anyhow::Result<Vec<Value>> {
        let gvr = Gvr::new("metrics.k8s.io", "v1beta1", resource);
        let served = session.kinds().await?.iter().find(|kind| kind.gvr == gvr);
        let kind = served.ok_or_else(|| anyhow::anyhow!("Metrics API not available"))?;
        if let Some(name) = &self.name {
            return Ok(vec![session.get(&Target::object(&gvr, namespace, name)).await?]);
        }
        let options = ListOptions {
            label_selector: self.selector.clone(),
            field_selector: fields.to_owned(),
            ..ListOptions::default()
        };
        Ok(session.list(kind, &Target::all(&gvr, namespace), &options).await?.0)
    }

    fn print(&self, heading: &[&str], mut rows: Vec<Vec<String>>) -> anyhow::Result<()> {
        if !self.no_headers {
            rows.insert(0, heading.iter().map(|&name| name.to_owned()).collect());
        }
        // kubectl ends each cell with a tab, so the last one is padded too.
        rows.iter_mut().for_each(|row| row.push(String::new()));
        output::print(&Columns::default().lines(&rows))
    }
}

impl Top {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        match &self.what {
            What::Node { which, show_capacity } => nodes(session, which, *show_capacity).await,
            What::Pod { which, containers, all_namespaces, field_selector, sum } => {
                which.check(field_selector)?;
                let namespace = if *all_namespaces { "" } else { session.namespace.as_str() };
                let found = which.figures(session, "pods", namespace, field_selector).await?;
                if found.is_empty() {
                    match all_namespaces {
                        true => eprintln!("No resources found"),
                        false => eprintln!("No resources found in {namespace} namespace."),
                    }
                    return Ok(0);
                }
                pods(which, found, *containers, *all_namespaces, *sum)
            }
        }
    }
}

async fn nodes(session: &Session, which: &Which, capacity: bool) -> anyhow::Result<i32> {
    which.check("")?;
    let mut found = which.figures(session, "nodes", "", "").await?;
    anyhow::ensure!(!found.is_empty(), "metrics not available yet");
    let kind = session.kind("nodes").await?;
    let mut all = match &which.name {
        Some(name) => vec![session.get(&session.target(kind, "", name)).await?],
        None => {
            let options =
                ListOptions { label_selector: which.selector.clone(), ..ListOptions::default() };
            session.list(kind, &Target::all(&kind.gvr, ""), &options).await?.0
        }
    };
    let by = which.sort_by.as_deref();
    found
        .sort_by_cached_key(|one| (Used::read(&one["usage"]).rank(by), meta::name(one).to_owned()));
    let mut rows = Vec::new();
    for one in &found {
        let used = Used::read(&one["usage"]);
        let [cpu, memory] = used.cells();
        let at = all.iter().position(|node| meta::name(node) == meta::name(one));
        let node = at.map(|at| all.swap_remove(at)).unwrap_or_default();
        let field = if capacity { "capacity" } else { "allocatable" };
        let has = Used::read(&node["status"][field]);
        let share = |used: i64, of: i64| match of {
            0 => "0%".to_owned(),
            of => format!("{}%", (used as f64 / of as f64 * 100.0) as i64),
        };
        let (cpu_share, memory_share) =
            (share(used.millis, has.millis), share(used.bytes, has.bytes));
        rows.push(vec![meta::name(one).to_owned(), cpu, cpu_share, memory, memory_share]);
    }
    // Nodes that do not answer.
    for node in &all {
        let unknown = std::iter::repeat_n("<unknown>".to_owned(), 4);
        rows.push([meta::name(node).to_owned()].into_iter().chain(unknown).collect());
    }
    which.print(&["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)"], rows)?;
    Ok(0)
}

fn containers_of(pod: &Value) -> Vec<(String, Used)> {
    let list = pod.get("containers").and_then(Value::as_array).into_iter().flatten();
    list.map(|one| (meta::text(one, &["name"]).to_owned(), Used::read(&one["usage"]))).collect()
}

fn total(pod: &Value) -> Used {
    containers_of(pod).into_iter().fold(Used::default(), |sum, (_, used)| sum.plus(used))
}

fn pods(
    which: &Which,
    mut found: Vec<Value>,
    by_container: bool,
    with_namespace: bool,
    with_sum: bool,
) -> anyhow::Result<i32> {
    let by = which.sort_by.as_deref();
    found.sort_by_cached_key(|pod| {
        (total(pod).rank(by), meta::namespace(pod).to_owned(), meta::name(pod).to_owned())
    });
    let mut rows = Vec::new();
    for pod in &found {
        let before = || with_namespace.then(|| meta::namespace(pod).to_owned()).into_iter();
        let name = meta::name(pod).to_owned();
        if !by_container {
            rows.push(before().chain([name]).chain(total(pod).cells()).collect());
            continue;
        }
        let mut containers = containers_of(pod);
        containers.sort_by_cached_key(|(name, used)| (used.rank(by), name.clone()));
        for (container, used) in containers {
            rows.push(before().chain([name.clone(), container]).chain(used.cells()).collect());
        }
    }
    let mut heading = vec!["NAME", "CPU(cores)", "MEMORY(bytes)"];
    if by_container {
        heading.insert(0, "POD");
    }
    if with_namespace {
        heading.insert(0, "NAMESPACE");
    }
    if with_sum {
        let sum = found.iter().map(total).fold(Used::default(), Used::plus);
        let room = || std::iter::repeat_n(String::new(), heading.len() - 2);
        rows.push(room().chain(["________".to_owned(), "________".to_owned()]).collect());
        rows.push(room().chain(sum.cells()).collect());
    }
    which.print(&heading, rows)?;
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
        assert_eq!(total(&pod).cells(), ["2m", "12Mi"]);
        assert!(Used { millis: 2, bytes: 0 }.rank(Some("cpu")) < Used::default().rank(Some("cpu")));
    }
}
