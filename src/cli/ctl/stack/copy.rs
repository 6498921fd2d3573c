//! `stack copy`, which asks for a staging copy, and `stack allow` and `stack deny`, which set its switches.

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use serde_json::json;

use super::follow::{self, Waiting, Warnings};
use super::objects::{Stack, WORKLOADS, namespace_of, parse_name};
use super::sites;
use crate::cli::ctl::output;
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::client::{Client, PatchKind, WriteOptions};
use crate::compose::record::Record;
use crate::compose::routes::HostFlag;
use crate::model::stack::kind::{Stack as StackObject, StackSpec};
use crate::model::stack::staging::{CopyRequest, ON, Switch};
use crate::model::stack::{command, default_namespace};
use crate::reconcile::Object;

#[derive(Args, Debug)]
pub(crate) struct Copy {
    /// Name of the stack to copy
    #[arg(value_parser = parse_name)]
    name: String,
    /// Name of the copy
    #[arg(value_name = "NEW-NAME", value_parser = parse_name)]
    new_name: String,
    /// Publish a service of the copy under a host name, with the original's access control (repeatable)
    #[arg(long, value_name = "SERVICE[:PORT]=HOST")]
    host: Vec<HostFlag>,
    /// Leave a service out of the copy, also at later deployments (repeatable)
    #[arg(long, value_name = "SERVICE")]
    without: Vec<String>,
    /// Namespace of the copy; --namespace is that of the original [default: the name of the copy]
    #[arg(long, value_name = "NAME")]
    to_namespace: Option<String>,
    #[command(flatten)]
    waiting: Waiting,
}

impl Copy {
    pub(crate) async fn run(&self, global: &GlobalFlags) -> Result<()> {
        let session = &Session::open(global)?;
        let request = CopyRequest {
            namespace: namespace_of(global, &self.name),
            name: self.name.clone(),
            sites: self.host.iter().map(ToString::to_string).collect(),
            without: self.without.iter().cloned().collect(),
        };
        let name = &self.new_name;
        let namespace = &self.to_namespace.clone().unwrap_or_else(|| default_namespace(name));
        let stack = &Stack { session, name, namespace };

        // The cluster checks these too, but its refusal would stay in the history of the new name.
        let original = Stack { session, name: &request.name, namespace: &request.namespace };
        original.find_with_history().await?;
        ensure!(
            *namespace != request.namespace,
            "a copy needs another namespace than {namespace}; give another name or --to-namespace"
        );
        check_name_is_free(stack).await?;

        stack.create_namespace().await?;
        let object = stack.find_or_create().await?;
        let spec = StackSpec { copy: Some(request), ..StackSpec::default() };
        let submitted = stack.submit(&object, spec, None).await?;
        let submitted = submitted.context("somebody else has just taken that name")?;

        let copied =
            follow::run(stack, &submitted, &self.waiting, &mut Warnings::default()).await?;
        if let Some(parts) = copied.status.latest_accepted().and_then(|own| own.record.as_ref())
            && !self.waiting.is_detached()
        {
            let record: Record = parts.read(&session.http, namespace).await?;
            sites::print(stack, &record.sites).await?;
        }

        let allow = command("allow", name, namespace);
        output::print(&format!(
            "{}To turn them on, run `{allow} outgoing` or `{allow} schedules`.\n",
            describe(&copied)
        ))
    }
}

/// A copy that was refused may be asked for again.
async fn check_name_is_free(stack: &Stack<'_>) -> Result<()> {
    let Stack { name, namespace, .. } = stack;
    let object = stack.find().await?.filter(|object| !object.is_deleting());
    let is_free = match &object {
        Some(object) => object.status.copy.as_ref().is_some_and(|copy| copy.pending),
        None => {
            stack.list(&[&WORKLOADS[..], &["persistentvolumeclaims"]].concat()).await?.is_empty()
        }
    };

    // With the two names swapped, this is the original, which nobody must be told to delete.
    let advice = match object.is_some_and(|object| object.status.copy.is_some()) {
        true => format!("delete that copy with `{} --volumes`", command("rm", name, namespace)),
        false => "choose another name".to_owned(),
    };
    ensure!(
        is_free,
        "the stack {name} or its data exists already, and a copy replaces nothing; {advice}"
    );
    Ok(())
}

/// Says whose copy a stack is, and what its switches are.
fn describe(stack: &StackObject) -> String {
    let Some(copy) = &stack.status.copy else { return String::new() };
    let word = |is_on| if is_on { "on" } else { "off" };
    format!(
        "{} is a copy of {}. Its outgoing connections are {}, and its schedules are {}.\n",
        stack.stack_name(),
        copy.original.name,
        word(copy.outgoing),
        word(copy.schedules)
    )
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Subject {
    /// Connections to anything but the copy's own services
    Outgoing,
    /// The runs of its scheduled services
    Schedules,
}

#[derive(Args, Debug)]
pub(crate) struct Switches {
    /// Name of the copy
    #[arg(value_parser = parse_name)]
    name: String,
    #[arg(required = true, value_name = "WHAT")]
    subjects: Vec<Subject>,
}

impl Switches {
    pub(crate) async fn set(&self, global: &GlobalFlags, is_on: bool) -> Result<()> {
        let session = &Session::open(global)?;
        let name = &self.name;
        let stack = Stack { session, name, namespace: &namespace_of(global, name) };
        let object = stack.find_with_history().await?;
        ensure!(
            object.status.copy.as_ref().is_some_and(|copy| !copy.pending),
            "{name} is not a finished copy from `stack copy`, and only a copy has these switches"
        );

        let mut patch = json!({"metadata": {"uid": object.uid(), "annotations": {}}});
        for subject in &self.subjects {
            let switch = match subject {
                Subject::Outgoing => Switch::Outgoing,
                Subject::Schedules => Switch::Schedules,
            };
            patch["metadata"]["annotations"][switch.annotation()] = json!(is_on.then_some(ON));
        }
        let options = WriteOptions::default();
        session.http.patch(&object.target(), PatchKind::Merge, patch, &options).await?;

        let applied = stack.wait_for(&object, |latest| {
            latest.status.copy.as_ref().is_some_and(|copy| {
                copy.outgoing == Switch::Outgoing.is_asked_for(latest)
                    && copy.schedules == Switch::Schedules.is_asked_for(latest)
            })
        });
        output::print(&describe(&applied.await?))
    }
}
