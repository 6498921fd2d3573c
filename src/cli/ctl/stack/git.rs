//! `stack deploy --git`, `stack git` and `stack approve`: submit a request for Git, and follow its commit.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;

use super::files::LocalDisk;
use super::follow::{self, Waiting, Warnings};
use super::objects::Stack;
use super::project::ProjectFlags;
use super::{deploy, sites, variables};
use crate::cli::ctl::diagnosis::text::{line, log_line};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::prompt;
use crate::compose::project::stored::Disk as _;
use crate::compose::record::Record;
use crate::compose::routes::{HOST_FLAGS, PROXY_ROUTES, PUBLIC_ROUTES};
use crate::compose::submission::PrivateData;
use crate::model::published_dashboard;
use crate::model::stack::command;
use crate::model::stack::git::request::Change;
use crate::model::stack::git::{
    Approval, BuildNotes, GitSource, GitState, GitStatus, Login, webhook,
};
use crate::model::stack::git_address::Address;
use crate::model::stack::kind::{Outcome, Stack as StackObject};
use crate::model::stack::parts::PartsError;
use crate::object::meta;
use crate::stdx::encoding::duration;

const TOKEN_VARIABLE: &str = "CLUSTERD_GIT_TOKEN";
/// The fewest digits with which `--commit` names a commit.
const SHORT_ID_MIN: usize = 7;
/// The flags of `stack deploy` that make sense only for the files of this machine.
const LOCAL_FLAGS: [&str; 12] = [
    "no_deps",
    "no_start",
    "force_recreate",
    "scale",
    "remove_orphans",
    "import",
    "renew_anon_volumes",
    "pull",
    "push",
    "no_build",
    "project_directory",
    "local_node",
];

/// The flags of `stack deploy` for a stack that follows a branch.
#[derive(Args, Debug, Default)]
pub(super) struct GitFlags {
    /// Follow a branch of this repository, and deploy each commit that changes the project
    #[arg(long, value_name = "URL", conflicts_with_all = LOCAL_FLAGS)]
    pub git: Option<String>,
    /// With --git, the branch [default: the repository's default branch]
    #[arg(long, requires = "git")]
    branch: Option<String>,
    /// With --git, the project's directory in the repository
    #[arg(long, value_name = "DIR", requires = "git")]
    path: Option<String>,
    /// With --git, a file with TOKEN or USER:TOKEN, or - for standard input [default: $CLUSTERD_GIT_TOKEN]
    #[arg(long, value_name = "FILE", requires = "git")]
    git_token_file: Option<PathBuf>,
    /// With --git, a private SSH key, or - for standard input [default: a new key]
    #[arg(long, value_name = "FILE", requires = "git", conflicts_with = "git_token_file")]
    deploy_key: Option<PathBuf>,
    /// With --git, replace the stack's deploy key with a new one
    #[arg(long, requires = "git", conflicts_with_all = ["deploy_key", "git_token_file"])]
    new_deploy_key: bool,
    /// With --git, the time between two polls, from 10s to 24h [default: 1m]
    #[arg(long, value_name = "TIME", requires = "git", value_parser = duration::parse_flag)]
    poll_interval: Option<Duration>,
    /// With --git, approve the present commit's access to the host without asking
    #[arg(long, requires = "git")]
    approve: bool,
}

fn read_secret(path: &Path) -> Result<String> {
    let bytes = LocalDisk::default().read(path);
    let bytes = bytes.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}

impl GitFlags {
    fn login(&self, address: &Address) -> Result<Option<Login>> {
        if let Some(path) = &self.deploy_key {
            return Ok(Some(Login::Key(read_secret(path)? + "\n")));
        }

        let of_environment = std::env::var(TOKEN_VARIABLE).ok();
        let of_environment = of_environment.filter(|token| !token.is_empty() && !address.is_ssh);
        let of_file = self.git_token_file.as_deref().map(read_secret).transpose()?;
        Ok(of_file.or(of_environment).map(Login::Token))
    }

    /// Returns the request of `stack deploy --git`.
    pub(super) async fn change(&self, stack: &Stack<'_>, project: &ProjectFlags) -> Result<Change> {
        let address = Address::parse(self.git.as_deref().unwrap_or_default())?;
        let poll_seconds = self.poll_interval.map(|interval| interval.as_secs());
        ensure!(
            poll_seconds.is_none_or(|seconds| (10..=86_400).contains(&seconds)),
            "--poll-interval must be from 10s to 24h"
        );

        // A flag that is left out keeps its value, so that no forgotten --branch deploys another branch.
        let mut source = earlier_source(stack).await?;
        source.url.clone_from(&address.url);
        source.branch = self.branch.clone().or(source.branch);
        source.path = self.path.clone().unwrap_or(source.path);
        source.poll_seconds = poll_seconds.or(source.poll_seconds);

        let change = Change {
            variables: project.add_to_git(&mut source)?,
            follow: Some(source),
            login: self.login(&address)?,
            renews_key: self.new_deploy_key,
            ..Change::default()
        };
        change.check()?;
        Ok(change)
    }

