//! `ctl alerts silence`. A silence is a ConfigMap, so the caller's roles decide what they can silence.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use crate::cli::ctl::output::{self, ColumnWidths, notice};
use crate::cli::ctl::prometheus::{self, format_labels, printable};
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, ListOptions, Target, WriteOptions};
use crate::model::alerting::{
    NAMESPACE, SILENCE_BYTES_MAX, SILENCE_KEY, SILENCE_LABEL, SILENCES_MAX, Silence,
};
use crate::object::{meta, time};
use crate::reconcile::Object;
use crate::stdx::encoding::duration;

const DURATION_MAX: Duration = Duration::from_secs(365 * 86_400);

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
            Self::Ls => print_table(&objects(session, namespace).await?),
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
    fn silence(&self, session: &Session) -> anyhow::Result<Silence> {
        let is_in_range = (Duration::from_secs(1)..=DURATION_MAX).contains(&self.duration);
        ensure!(is_in_range, "--for must be between a second and a year");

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

        let ends_at = Timestamp::from_second((Timestamp::now() + self.duration).as_second())?;
        Ok(Silence { matchers, ends_at, comment: self.comment.clone().unwrap_or_default() })
    }

    async fn run(&self, session: &Session) -> anyhow::Result<()> {
        let silence = self.silence(session)?;
        let text = serde_json::to_string(&silence)?;
        ensure!(text.len() <= SILENCE_BYTES_MAX, "a silence may have {SILENCE_BYTES_MAX} bytes");

        let namespace = if session.namespace_is_explicit { &*session.namespace } else { NAMESPACE };
        make_room(session, namespace).await?;

        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"generateName": "silence-", "labels": {SILENCE_LABEL: "true"}},
            "data": {SILENCE_KEY: text},
        });
        let target = Target::all(&ConfigMap::gvr(), namespace);
        let created = session.http.create(&target, object, &WriteOptions::default()).await?;
        output::print(&format!("{} added, until {}\n", meta::name(&created), silence.ends_at))?;

        // A misspelt name would otherwise go unnoticed until the next message.
        if let Ok(response) = prometheus::request(session, "alerts", &[]).await
            && let Some(alerts) = response["data"]["alerts"].as_array()
            && !alerts.iter().any(|alert| {
                silence.matchers.iter().all(|(name, value)| alert["labels"][name] == *value)
            })
        {
            notice!("No alert matches it now.");
        }
        Ok(())
    }
}

/// Deletes the namespace's silences that have ended, and fails if the rest already reach the limit. The
/// command has to do this, because the leader has no right to delete users' ConfigMaps.
async fn make_room(session: &Session, namespace: &str) -> anyhow::Result<()> {
    let mut in_force = 0;
    for object in objects(session, namespace).await? {
        match Silence::of(&object) {
            Some(silence) if silence.ends_at > Timestamp::now() => in_force += 1,
            // One that stays does no harm.
            Some(_) => _ = delete(session, &object).await,
            None => {}
        }
    }

    ensure!(in_force < SILENCES_MAX, "{namespace} has {SILENCES_MAX} silences: remove one first");
    Ok(())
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

fn print_table(objects: &[ConfigMap]) -> anyhow::Result<()> {
    let now = Timestamp::now();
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
