//! Checks pasted text or edits, describes what they would change, and submits them.

use anyhow::anyhow;
use serde::Deserialize;
use serde_json::json;

use super::git::{self, Repository};
use super::{Result, Subject, answers, changed_meanwhile, conflict, stored, submitted};
use crate::client::Client;
use crate::compose::assembly::{Basis, Edit, Edited, Submission};
use crate::compose::project;
use crate::compose::project::stored::Edits;
use crate::compose::submission::Draft as Conversion;
use crate::model::stack::kind::{Stack, StackSpec};
use crate::model::stack::requests::{Requests, has_no_pending_request};
use crate::object::Value;
use crate::object::schema::encode;
use crate::reconcile::Object;
use crate::stacks::changes::{self, Remarks};
use crate::stdx::budget::MIB;

/// The merged project must fit into the Stack object.
const PROJECT_BYTES_MAX: usize = MIB;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    name: String,
    text: String,
}

/// What a user has entered. A part that is left out stays as the stack has it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Draft {
    name: String,
    namespace: String,
    /// What `GET /source` has returned. A new stack has none.
    base: Option<String>,
    pub files: Vec<File>,
    pub variables: Edits,
    pub sites: Option<Vec<String>>,
    pub git: Option<Repository>,
    pub new_volumes: bool,
    pub public_routes: bool,
}

impl Draft {
    fn edit(&self, stack: Option<&Stack>) -> Edit {
        // The sites of a stack that follows Git come with a commit, and a rollback may have restored others.
        let follows_git = stack.is_some_and(|stack| stack.status.git.is_some());
        Edit {
            variables: self.variables.clone(),
            files: self.files.iter().map(|file| (file.name.clone(), file.text.clone())).collect(),
            sites: self.sites.clone().filter(|_sites| !follows_git),
            are_routes_public: self.public_routes,
        }
    }

    /// Returns the Stack, if there is one. Fails if the draft would undo somebody's change.
    async fn find_stack(&self, requests: Requests<'_>) -> Result<Option<Stack>> {
        let Some(stack) = requests.find().await? else {
            return if self.base.is_some() { Err(changed_meanwhile()) } else { Ok(None) };
        };

        if stack.is_deleting() {
            return Err(conflict("the stack is being removed; try again when it is gone"));
        }
        match &self.base {
            Some(base) if *base != stored::base_of(&stack) => return Err(changed_meanwhile()),
            None if stack.status.latest_accepted().is_some() => {
                let name = requests.name;
                let error =
                    anyhow!("there is a stack {name} already; edit it, or use another name");
                return Err(error.into());
            }
            _ => {}
        }
        if !has_no_pending_request(&stack) {
            return Err(conflict("the stack is busy with another request; try again in a moment"));
        }
        Ok(Some(stack))
    }

    async fn basis(&self, requests: Requests<'_>, stack: Option<&Stack>) -> Result<Basis> {
        match stack.filter(|_stack| self.base.is_some()) {
            Some(stack) => stored::basis_of(requests, stack).await,
            None => stored::new_basis(requests).await,
        }
    }
}

fn check(requests: Requests<'_>, basis: &Basis, edit: &Edit) -> anyhow::Result<Edited> {
    let edited = basis.edit([requests.name, requests.namespace], edit)?;
    anyhow::ensure!(
        json!(edited.submission.spec.project).to_string().len() <= PROJECT_BYTES_MAX,
        "the project takes over 1 MiB once its aliases and ranges are expanded; split it"
    );
    Ok(edited)
}

