//! Gives a deployment the variables that its stack has stored, and runs `stack env`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use k8s_openapi::api::core::v1::Secret;

use super::files::LocalDisk;
use super::follow::{self, Waiting, Warnings};
use super::listing::print_table;
use super::objects::{Stack, WORKLOADS, decode};
use super::{SERVICE_LABEL, git, items, label};
use crate::cli::ctl::output::{self, notice};
use crate::compose::assembly::{self, Basis, Edit, Edited, Loaded, Submission};
use crate::compose::names::label_value;
use crate::compose::project::model::{Pairs, Project};
use crate::compose::project::stored::{Edits, Source, Variables};
use crate::compose::project::{self, Options, read_variables};
use crate::compose::record::Record;
use crate::compose::submission::PrivateData;
use crate::model::stack::command;
use crate::model::stack::git::request::Change;
use crate::model::stack::kind::Stack as StackObject;
use crate::model::stack::parts::{Parts, PartsError};
use crate::model::stack::requests::has_no_pending_request;
use crate::object::meta;
use crate::reconcile::Object;
use crate::stdx::ids;

/// Returns the private data that has a stack's variables.
pub(super) fn stored_in(stack: Option<&StackObject>) -> Option<&Parts> {
    stack?.status.variables_source()
}

fn joined<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    Vec::from_iter(names).join(", ")
}

/// Loads a project with the stack's values for the variables that this machine lacks, and names those.
pub(super) async fn load(
    stack: &Stack<'_>,
    object: Option<&StackObject>,
    options: &Options,
    disk: &LocalDisk,
) -> Result<(Project, Source)> {
    let mut former = Source::default();
    let mut is_current = object
        .and_then(|object| object.status.latest_accepted())
        .is_some_and(|latest| latest.private_data.is_some());
    let parts = match stored_in(object) {
        Some(parts) => Some(parts.clone()),
        None => stack.requests().left_behind().await?,
    };
    if let Some(parts) = parts {
        match parts.read::<PrivateData>(&stack.session.http, stack.namespace).await {
            Err(error @ PartsError::Damaged(_)) => {
                notice!("Warning: the stack's variables are lost, because {error}");
                is_current = false;
            }
            data => former = data.context("cannot read the stack's variables")?.source,
        }
    }

    let running = if is_current { Vec::new() } else { private_values(stack).await? };
    let mut stored = std::mem::take(&mut former.variables);
    if !running.is_empty() {
        recover(&running, &mut stored, &|stored| project::load(options, disk, stored));
    }
    let Loaded { project, source, replaced } =
        assembly::load(options, disk, &stored, &Edits::new())?;
    check_nothing_is_lost(&running, &project)?;

    let kept = source.kept.names();
    if !kept.is_empty() {
        notice!(
            "Keeping the stored value of {}, which this machine does not set.",
            joined(kept.iter().copied())
        );
    }
    if !replaced.is_empty() {
        let names = joined(replaced.keys().map(String::as_str));
        notice!("Replacing the stored value of {names} with that of this machine.");
    }
    let has_same_text =
        former.compose_texts().into_values().eq(source.compose_texts().into_values());
    if former.is_edited && !has_same_text {
        notice!(
            "Warning: the Compose file was last edited in the dashboard, and this machine's file \
             replaces that text; `{}` brings it back",
            command("rollback", stack.name, stack.namespace)
        );
    }
    Ok((project, source))
}

/// A variable that a running service gets from its Secret.
struct PrivateValue {
    /// The label of the service.
    service: String,
    name: String,
    value: String,
}

async fn private_values(stack: &Stack<'_>) -> Result<Vec<PrivateValue>> {
    let secrets: Vec<Secret> = decode(stack.list(&["secrets"]).await?)?;
    let secrets = BTreeMap::from_iter(secrets.iter().map(|secret| (secret.name(), secret)));

    let mut found = Vec::new();
    for workload in stack.list(&WORKLOADS).await? {
        for variable in items(&workload["spec"]["template"]["spec"]["containers"][0]["env"]) {
            let source = |field| meta::text(variable, &["valueFrom", "secretKeyRef", field]);
            let data = secrets
                .get(source("name"))
                .and_then(|secret| secret.data.as_ref()?.get(source("key")));
            found.extend(data.map(|bytes| PrivateValue {
                service: label(&workload, SERVICE_LABEL).to_owned(),
                name: meta::text(variable, &["name"]).to_owned(),
                value: String::from_utf8_lossy(&bytes.0).into_owned(),
            }));
        }
    }
    Ok(found)
}

/// A private value that a deployment would change, because its variables are not set.
struct Loss<'a> {
    running: &'a PrivateValue,
    /// The name in the Compose file.
    service: &'a str,
    variables: Vec<&'a str>,
}

fn losses<'a>(running: &'a [PrivateValue], project: &'a Project) -> Vec<Loss<'a>> {
    let names =
        BTreeMap::from_iter(project.services.keys().map(|name| (label_value(name), name.as_str())));
    let all = running.iter().filter_map(|running| {
        let service = *names.get(&running.service)?;
        let variables =
            project.variables_lacking_in(&["services", service, "environment", &running.name]);
        let is_same =
            project.services[service].environment.get(&running.name) == Some(&running.value);
        (!is_same && !variables.is_empty()).then_some(Loss { running, service, variables })
    });
    all.collect()
}

