//! `ctl wait`: watches objects until a condition holds, and prints a progress line on each change.
//!
//! With `--all` or a selector it also waits for the first matching object. Otherwise a script that starts
//! a server and waits for its nodes would race with node registration.

use std::ops::ControlFlow;
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use crate::cli::ctl::errors::EXIT_FAILURE;
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource::discovery::Kind;
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::watcher::{Watcher, WatcherEvent};
use crate::cli::ctl::resource::{self, ObjectInfo, ObjectSelectionArgs, ResourceRef};
use crate::cli::ctl::session::Session;
use crate::model::view;
use crate::object::jsonpath::{self, Template, relaxed};
use crate::object::status::Status;
use crate::object::{Value, meta};
use crate::stdx::encoding::duration;

/// The timeout that a negative `--timeout` stands for: one week, as in kubectl.
const FOREVER: Duration = Duration::from_secs(7 * 24 * 3600);

/// Arguments of `ctl wait`.
#[derive(Args, Clone, Debug)]
pub struct Wait {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    /// Condition to wait for: condition=NAME[=VALUE], jsonpath={PATH}[=VALUE], create or delete
    #[arg(long = "for", value_name = "STATE")]
    state: WaitCondition,
    /// Maximum time to wait, such as 90s or 5m; 0 checks once, and a negative value waits for a week
    #[arg(long, default_value = "30s", value_parser = parse_timeout, allow_hyphen_values = true)]
    timeout: Duration,
    /// Select all objects of the given type
    #[arg(long)]
    all: bool,
    /// Select objects in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    match text.strip_prefix('-') {
        Some(negative) => duration::parse_flag(negative).map(|_| FOREVER),
        None => duration::parse_flag(text),
    }
}

/// The condition to wait for, parsed from `--for`.
#[derive(Clone, Debug, PartialEq)]
enum WaitCondition {
    Condition(String, String),
    /// A JSONPath and its expected value. `None` accepts any value.
    Path(Template, Option<String>),
    Created,
    Deleted,
}

impl std::str::FromStr for WaitCondition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=').unwrap_or((text, "")) {
            ("delete" | "deletion", "") => Ok(Self::Deleted),
            ("create" | "creation", "") => Ok(Self::Created),
            ("condition", expected) if !expected.is_empty() => {
                let (name, value) = expected.split_once('=').unwrap_or((expected, "true"));
                Ok(Self::Condition(name.to_owned(), value.to_owned()))
            }
            ("jsonpath", expected) => {
                let path_end = expected.rfind('}').map_or(0, |index| index + 1);
                let equals = expected[path_end..].find('=').map(|index| path_end + index);
                let path = relaxed(&expected[..equals.unwrap_or(expected.len())])?;
                Ok(Self::Path(path, equals.map(|index| expected[index + 1..].trim().to_owned())))
            }
            _ => Err(format!(
                "unrecognized condition: {text:?}; use condition=NAME[=VALUE], \
                 jsonpath={{PATH}}[=VALUE], create or delete"
            )),
        }
    }
}

/// An object of any kind. Some kinds have generations that are not numbers.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct AnyObject {
    status: AnyStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AnyStatus {
    observed_generation: Value,
    conditions: Vec<Condition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    reason: String,
    message: String,
    observed_generation: Option<Value>,
}

impl AnyStatus {
    fn condition(&self, name: &str) -> Option<&Condition> {
        self.conditions.iter().find(|condition| condition.kind.eq_ignore_ascii_case(name))
    }
}

/// Returns whether the object's status condition `name` has the status `value` and is not from an older
/// generation.
fn condition_met(object: &Value, name: &str, value: &str) -> bool {
    let AnyObject { status } = view::read(object);
    let Some(condition) = status.condition(name) else { return false };

    let observed = condition.observed_generation.as_ref().unwrap_or(&status.observed_generation);
    let is_outdated = observed.as_i64().is_some_and(|observed| observed < meta::generation(object));
    !is_outdated && condition.status.eq_ignore_ascii_case(value)
}

/// Returns whether `path` matches exactly one value, equal to `value` if that is given.
fn jsonpath_matches(object: &Value, path: &Template, value: Option<&str>) -> anyhow::Result<bool> {
    let found = path.find(object).map_err(anyhow::Error::msg)?;
    let [found] = found.as_slice() else {
        anyhow::ensure!(found.is_empty(), "given jsonpath expression matches more than one value");
        return Ok(false);
    };

    let Some(value) = value else { return Ok(true) };
    anyhow::ensure!(
        !found.is_object() && !found.is_array(),
        "jsonpath leads to a nested object or list which is not supported"
    );
    Ok(jsonpath::to_text(found).trim() == value)
}

