//! Event, served by both the core group and events.k8s.io with different field names.
//!
//! Validation uses the core form, because that is the storage version and upstream's errors use its field
//! paths.

use std::borrow::Cow;
use std::time::Duration;

use jiff::Timestamp;

use crate::api::kind::{Column, Strategy, Write};
use crate::api::resources::columns::{
    format_time_since, integer_at, name_column, or_placeholder, string_column, wide_column,
};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::client::Propagation;
use crate::object::status::{FieldError, Result};
use crate::object::{Gvk, Map, Value, meta};
use crate::stdx::limits::EVENT_TTL;

pub(in crate::api::resources) struct Event {
    /// Whether this strategy serves `events.k8s.io/v1` Events rather than core `v1` Events.
    pub(in crate::api::resources) events_api: bool,
}

/// Event fields whose names differ between the API groups, as (core name, events.k8s.io name).
const RENAMED_FIELDS: &[(&str, &str)] = &[
    ("involvedObject", "regarding"),
    ("source", "deprecatedSource"),
    ("message", "note"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];
/// Event fields that cannot be updated through the events.k8s.io API.
const IMMUTABLE: &[&str] = &[
    "involvedObject",
    "reason",
    "message",
    "source",
    "firstTimestamp",
    "lastTimestamp",
    "count",
    "type",
    "eventTime",
    "action",
    "related",
    "reportingComponent",
    "reportingInstance",
];
const GROUP: &str = "events.k8s.io";
const TEXT_BYTES_MAX: usize = 128;
const MESSAGE_BYTES_MAX: usize = 1024;

const CORE_FIELDS: &[&str] = &[
    "involvedObject.kind",
    "involvedObject.namespace",
    "involvedObject.name",
    "involvedObject.uid",
    "involvedObject.apiVersion",
    "involvedObject.resourceVersion",
    "involvedObject.fieldPath",
    "reason",
    "reportingComponent",
    "source",
    "type",
];
const EVENTS_API_FIELDS: &[&str] = &[
    "regarding.kind",
    "regarding.namespace",
    "regarding.name",
    "regarding.uid",
    "regarding.apiVersion",
    "regarding.resourceVersion",
    "regarding.fieldPath",
    "reason",
    "reportingController",
    "type",
];

fn is_events_api(object: &Value) -> bool {
    meta::text(object, &["apiVersion"]).starts_with(GROUP)
}

fn convert_field_names(object: Value, to: &Gvk) -> Value {
    let Value::Object(map) = object else { return object };
    let to_new = to.group == GROUP;
    let rename = |name: String| {
        let pair =
            RENAMED_FIELDS.iter().find(|(core, new)| name == if to_new { *core } else { *new });
        pair.map_or(name, |(core, new)| (if to_new { *new } else { *core }).to_owned())
    };
    let mut map: Map = map.into_iter().map(|(name, value)| (rename(name), value)).collect();
    map.insert("apiVersion".to_owned(), to.api_version().into());
    Value::Object(map)
}

/// Converts an events.k8s.io Event to a core `v1` Event. A core Event is returned unchanged.
fn to_core_event(object: &Value) -> Cow<'_, Value> {
    if is_events_api(object) {
        Cow::Owned(convert_field_names(object.clone(), &Gvk::new("", "v1", "Event")))
    } else {
        Cow::Borrowed(object)
    }
}

impl Strategy for Event {
    fn prepare_create(&self, _write: &Write<'_>, _object: &mut Value) {}

    fn splits_status(&self) -> bool {
        false
    }

    fn may_allocate(&self) -> bool {
        false
    }

    fn counts_generation(&self) -> bool {
        false
    }

    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn default_propagation(&self) -> Option<Propagation> {
        None
    }

    fn time_to_live(&self, _object: &Value) -> Option<Duration> {
        Some(EVENT_TTL)
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let event = to_core_event(object);
        let mut out = validate_common(&event, self.events_api);
        if self.events_api {
            validate_events_api_rules(&event, &mut out);
        }
        out
    }

    fn validate_update(&self, _write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let new = to_core_event(new);
        let old = to_core_event(old);
        let mut out = validate_common(&new, self.events_api);

        if self.events_api {
            let series = |event: &Value| event.get("series").cloned().unwrap_or_default();
            if !validate::semantic_eq(&series(&new), &series(&old)) {
                check_series(&new, &mut out);
            }

            for name in IMMUTABLE {
                let displayed =
                    if *name == "reportingComponent" { "reportingController" } else { name };
                validate::immutable(
                    &Field::root(&new).named_child(displayed, &new[*name]),
                    &Field::root(&old[*name]),
                    &mut out,
                );
            }
        }
        out
    }

    fn check_name(&self, name: &str) -> Option<String> {
        names::first_validation_error(
            if self.events_api {
                names::validate_dns_subdomain
            } else {
                names::validate_path_segment
            },
            name,
        )
    }

    fn selectable_names(&self) -> &'static [&'static str] {
        if self.events_api { EVENTS_API_FIELDS } else { CORE_FIELDS }
    }

