//! Refuses a request body that has too many values, before they are built.
//!
//! The limit on a body's bytes does not bound memory: the three bytes `{},` in a list of containers become
//! a map with defaults, managed fields and validation errors, and a write makes several copies of each.

use super::scan::Node;
use crate::object::raw_json::string_length;
use crate::stdx::budget::{Charge, Exceeded, MIB, Resource};

/// The limit of one copy of an object, by the estimates below.
const BYTES_MAX: usize = 48 * MIB;
/// A map with an entry allocates a whole node of its tree.
const MAP_BYTES: usize = 640;
const VALUE_BYTES: usize = 64;
/// What a scalar of a built-in kind can add as an error, and a list's item as defaults and errors.
const CHECKED_SCALAR_BYTES: usize = 256;
const CHECKED_ITEM_BYTES: usize = 768;
/// A map with more entries is not a struct.
const STRUCT_FIELDS_MAX: usize = 16;

/// Estimates the memory of a JSON text after it is decoded to a `Value`, without building anything.
pub(crate) fn decoded_size(json: &[u8]) -> usize {
    let mut size = json.len();
    let mut at = 0;
    while at < json.len() {
        match json[at] {
            b'"' => at += string_length(&json[at..]).map_or(json.len(), |length| length - 1),
            b'{' if json.get(at + 1) != Some(&b'}') => size += MAP_BYTES,
            // A list has room for four items from the start.
            b'[' => size += 2 * VALUE_BYTES,
            b',' => size += VALUE_BYTES,
            b':' => size += VALUE_BYTES / 2,
            _ => {}
        }
        at += 1;
    }
    size
}

/// A body whose values would take more memory than one object may.
#[derive(Debug, thiserror::Error)]
#[error("the object has too many fields and items: {0}")]
pub(super) struct TooHeavy(#[source] Exceeded);

/// The estimated memory of the values that one body has had so far.
pub(super) struct Weight {
    charge: Charge,
    /// Whether the body has a built-in kind. The errors of custom kinds are limited in number.
    is_built_in: bool,
}

impl Weight {
    pub(super) fn new(is_built_in: bool) -> Self {
        Self { charge: Charge::standalone(Resource::Bytes("memory"), BYTES_MAX), is_built_in }
    }

    fn add(&mut self, bytes: usize) -> Result<(), TooHeavy> {
        self.charge.add(bytes).map_err(TooHeavy)
    }

    pub(super) fn add_scalar(&mut self) -> Result<(), TooHeavy> {
        self.add(if self.is_built_in { CHECKED_SCALAR_BYTES } else { VALUE_BYTES })
    }

    pub(super) fn add_map(&mut self) -> Result<(), TooHeavy> {
        self.add(MAP_BYTES)
    }

    /// Adds what a value costs more as the item of a list.
    pub(super) fn add_item(&mut self) -> Result<(), TooHeavy> {
        self.add(if self.is_built_in { CHECKED_ITEM_BYTES } else { VALUE_BYTES })
    }

    /// Adds what a value costs more as this entry of a map. Labels and the like are checked as lists are.
    pub(super) fn add_entry(&mut self, index: usize) -> Result<(), TooHeavy> {
        if index < STRUCT_FIELDS_MAX { Ok(()) } else { self.add_item() }
    }

    /// Adds a parsed value. The parsers limit its depth, and so that of this recursion.
    pub(super) fn add_tree(&mut self, node: &Node) -> Result<(), TooHeavy> {
        match node {
            // Managed fields end in these, which allocate nothing.
            Node::Object(fields) if fields.is_empty() => self.add(VALUE_BYTES),
            Node::Object(fields) => {
                self.add_map()?;
                fields.iter().enumerate().try_for_each(|(index, (_, value))| {
                    if !matches!(value, Node::Object(_)) {
                        self.add_entry(index)?;
                    }
                    self.add_tree(value)
                })
            }
            Node::Array(items) => {
                self.add(VALUE_BYTES)?;
                items.iter().try_for_each(|item| self.add_list_item(item))
            }
            _ => self.add_scalar(),
        }
    }

    fn add_list_item(&mut self, item: &Node) -> Result<(), TooHeavy> {
        self.add_item()?;

        match item {
            // Defaults will fill it.
            Node::Object(fields) if fields.is_empty() => self.add_map(),
            // A null is decoded as the item type's zero value.
            Node::Null => self.add_map(),
            _ => self.add_tree(item),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::object::schema::decode::{Validation, check_patch_weight, json, protobuf, yaml};
    use crate::object::{Gvk, schema};

    fn pod(item: &str, count: usize) -> Vec<u8> {
        format!(r#"{{"spec":{{"containers":[{}]}}}}"#, vec![item; count].join(",")).into_bytes()
    }

    /// Encodes a field with the wire type of messages, and a length of three bytes.
    fn field(number: u8, content: &[u8]) -> Vec<u8> {
        let length = content.len();
        let head = [
            (number << 3) | 2,
            length as u8 | 128,
            (length >> 7) as u8 | 128,
            (length >> 14) as u8,
        ];
        [&head[..], content].concat()
    }

    #[test]
    fn structure_has_a_decoded_size_but_text_only_its_length() {
        let text = br#""{[\",:""#;
        assert_eq!(super::decoded_size(text), text.len());
        assert_eq!(super::decoded_size(b"{}"), 2);
        assert!(super::decoded_size(&pod(r#"{"a":1}"#, 1000)) > 1000 * super::MAP_BYTES);
    }

    #[test]
    fn a_small_body_with_very_many_items_is_refused_in_every_encoding() {
        let root = schema::builtin().root(&Gvk::new("", "v1", "Pod"));
        assert!(json(&pod("{}", 20_000), root, Validation::Warn).is_ok());

        for body in [pod("{}", 100_000), pod("null", 100_000)] {
            for root in [root, None] {
                assert_eq!(json(&body, root, Validation::Warn).unwrap_err().code, 413);
            }
            assert_eq!(yaml(&body, root, Validation::Warn).unwrap_err().code, 413);
        }

        let labels = Vec::from_iter((0..60_000).map(|number| format!(r#""{number}":"!""#)));
        let patch = format!(r#"{{"metadata":{{"labels":{{{}}}}}}}"#, labels.join(","));
        assert_eq!(check_patch_weight(patch.as_bytes(), true).unwrap_err().code, 413);
        assert!(check_patch_weight(patch.as_bytes(), false).is_ok());

        let containers = [(2 << 3) | 2, 0].repeat(100_000);
        let body = [b"k8s\0".to_vec(), field(2, &field(2, &containers))].concat();
        let error = protobuf(&body, &|_| root).unwrap_err();
        assert!(error.message.contains("too many fields and items"), "{error}");
    }
}