/// Describes the current state of an object, for the progress line.
fn progress_message(object: &Value, state: &WaitCondition) -> String {
    match state {
        WaitCondition::Condition(name, _) => {
            let AnyObject { status } = view::read(object);
            match status.condition(name) {
                None => format!("no condition {name} yet"),
                Some(condition) => {
                    let parts = [condition.status.as_str(), &condition.reason, &condition.message];
                    let parts: Vec<&str> =
                        parts.into_iter().filter(|part| !part.is_empty()).collect();
                    format!("{name} is {}", parts.join(": "))
                }
            }
        }
        WaitCondition::Path(path, _) => {
            let found = path.find(object).unwrap_or_default();
            match found.first() {
                Some(value) => format!("is {}", jsonpath::to_text(value)),
                None => "has no value at the JSONPath yet".to_owned(),
            }
        }
        WaitCondition::Created => "does not exist yet".to_owned(),
        WaitCondition::Deleted if meta::is_deleting(object) => {
            let finalizers = meta::finalizers(object);
            match finalizers.is_empty() {
                true => "is terminating".to_owned(),
                false => format!("is terminating; finalizers: {}", finalizers.join(", ")),
            }
        }
        WaitCondition::Deleted => "still exists".to_owned(),
    }
}

impl Wait {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let deadline = Instant::now() + self.timeout;
        let found = self.resolve_objects(session, deadline).await?;

        let mut code = 0;
        for (kind, namespace, name) in found {
            let once = self.timeout.is_zero();
            let wait = wait_for_state(session, kind, &namespace, &name, &self.state, once, "");
            let result = match self.timeout.is_zero() {
                true => Ok(wait.await),
                false => timeout_at(deadline, wait).await,
            };

            match result {
                Ok(Ok(())) => {
                    output::print(&format!("{} condition met\n", kind.display_name(&name)))?
                }
                Ok(Err(error)) => {
                    code = EXIT_FAILURE;
                    notice!(
                        "{}",
                        crate::cli::ctl::errors::format_error(&error).unwrap_or_default()
                    );
                }
                Err(_) => {
                    code = EXIT_FAILURE;
                    let object = format!("{}/{name}", kind.gvr.resource);
                    notice!("error: timed out waiting for the condition on {object}");
                }
            }
        }
        Ok(code)
    }

    /// Returns the kind, namespace and name of each object to wait for. They need not exist yet.
    async fn resolve_objects<'s>(
        &self,
        session: &'s Session,
        deadline: Instant,
    ) -> anyhow::Result<Vec<(&'s Kind, String, String)>> {
        let to_key = |found: ObjectInfo<'s>| (found.kind, found.namespace, found.name);
        if self.files.is_given() {
            let found = self.selection.manifests(session, &self.files).await?;
            return Ok(found.into_iter().map(to_key).collect());
        }

        let mut all = Vec::new();
        for part in resource::parse_args(session, &self.selection.args).await? {
            let kind = match part {
                ResourceRef::One(kind, name) => {
                    let target = session.target(kind, &session.namespace, &name);
                    let namespace = target.namespace.clone().unwrap_or_default();
                    let missing = session.get(&target).await.err();
                    match (missing, &self.state) {
                        (Some(error), WaitCondition::Deleted) if error.is_not_found() => {}
                        (Some(error), WaitCondition::Created) if error.is_not_found() => {
                            all.push((kind, namespace, name));
                        }
                        (Some(error), _) => return Err(error.into()),
                        (None, _) => all.push((kind, namespace, name)),
                    }
                    continue;
                }
                ResourceRef::All(kind) => kind,
            };

            anyhow::ensure!(
                self.all
                    || !self.selection.selector.is_empty()
                    || !self.selection.field_selector.is_empty(),
                "resource(s) were provided, but no name was specified; name some, or use --all"
            );

            let namespace = if self.all_namespaces { "" } else { session.namespace.as_str() };
            let target = session.target(kind, namespace, "");
            let watcher = Watcher { session, kind, target, options: self.selection.options() };
            let first = watcher.run(initial_list_collector(
                self.state == WaitCondition::Deleted || self.timeout.is_zero(),
            ));
            if let Ok(found) = timeout_at(deadline, first).await {
                all.extend(found?.into_iter().map(|(namespace, name)| (kind, namespace, name)));
            }
        }

        anyhow::ensure!(
            !all.is_empty() || self.state == WaitCondition::Deleted,
            "no matching resources found"
        );
        Ok(all)
    }
}

