//! Hints about the ConfigMaps and Secrets that a container reads.
//!
//! One is read only if the caller may get it, and its values are dropped at once.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;

use super::container::Container;
use crate::client::Target;
use crate::diagnosis::inquiry::Inquiry;
use crate::diagnosis::inventory::{Item, Kind, items, text};
use crate::model::finding::Finding;
use crate::object::selector::is_dns_subdomain;
use crate::object::{Value, time};

const SOURCES_MAX: usize = 20;
/// What a key of a source takes, without its text.
const KEY_BYTES: usize = 64;
/// Where an entry of `env`, `envFrom` or `volumes` names its source.
const POINTERS: [(Kind, &str); 6] = [
    (Kind::CONFIG_MAP, "/valueFrom/configMapKeyRef/name"),
    (Kind::CONFIG_MAP, "/configMapRef/name"),
    (Kind::CONFIG_MAP, "/configMap/name"),
    (Kind::SECRET, "/valueFrom/secretKeyRef/name"),
    (Kind::SECRET, "/secretRef/name"),
    (Kind::SECRET, "/secret/secretName"),
];

pub(super) type Sources = BTreeMap<Id, Source>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id {
    pub kind: Kind,
    pub name: String,
}

pub(super) struct Source {
    written: Option<Timestamp>,
    keys: Vec<String>,
    keys_with_newline: BTreeSet<String>,
}

impl Source {
    pub(super) fn new(object: &Value) -> Self {
        let written = items(object, "/metadata/managedFields")
            .iter()
            .filter(|it| {
                ["f:data", "f:stringData"].iter().any(|key| it["fieldsV1"][*key].is_object())
            })
            .filter_map(|it| time::parse(text(it, "/time")))
            .max();

        let mut keys_with_newline = BTreeSet::new();
        for (key, value) in object["data"].as_object().into_iter().flatten() {
            // A text of several lines, such as a certificate, is meant to end in one.
            let bytes = STANDARD.decode(text(value, "")).unwrap_or_default();
            if bytes.strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n')) {
                keys_with_newline.insert(key.clone());
            }
        }

        let maps = ["data", "binaryData"].into_iter().filter_map(|it| object[it].as_object());
        let keys = maps.flat_map(|it| it.keys().cloned()).collect();
        Self { written, keys, keys_with_newline }
    }
}

fn entries<'a>(container: &Container<'a>) -> Vec<&'a Value> {
    let files = container.mounts().iter().filter(|it| !text(it, "/subPath").is_empty());
    let variables = items(container.spec, "/env").iter().chain(items(container.spec, "/envFrom"));
    variables.chain(files.filter_map(|it| container.volume(it))).collect()
}

fn id_in(entry: &Value) -> Option<Id> {
    POINTERS.into_iter().find_map(|(kind, pointer)| {
        Some(Id { kind, name: entry.pointer(pointer)?.as_str()?.to_owned() })
    })
}

pub(super) fn wanted(pods: &[&Item]) -> BTreeSet<Id> {
    let containers = pods.iter().copied().flat_map(Container::all);
    let used = containers.flat_map(|container| {
        let mut used = entries(&container);
        used.extend(container.mounts().iter().filter_map(|it| container.volume(it)));
        used
    });

    let ids = used.filter_map(id_in);
    // A name can become a part of a URL, on the way to another master.
    ids.filter(|it| is_dns_subdomain(&it.name)).collect()
}

pub(super) async fn read(inquiry: &Inquiry, namespace: &str, wanted: BTreeSet<Id>) -> Sources {
    let mut sources = Sources::new();
    for id in wanted.into_iter().take(SOURCES_MAX) {
        let target = Target::object(&id.kind.gvr(), namespace, &id.name);
        if inquiry.may("get", id.kind, namespace)
            && let Ok(object) = inquiry.context.client.get(&target).await
        {
            let source = Source::new(&object);
            let bytes = source.keys.iter().map(|key| KEY_BYTES + 2 * key.len()).sum();
            match inquiry.allowance.keep(namespace, bytes) {
                Ok(()) => sources.extend([(id, source)]),
                Err(_) => inquiry.allowance.leave_out(id.kind, namespace),
            }
        }
    }
    sources
}

/// Lists the files in the volume of a ConfigMap or Secret.
pub(super) fn files<'a>(volume: &'a Value, sources: &'a Sources) -> Option<Vec<&'a str>> {
    let source = sources.get(&id_in(volume)?)?;
    let chosen = items(volume, "/configMap/items").iter().chain(items(volume, "/secret/items"));
    let paths: Vec<&str> = chosen.map(|it| text(it, "/path")).collect();
    Some(if paths.is_empty() { source.keys.iter().map(String::as_str).collect() } else { paths })
}

pub(super) fn hint(container: &Container<'_>, sources: &Sources) -> Option<Finding> {
    let name = container.name;
    let started =
        container.status().and_then(|it| time::parse(text(it, "/state/running/startedAt")));

    entries(container).into_iter().find_map(|entry| {
        let id = id_in(entry)?;
        let source = sources.get(&id)?;
        let subject = id.kind.subject("", &id.name);

        let key = if entry["secretRef"].is_object() {
            source.keys_with_newline.first()
        } else {
            source.keys_with_newline.get(text(entry, "/valueFrom/secretKeyRef/key"))
        };
        if let Some(key) = key {
            let summary = format!("Key {key} of the {subject}, used in env, ends in a newline.");
            let finding = Finding::risk("SecretEndsInNewline", summary);
            return Some(finding.advice("echo adds one. Encode the value with printf %s."));
        }

        let summary = format!("The {subject} was written after container {name} started.");
        let finding = Finding::risk("ConfigurationNewer", summary)
            .advice("Restart the pods if a value has changed: env and subPath are read only once.");
        (source.written? > started?).then_some(finding)
    })
}
