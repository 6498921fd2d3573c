//! Edits some fields of a stored object as JSON text, and copies the others without decoding them.

use std::borrow::Cow;

use bytes::Bytes;
use memchr::memmem;

use crate::api::body::to_bytes;
use crate::object::patch::managed::UPDATE_MANAGERS_MAX;
use crate::object::{Map, Value, raw_json};

/// The members of a JSON object as text, sorted by key as in every stored object.
pub(super) struct Members<'a>(Vec<(&'a [u8], Cow<'a, [u8]>)>);

impl<'a> Members<'a> {
    fn of(object: &'a [u8]) -> Self {
        let mut members = Vec::with_capacity(16);
        members.extend(raw_json::members(object).map(|(key, text)| (key, Cow::Borrowed(text))));
        Self(members)
    }

    /// Returns the stored text of a member, unless it is missing or has been replaced.
    pub(super) fn stored(&self, key: &str) -> Option<&'a [u8]> {
        match self.0.iter().find(|(name, _)| *name == key.as_bytes())? {
            (_, Cow::Borrowed(text)) => Some(*text),
            (_, Cow::Owned(_)) => None,
        }
    }

    /// Decodes the members whose key is `wanted`. Returns `None` if one is not readable.
    pub(super) fn decode(&self, wanted: &dyn Fn(&str) -> bool) -> Option<Value> {
        let mut object = Map::new();
        for (key, text) in &self.0 {
            let key = std::str::from_utf8(key).ok()?;
            if wanted(key) {
                object.insert(key.to_owned(), serde_json::from_slice(text).ok()?);
            }
        }
        Some(Value::Object(object))
    }

    /// Replaces, adds or removes a member.
    pub(super) fn set(&mut self, key: &'a str, text: Option<Vec<u8>>) {
        self.0.retain(|(name, _)| *name != key.as_bytes());
        if let Some(text) = text {
            let at = self.0.iter().take_while(|(name, _)| *name < key.as_bytes()).count();
            self.0.insert(at, (key.as_bytes(), Cow::Owned(text)));
        }
    }

    /// Returns the object's text, and the offset of the value of the member `key`.
    fn encode(&self, key: &str) -> (Vec<u8>, usize) {
        let size: usize = self.0.iter().map(|(name, text)| name.len() + text.len() + 4).sum();
        let mut out = Vec::with_capacity(size + 1);
        let mut offset = 0;

        out.push(b'{');
        for (name, text) in &self.0 {
            out.extend_from_slice(if out.len() == 1 { b"\"" } else { b",\"" });
            out.extend_from_slice(name);
            out.extend_from_slice(b"\":");
            if *name == key.as_bytes() {
                offset = out.len();
            }
            out.extend_from_slice(text);
        }
        out.push(b'}');
        (out, offset)
    }
}

/// A stored object, split into the members of the object and of its metadata.
pub(super) struct Excerpt<'a> {
    pub(super) top: Members<'a>,
    pub(super) metadata: Members<'a>,
}

impl<'a> Excerpt<'a> {
    pub(super) fn of(stored: &'a [u8]) -> Option<Self> {
        let top = Members::of(stored);
        let metadata = Members::of(top.stored("metadata")?);
        Some(Self { top, metadata })
    }

    /// Splits the stored spec into its members.
    pub(super) fn spec(&self) -> Option<Members<'a>> {
        self.top.stored("spec").map(Members::of)
    }

    pub(super) fn set_spec(&mut self, spec: &Members<'_>) {
        self.top.set("spec", Some(spec.encode("").0));
    }

    /// Encodes the object like [`crate::api::object_store::encode`].
    pub(super) fn encode(mut self) -> (Bytes, Option<u32>) {
        self.metadata.set("resourceVersion", Some(b"\"\"".to_vec()));
        let (metadata, version_offset) = self.metadata.encode("resourceVersion");
        self.top.set("metadata", Some(metadata));
        let (object, metadata_offset) = self.top.encode("metadata");
        (object.into(), Some((metadata_offset + version_offset + 1) as u32))
    }
}

/// The text of each entry of the stored `managedFields`.
pub(super) struct ManagedFields<'a>(Vec<&'a [u8]>);

impl<'a> ManagedFields<'a> {
    /// Returns `None` if one more entry could make the oldest ones merge.
    pub(super) fn of(stored: Option<&'a [u8]>) -> Option<Self> {
        let entries: Vec<_> = raw_json::items(stored.unwrap_or_default()).collect();
        (entries.len() < UPDATE_MANAGERS_MAX).then_some(Self(entries))
    }

    /// Decodes the entries. A write that changes `only_status` can at most move those that own no status
    /// field and belong to no subresource. Their `fieldsV1` is replaced by one key, the stored position.
    pub(super) fn decode(&self, only_status: bool) -> Option<Value> {
        let decode = |(position, text): (usize, &&[u8])| {
            let members = Members::of(text);
            let owned = members.stored("fieldsV1")?;
            let may_change = !only_status
                || members.stored("subresource").is_some()
                || owned == b"{}"
                || memmem::find(owned, b"\"f:status\"").is_some();
            if may_change {
                return members.decode(&|_| true).filter(|entry| position_of(entry).is_none());
            }
            let mut entry = members.decode(&|key| key != "fieldsV1")?;
            entry["fieldsV1"] = Value::from_iter([(position.to_string(), Map::new())]);
            Some(entry)
        };
        self.0.iter().enumerate().map(decode).collect::<Option<Vec<_>>>().map(Value::Array)
    }

    /// Encodes what a write has made of the result of [`Self::decode`].
    pub(super) fn encode(&self, entries: &[Value]) -> Vec<u8> {
        let mut out = Vec::with_capacity(4096);
        out.push(b'[');
        for entry in entries {
            if out.len() > 1 {
                out.push(b',');
            }
            match position_of(entry).and_then(|position| self.0.get(position)) {
                Some(stored) => out.extend_from_slice(stored),
                None => out.extend(to_bytes(entry)),
            }
        }
        out.push(b']');
        out
    }
}

fn position_of(entry: &Value) -> Option<usize> {
    entry.get("fieldsV1")?.as_object()?.keys().find_map(|key| key.parse().ok())
}
