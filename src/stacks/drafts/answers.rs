//! The parts of the service's answers: messages with their lines, variables and services.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::compose::names::image_name;
use crate::compose::project::model::Project;
use crate::compose::project::references;
use crate::compose::project::stored::{Edits, Source};
use crate::compose::routes::ports;
use crate::model::stack_variables::is_credential;

/// A list in an answer is cut after this many entries.
const LISTED_MAX: usize = 1000;

/// An error or a warning.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Message {
    message: String,
    file: Option<String>,
    line: Option<u32>,
}

impl Message {
    /// Finds the place in a text such as `compose.yaml:12: services.web: unknown key`.
    fn new(text: &str) -> Self {
        let place = text.split_once(": ").and_then(|(place, _)| place.rsplit_once(':'));
        let place = place.filter(|(file, _)| !file.starts_with("--"));
        let place = place.and_then(|(file, line)| Some((file.to_owned(), line.parse().ok()?)));

        let (file, line) = place.unzip();
        Self { message: text.to_owned(), file, line }
    }
}

/// Returns the messages without repetitions.
pub(super) fn messages<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<Message> {
    let mut seen = BTreeSet::new();
    let texts = texts.into_iter().filter(|text| !text.is_empty() && seen.insert(*text));
    texts.take(LISTED_MAX).map(Message::new).collect()
}

/// The loader and the conversion report several errors at once, each on a line of its own.
pub(super) fn problems(error: &anyhow::Error) -> Vec<Message> {
    messages(format!("{error:#}").lines().map(str::trim))
}

/// Describes the difference between two lists of the values of `--host`.
pub(super) fn changed_sites(old: &[String], new: &[String]) -> Vec<String> {
    let [old, new] = [old, new].map(BTreeSet::from_iter);
    let added = new.difference(&old).map(|site| format!("site {site}: added"));
    added.chain(old.difference(&new).map(|site| format!("site {site}: removed"))).collect()
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Variable {
    pub name: String,
    /// Only `GET /source` returns it.
    #[serde(skip)]
    pub value: Option<String>,
    pub is_set: bool,
    /// Whether it has neither a value nor a default.
    pub is_missing: bool,
    /// Whether the project does not load without it.
    pub is_required: bool,
    pub is_used: bool,
    pub is_secret: bool,
    pub default: Option<String>,
    pub hint: String,
}

/// Lists the variables that a source has or refers to. It need not have been loaded.
pub(super) fn variables(source: &Source, edits: &Edits) -> Vec<Variable> {
    let mut references = references::find(source.compose_texts().into_values());
    let mut names = BTreeSet::from_iter(source.variable_names().into_iter().map(str::to_owned));
    names.extend(references.keys().chain(edits.keys()).cloned());

    let describe = |name: String| {
        let reference = references.remove(&name);
        let is_used = reference.is_some() || source.used.contains(&name);
        let reference = reference.unwrap_or_default();
        let value = match edits.get(&name) {
            Some(edited) => edited.as_deref(),
            None => source.values(&name).first().copied(),
        };

        Variable {
            value: value.map(str::to_owned),
            is_set: value.is_some(),
            is_missing: reference.is_needed && value.is_none(),
            is_required: reference.is_required,
            is_used,
            is_secret: is_credential(&name, value.unwrap_or("not set")),
            default: reference.default,
            hint: reference.hint,
            name,
        }
    };
    names.into_iter().take(LISTED_MAX).map(describe).collect()
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Service {
    name: String,
    image: String,
    /// The ports in the file that may serve HTTP.
    ports: Vec<u16>,
    /// The port that a site gets if it names none. Without one, the cluster looks at the running service.
    suggested_port: Option<u16>,
}

pub(super) fn services(stack: &str, project: &Project) -> Vec<Service> {
    let services = project.services.iter().take(LISTED_MAX).map(|(name, service)| {
        let declared = ports::declared(service);
        let obvious = ports::obvious(&(&declared - &ports::private(service)));
        Service {
            name: name.clone(),
            image: image_name(stack, name, service),
            ports: ports::for_http(&declared).into_iter().take(LISTED_MAX).collect(),
            suggested_port: service.extension.port.or(obvious),
        }
    });
    services.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_has_a_line_only_if_it_starts_with_a_place() {
        let located = Message::new("compose.yaml:12: services.web: unknown key: a: b");
        assert_eq!((located.file.as_deref(), located.line), (Some("compose.yaml"), Some(12)));

        for text in ["the project has no services: define them", "--host web:80: no", "plain"] {
            assert_eq!(Message::new(text).line, None, "{text}");
        }
    }
}
