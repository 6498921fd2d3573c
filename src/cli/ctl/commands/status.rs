//! `ctl status`: shows what is broken and what is at risk, and records the risks that an operator accepts.

use anyhow::ensure;
use clap::{Args, ValueEnum};
use serde::Deserialize;
use serde_json::json;

use crate::cli::ctl::diagnosis::{Format, health, screen};
use crate::cli::ctl::errors::EXIT_FAILURE;
use crate::cli::ctl::output;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::streaming::terminal;
use crate::client::{Client, PatchKind, Target, WriteOptions};
use crate::model::finding::{Overview, Severity};
use crate::model::risk::{ACCEPTED_PREFIX, Risk};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Gvr, time};

const DEFAULT_COLUMNS: u16 = 80;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FailOn {
    Broken,
    Degraded,
    Risk,
}

/// Arguments of `ctl status`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Status {
    /// Show every finding with its evidence and advice, and the minor risks too
    #[arg(long)]
    all: bool,
    /// Check the cluster and all namespaces, which is the default without --namespace
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Exit with 1 if a finding is this severe or worse
    #[arg(long, value_enum, value_name = "SEVERITY", default_value = "degraded")]
    fail_on: FailOn,
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT")]
    output: Option<Format>,
    /// Stop reporting these risks, for all users
    #[arg(long, value_enum, value_name = "REASON", value_delimiter = ',')]
    #[arg(hide_possible_values = true, conflicts_with_all = ["all", "fail_on", "output"])]
    accept: Vec<Risk>,
    /// Report these accepted risks again
    #[arg(long, value_enum, value_name = "REASON", value_delimiter = ',')]
    #[arg(hide_possible_values = true, conflicts_with_all = ["all", "fail_on", "output", "accept"])]
    unaccept: Vec<Risk>,
}

impl Status {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        if !self.accept.is_empty() || !self.unaccept.is_empty() {
            return self.record_acceptance(session).await;
        }

        let is_narrowed = session.namespace_is_explicit && !self.all_namespaces;
        let namespace = if is_narrowed { session.namespace.as_str() } else { "" };
        let response = health::request(session, namespace).await?;
        let overview = Overview::deserialize(&response)?;

        if let Some(format) = self.output {
            format.print(&response)?;
        } else if self.all {
            output::print(&screen::everything(&overview))?;
        } else {
            let columns = terminal::size().map(|(columns, _)| columns).filter(|it| *it > 0);
            output::print(&screen::one_screen(
                &overview,
                columns.unwrap_or(DEFAULT_COLUMNS).into(),
            ))?;
        }

        let threshold = match self.fail_on {
            FailOn::Broken => Severity::Broken,
            FailOn::Degraded => Severity::Degraded,
            FailOn::Risk => Severity::Risk,
        };
        let has_failed =
            overview.report.findings.iter().any(|finding| finding.severity <= threshold);
        Ok(if has_failed { EXIT_FAILURE } else { 0 })
    }

    async fn record_acceptance(&self, session: &Session) -> anyhow::Result<i32> {
        ensure!(
            !session.namespace_is_explicit || self.all_namespaces,
            "a risk is accepted for the whole cluster: leave out --namespace"
        );

        let mut annotations = json!({});
        let mut text = String::new();
        for risk in &self.accept {
            let now = time::seconds(jiff::Timestamp::now());
            annotations[format!("{ACCEPTED_PREFIX}{risk}")] = json!(now);
            text += &format!("{risk} is accepted. To undo that, use --unaccept.\n");
        }
        for risk in &self.unaccept {
            annotations[format!("{ACCEPTED_PREFIX}{risk}")] = json!(null);
            text += &format!("{risk} is no longer accepted.\n");
        }

        let target = Target::object(&Gvr::new("", "v1", "namespaces"), "", SYSTEM_NAMESPACE);
        let patch = json!({"metadata": {"annotations": annotations}});
        session.http.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;

        output::print(&text)?;
        Ok(0)
    }
}
