//! `ctl cordon` and `ctl uncordon`: set and clear `spec.unschedulable`. `drain` uses this too.

use clap::Args;
use serde_json::json;

use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{MutationFlags, report_error};
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::model::view;
use crate::model::view::nodes::Node;
use crate::object::Value;

/// Arguments of `ctl cordon`.
#[derive(Args, Clone, Debug)]
pub struct Cordon {
    #[command(flatten)]
    nodes: NodeSelection,
    #[command(flatten)]
    mutation: MutationFlags,
}

/// Arguments of `ctl uncordon`.
#[derive(Args, Clone, Debug)]
pub struct Uncordon {
    #[command(flatten)]
    nodes: NodeSelection,
    #[command(flatten)]
    mutation: MutationFlags,
}

/// Arguments that select nodes.
#[derive(Args, Clone, Debug)]
pub struct NodeSelection {
    /// Node names
    #[arg(value_name = "NODE", required_unless_present = "selector")]
    names: Vec<String>,
    /// Select nodes by label selector
    #[arg(long, short = 'l', value_name = "LABELS", conflicts_with = "names")]
    selector: Option<String>,
}

impl NodeSelection {
    /// Fetches the selected nodes.
    pub async fn find<'s>(&self, session: &'s Session) -> anyhow::Result<Vec<ObjectInfo<'s>>> {
        let strip_type = |name: &String| match name.split_once('/') {
            Some(("node" | "nodes" | "no", name)) => name.to_owned(),
            _ => name.clone(),
        };
        let names = self.names.iter().map(strip_type);
        let selection = ObjectSelectionArgs {
            args: ["nodes".to_owned()].into_iter().chain(names).collect(),
            selector: self.selector.clone().unwrap_or_default(),
            ..ObjectSelectionArgs::default()
        };
        selection.find(session, &Files::default(), false, false).await
    }
}

impl Cordon {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        set_nodes_unschedulable(session, &self.nodes, &self.mutation, true).await
    }
}

impl Uncordon {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        set_nodes_unschedulable(session, &self.nodes, &self.mutation, false).await
    }
}

async fn set_nodes_unschedulable(
    session: &Session,
    nodes: &NodeSelection,
    mutation: &MutationFlags,
    unschedulable: bool,
) -> anyhow::Result<i32> {
    let mut code = 0;
    for node in nodes.find(session).await? {
        report_error(&mut code, set_unschedulable(session, &node, mutation, unschedulable).await)?;
    }
    Ok(code)
}

/// Cordons or uncordons one node and prints the result.
pub async fn set_unschedulable(
    session: &Session,
    node: &ObjectInfo<'_>,
    mutation: &MutationFlags,
    unschedulable: bool,
) -> anyhow::Result<()> {
    let current = view::read::<Node>(&node.object).spec.unschedulable;
    let (verb, operation, already) = match unschedulable {
        true => ("cordon", "cordoned", "already cordoned"),
        false => ("uncordon", "uncordoned", "already uncordoned"),
    };
    if current == unschedulable {
        return mutation.print_result(node.kind, &node.object, already);
    }

    let value = if unschedulable { Value::Bool(true) } else { Value::Null };
    let patch = json!({"spec": {"unschedulable": value}});
    let manager = format!("kubectl-{verb}");
    let object = mutation
        .merge(session, node, patch, &manager)
        .await
        .map_err(|error| anyhow::anyhow!("unable to {verb} node {:?}: {error}", node.name))?;
    mutation.print_result(node.kind, &object, operation)
}
