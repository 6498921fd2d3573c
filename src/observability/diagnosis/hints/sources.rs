//! Hints about the ConfigMaps and Secrets that a container reads.
//!
//! One is read only if the caller may get it, and its values are dropped at once.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;

use super::container::Container;
use crate::client::Target;
use crate::model::finding::Finding;
use crate::model::view;
use crate::model::view::configuration::SourceView;
use crate::model::view::pods::{PodVolume, ValueSource, VariablesSource};
use crate::object::Value;
use crate::object::selector::is_dns_subdomain;
use crate::observability::diagnosis::inquiry::Inquiry;
use crate::observability::diagnosis::inventory::{Item, Kind};

const SOURCES_MAX: usize = 20;
/// The memory that one key of a ConfigMap or Secret takes, without its text.
const KEY_BYTES: usize = 64;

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
        let SourceView { metadata, data, binary_data } = view::read(object);
        let written = metadata
            .managed_fields
            .iter()
            .filter(|entry| entry.fields_v1.data.is_some() || entry.fields_v1.string_data.is_some())
            .filter_map(|entry| entry.time)
            .max();

        let mut keys_with_newline = BTreeSet::new();
        for (key, value) in &data {
            // A text of several lines, such as a certificate, is meant to end in one.
            let bytes = STANDARD.decode(value).unwrap_or_default();
            if bytes.strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n')) {
                keys_with_newline.insert(key.clone());
            }
        }

        let keys = data.into_keys().chain(binary_data.into_keys()).collect();
        Self { written, keys, keys_with_newline }
    }
}

/// An entry of `env`, `envFrom` or `volumes`, which may name a source.
#[derive(Clone, Copy)]
enum Entry<'a> {
    Variable(&'a ValueSource),
    Variables(&'a VariablesSource),
    Volume(&'a PodVolume),
}

fn entries<'a>(container: &Container<'a>) -> Vec<Entry<'a>> {
    let mut entries = Vec::new();
    let sources = container.spec.env.iter().filter_map(|variable| variable.value_from.as_deref());
    entries.extend(sources.map(Entry::Variable));
    entries.extend(container.spec.env_from.iter().map(Entry::Variables));

    let files = container.mounts().iter().filter(|mount| !mount.sub_path.is_empty());
    entries.extend(files.filter_map(|mount| container.volume(mount)).map(Entry::Volume));
    entries
}

fn id_in(entry: Entry<'_>) -> Option<Id> {
    let (kind, name) = match entry {
        Entry::Variable(ValueSource { config_map_key_ref: Some(key), .. }) => {
            (Kind::CONFIG_MAP, &key.name)
        }
        Entry::Variables(VariablesSource { config_map_ref: Some(map), .. }) => {
            (Kind::CONFIG_MAP, &map.name)
        }
        Entry::Volume(PodVolume { config_map: Some(map), .. }) => (Kind::CONFIG_MAP, &map.name),
        Entry::Variable(source) => (Kind::SECRET, &source.secret_key_ref.as_ref()?.name),
        Entry::Variables(source) => (Kind::SECRET, &source.secret_ref.as_ref()?.name),
        Entry::Volume(volume) => (Kind::SECRET, &volume.secret.as_ref()?.secret_name),
    };
    Some(Id { kind, name: name.clone() })
}

pub(super) fn wanted(pods: &[&Item]) -> BTreeSet<Id> {
    let containers = pods.iter().copied().flat_map(Container::all);
    let used = containers.flat_map(|container| {
        let mut used = entries(&container);
        let volumes = container.mounts().iter().filter_map(|mount| container.volume(mount));
        used.extend(volumes.map(Entry::Volume));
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
pub(super) fn files<'a>(volume: &'a PodVolume, sources: &'a Sources) -> Option<Vec<&'a str>> {
    let source = sources.get(&id_in(Entry::Volume(volume))?)?;
    let of_config_map = volume.config_map.iter().flat_map(|map| &map.items);
    let of_secret = volume.secret.iter().flat_map(|secret| &secret.items);

    let paths: Vec<&str> = of_config_map.chain(of_secret).map(|file| file.path.as_str()).collect();
    Some(if paths.is_empty() { source.keys.iter().map(String::as_str).collect() } else { paths })
}

pub(super) fn hint(container: &Container<'_>, sources: &Sources) -> Option<Finding> {
    let name = container.name;
    let started = container.status().and_then(|status| status.state.running.as_ref()?.started_at);

    entries(container).into_iter().find_map(|entry| {
        let id = id_in(entry)?;
        let source = sources.get(&id)?;
        let subject = id.kind.subject("", &id.name);

        let key = match entry {
            Entry::Variables(VariablesSource { secret_ref: Some(_), .. }) => {
                source.keys_with_newline.first()
            }
            Entry::Variable(ValueSource { secret_key_ref: Some(reference), .. }) => {
                source.keys_with_newline.get(&reference.key)
            }
            _ => None,
        };
        if let Some(key) = key {
            let summary = format!("Key {key} of the {subject}, used in env, ends in a newline.");
            let finding = Finding::risk("SecretEndsInNewline", summary);
            let advice = "Store the value without the newline, and restart the pods. `echo` adds one, so \
                          encode the value with `printf %s VALUE | base64`.";
            let secret = id.kind.subject(&container.pod.metadata.namespace, &id.name);
            return Some(finding.advice(advice).command(secret.command("edit")));
        }

        let summary = format!("The {subject} was written after container {name} started.");
        let finding = Finding::risk("ConfigurationNewer", summary)
            .advice("Restart the pods if a value has changed: env and subPath are read only once.");
        (source.written? > started?).then_some(finding)
    })
}