/// Answers `POST /preview`.
pub(super) async fn preview(client: &dyn Client, draft: Draft) -> Result<Value> {
    let subject = Subject::new(&draft.name, &draft.namespace)?;
    let requests = subject.requests(client);
    let stack = draft.find_stack(requests).await?;

    let mut answer = json!({
        "namespace": subject.namespace,
        "problems": [],
        "warnings": [],
        "variables": [],
        "services": [],
        "sites": [],
        "changes": [],
        "before": "",
        "after": "",
    });
    let basis = draft.basis(requests, stack.as_ref()).await?;
    if let Some(change) = git::change_of(requests, stack.as_ref(), &draft).await? {
        let source = &basis.data.source;
        let variables = git::variables(requests, stack.as_ref(), source, &draft.variables).await?;
        answer["variables"] = json!(variables);
        git::describe_change(stack.as_ref(), &basis.spec.sites, &change, &mut answer);
        return Ok(answer);
    }

    let edit = draft.edit(stack.as_ref());
    match check(requests, &basis, &edit) {
        Ok(edited) => describe(requests, basis, &edited, &mut answer)?,
        Err(error) => {
            answer["problems"] = json!(answers::problems(&error));
            describe_unfinished(requests, &basis, &edit, &mut answer);
        }
    }
    Ok(answer)
}

fn describe(
    requests: Requests<'_>,
    basis: Basis,
    edited: &Edited,
    answer: &mut Value,
) -> anyhow::Result<()> {
    let Edited { project, submission, record, conversion_warnings } = edited;
    let warnings = submission.warnings.iter().chain(conversion_warnings).map(String::as_str);
    answer["warnings"] = json!(answers::messages(warnings));
    answer["variables"] = json!(answers::variables(&submission.data.source, &Edits::new()));
    answer["services"] = json!(answers::services(requests.name, project));
    answer["sites"] = json!(record.sites);

    // The public document has no private value.
    let yaml = |spec: &StackSpec| spec.project.as_ref().map(encode::yaml).unwrap_or_default();
    answer["before"] = yaml(&basis.spec).into();
    answer["after"] = yaml(&submission.spec).into();

    let mut found = answers::changed_sites(&basis.spec.sites, &submission.spec.sites);
    if basis.spec.project.is_none() {
        found.insert(0, "first deployment".to_owned());
    } else {
        // The stored record has names and settings that depend on the cluster, so both sides are converted
        // in the same way.
        let names = [requests.name, requests.namespace];
        let (before, _) = Conversion::new(names, &basis.spec, basis.data, &[])?.render()?;
        found.extend(changes::describe(&before, record, &Remarks::default()));
    }
    answer["changes"] = json!(found);
    Ok(())
}

/// Lists the variables and the services of a draft that has problems, so that the user can go on with them.
fn describe_unfinished(requests: Requests<'_>, basis: &Basis, edit: &Edit, answer: &mut Value) {
    let Ok(source) = basis.source_with(edit) else { return };
    let variables = answers::variables(&source, &edit.variables);
    answer["variables"] = json!(variables);

    // The text `1` fits a name, a tag, a port and a password.
    let mut edits = edit.variables.clone();
    let missing = variables.into_iter().filter(|variable| variable.is_missing);
    edits.extend(missing.map(|variable| (variable.name, Some("1".to_owned()))));
    if let Ok((project, _)) = project::reload(&source, edits) {
        answer["services"] = json!(answers::services(requests.name, &project));
    }
}

/// Answers `POST /submit`.
pub(super) async fn submit(client: &dyn Client, draft: Draft) -> Result<Value> {
    let subject = Subject::new(&draft.name, &draft.namespace)?;
    let requests = subject.requests(client);
    let stack = draft.find_stack(requests).await?;

    if let Some(change) = git::change_of(requests, stack.as_ref(), &draft).await? {
        let stack = or_create(requests, stack).await?;
        return submitted(change.submit(&requests, &stack).await?);
    }

    let basis = draft.basis(requests, stack.as_ref()).await?;
    let Submission { mut spec, data, .. } =
        check(requests, &basis, &draft.edit(stack.as_ref()))?.submission;

    let stack = or_create(requests, stack).await?;
    spec.new_volumes = draft.new_volumes;
    spec.private_data = Some(requests.store(&stack, &data).await?);
    submitted(requests.submit(&stack, spec).await?)
}

/// Creates a Stack that is absent, and its namespace.
async fn or_create(requests: Requests<'_>, stack: Option<Stack>) -> Result<Stack> {
    if let Some(stack) = stack {
        return Ok(stack);
    }

    requests.create_namespace().await?;
    let created = requests.create().await?;
    // Somebody else may have created it first, and deployed to it.
    if created.spec == StackSpec::default() { Ok(created) } else { Err(changed_meanwhile()) }
}