/// Returns a watch event handler that collects the objects of the initial list. Unless `allow_empty` is
/// set, the handler keeps watching until at least one object exists.
fn initial_list_collector(
    allow_empty: bool,
) -> impl FnMut(WatcherEvent) -> anyhow::Result<ControlFlow<Vec<(String, String)>>> {
    let mut keys = Vec::new();
    let mut listed = false;
    move |event| {
        match event {
            WatcherEvent::Applied(object) => {
                keys.push((meta::namespace(&object).to_owned(), meta::name(&object).to_owned()));
            }
            WatcherEvent::InitDone => listed = true,
            WatcherEvent::Deleted(_) => {}
        }

        let enough = listed && (allow_empty || !keys.is_empty());
        if !enough {
            return Ok(ControlFlow::Continue(()));
        }
        Ok(ControlFlow::Break(std::mem::take(&mut keys)))
    }
}

async fn wait_for_state(
    session: &Session,
    kind: &Kind,
    namespace: &str,
    name: &str,
    state: &WaitCondition,
    once: bool,
    uid: &str,
) -> anyhow::Result<()> {
    let watcher = Watcher::for_object(session, kind, namespace, name);
    let mut exists = false;
    let mut last_line = String::new();

    let check = |event: WatcherEvent| {
        let done = match (&event, state) {
            (WatcherEvent::Deleted(_), WaitCondition::Deleted) => true,
            (WatcherEvent::InitDone, WaitCondition::Deleted) => !exists,
            (WatcherEvent::Applied(object), WaitCondition::Deleted) => {
                !uid.is_empty() && meta::uid(object) != uid
            }
            (WatcherEvent::Applied(_), WaitCondition::Created) => true,
            (WatcherEvent::Applied(object), WaitCondition::Condition(name, value)) => {
                condition_met(object, name, value)
            }
            (WatcherEvent::Applied(object), WaitCondition::Path(path, value)) => {
                jsonpath_matches(object, path, value.as_deref())?
            }
            (WatcherEvent::InitDone, WaitCondition::Condition(..) | WaitCondition::Path(..))
                if !exists =>
            {
                return Err(Status::not_found(&kind.gvr, name).into());
            }
            _ => false,
        };
        if done {
            return Ok(ControlFlow::Break(()));
        }

        match event {
            WatcherEvent::Applied(object) => {
                exists = true;
                let line = progress_message(&object, state);
                if last_line != line {
                    notice!("{}: {line}", kind.display_name(name));
                    last_line = line;
                }
            }
            WatcherEvent::InitDone if once => {
                anyhow::bail!("condition not met for {}/{name}", kind.gvr.resource);
            }
            _ => {}
        }
        Ok(ControlFlow::Continue(()))
    };
    watcher.run(check).await
}

/// Waits until the object is deleted, printing progress. An object with the same name but another UID
/// counts as deleted.
pub async fn wait_until_deleted(
    session: &Session,
    found: &ObjectInfo<'_>,
    uid: &str,
) -> anyhow::Result<()> {
    wait_for_state(
        session,
        found.kind,
        &found.namespace,
        &found.name,
        &WaitCondition::Deleted,
        false,
        uid,
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn condition_from_an_older_generation_is_ignored() {
        let mut object = json!({"metadata": {"generation": 2}, "status": {
            "observedGeneration": 1, "conditions": [{"type": "Available", "status": "True"}]}});
        assert!(!condition_met(&object, "available", "true"));
        object["status"]["observedGeneration"] = json!(2);
        assert!(condition_met(&object, "available", "true"));
        assert!(!condition_met(&object, "Progressing", "true"));
    }

    #[test]
    fn parses_for_flag_and_rejects_unsupported_values() {
        let ready = WaitCondition::Condition("Ready".into(), "true".into());
        assert_eq!("condition=Ready".parse(), Ok(ready));
        assert_eq!("delete".parse(), Ok(WaitCondition::Deleted));
        for (text, value) in [("{.status.phase}=Running", Some("Running")), (".status.phase", None)]
        {
            let Ok(WaitCondition::Path(path, expected)) = format!("jsonpath={text}").parse() else {
                panic!("{text}");
            };
            assert_eq!(expected.as_deref(), value);
            let object = json!({"status": {"phase": "Running"}});
            assert!(jsonpath_matches(&object, &path, value).unwrap());
            assert!(!jsonpath_matches(&object, &path, Some("Failed")).unwrap());
            assert!(!jsonpath_matches(&json!({}), &path, value).unwrap());
        }
        assert!("field=x".parse::<WaitCondition>().is_err());
    }
}
