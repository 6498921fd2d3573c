//! `ctl describe`: prints an object, its related objects and its events.
//!
//! Pods, nodes, Services and Deployments use kubectl's layout; other kinds are printed as YAML.
//! Server-side Tables cannot be used because the output combines several objects.

mod deployment;
mod node;
mod pod;
mod service;
pub mod writer;

use clap::Args;

use crate::client::ListOptions;
use crate::ctl::commands::events;
use crate::ctl::output::{self, notice};
use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::ctl::session::Session;
use crate::object::schema::encode;
use crate::object::{Value, meta};
use crate::stdx::sort::StableSort;
use writer::{DescribeWriter, since, text};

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
                _ => describe_generic(object),
            };
            if self.show_events {
                write_events(&mut out, list_events(session, info, object).await?);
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
async fn list_events(
    session: &Session,
    found: &ObjectInfo<'_>,
    object: &Value,
) -> anyhow::Result<Vec<Value>> {
    let mut fields =
        format!("involvedObject.kind={},involvedObject.name={}", found.kind.kind, found.name);
    // Events of cluster-scoped objects are not filtered by UID (node events use the node name as UID) and
    // can be in any namespace.
    if found.kind.namespaced {
        fields.push_str(&format!(",involvedObject.uid={}", meta::uid(object)));
    }
    let kind = session.kind("events").await?;
    let target = session.target(kind, &found.namespace, "");
    let options = ListOptions { field_selector: fields, ..ListOptions::default() };
    let (mut all, _) = session.list(kind, &target, &options).await?;
    all.sort_stable_by(|a, b| events::last_seen(a).cmp(events::last_seen(b)));
    Ok(all)
}

fn write_events(out: &mut DescribeWriter, events: Vec<Value>) {
    if events.is_empty() {
        out.write_line(0, "Events:\t<none>");
        return;
    }
    out.flush_section();
    out.write_line(0, "Events:");
    out.write_line(1, "Type\tReason\tAge\tFrom\tMessage");
    out.write_line(1, "----\t------\t----\t----\t-------");
    for event in &events {
        let first = match text(event, "eventTime") {
            "" => since(text(event, "firstTimestamp")),
            time => since(time),
        };
        let count = meta::at(event, &["count"]).and_then(Value::as_i64).unwrap_or(0);
        let series = meta::at(event, &["series", "count"]).and_then(Value::as_i64);
        let age = match series {
            Some(count) => {
                let last = since(meta::text(event, &["series", "lastObservedTime"]));
                format!("{last} (x{count} over {first})")
            }
            None if count > 1 => {
                format!("{} (x{count} over {first})", since(text(event, "lastTimestamp")))
            }
            None => first,
        };
        let source = match meta::text(event, &["source", "component"]) {
            "" => text(event, "reportingComponent"),
            source => source,
        };
        let message = text(event, "message").trim();
        let message = match meta::text(event, &["involvedObject", "fieldPath"]) {
            "" => message.to_owned(),
            path => format!("{path}: {message}"),
        };
        let (event_type, reason) = (text(event, "type"), text(event, "reason"));
        out.write_line(1, &format!("{event_type}\t{reason}\t{age}\t{source}\t{message}"));
    }
}

/// Describes a kind without a dedicated layout: common metadata, then the rest as YAML.
fn describe_generic(object: &Value) -> DescribeWriter {
    let mut out = DescribeWriter::default();
    out.write_line(0, &format!("Name:\t{}", meta::name(object)));
    if !meta::namespace(object).is_empty() {
        out.write_line(0, &format!("Namespace:\t{}", meta::namespace(object)));
    }
    out.write_string_map("Labels", meta::at(object, &["metadata", "labels"]), "=");
    out.annotations(meta::at(object, &["metadata", "annotations"]));
    out.write_line(0, &format!("API Version:\t{}", text(object, "apiVersion")));
    out.write_line(0, &format!("Kind:\t{}", text(object, "kind")));
    out.flush_section();
    let mut rest = object.clone();
    for field in ["apiVersion", "kind"] {
        meta::remove(&mut rest, &[field]);
    }
    for field in ["managedFields", "labels", "annotations", "name", "namespace"] {
        meta::remove(&mut rest, &["metadata", field]);
    }
    // Print only the size of Secret values.
    if text(object, "kind") == "Secret"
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
