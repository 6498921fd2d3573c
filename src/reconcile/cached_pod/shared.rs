//! The part of a pod that its replicas share. It is decoded once, and found again by its JSON text.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::interned::{Interned, Table};
use super::json::Bases;
use crate::object::raw_json;
use crate::reconcile::counters::{Counter, count};
use crate::reconcile::decode::from_json;

/// The key and the JSON text of an object's member.
pub(super) type Member<'a> = (&'a [u8], &'a [u8]);

/// A member to keep, with the members to keep of it or of each of its items. An empty list keeps all.
struct Field(&'static str, &'static [Field]);

const CONTAINER: &[Field] = &[
    Field("name", &[]),
    Field("ports", &[]),
    Field("resources", &[]),
    Field("restartPolicy", &[]),
];
/// A field that differs between replicas, such as `volumes` with its token's random name, ends the sharing.
const SPEC: &[Field] = &[
    Field("affinity", &[Field("podAffinity", &[]), Field("podAntiAffinity", &[])]),
    Field("containers", CONTAINER),
    Field("hostNetwork", &[]),
    Field("initContainers", CONTAINER),
    Field("overhead", &[]),
    Field("priority", &[]),
    Field("resources", &[]),
    Field("schedulerName", &[]),
    Field("subdomain", &[]),
    Field("terminationGracePeriodSeconds", &[]),
    Field("tolerations", &[]),
];
const CONTAINER_STATUS: &[Field] =
    &[Field("allocatedResources", &[]), Field("name", &[]), Field("resources", &[])];
/// With the PodResizePending condition, these give the resources that are in effect during a resize.
const STATUS: &[Field] = &[
    Field("containerStatuses", CONTAINER_STATUS),
    Field("initContainerStatuses", CONTAINER_STATUS),
    Field("resources", &[]),
];

static PARTS: Table<Replicas> = Table::new();

#[derive(Debug)]
pub(super) struct Replicas {
    pub(super) pod: Arc<Pod>,
    pub(super) bases: Bases,
}

impl PartialEq for Replicas {
    fn eq(&self, other: &Self) -> bool {
        self.pod == other.pod
    }
}

pub(super) type SharedPart = Interned<Replicas>;

impl SharedPart {
    /// Returns the shared part of the pod with this spec, status and PodResizePending condition.
    pub(super) fn of(
        spec: &[Member<'_>],
        status: &[Member<'_>],
        resize_pending: Option<&[u8]>,
    ) -> serde_json::Result<Arc<Self>> {
        let mut json = Vec::with_capacity(1024);
        json.extend_from_slice(br#"{"spec":{"#);
        write_members(&mut spec.iter().copied(), SPEC, &mut json);

        json.extend_from_slice(br#"},"status":{"#);
        write_members(&mut status.iter().copied(), STATUS, &mut json);
        if let Some(condition) = resize_pending {
            write_key(b"conditions", &mut json);
            json.extend([b"[".as_slice(), condition, b"]"].concat());
        }
        json.extend_from_slice(b"}}");

        PARTS.get_or_decode(&json, |json| {
            count(Counter::SharedPartsDecoded, 1);
            // A clone has no spare capacity.
            let pod = Arc::new(Pod::clone(&from_json(json)?));
            Ok(Replicas { pod, bases: Bases::default() })
        })
    }
}

fn write_comma_unless_first(out: &mut Vec<u8>) {
    if !matches!(out.last(), Some(b'{' | b'[')) {
        out.push(b',');
    }
}

pub(super) fn write_key(key: &[u8], out: &mut Vec<u8>) {
    write_comma_unless_first(out);
    out.push(b'"');
    out.extend_from_slice(key);
    out.extend_from_slice(b"\":");
}

fn write_members(members: &mut dyn Iterator<Item = Member<'_>>, keep: &[Field], out: &mut Vec<u8>) {
    for (key, value) in members {
        if let Some(Field(_, inner)) = keep.iter().find(|field| field.0.as_bytes() == key) {
            write_key(key, out);
            write_value(value, inner, out);
        }
    }
}

fn write_value(value: &[u8], keep: &[Field], out: &mut Vec<u8>) {
    match value.first() {
        Some(b'{') if !keep.is_empty() => {
            out.push(b'{');
            write_members(&mut raw_json::members(value), keep, out);
            out.push(b'}');
        }
        Some(b'[') if !keep.is_empty() => {
            out.push(b'[');
            for item in raw_json::items(value) {
                write_comma_unless_first(out);
                write_value(item, keep, out);
            }
            out.push(b']');
        }
        _ => out.extend_from_slice(value),
    }
}
