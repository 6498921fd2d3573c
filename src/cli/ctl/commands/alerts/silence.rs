//! `ctl alerts silence`. A silence is a ConfigMap, so the caller's roles decide what they can silence.
//!
//! The server checks a new silence and computes its end. Nothing here depends on the local clock.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::{Args, Subcommand};
use http::{Request, header};
use http_body_util::Full;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use k8s_openapi::api::core::v1::ConfigMap;

use crate::cli::ctl::output::{self, ColumnWidths, notice};
use crate::cli::ctl::prometheus::{self, format_labels, printable};
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, ListOptions, Target, WriteOptions};
use crate::model::alerting::{NAMESPACE, PreparedSilence, Silence, SilenceRequest};
use crate::object::{meta, time};
use crate::reconcile::Object;
use crate::stdx::encoding::duration;

#[derive(Clone, Debug, Subcommand)]
pub(super) enum SilenceCommand {
    /// Send no messages about some alerts for a time
    #[command(alias = "create")]
    Add(Add),
    /// List the silences that are in force
    #[command(alias = "list")]
    Ls,
    /// End a silence
    #[command(alias = "remove")]
    Rm {
        /// Name of the silence
        name: String,
    },
}

#[derive(Args, Clone, Debug)]
pub(super) struct Add {
    /// An alert's name, and labels as LABEL=VALUE. An alert is silenced if it has them all
    #[arg(required = true, value_name = "MATCHER")]
    matchers: Vec<String>,
    /// How long the silence lasts
    #[arg(long = "for", default_value = "2h", value_parser = duration::parse_flag)]
    duration: Duration,
    /// The reason, for whoever lists the silences
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
}

impl SilenceCommand {
    pub(super) async fn run(&self, session: &Session) -> anyhow::Result<()> {
        let namespace = if session.namespace_is_explicit { session.namespace.as_str() } else { "" };
        match self {
            Self::Add(add) => add.run(session).await,
            Self::Ls => {
                print_table(&objects(session, namespace).await?, server_time(session).await?)
            }
            Self::Rm { name } => {
                let mut found = objects(session, namespace).await?;
                found.retain(|object| object.name() == name);
                ensure!(found.len() < 2, "several silences have this name: add --namespace");

                let object =
                    found.pop().with_context(|| format!("there is no silence {name:?}"))?;
                delete(session, &object).await?;
                output::print(&format!("{name} removed\n"))
            }
        }
    }
}

impl Add {
    fn request(&self, session: &Session) -> anyhow::Result<SilenceRequest> {
        let given = self.matchers.iter().map(|it| it.split_once('=').unwrap_or(("alertname", it)));
        let namespace = session.namespace_is_explicit.then_some(("namespace", &*session.namespace));
        let mut matchers = BTreeMap::new();
        for (name, value) in given.chain(namespace) {
            ensure!(
                !(name.is_empty() || name.contains('!') || value.starts_with('~')),
                "a matcher is an alert's name or LABEL=VALUE; there are no other operators"
            );
            let old = matchers.insert(name.to_owned(), value.to_owned());
            ensure!(old.is_none_or(|old| old == value), "{name} has two values: add two silences");
        }

        let comment = self.comment.clone().unwrap_or_default();
        Ok(SilenceRequest { matchers, seconds: self.duration.as_secs(), comment })
    }

    async fn run(&self, session: &Session) -> anyhow::Result<()> {
        let request = serde_json::to_string(&self.request(session)?)?;
        let mut response =
            prometheus::request(session, "alerts/prepare-silence", &[("silence", &request)])
                .await?;
        let PreparedSilence { object, ends_at, covered, uncovered } =
            serde_json::from_value(response["data"].take())?;

        let namespace = if session.namespace_is_explicit { &*session.namespace } else { NAMESPACE };
        let target = Target::all(&ConfigMap::gvr(), namespace);
        let created = session.http.create(&target, object, &WriteOptions::default()).await?;
        output::print(&format!("{} added, until {ends_at}\n", meta::name(&created)))?;

        // A misspelt name would otherwise go unnoticed until the next message.
        if covered == 0 {
            notice!("No alert matches it now.");
        }
        if uncovered > 0 {
            notice!(
                "Administrators' rules raise {uncovered} of its alerts, which it does not cover."
            );
        }
        Ok(())
    }
}

/// Returns the time by the server's clock, which every response has in its `Date` header.
async fn server_time(session: &Session) -> anyhow::Result<Timestamp> {
    let response =
        session.http.send(Request::get("/version").body(Full::new(Bytes::new()))?).await?;
    let date = response.headers().get(header::DATE).context("the server does not tell its time")?;
    Ok(DateTimeParser::new().parse_timestamp(date.as_bytes())?)
}

async fn objects(session: &Session, namespace: &str) -> anyhow::Result<Vec<ConfigMap>> {
    let options = ListOptions { label_selector: Silence::selector(), ..Default::default() };
    let list = match session.http.list(&Target::all(&ConfigMap::gvr(), namespace), &options).await {
        Err(status) if status.code == 403 && !session.namespace_is_explicit => {
            anyhow::bail!("you have no access to the whole cluster's silences: add --namespace")
        }
        other => other?,
    };
    list.items.iter().map(|item| Ok(serde_json::from_slice(item)?)).collect()
}

async fn delete(session: &Session, object: &ConfigMap) -> anyhow::Result<()> {
    let target = Target::object(&ConfigMap::gvr(), object.namespace(), object.name());
    session.http.delete(&target, &DeleteOptions::default()).await?;
    Ok(())
}

fn print_table(objects: &[ConfigMap], now: Timestamp) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    for object in objects {
        match Silence::of(object) {
            Some(silence) if silence.ends_at > now => rows.push(vec![
                object.namespace().to_owned(),
                object.name().to_owned(),
                time::human_duration(silence.ends_at.as_second() - now.as_second()),
                format_labels(&silence.matchers, &[]),
                printable(&silence.comment),
            ]),
            Some(_) => {}
            None => {
                notice!(
                    "Warning: {}/{} is not a valid silence.",
                    object.namespace(),
                    object.name()
                );
            }
        }
    }

    if rows.is_empty() {
        notice!("No silences are in force.");
        return Ok(());
    }

    let header = ["NAMESPACE", "NAME", "REMAINING", "MATCHERS", "COMMENT"];
    rows.insert(0, header.map(str::to_owned).into());
    output::print(&ColumnWidths::default().lines(&rows))
}