    pub(super) async fn run(
        &self,
        stack: &Stack<'_>,
        change: Change,
        waiting: &Waiting,
    ) -> Result<()> {
        stack.create_namespace().await?;
        let object = stack.find_or_create().await?;
        Request { stack, waiting, approves: self.approve }.run(object, change).await
    }
}

/// Returns what the stack follows, or else the settings of its latest revision that outlast a deployment.
async fn earlier_source(stack: &Stack<'_>) -> Result<GitSource> {
    let object = stack.find().await?.filter(|object| object.metadata.deletion_timestamp.is_none());
    if let Some(git) = object.as_ref().and_then(|object| object.status.git.as_ref()) {
        return Ok(git.source.clone());
    }

    let deployed = deploy::routes_and_services(stack, object.as_ref()).await?;
    let values = |key| {
        deployed.iter().map(move |object| meta::text(object, &["metadata", "annotations", key]))
    };

    // Each commit prunes, so without the files and profiles it would remove services and settings.
    let stored = match variables::stored_in(object.as_ref()) {
        Some(parts) => match parts.read(&stack.session.http, stack.namespace).await {
            Err(PartsError::Damaged(_)) => PrivateData::default(),
            data => data?,
        },
        None => PrivateData::default(),
    };

    let sites = values(HOST_FLAGS).flat_map(|list| list.split_terminator(','));
    Ok(GitSource {
        files: stored.source.merged_files(),
        profiles: stored.source.profiles().to_vec(),
        sites: sites.map(str::to_owned).collect(),
        proxy_routes: values(PROXY_ROUTES).any(|value| value == "true"),
        public_routes: values(PUBLIC_ROUTES).any(|value| value == "true"),
        ..GitSource::default()
    })
}

/// Fails if the stack follows a branch. The API server would refuse the deployment only after its builds.
pub(super) fn check_not_followed(stack: &Stack<'_>, object: Option<&StackObject>) -> Result<()> {
    let Some(git) = object.and_then(|object| object.status.git.as_ref()) else { return Ok(()) };
    bail!(
        "the stack follows {}, so push the change there; to deploy local files instead, first run \
         `{} --unfollow`",
        git.source.url,
        command("git", stack.name, stack.namespace)
    )
}

/// A request, and how its command waits.
pub(super) struct Request<'a> {
    pub stack: &'a Stack<'a>,
    pub waiting: &'a Waiting,
    /// Whether the first commit that waits is approved without a question.
    pub approves: bool,
}

async fn submit(stack: &Stack<'_>, object: &StackObject, change: &Change) -> Result<StackObject> {
    let submitted = change.submit(&stack.requests(), object).await?;
    submitted.context("somebody else has just changed the stack; run the command again")
}

