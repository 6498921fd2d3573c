//! `ctl describe`: prints an object, its related objects and its events.
//!
//! Pods, nodes, Services, Ingresses and Deployments use kubectl's layout; other kinds are printed as YAML.
//! Server-side Tables cannot be used because the output combines several objects.

mod deployment;
mod ingress;
mod node;
mod pod;
mod service;
pub mod writer;

use clap::Args;
use serde::Deserialize;

use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::client::ListOptions;
use crate::model::view::events::Event;
use crate::model::view::{self, Metadata};
use crate::object::schema::encode;
use crate::object::{Value, meta};
use crate::stdx::sort::StableSort;
use writer::{DescribeWriter, or_if_empty, since};

pub use pod::describe_pod_template;

/// Arguments of `ctl describe`.
#[derive(Args, Clone, Debug)]
pub struct Describe {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    /// Select objects in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Include the events of each object
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1,
          default_missing_value = "true", require_equals = true)]
    show_events: bool,
}

impl Describe {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let all = !self.selection.has_names();
        let found = self.selection.find(session, &self.files, all, self.all_namespaces).await?;

        for (index, info) in found.iter().enumerate() {
            let object = &info.object;
            let mut out = match info.kind.qualified_name().as_str() {
                "pod" => pod::describe(object),
                "node" => node::describe(session, object).await?,
                "service" => service::describe(session, object).await?,
                "deployment.apps" => deployment::describe(session, object).await?,
                "ingress.networking.k8s.io" => ingress::describe(session, object).await?,
                _ => describe_generic(object),
            };
            if self.show_events {
                write_events(&mut out, &list_events(session, info).await?);
            }

            let separator = if index > 0 { "\n\n" } else { "" };
            output::print(&format!("{separator}{}", out.finish()))?;
        }

        if found.is_empty() {
            notice!("No resources found in {} namespace.", session.namespace);
        }
        Ok(0)
    }
}

/// Lists the events of an object, oldest first.
async fn list_events(session: &Session, found: &ObjectInfo<'_>) -> anyhow::Result<Vec<Event>> {
    let mut fields =
        format!("involvedObject.kind={},involvedObject.name={}", found.kind.kind, found.name);
    // Events of cluster-scoped objects are not filtered by UID (node events use the node name as UID) and
    // can be in any namespace.
    if found.kind.namespaced {
        fields.push_str(&format!(",involvedObject.uid={}", meta::uid(&found.object)));
    }

    let kind = session.kind("events").await?;
    let target = session.target(kind, &found.namespace, "");
    let options = ListOptions { field_selector: fields, ..ListOptions::default() };
    let (events, _) = session.list(kind, &target, &options).await?;

    let mut events: Vec<Event> = view::read_all(&events);
    events.sort_stable_by_key(Event::last_seen);
    Ok(events)
}

fn write_events(out: &mut DescribeWriter, events: &[Event]) {
    if events.is_empty() {
        out.write_line(0, "Events:\t<none>");
        return;
    }

    out.flush_section();
    out.write_line(0, "Events:");
    out.write_line(1, "Type\tReason\tAge\tFrom\tMessage");
    out.write_line(1, "----\t------\t----\t----\t-------");

    for event in events {
        let age = format_event_age(event);
        let source = or_if_empty(&event.source.component, &event.reporting_component);
        let message = match event.involved_object.field_path.as_str() {
            "" => event.message.trim().to_owned(),
            path => format!("{path}: {}", event.message.trim()),
        };
        out.write_line(1, &format!("{}\t{}\t{age}\t{source}\t{message}", event.kind, event.reason));
    }
}

fn format_event_age(event: &Event) -> String {
    let first = since(event.event_time.or(event.first_timestamp));
    let (count, last) = match event.series.count {
        Some(count) => (count, event.series.last_observed_time),
        None if event.count > 1 => (event.count, event.last_timestamp),
        None => return first,
    };
    format!("{} (x{count} over {first})", since(last))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AnyObject {
    api_version: String,
    kind: String,
    metadata: Metadata,
}

/// Describes a kind without a dedicated layout: common metadata, then the rest as YAML.
fn describe_generic(object: &Value) -> DescribeWriter {
    let AnyObject { api_version, kind, metadata } = view::read(object);

    let mut out = DescribeWriter::default();
    out.field(0, "Name", &metadata.name);
    out.write_field_if_set(0, "Namespace", &metadata.namespace);
    out.labels_and_annotations(&metadata);
    out.field(0, "API Version", api_version);
    out.field(0, "Kind", &kind);

    out.flush_section();

    let mut rest = object.clone();
    for field in ["apiVersion", "kind"] {
        meta::remove(&mut rest, &[field]);
    }
    for field in ["managedFields", "labels", "annotations", "name", "namespace"] {
        meta::remove(&mut rest, &["metadata", field]);
    }

    // Print only the size of Secret values.
    if kind == "Secret"
        && let Some(data) = rest.get_mut("data").and_then(Value::as_object_mut)
    {
        for value in data.values_mut() {
            use base64::Engine as _;
            let bytes = value.as_str().unwrap_or("").as_bytes();
            let bytes = base64::engine::general_purpose::STANDARD.decode(bytes);
            *value = format!("{} bytes", bytes.map_or(0, |bytes| bytes.len())).into();
        }
    }

    for line in encode::yaml(&rest).lines() {
        out.write_line(0, line);
    }
    out.flush_section();
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn secret_values_are_replaced_by_their_size() {
        let secret = json!({"apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": "s", "namespace": "n"}, "data": {"key": "aGVsbG8="}});
        let text = describe_generic(&secret).finish();
        assert!(text.contains("key: 5 bytes") && !text.contains("aGVsbG8"), "{text}");
    }
}