    fn selectable_fields(&self, object: &Value) -> Vec<(&'static str, String)> {
        let event = to_core_event(object);
        let value = |name: &str| match name {
            "source" => {
                let source = meta::text(&event, &["source", "component"]);
                or_placeholder(source, meta::text(&event, &["reportingComponent"])).to_owned()
            }
            "reportingController" => meta::text(&event, &["reportingComponent"]).to_owned(),
            name => match name.split_once('.') {
                Some((_, member)) => meta::text(&event, &["involvedObject", member]).to_owned(),
                None => meta::text(&event, &[name]).to_owned(),
            },
        };
        self.selectable_names().iter().map(|name| (*name, value(name))).collect()
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            string_column("Last Seen"),
            string_column("Type"),
            string_column("Reason"),
            string_column("Object"),
            wide_column("Subobject"),
            wide_column("Source"),
            string_column("Message"),
            wide_column("First Seen"),
            wide_column("Count"),
            name_column(1),
        ];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let event = to_core_event(object);
        let text = |path: &[&str]| meta::text(&event, path);
        let ago = |path: &[&str]| format_time_since(&event, path, now);
        let unknown = || "<unknown>".to_owned();

        let first = ago(&["firstTimestamp"]).or_else(|| ago(&["eventTime"]));
        let first = first.unwrap_or_else(unknown);
        let series = event.get("series").is_some_and(|series| !series.is_null());
        let (last, count) = if series {
            let seen = ago(&["series", "lastObservedTime"]).unwrap_or_else(unknown);
            (seen, integer_at(&event, &["series", "count"]))
        } else {
            let seen = ago(&["lastTimestamp"]).unwrap_or_else(|| first.clone());
            (seen, integer_at(&event, &["count"]).max(1))
        };

        let kind = text(&["involvedObject", "kind"]).to_lowercase();
        let target = match text(&["involvedObject", "name"]) {
            "" => kind,
            name => format!("{kind}/{name}"),
        };

        let component =
            or_placeholder(text(&["source", "component"]), text(&["reportingComponent"]));
        let source = match or_placeholder(text(&["source", "host"]), text(&["reportingInstance"])) {
            "" => component.to_owned(),
            host => format!("{component}, {host}"),
        };

        vec![
            last.into(),
            text(&["type"]).into(),
            text(&["reason"]).into(),
            target.into(),
            text(&["involvedObject", "fieldPath"]).into(),
            source.into(),
            text(&["message"]).trim().into(),
            first.into(),
            count.into(),
            meta::name(&event).into(),
        ]
    }

    fn convert(&self, object: Value, to: &Gvk) -> Result<Value> {
        Ok(convert_field_names(object, to))
    }
}