impl Request<'_> {
    /// Submits a change, and follows the newest commit until it runs.
    pub(super) async fn run(mut self, mut object: StackObject, mut change: Change) -> Result<()> {
        let stack = self.stack;
        loop {
            let submitted = submit(stack, &object, &change).await?;
            let watched = tokio::time::timeout(self.waiting.limit(), self.watch(&submitted)).await;
            object = watched.ok().context("timed out waiting; the cluster goes on")??;

            let git = followed(stack, &object)?;
            if let Some(own) = &git.submitted {
                let mut submitted = object.clone();
                submitted.metadata.generation = Some(own.generation);
                return self.follow_deployment(&submitted).await;
            }

            let Some(waiting) = git.waiting.clone() else {
                print_build_log(stack, git).await?;
                bail!("{}", describe_problem(stack, git).unwrap_or_default());
            };
            show_approval(git, &waiting)?;
            if !std::mem::take(&mut self.approves) {
                ask_for_approval(stack, &waiting).await?;
            }
            change = Change { approve: Some(waiting), ..Change::default() };
        }
    }

    /// Prints the progress, and returns the Stack once the commit is submitted, or needs a person.
    async fn watch(&self, submitted: &StackObject) -> Result<StackObject> {
        let credentials = submitted.spec.git.as_ref().and_then(|git| git.credentials.as_ref());
        let new_key = credentials.map(|stored| &stored.public_key).filter(|key| !key.is_empty());
        if let Some(key) = new_key {
            notice!("Add this deploy key to the repository, without write access:");
            output::print(&format!("{key}\n"))?;
        }

        let mut updates = self.stack.watch(submitted);
        let mut shown = BTreeSet::new();
        loop {
            let latest = updates.next().await?.context("the stack has been removed")?;
            if latest.status.observed_generation < submitted.generation() {
                continue;
            }
            let git = latest.status.git.as_ref();
            let git = git.filter(|git| git.author.generation == submitted.generation());
            let git = git.context("a later request has overtaken this one")?;

            let awaits_key = new_key.is_some() && prompt::can_ask() && !git.poll_error.is_empty();
            let commit = git.commit.as_ref().filter(|commit| !commit.subject.is_empty());
            let lines = [
                awaits_key.then(|| "waiting until the repository accepts the key".to_owned()),
                commit.map(ToString::to_string),
                git.problem().is_none().then(|| git.message.clone()),
            ];
            for text in lines.into_iter().flatten().filter(|text| !text.is_empty()) {
                if shown.insert(text.clone()) {
                    output::print(&line(0, &text))?;
                }
            }

            if git.submitted.is_some() || (git.problem().is_some() && !awaits_key) {
                return Ok(latest);
            }
        }
    }

    async fn follow_deployment(&self, submitted: &StackObject) -> Result<()> {
        let stack = self.stack;
        let deployed =
            follow::run(stack, submitted, self.waiting, &mut Warnings::default()).await?;
        let parts = deployed.status.latest_accepted().and_then(|latest| latest.record.as_ref());
        let Some(parts) = parts.filter(|_parts| !self.waiting.is_detached()) else { return Ok(()) };

        let record: Record = parts.read(&stack.session.http, stack.namespace).await?;
        sites::print(stack, &record.sites).await?;
        deploy::print_data(stack, &deployed).await
    }
}

fn followed<'a>(stack: &Stack<'_>, object: &'a StackObject) -> Result<&'a GitStatus> {
    let deploy = command("deploy", stack.name, stack.namespace);
    let git = object.status.git.as_deref();
    git.with_context(|| format!("the stack follows no Git branch; see `{deploy} --git URL`"))
}

/// Returns a text from a repository or its server, without the characters that would control a terminal.
fn printable(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', " ")
}

/// Returns what keeps the newest commit from running, and what the user can do.
fn describe_problem(stack: &Stack<'_>, git: &GitStatus) -> Option<String> {
    let command = |verb| command(verb, stack.name, stack.namespace);
    let advice = match git.state {
        _ if !git.poll_error.is_empty() => "The cluster keeps trying.".to_owned(),
        GitState::NeedsVariables => {
            format!("Set them, even if to nothing, with `{} --set-from FILE`.", command("env"))
        }
        GitState::NeedsApproval => format!("Approve it with `{}`.", command("approve")),
        _ => format!("Push a fix, or try again with `{} --retry`.", command("git")),
    };
    Some(format!("{}\n{advice}", printable(git.problem()?.trim_end())))
}

async fn print_build_log(stack: &Stack<'_>, git: &GitStatus) -> Result<()> {
    let Some(parts) = git.builds.as_ref().filter(|_parts| git.state == GitState::Failed) else {
        return Ok(());
    };

    // A user who may not read Secrets sees only the message.
    let notes = parts.read::<BuildNotes>(&stack.session.http, stack.namespace).await;
    let notes =
        notes.ok().filter(|notes| git.commit.as_ref().is_some_and(|own| own.id == notes.commit));
    output::print(&String::from_iter(notes.unwrap_or_default().log.lines().map(log_line)))
}

fn show_approval(git: &GitStatus, waiting: &Approval) -> Result<()> {
    let access = String::from_iter(waiting.access.iter().map(|text| line(2, text)));
    let commit = git.commit.clone().unwrap_or_default();
    output::print(&format!("The {commit} of {} asks for this access:\n{access}", git.source.url))
}

async fn ask_for_approval(stack: &Stack<'_>, waiting: &Approval) -> Result<()> {
    let question = "Whoever can push to the branch then has this access. Approve it? [y/N]";
    let is_approved =
        prompt::can_ask() && matches!(prompt::ask(question).await?.as_str(), "y" | "yes");
    ensure!(
        is_approved,
        "the commit waits for approval; give that with `{} --commit {}`",
        command("approve", stack.name, stack.namespace),
        waiting.commit
    );
    Ok(())
}

