//! Changes one Helm release. Only [`Release::uninstall`] removes it.
//!
//! helm's own `--atomic` is not used, because it uninstalls after a failed installation.

use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;

use super::error::{Error, Result};
use super::inputs::{Inputs, set_argument};
use super::kinds::{ChartSpec, HelmChart};
use super::session::{Context, Session};
use super::source::Source;
use crate::object::helm::Author;
use crate::object::names;
use crate::reconcile::ObjectKey;

const NAME_LENGTH_MAX: usize = 53;
/// Each string of `spec.set` takes a file descriptor.
const SET_STRINGS_MAX: usize = 256;
/// Without it, a rollback leaves the history unpruned.
const HISTORY_MAX: &str = "--history-max=10";

pub(super) struct Release {
    key: ObjectKey,
    timeout: Duration,
    session: Session,
    /// The arguments that an upgrade and its rollback share.
    apply_arguments: Vec<String>,
}

/// An entry of `helm history`.
#[derive(Debug, Deserialize)]
pub(super) struct Revision {
    #[serde(rename = "revision")]
    pub number: u64,
    /// The chart's name and version.
    pub chart: String,
    status: String,
    updated: Option<Timestamp>,
}

/// The revisions of a release, oldest first.
pub(super) struct History(Vec<Revision>);

impl History {
    fn deployed(&self) -> Option<&Revision> {
        self.0.iter().rfind(|revision| revision.status == "deployed")
    }

    fn pending(&self) -> Option<&Revision> {
        self.0.last().filter(|revision| revision.status.starts_with("pending-"))
    }

    fn last_number(&self) -> u64 {
        self.0.last().map_or(0, |revision| revision.number)
    }
}

impl Release {
    pub(super) fn new(context: &Context, chart: &HelmChart, author: &Author) -> Result<Self> {
        let key = chart.release();
        if key.name.len() > NAME_LENGTH_MAX {
            return Err(Error::Invalid("the name of a Helm release has at most 53 characters"));
        }
        if !names::validate_dns_label(&key.namespace).is_empty() {
            return Err(Error::Invalid("spec.targetNamespace is not the name of a namespace"));
        }

        let timeout = chart.timeout()?;
        let mut session = Session::new(context, author, timeout)?;
        let driver = if chart.spec.driver == "configmap" { "configmap" } else { "secret" };
        session.set_variable("HELM_DRIVER", driver);

        Ok(Self { key, timeout, session, apply_arguments: Vec::new() })
    }

    /// Returns the arguments for [`Self::upgrade`].
    pub(super) async fn prepare(
        &mut self,
        spec: &ChartSpec,
        inputs: &Inputs,
    ) -> Result<Vec<String>> {
        if !["", "v3", "v4"].contains(&spec.helm_version.as_str()) {
            return Err(Error::Invalid("spec.helmVersion: only Helm 3 and 4 are supported"));
        }
        self.choose_apply_method(inputs).await?;

        let source = Source::of(spec)?;
        let mut arguments = source.prepare(spec, &inputs.access, &mut self.session).await?;

        // Without `--reset-values`, removing the last value would keep all former ones.
        arguments.extend(["--install", "--reset-values"].map(str::to_owned));
        if spec.create_namespace {
            arguments.push("--create-namespace".to_owned());
        }
        if spec.take_ownership {
            arguments.push("--take-ownership".to_owned());
        }

        // helm follows a schema's `$ref` to any URL, and to files of the host.
        if !inputs.access.is_administrator().await? {
            arguments.push("--skip-schema-validation".to_owned());
        }

        for values in &inputs.values {
            arguments.push(format!("--values={}", self.session.add_file(values)?));
        }

        if spec.set.values().filter(|value| value.is_string()).count() > SET_STRINGS_MAX {
            return Err(Error::Invalid("spec.set has over 256 strings: move some to spec.values"));
        }
        for (key, value) in &spec.set {
            arguments.push(set_argument(key, value, &mut |text| self.session.add_file(text))?);
        }
        Ok(arguments)
    }