/// Finds the variables of a stack that has not stored them in the values that its services have.
///
/// The project is loaded with a mark as each variable's value, which shows the text around that variable.
fn recover(
    running: &[PrivateValue],
    stored: &mut Variables,
    load: &impl Fn(&Variables) -> Result<(Project, Source)>,
) {
    let without = Variables { files: stored.files.clone(), ..Variables::default() };
    let Ok((project, _)) = load(&without) else { return };
    let mut losses = losses(running, &project);
    losses.retain(|loss| loss.variables.len() == 1);

    let mark = ids::suffix(20);
    let marks =
        Pairs::from_iter(losses.iter().map(|loss| (loss.variables[0].to_owned(), mark.clone())));
    let Ok((marked, _)) = load(&Variables { project: marks, ..without }) else { return };

    for Loss { running, service, variables } in losses {
        let pattern =
            marked.services.get(service).and_then(|service| service.environment.get(&running.name));
        let value = pattern.and_then(|pattern| {
            let (before, after) = pattern.split_once(&mark)?;
            running.value.strip_prefix(before)?.strip_suffix(after)
        });
        stored.project.extend(value.map(|value| (variables[0].to_owned(), value.to_owned())));
    }
}

fn check_nothing_is_lost(running: &[PrivateValue], project: &Project) -> Result<()> {
    let Some(Loss { running, service, variables }) = losses(running, project).pop() else {
        return Ok(());
    };
    bail!(
        "{}: this machine does not set {}, and {service} would lose the value that it has; set each of \
         these variables, or set it to nothing, as in {}=",
        project.locate(&["services", service, "environment", &running.name]),
        joined(variables.iter().copied()),
        variables[0]
    )
}

fn parse_variable_name(text: &str) -> Result<String> {
    ensure!(!text.is_empty(), "a variable needs a name");
    Ok(text.to_owned())
}

#[derive(Args, Debug)]
pub(crate) struct Env {
    /// Print the value of this variable, instead of the names of all
    #[arg(value_name = "VARIABLE", conflicts_with_all = ["set_from", "unset"])]
    pub variable: Option<String>,
    /// Set the variables in a file of NAME=VALUE lines, or in standard input for -
    #[arg(long, value_name = "FILE")]
    pub set_from: Option<PathBuf>,
    /// Remove variables, so that the defaults in the Compose file apply
    #[arg(long, value_name = "VARIABLE", num_args = 1.., value_parser = parse_variable_name)]
    pub unset: Vec<String>,
    #[command(flatten)]
    waiting: Waiting,
}

impl Env {
    pub(crate) async fn run(&self, stack: &Stack<'_>) -> Result<()> {
        // The message must not repeat the argument, which may have a password.
        ensure!(
            !self.variable.iter().chain(&self.unset).any(|name| name.contains('=')),
            "other users of this machine can see a command's arguments, so give values in a file or in \
             standard input: {} --set-from -",
            command("env", stack.name, stack.namespace)
        );

        let mut edits = Edits::from_iter(self.unset.iter().map(|name| (name.clone(), None)));
        if let Some(path) = &self.set_from {
            let given = read_variables(&std::env::current_dir()?, path, &LocalDisk::default())?;
            ensure!(!given.is_empty(), "--set-from: there is no line such as NAME=VALUE");
            edits.extend(given.into_iter().map(|(name, value)| (name, Some(value))));
        }

        let object = stack.find_with_history().await?;
        if edits.is_empty() {
            return self.print(&read_data(stack, &object).await?.source);
        }

        let is_first = object.status.latest_accepted().is_none();
        if object.status.git.as_ref().is_some_and(|git| is_first || git.takes_variables()) {
            let request = git::Request { stack, waiting: &self.waiting, approves: false };
            return request.run(object, Change { variables: edits, ..Change::default() }).await;
        }

        let edit = Edit { variables: edits, ..Edit::default() };
        let mut warnings = Warnings::default();
        let submitted = loop {
            let latest = stack.wait_for(&object, has_no_pending_request).await?;
            let basis = read_basis(stack, &latest).await?;
            let Edited { submission, .. } = basis.edit([stack.name, stack.namespace], &edit)?;

            let Submission { spec, data, warnings: found } = submission;
            warnings.print(&found);
            if let Some(submitted) = stack.submit(&latest, spec, Some(&data)).await? {
                break submitted;
            }
        };
        follow::run(stack, &submitted, &self.waiting, &mut warnings).await.map(drop)
    }

    fn print(&self, source: &Source) -> Result<()> {
        let values = |name: &str| Vec::from_iter(source.values(name));

        if let Some(name) = &self.variable {
            let values = values(name);
            ensure!(!values.is_empty(), "the stack has no value for {name}");
            return output::print_data(&(values.join("\n") + "\n"));
        }

        let rows = source.variable_names().into_iter().map(|name| {
            let state = match &values(name)[..] {
                [] => "not set",
                [""] => "empty",
                _ => "set",
            };
            let use_ = if source.used.contains(name) { "yes" } else { "no" };
            [name, state, use_].map(str::to_owned).into()
        });
        print_table(&["VARIABLE", "VALUE", "USED"], rows)
    }
}

pub(super) async fn read_data(stack: &Stack<'_>, object: &StackObject) -> Result<PrivateData> {
    let parts = object.status.latest_accepted().and_then(|latest| latest.private_data.as_ref());
    let deploy = command("deploy", stack.name, stack.namespace);
    let parts = parts.with_context(|| {
        format!("the cluster does not have this stack's files; run `{deploy}` once")
    })?;
    Ok(parts.read(&stack.session.http, stack.namespace).await?)
}

/// Reads the spec and the private data of the latest revision.
pub(super) async fn read_basis(stack: &Stack<'_>, object: &StackObject) -> Result<Basis> {
    let data = read_data(stack, object).await?;
    let parts = object.status.latest_accepted().and_then(|latest| latest.record.as_ref());
    let parts = parts.context("the stack has no revision")?;
    let record: Record = parts.read(&stack.session.http, stack.namespace).await?;
    Ok(Basis { spec: record.spec.unwrap_or_default(), data, copy: object.status.copy.clone() })
}