#[derive(Args, Debug)]
pub(crate) struct Approve {
    /// Approve without asking, if this is the commit that waits
    #[arg(long, value_name = "ID")]
    commit: Option<String>,
    #[command(flatten)]
    waiting: Waiting,
}

impl Approve {
    pub(crate) async fn run(&self, stack: &Stack<'_>) -> Result<()> {
        let object = stack.find_with_history().await?;
        let git = followed(stack, &object)?;
        let waiting = git.waiting.clone().context("no commit of the stack waits for approval")?;

        show_approval(git, &waiting)?;
        match &self.commit {
            Some(id) => ensure!(
                id.len() >= SHORT_ID_MIN && waiting.commit.starts_with(id),
                "the commit that waits is {}, and nothing has been approved",
                waiting.commit
            ),
            None => ask_for_approval(stack, &waiting).await?,
        }

        let change = Change { approve: Some(waiting), ..Change::default() };
        Request { stack, waiting: &self.waiting, approves: false }.run(object, change).await
    }
}

#[derive(Args, Debug)]
pub(crate) struct Git {
    /// Print the address and the secret of the stack's webhook, which is made if there is none
    #[arg(long, conflicts_with_all = ["retry", "forget_host_key", "unfollow"])]
    webhook: bool,
    /// Deploy the branch's newest commit now, even after a failure or a rollback
    #[arg(long)]
    retry: bool,
    /// Like --retry, and accept the key that the SSH server has now
    #[arg(long)]
    forget_host_key: bool,
    /// Stop following the branch; the stack keeps running
    #[arg(long, conflicts_with_all = ["retry", "forget_host_key"])]
    unfollow: bool,
    #[command(flatten)]
    waiting: Waiting,
}

impl Git {
    pub(crate) async fn run(&self, stack: &Stack<'_>) -> Result<()> {
        let object = stack.find_with_history().await?;
        let git = followed(stack, &object)?;

        if self.webhook {
            print_webhook(stack, &object).await
        } else if self.unfollow {
            // The request would stop a deployment in progress.
            let idle = super::control::wait_until_idle(stack, object.clone()).await?;
            let submitted =
                submit(stack, &idle, &Change { unfollow: true, ..Change::default() }).await?;
            stack
                .wait_for(&submitted, |now| now.status.observed_generation == now.generation())
                .await?;
            output::print(&format!("{} no longer follows {}\n", stack.name, git.source.url))
        } else if self.retry || self.forget_host_key {
            let change = Change { forgets_host_key: self.forget_host_key, ..Change::default() };
            Request { stack, waiting: &self.waiting, approves: false }.run(object, change).await
        } else {
            print_status(stack, &object, git).await
        }
    }
}

async fn print_webhook(stack: &Stack<'_>, object: &StackObject) -> Result<()> {
    let client = &stack.session.http;
    let secret =
        webhook::enable(client, object).await.context("cannot make the webhook's Secret")?;
    let host = published_dashboard::host(client).await.unwrap_or_else(|| {
        notice!("DASHBOARD stands for the host name of `clusterd ctl dashboard publish`.");
        "DASHBOARD".to_owned()
    });
    output::print_data(&format!(
        "URL:     https://{host}{}\nSecret:  {secret}\n",
        webhook::path(object)
    ))
}

async fn print_status(stack: &Stack<'_>, object: &StackObject, git: &GitStatus) -> Result<()> {
    let text = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let success = object.status.history.iter().rfind(|own| own.outcome == Outcome::Succeeded);
    let deployed = success.and_then(|success| success.commit.as_ref());
    let rows = [
        ("Repository:", text(&git.source.url)),
        ("Branch:", git.source.branch.clone()),
        ("Path:", text(&git.source.path)),
        ("Acts as:", text(&git.author.user)),
        ("Deploy key:", git.credentials.as_ref().and_then(|own| text(&own.public_key))),
        ("Host key:", text(&git.host_key)),
        ("Newest:", git.commit.as_ref().map(ToString::to_string)),
        ("State:", git.commit.as_ref().map(|_commit| format!("{:?}", git.state))),
        ("Progress:", text(&git.message).filter(|_text| git.state != GitState::Failed)),
        ("Deployed:", deployed.map(ToString::to_string)),
    ];

    let approved = git.approved.iter().map(|access| ("Approved:", Some(access.clone())));
    for (title, value) in rows.into_iter().chain(approved) {
        if let Some(value) = value {
            output::print(&format!("{title:13}{}\n", printable(&value)))?;
        }
    }

    print_build_log(stack, git).await?;
    describe_problem(stack, git).map_or(Ok(()), |problem| output::print(&format!("\n{problem}\n")))
}