    async fn choose_apply_method(&mut self, inputs: &Inputs) -> Result<()> {
        if inputs.server_side.is_none() && !inputs.force_conflicts {
            return Ok(());
        }

        let version = self.session.run(&["version", "--short"].map(str::to_owned)).await?;
        if version.starts_with("v3.") {
            return match inputs.force_conflicts || inputs.server_side.as_deref() == Some("true") {
                true => Err(Error::Invalid("spec.serverSide and spec.forceConflicts need Helm 4")),
                false => Ok(()),
            };
        }

        self.apply_arguments = vec![
            format!("--server-side={}", inputs.server_side.as_deref().unwrap_or("auto")),
            format!("--force-conflicts={}", inputs.force_conflicts),
        ];
        Ok(())
    }

    pub(super) async fn history(&self) -> Result<History> {
        match self.run("history", vec!["--output=json".to_owned(), "--max=32".to_owned()]).await {
            Ok(text) => Ok(History(serde_json::from_str(&text)?)),
            Err(Error::NoRelease) => Ok(History(Vec::new())),
            Err(error) => Err(error),
        }
    }

    /// Fails if the release is pending, and whoever made it so may still be at work.
    pub(super) fn check_idle(&self, history: &History, now: Timestamp) -> Result<()> {
        match history.pending() {
            Some(pending) if pending.updated.is_some_and(|time| time > now - self.timeout) => {
                Err(Error::Busy(pending.status.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Installs or upgrades, and rolls back after a failure. Returns the new revision.
    pub(super) async fn upgrade(
        &self,
        history: History,
        arguments: Vec<String>,
    ) -> Result<Revision> {
        let before = self.recover(history).await?;

        let result = self.apply("upgrade", arguments).await;
        let mut after = self.history().await?;
        let Err(error) = result else {
            return after.0.pop().ok_or(Error::NoRelease);
        };

        // A chart that cannot be downloaded or rendered leaves no revision.
        if after.last_number() == before.last_number() {
            return Err(error);
        }

        let source = Box::new(error);
        let Some(revision) = before.deployed().map(|deployed| deployed.number) else {
            return Err(Error::InstallFailed(source));
        };
        match self.roll_back(revision).await {
            Ok(()) => Err(Error::RolledBack { revision, source }),
            Err(rollback) => Err(Error::RollbackFailed { source, rollback: Box::new(rollback) }),
        }
    }

    /// helm refuses to upgrade a release that an interrupted command has left pending, but it does roll one
    /// back. An interrupted installation has only itself to return to.
    async fn recover(&self, history: History) -> Result<History> {
        let Some(pending) = history.pending() else { return Ok(history) };
        let result = self.roll_back(history.deployed().unwrap_or(pending).number).await;

        // A failed rollback also ends the pending state, and the upgrade may repair what it could not.
        let recovered = self.history().await?;
        if recovered.pending().is_some() {
            result?;
        }
        Ok(recovered)
    }

    async fn roll_back(&self, revision: u64) -> Result<()> {
        self.apply("rollback", vec![revision.to_string()]).await
    }

    pub(super) async fn uninstall(&self) -> Result<()> {
        // `--ignore-not-found` would also ignore a release that the author may not read.
        if !self.history().await?.0.is_empty() {
            self.run("uninstall", vec![self.timeout_argument()]).await?;
        }
        Ok(())
    }

    async fn apply(&self, command: &str, mut arguments: Vec<String>) -> Result<()> {
        arguments.extend([self.timeout_argument(), HISTORY_MAX.to_owned()]);
        arguments.extend_from_slice(&self.apply_arguments);

        self.run(command, arguments).await.map(drop)
    }

    fn timeout_argument(&self) -> String {
        format!("--timeout={}s", self.timeout.as_secs())
    }

    async fn run(&self, command: &str, rest: Vec<String>) -> Result<String> {
        let ObjectKey { namespace, name } = &self.key;

        let mut arguments = vec![command.to_owned(), name.clone()];
        arguments.extend(rest);
        arguments.push(format!("--namespace={namespace}"));
        self.session.run(&arguments).await
    }
}
