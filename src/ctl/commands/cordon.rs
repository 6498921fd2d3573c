//! `ctl cordon` and `ctl uncordon`: whether new pods may come to a node.
//!
//! Why also for drain: a drained node must stay empty.

use clap::Args;
use serde_json::json;

use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::mutation::{Change, report};
use crate::ctl::resource::{Choice, Found};
use crate::ctl::session::Session;
use crate::object::{Value, meta};

/// Let no new pods come to nodes
#[derive(Args, Clone, Debug)]
pub struct Cordon {
    #[command(flatten)]
    nodes: Nodes,
    #[command(flatten)]
    change: Change,
}

/// Let new pods come to nodes again
#[derive(Args, Clone, Debug)]
pub struct Uncordon {
    #[command(flatten)]
    nodes: Nodes,
    #[command(flatten)]
    change: Change,
}

/// Which nodes.
#[derive(Args, Clone, Debug)]
pub struct Nodes {
    /// Names of nodes
    #[arg(value_name = "NODE", required_unless_present = "selector")]
    names: Vec<String>,
    /// Nodes with these labels
    #[arg(long, short = 'l', value_name = "LABELS", conflicts_with = "names")]
    selector: Option<String>,
}

impl Nodes {
    /// Reads them.
    pub async fn find<'s>(&self, session: &'s Session) -> anyhow::Result<Vec<Found<'s>>> {
        let bare = |name: &String| match name.split_once('/') {
            Some(("node" | "nodes" | "no", name)) => name.to_owned(),
            _ => name.clone(),
        };
        let names = self.names.iter().map(bare);
        let choice = Choice {
            words: ["nodes".to_owned()].into_iter().chain(names).collect(),
            selector: self.selector.clone().unwrap_or_default(),
            ..Choice::default()
        };
        choice.find(session, &Files::default(), false, false).await
    }
}

impl Cordon {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        each(session, &self.nodes, &self.change, true).await
    }
}

impl Uncordon {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        each(session, &self.nodes, &self.change, false).await
    }
}

async fn each(
    session: &Session,
    nodes: &Nodes,
    change: &Change,
    closed: bool,
) -> anyhow::Result<i32> {
    let mut code = 0;
    for node in nodes.find(session).await? {
        report(&mut code, set(session, &node, change, closed).await)?;
    }
    Ok(code)
}

/// Closes or opens one node and says so.
pub async fn set(
    session: &Session,
    node: &Found<'_>,
    change: &Change,
    closed: bool,
) -> anyhow::Result<()> {
    let is = meta::at(&node.object, &["spec", "unschedulable"]) == Some(&Value::Bool(true));
    let (verb, did, already) = match closed {
        true => ("cordon", "cordoned", "already cordoned"),
        false => ("uncordon", "uncordoned", "already uncordoned"),
    };
    if is == closed {
        return change.tell(node.kind, &node.object, already);
    }
    let wanted = if closed { Value::Bool(true) } else { Value::Null };
    let patch = json!({"spec": {"unschedulable": wanted}});
    let manager = format!("kubectl-{verb}");
    let object = change
        .merge(session, node, patch, &manager)
        .await
        .map_err(|error| anyhow::anyhow!("unable to {verb} node {:?}: {error}", node.name))?;
    change.tell(node.kind, &object, did)
}
