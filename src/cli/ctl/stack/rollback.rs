//! `stack rollback`: submits the request, and follows it. With `--with-data`, it asks first.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use indicatif::HumanBytes;
use jiff::Timestamp;

use super::follow::{self, Waiting, Warnings};
use super::objects::Stack;
use crate::cli::ctl::diagnosis::text::line;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::prompt;
use crate::model::stack::command;
use crate::model::stack::kind::{Outcome, Revision, Rollback, Rollout, StackSpec, StackStatus};
use crate::object::time;

#[derive(Args, Debug)]
pub(crate) struct RollBack {
    /// The revision to restore, from `stack history` [default: the last successful one before the latest]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u32).range(1..))]
    to: Option<u32>,
    /// Also restore the data as that revision left it; a second such rollback undoes the first
    #[arg(long)]
    with_data: bool,
    /// Do not ask before the data is replaced
    #[arg(long, short, requires = "with_data")]
    yes: bool,
    /// Remove the services that the restored revision does not have; --with-data always does
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    waiting: Waiting,
}

impl RollBack {
    pub(crate) async fn run(&self, stack: &Stack<'_>) -> Result<()> {
        let Stack { name, namespace, .. } = stack;
        let result = self.submit_and_follow(stack).await;
        result.with_context(|| {
            format!("cannot roll back the stack {name:?} in the namespace {namespace}")
        })
    }

    async fn submit_and_follow(&self, stack: &Stack<'_>) -> Result<()> {
        let spec = StackSpec {
            rollback: Some(Rollback { to: self.to, with_data: self.with_data, restore: None }),
            prune: self.prune,
            ..StackSpec::default()
        };
        // Even a request that the cluster refuses would stop a deployment in progress.
        let object = stack.find_with_history().await?;
        if let Some(number) = self.to {
            let is_known =
                object.status.revision(number).is_some_and(|found| found.record.is_some());
            ensure!(is_known, "the history has no revision {number} that was deployed");
        }
        if self.with_data {
            self.confirm(&object.status).await?;
        }

        // This fails if the stack has had another request since the question.
        let submitted = stack.submit(&object, spec, None).await?;
        let submitted = submitted
            .context("somebody else has just changed the stack; see `ctl stack history`")?;

        let restored =
            follow::run(stack, &submitted, &self.waiting, &mut Warnings::default()).await?;
        let has_changed = |rollout: &Rollout| {
            !rollout.is_repeat || rollout.services.values().any(|progress| progress.is_changed)
        };
        if self.with_data {
            notice!("To undo this, run `{}`.", with_data_command(stack));
        } else if !restored.status.deployment.as_ref().is_some_and(has_changed) {
            notice!(
                "Warning: no service changed; to go further back, see `ctl stack history` and \
                 pass --to"
            );
        }
        Ok(())
    }

    async fn confirm(&self, status: &StackStatus) -> Result<()> {
        let number = self.to.or(status.rollback_with_data_to);
        let saved = status.saved_data(number)?;
        let revision = number.and_then(|number| status.revision(number));
        let Revision { number, outcome, .. } = revision.context("the history has changed")?;

        let time = time::seconds(saved.time);
        let remark = if *outcome == Outcome::Succeeded { "" } else { ", which had not succeeded," };
        let size = saved.bytes.map_or(String::new(), |bytes| format!(" ({})", HumanBytes(bytes)));
        let mut text =
            format!("This restores revision {number}{remark} and its data of {time}{size}:\n");
        text.extend(saved.contents.iter().map(|part| line(2, part)));
        text.extend(saved.left_out.iter().map(|part| line(0, &format!("Not restored: {part}"))));

        let age = time::human_duration(Timestamp::now().duration_since(saved.time).as_secs());
        text += &format!(
            "It sets aside all that has been written there in the last {age}. The nodes keep that \
             for a while, and a second rollback with data returns to it.\n"
        );
        output::print(&text)?;

        if !self.yes {
            ensure!(prompt::can_ask(), "nothing was changed; pass --yes to replace the data");
            let answer = prompt::ask("All services restart. Go on? [y/N]").await?;
            ensure!(matches!(answer.as_str(), "y" | "yes"), "nothing was changed");
        }
        Ok(())
    }
}

fn with_data_command(stack: &Stack<'_>) -> String {
    format!("{} --with-data", command("rollback", stack.name, stack.namespace))
}

/// Returns a line that says how the latest request is undone with its data, or "" if it cannot be.
pub(super) fn advice(stack: &Stack<'_>, status: &StackStatus) -> String {
    let Some(number) = status.rollback_with_data_to else { return String::new() };
    let Ok(saved) = status.saved_data(Some(number)) else { return String::new() };

    let target = format!("revision {number} and its data of {}", time::seconds(saved.time));
    match status.deployment.as_ref().is_some_and(Rollout::is_undoing_itself) {
        true => format!("The cluster now returns to {target}, as the file asks.\n"),
        false => format!("To return to {target}: {}\n", with_data_command(stack)),
    }
}

/// Says for the history until when a revision can be restored with its data.
pub(super) fn describe_data(revision: &Revision) -> String {
    match revision.data.as_ref().filter(|saved| !saved.is_gone).map(|saved| saved.expires) {
        None => "-".to_owned(),
        Some(None) => "kept".to_owned(),
        Some(Some(expires)) => format!("until {}", expires.strftime("%Y-%m-%d")),
    }
}
