//! `stack update`: asks for a check of a stack's images, or for a revision with the new ones.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use serde_json::json;

use super::control::wait_until_idle;
use super::follow::{self, Waiting, Warnings};
use super::listing::print_table;
use super::objects::Stack;
use crate::cli::ctl::diagnosis::text::line;
use crate::cli::ctl::output::notice;
use crate::client::{Client, PatchKind, WriteOptions};
use crate::model::stack::command;
use crate::model::stack::kind::{Stack as StackObject, StackSpec};
use crate::model::stack::new_images::{self, CHECK_IMAGES, ImageCheck, ImageState};
use crate::reconcile::Object;
use crate::stdx::ids;

const CHECK_TIMEOUT: Duration = Duration::from_secs(10 * 60);

#[derive(Args, Debug)]
pub(crate) struct Update {
    /// Only ask the registries now, and list the images; fail if one cannot be checked
    #[arg(long, conflicts_with_all = ["services", "detach", "wait", "timeout", "wait_timeout"])]
    check: bool,
    #[command(flatten)]
    waiting: Waiting,
}

impl Update {
    pub(crate) async fn run(&self, stack: &Stack<'_>, services: &[String]) -> Result<()> {
        // A new request would overtake a deployment in progress, and a check waits for its end anyway.
        let object = wait_until_idle(stack, stack.find_with_history().await?).await?;
        if self.check {
            return check(stack, &object).await;
        }

        let Stack { name, namespace, .. } = stack;
        let result = self.submit_and_follow(stack, &object, services).await;
        result.with_context(|| {
            format!("cannot update the stack {name:?} in the namespace {namespace}")
        })
    }

    async fn submit_and_follow(
        &self,
        stack: &Stack<'_>,
        object: &StackObject,
        services: &[String],
    ) -> Result<()> {
        let update = new_images::Update { services: services.to_vec(), ..Default::default() };
        let spec = StackSpec { update: Some(update), ..StackSpec::default() };
        let submitted = stack.submit(object, spec, None).await?;
        let submitted = submitted
            .context("somebody else has just changed the stack; see `ctl stack history`")?;

        follow::run(stack, &submitted, &self.waiting, &mut Warnings::default()).await.map(drop)
    }
}

async fn check(stack: &Stack<'_>, object: &StackObject) -> Result<()> {
    let patch = json!({"metadata": {"annotations": {CHECK_IMAGES: ids::suffix(10)}}});
    let options = WriteOptions::default();
    stack.session.http.patch(&object.target(), PatchKind::Merge, patch, &options).await?;

    let answered = stack.wait_for(object, |latest| {
        let answered = latest.status.new_images.as_ref().map(|checks| checks.request.as_str());
        answered == latest.annotation(CHECK_IMAGES)
    });
    let answered = tokio::time::timeout(CHECK_TIMEOUT, answered).await;
    let answered =
        answered.context("the check has not ended; `stack ls` will show its result")??;
    let checks = answered.status.new_images.unwrap_or_default();

    print_table(&["IMAGE", "SERVICES", "STATE", "NOTE"], checks.images.iter().map(cells))?;
    let mut updates = checks.images.values().filter_map(|image| image.update.as_ref());
    if updates.any(|update| update.caution.is_empty()) {
        notice!("`{}` deploys the new images.", command("update", stack.name, stack.namespace));
    }

    let failed = checks.images.values().filter(|image| !image.error.is_empty()).count();
    let unchecked = failed + checks.left_out;
    ensure!(unchecked == 0, "{unchecked} of the images could not be checked");
    Ok(())
}

fn cells((name, image): (&String, &ImageCheck)) -> Vec<String> {
    let state = match image.state {
        ImageState::NotChecked => "not checked",
        ImageState::UpToDate => "up to date",
        ImageState::NewImage => "new image",
        ImageState::CheckFailed => "check failed",
        ImageState::Skipped => "skipped",
    };
    let cells = [name, &image.services.join(","), state, &image.message];
    cells.map(|text: &str| line(0, text).trim().to_owned()).into()
}
