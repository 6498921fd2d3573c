//! ConfigMap validation and table columns.
//!
//! The size is limited to 1 MiB, because every node that mounts a ConfigMap watches all of it.

use jiff::Timestamp;

use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{AGE, length_at, string_column};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::object::dns_config::custom::{self, CustomConfig};
use crate::object::dns_config::{self, DnsConfig};
use crate::object::status::FieldError;
use crate::object::{Value, meta};

pub(in crate::api::resources) struct ConfigMap;

/// Maximum total size of the values in a ConfigMap or Secret.
pub(in crate::api::resources) const DATA_BYTES_MAX: usize = 1024 * 1024;

impl Strategy for ConfigMap {
    fn prepare_create(&self, _write: &Write<'_>, _object: &mut Value) {}

    fn splits_status(&self) -> bool {
        false
    }

    fn counts_generation(&self) -> bool {
        false
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        validate_config_map(&Field::root(object), &mut out);
        validate_dns_config(object, &Value::Null, &mut out);
        out
    }

    fn validate_update(&self, _write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        validate_immutable_data(
            &Field::root(new),
            &Field::root(old),
            &["data", "binaryData"],
            &mut out,
        );
        validate_config_map(&Field::root(new), &mut out);
        validate_dns_config(new, old, &mut out);
        out
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let known = dns_config::KEYS;

        match (meta::namespace(new), meta::name(new)) {
            (dns_config::NAMESPACE, dns_config::NAME) => {
                let keys =
                    |field: &str| new[field].as_object().into_iter().flat_map(|it| it.keys());
                let unknown = keys("data").filter(|key| !known.contains(&key.as_str()));
                let warn = |key: &String| {
                    let known = known.join(", ");
                    format!("{key} has no effect: cluster DNS reads the keys {known} as UTF-8 text")
                };
                unknown.chain(keys("binaryData")).map(warn).collect()
            }
            (dns_config::NAMESPACE, custom::NAME) => custom_dns_warnings(new),
            _ => Vec::new(),
        }
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[string_column("Data"), AGE];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let entries = length_at(object, &["data"]) + length_at(object, &["binaryData"]);
        vec![entries.into(), age(object, now).into()]
    }
}

fn custom_dns_warnings(config_map: &Value) -> Vec<String> {
    let data = config_map["data"].as_object().into_iter().flatten();
    let texts = data.filter_map(|(key, text)| Some((key.as_str(), text.as_str()?)));
    let mut warnings = CustomConfig::parse(texts).warnings;

    if length_at(config_map, &["binaryData"]) > 0 {
        warnings.push("binaryData has no effect: cluster DNS reads only UTF-8 text".to_owned());
    }
    warnings
}

fn validate_config_map(root: &Field, out: &mut Errors) {
    let data = root.get("data");
    let binary = root.get("binaryData");

    let mut bytes = 0;
    for (key, value) in data.entries() {
        names::validate_config_map_key(key).into_iter().for_each(|message| {
            out.push(value.invalid_with_value(key, message));
        });
        if binary.map_entry(key).is_set() {
            out.push(value.invalid_with_value(key, "duplicate of key present in binaryData"));
        }
        bytes += value.str_or_empty().len();
    }

    for (key, value) in binary.entries() {
        names::validate_config_map_key(key).into_iter().for_each(|message| {
            out.push(value.invalid_with_value(key, message));
        });
        bytes += decoded_len(value.str_or_empty());
    }

    if bytes > DATA_BYTES_MAX {
        // The size error has no field path, which upstream prints as "[]".
        out.push(FieldError::too_long("[]", DATA_BYTES_MAX));
    }
}

/// Validates the changed keys of the ConfigMap that customizes cluster DNS.
fn validate_dns_config(new: &Value, old: &Value, out: &mut Errors) {
    if meta::name(new) != dns_config::NAME || meta::namespace(new) != dns_config::NAMESPACE {
        return;
    }
    let root = Field::root(new);
    let data = root.get("data");
    for (key, value) in data.entries().filter(|(key, value)| old["data"][*key] != *value.value()) {
        if let Err(error) = DnsConfig::default().set(key, value.str_or_empty()) {
            out.push(value.invalid_omitting_value(error));
        }
    }
}

/// Rejects changes to `immutable` and the `data` fields once an object has `immutable: true`.
pub(super) fn validate_immutable_data(new: &Field, old: &Field, data: &[&str], out: &mut Errors) {
    const DETAIL: &str = "field is immutable when `immutable` is set";
    if !old.get("immutable").is_true() {
        return;
    }

    if !new.get("immutable").is_true() {
        out.push(new.get("immutable").forbidden(DETAIL));
    }
    for name in data {
        if !validate::semantic_eq(new.get(name).value(), old.get(name).value()) {
            out.push(new.get(name).forbidden(DETAIL));
        }
    }
}

/// Returns the decoded length of a base64 string.
pub(super) fn decoded_len(text: &str) -> usize {
    let padding = text.bytes().rev().take_while(|byte| *byte == b'=').count();
    (text.len() / 4 * 3).saturating_sub(padding)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{create_errors, update_errors};
    use serde_json::json;

    #[test]
    fn the_dns_config_is_validated() {
        let named = |name: &str, data: Value| json!({"metadata": {"name": name, "namespace": "kube-system"}, "data": data});
        let invalid = json!({"hosts": "db", "stubdomains": ""});
        assert!(create_errors(&ConfigMap, &named("other", invalid.clone())).is_empty());
        let invalid = named("kube-dns", invalid);
        let errors = create_errors(&ConfigMap, &invalid);
        assert!(errors.len() == 1 && errors[0].starts_with("data[hosts]"), "{errors:?}");
        assert!(update_errors(&ConfigMap, "", &invalid, &invalid).is_empty());
        let warnings = ConfigMap.warnings(&invalid, None);
        assert!(warnings.len() == 1 && warnings[0].starts_with("stubdomains has no effect"));

        let custom = named("coredns-custom", json!({"a.override": "forward . 10.0.0.53\nlog"}));
        let warnings = ConfigMap.warnings(&custom, None);
        assert!(warnings.len() == 1 && warnings[0].starts_with("a.override: line 2: `log`"));
    }

    #[test]
    fn keys_size_and_immutability_are_validated() {
        let texts = create_errors(
            &ConfigMap,
            &json!({"data": {"a b": "x", "c": "y"}, "binaryData": {"c": "AAAA"}}),
        );
        assert!(texts[0].starts_with("data[a b]: Invalid value: \"a b\": a valid config key must"));
        let duplicate = "data[c]: Invalid value: \"c\": duplicate of key present in binaryData";
        assert_eq!(texts[1], duplicate);
        let long = "x".repeat(DATA_BYTES_MAX + 1);
        let texts = create_errors(&ConfigMap, &json!({"data": {"a": long}}));
        assert_eq!(texts, ["[]: Too long: may not be more than 1048576 bytes"]);
        let old = json!({"immutable": true, "data": {"a": "b"}});
        let texts = update_errors(&ConfigMap, "", &json!({"data": {"a": "c"}}), &old);
        assert_eq!(texts.len(), 2);
        assert_eq!(texts[1], "data: Forbidden: field is immutable when `immutable` is set");
    }
}
