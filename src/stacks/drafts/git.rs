//! The drafts that make a stack follow Git or change what it follows, and the webhook of such a stack.
//!
//! Only a node reads the repository, so a preview cannot show the project.

use anyhow::anyhow;
use serde::Deserialize;
use serde_json::json;

use super::answers::{self, Variable};
use super::draft::Draft;
use super::{Failure, Result, Subject, stored};
use crate::client::Client;
use crate::compose::project::stored::{Edits, Source};
use crate::compose::routes::HostFlag;
use crate::model::published_dashboard;
use crate::model::stack::git::request::{Change, GitRequestError};
use crate::model::stack::git::{GitSource, GitStatus, Login, webhook};
use crate::model::stack::kind::Stack;
use crate::model::stack::requests::Requests;
use crate::object::Value;

const READ_ONLY: &str = "the stack follows Git, so change its file in the repository";

impl From<GitRequestError> for Failure {
    fn from(error: GitRequestError) -> Self {
        match error {
            GitRequestError::Request(error) => error.into(),
            other => Self::Input(other.into()),
        }
    }
}

/// What a user has entered about a repository. It has no `Debug`, because of the token.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Repository {
    url: String,
    branch: Option<String>,
    path: Option<String>,
    token: Option<String>,
}

fn filled(field: Option<&str>) -> Option<String> {
    field.map(str::trim).filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Returns what a draft asks of Git, or `None` if it is an edit of the stack's stored files.
pub(super) async fn change_of(
    requests: Requests<'_>,
    stack: Option<&Stack>,
    draft: &Draft,
) -> Result<Option<Change>> {
    let followed = stack.and_then(|stack| stack.status.git.as_deref());
    if !draft.files.is_empty() && (followed.is_some() || draft.git.is_some()) {
        return Err(anyhow!(READ_ONLY).into());
    }

    let mut source = match followed {
        Some(git) => git.source.clone(),
        None if draft.git.is_some() => first_source(requests, stack).await?,
        None => return Ok(None),
    };
    if let Some(Repository { url, branch, path, .. }) = &draft.git {
        url.trim().clone_into(&mut source.url);
        source.branch = filled(branch.as_deref());
        source.path = filled(path.as_deref()).unwrap_or_default();
    }
    if let Some(sites) = &draft.sites {
        let checked = sites.iter().map(|site| Ok(site.parse::<HostFlag>()?.to_string()));
        source.sites = checked.collect::<anyhow::Result<_>>()?;
    }
    source.public_routes |= draft.public_routes;

    // New values alone need no commit, and so do not end a rollback.
    let has_revision = stack.is_some_and(|stack| stack.status.latest_accepted().is_some());
    let is_settled = |git: &GitStatus| git.source == source && !git.takes_variables();
    let asks_for_commit = draft.git.is_some() || draft.new_volumes;
    if has_revision && !asks_for_commit && followed.is_some_and(is_settled) {
        return Ok(None);
    }

    let token = draft.git.as_ref().and_then(|repository| filled(repository.token.as_deref()));
    let change = Change {
        follow: Some(source),
        login: token.map(Login::Token),
        variables: draft.variables.clone(),
        new_volumes: draft.new_volumes,
        ..Change::default()
    };
    change.check()?;
    Ok(Some(change))
}

/// Returns the settings that a stack keeps when it begins to follow Git.
async fn first_source(requests: Requests<'_>, stack: Option<&Stack>) -> Result<GitSource> {
    let Some(stack) = stack else { return Ok(GitSource::default()) };
    let basis = stored::basis_of(requests, stack).await?;

    // Each commit prunes, so without the files and profiles it would remove services and settings.
    Ok(GitSource {
        files: basis.data.source.merged_files(),
        profiles: basis.data.source.profiles().to_vec(),
        proxy_routes: basis.data.proxy.is_some(),
        public_routes: basis.data.are_routes_public(),
        sites: basis.spec.sites,
        storage_class: basis.spec.storage_class,
        volume_size: basis.spec.volume_size,
        start_timeout_seconds: basis.spec.start_timeout_seconds,
        ..GitSource::default()
    })
}

/// Adds what is known of a change before a node has read the repository to the answer of a preview.
/// `sites` are those of the latest revision.
pub(super) fn describe_change(
    stack: Option<&Stack>,
    sites: &[String],
    change: &Change,
    answer: &mut Value,
) {
    let followed = stack.and_then(|stack| stack.status.git.as_deref());
    let unfollowed = GitSource { sites: sites.to_vec(), ..GitSource::default() };
    let old = followed.map_or(unfollowed, |git| git.source.clone());
    let new = change.follow.as_ref().unwrap_or(&old);

    let mut found = Vec::new();
    if new.url != old.url || new.branch != old.branch || new.path != old.path {
        let branch = new.branch.as_deref().unwrap_or("the default branch");
        found.push(format!("follows {branch} of {}", new.url));
    }
    found.extend(change.login.as_ref().map(|_login| "access token".to_owned()));
    found.extend(answers::changed_sites(&old.sites, &new.sites));
    found.extend(change.variables.keys().map(|name| format!("variable {name}")));
    found.push("deploys the newest commit".to_owned());
    answer["changes"] = json!(found);
}

/// Lists the variables of a stack that may follow Git. Those also include the values that wait for the next
/// commit, and the names that this commit lacks.
pub(super) async fn variables(
    requests: Requests<'_>,
    stack: Option<&Stack>,
    source: &Source,
    entered: &Edits,
) -> Result<Vec<Variable>> {
    let followed = stack.and_then(|stack| stack.status.git.as_deref());
    let mut edits = Edits::new();
    for parts in followed.iter().flat_map(|git| &git.variables) {
        edits.extend(parts.read::<Edits>(requests.client, requests.namespace).await?);
    }
    edits.extend(entered.clone());

    let missing = followed.map(|git| git.missing_variables.clone()).unwrap_or_default();
    for name in &missing {
        edits.entry(name.clone()).or_default();
    }

    let mut variables = answers::variables(source, &edits);
    for variable in variables.iter_mut().filter(|variable| missing.contains(&variable.name)) {
        variable.is_required = true;
        variable.is_used = true;
        variable.is_missing = !variable.is_set;
    }
    Ok(variables)
}

/// Adds what a stack follows to the answer of `GET /source`.
pub(super) fn describe(git: &GitStatus, answer: &mut Value) {
    let GitSource { url, branch, path, sites, .. } = &git.source;
    answer["git"] = json!({"url": url, "branch": branch, "path": path});
    answer["sites"] = json!(sites);
    answer["readOnly"] = READ_ONLY.into();
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Named {
    name: String,
    namespace: String,
}

/// Answers `POST /webhook`. Only a user who may read `kube-system` learns the dashboard's published name.
pub(super) async fn enable_webhook(client: &dyn Client, named: Named) -> Result<Value> {
    let subject = Subject::new(&named.name, &named.namespace)?;
    let stack = stored::find(subject.requests(client)).await?;
    if stack.status.git.is_none() {
        return Err(anyhow!("the stack does not follow Git, so it needs no webhook").into());
    }

    let secret = webhook::enable(client, &stack).await?;
    let path = webhook::path(&stack);
    let url = published_dashboard::host(client).await.map(|host| format!("https://{host}{path}"));
    Ok(json!({"problems": [], "path": path, "secret": secret, "url": url}))
}