/// Validates the Event rules that apply in both the core and events.k8s.io groups.
fn validate_common(event: &Value, events_api: bool) -> Errors {
    let mut out = Errors::new();
    let root = Field::root(event);
    let involved = root.get("involvedObject");
    let namespace = involved.get("namespace");
    let event_namespace = meta::namespace(event);
    let differs = "does not match event.namespace";

    if !root.get("eventTime").is_set() {
        let fits = match namespace.str_or_empty() {
            "" => event_namespace.is_empty() || event_namespace == "default",
            other => event_namespace == other,
        };
        if !fits {
            out.push(namespace.invalid_with_value(namespace.str_or_empty(), differs));
        }
        return out;
    }

    if namespace.str_or_empty().is_empty() && !matches!(event_namespace, "default" | "kube-system")
    {
        out.push(namespace.invalid_with_value("", differs));
    }

    let name = if events_api { "reportingController" } else { "reportingComponent" };
    let controller = root.named_child(name, root.get("reportingComponent").value());
    validate::require_non_empty(&controller, &mut out);
    validate::string_format(&controller, names::validate_qualified_name, &mut out);

    for (name, max, needed) in [
        ("reportingInstance", TEXT_BYTES_MAX, true),
        ("action", TEXT_BYTES_MAX, true),
        ("reason", TEXT_BYTES_MAX, true),
        ("message", MESSAGE_BYTES_MAX, false),
    ] {
        let field = root.get(name);
        if needed {
            validate::require_non_empty(&field, &mut out);
        }
        if field.str_or_empty().len() > max {
            out.push(field.invalid_with_value("", format!("can have at most {max} characters")));
        }
    }
    out
}

/// Validates the additional rules for events created through events.k8s.io.
fn validate_events_api_rules(event: &Value, out: &mut Errors) {
    let root = Field::root(event);
    check_series(event, out);
    validate::require_non_empty(&root.get("eventTime"), out);

    let kind = root.get("type");
    if !matches!(kind.str_or_empty(), "Normal" | "Warning") {
        out.push(
            kind.invalid_with_value("", format!("has invalid value: {}", kind.str_or_empty())),
        );
    }

    for name in ["firstTimestamp", "lastTimestamp", "count", "source"] {
        let field = root.get(name);
        if !field.is_empty() && field.as_integer() != Some(0) {
            out.push(field.invalid_with_value("", "needs to be unset"));
        }
    }
}

fn check_series(event: &Value, out: &mut Errors) {
    let root = Field::root(event);
    let series = root.get("series");
    if !series.is_set() {
        return;
    }
    if series.get("count").as_integer().unwrap_or(0) < 2 {
        out.push(series.get("count").invalid_with_value("", "should be at least 2"));
    }
    validate::require_non_empty(&series.get("lastObservedTime"), out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::create_errors;
    use serde_json::json;

    fn sample_event() -> Value {
        json!({
            "apiVersion": "v1", "kind": "Event",
            "metadata": {"name": "e", "namespace": "n"},
            "involvedObject": {"kind": "Pod", "name": "p", "namespace": "n"},
            "message": "hello ", "type": "Normal", "reason": "R",
            "lastTimestamp": "1970-01-01T00:00:00Z", "count": 2,
            "source": {"component": "kubelet", "host": "h"},
        })
    }

    #[test]
    fn conversion_between_groups_round_trips() {
        let to_new = Gvk::new(GROUP, "v1", "Event");
        let core = Event { events_api: false };
        let new = core.convert(sample_event(), &to_new).unwrap();
        assert_eq!(new["regarding"]["name"], "p");
        assert_eq!(new["note"], "hello ");
        assert_eq!(new["apiVersion"], "events.k8s.io/v1");
        let back = core.convert(new.clone(), &Gvk::new("", "v1", "Event")).unwrap();
        assert_eq!(back, sample_event());
        let fields = Event { events_api: true }.selectable_fields(&new);
        assert!(fields.contains(&("regarding.name", "p".to_owned())));
    }

    #[test]
    fn name_is_the_last_column() {
        let cells = Event { events_api: false }
            .cells(&sample_event(), "1970-01-01T00:03:00Z".parse().unwrap());
        let expected =
            json!(["3m", "Normal", "R", "pod/p", "", "kubelet, h", "hello", "<unknown>", 2, "e"]);
        assert_eq!(Value::from(cells), expected);
    }

    #[test]
    fn events_api_has_stricter_validation() {
        let event = sample_event();
        assert_eq!(create_errors(&Event { events_api: false }, &event), Vec::<String>::new());
        let texts = create_errors(&Event { events_api: true }, &event);
        assert!(texts.contains(&"eventTime: Required value".to_owned()), "{texts:?}");
        assert!(texts.contains(&"count: Invalid value: \"\": needs to be unset".to_owned()));
        let mut stray = event;
        stray["involvedObject"]["namespace"] = "other".into();
        assert_eq!(
            create_errors(&Event { events_api: false }, &stray),
            ["involvedObject.namespace: Invalid value: \"other\": does not match event.namespace"]
        );
    }
}
