//! Secret defaulting, validation and table columns.
//!
//! Validation errors never include a value, because they end up in logs and terminals.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;

use super::configmap::{DATA_BYTES_MAX, decoded_len, validate_immutable_data};
use super::key_pair;
use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{AGE, length_at, string_column};
use crate::api::resources::defaulting::{get_or_create_map, set_default};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::object::status::FieldError;
use crate::object::well_known::{annotation, secret_type};
use crate::object::{Value, meta};

pub(in crate::api::resources) struct Secret;

impl Strategy for Secret {
    fn default(&self, object: &mut Value) {
        let Some(map) = object.as_object_mut() else { return };
        set_default(map, "type", "Opaque");
        // `stringData` is write-only: it is merged into `data` and never stored.
        if let Some(Value::Object(texts)) = map.remove("stringData")
            && let Some(data) = get_or_create_map(map, "data")
        {
            for (key, text) in texts {
                let encoded = STANDARD.encode(text.as_str().unwrap_or(""));
                data.insert(key, encoded.into());
            }
        }
    }

    fn prepare_create(&self, _write: &Write<'_>, _object: &mut Value) {}

    fn splits_status(&self) -> bool {
        false
    }

    fn counts_generation(&self) -> bool {
        false
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        validate_secret(object, &mut out);
        out
    }

    fn validate_update(&self, _write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        validate::immutable_at(new, old, &["type"], &mut out);
        validate_immutable_data(&Field::root(new), &Field::root(old), &["data"], &mut out);
        validate_secret(new, &mut out);
        out
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        if meta::text(new, &["type"]) != secret_type::TLS {
            return Vec::new();
        }

        let certificate =
            STANDARD.decode(meta::text(new, &["data", "tls.crt"])).unwrap_or_default();
        let key = STANDARD.decode(meta::text(new, &["data", "tls.key"])).unwrap_or_default();
        Vec::from_iter(key_pair::check(&certificate, &key).err().map(|error| error.to_string()))
    }

    fn selectable_names(&self) -> &'static [&'static str] {
        &["type"]
    }

    fn selectable_fields(&self, object: &Value) -> Vec<(&'static str, String)> {
        vec![("type", meta::text(object, &["type"]).to_owned())]
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[string_column("Type"), string_column("Data"), AGE];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let data = length_at(object, &["data"]);
        vec![meta::text(object, &["type"]).into(), data.into(), age(object, now).into()]
    }
}

fn validate_secret(object: &Value, out: &mut Errors) {
    let root = Field::root(object);
    let data = root.get("data");

    let mut bytes = 0;
    for (key, value) in data.entries() {
        names::validate_config_map_key(key).into_iter().for_each(|message| {
            out.push(value.invalid_with_value(key, message));
        });
        bytes += decoded_len(value.str_or_empty());
    }
    if bytes > DATA_BYTES_MAX {
        out.push(data.too_long(DATA_BYTES_MAX));
    }

    let require = |key: &str, out: &mut Errors| {
        let field = data.map_entry(key);
        if !field.is_set() {
            out.push(field.required(""));
        }
        field.is_set()
    };
    match root.get("type").str_or_empty() {
        secret_type::SERVICE_ACCOUNT_TOKEN => {
            let metadata = root.get("metadata");
            let annotations = metadata.get("annotations");
            let name = annotations.map_entry(annotation::SERVICE_ACCOUNT_NAME);
            validate::require_non_empty(&name, out);
        }
        "kubernetes.io/dockercfg" if require(".dockercfg", out) => {
            validate_json_object(&data.map_entry(".dockercfg"), out);
        }
        secret_type::DOCKER_CONFIG_JSON if require(".dockerconfigjson", out) => {
            validate_json_object(&data.map_entry(".dockerconfigjson"), out);
        }
        "kubernetes.io/basic-auth"
            if !data.map_entry("username").is_set() && !data.map_entry("password").is_set() =>
        {
            require("username", out);
            require("password", out);
        }
        "kubernetes.io/ssh-auth" => {
            validate::require_non_empty(&data.map_entry("ssh-privatekey"), out)
        }
        secret_type::TLS => {
            require("tls.crt", out);
            require("tls.key", out);
        }
        _ => {}
    }
}

fn validate_json_object(field: &Field, out: &mut Errors) {
    let bytes = STANDARD.decode(field.str_or_empty()).unwrap_or_default();
    let message = match serde_json::from_slice::<Value>(&bytes) {
        Ok(Value::Object(_) | Value::Null) => return,
        Ok(_) => "json: cannot unmarshal value into a map".to_owned(),
        // Report only the line and column, because the JSON parser's message could quote secret data.
        Err(error) => format!("invalid JSON at line {} column {}", error.line(), error.column()),
    };
    out.push(field.invalid_with_value("<secret contents redacted>", message));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{create_errors, prepared_for_create, update_errors};
    use serde_json::json;

    #[test]
    fn string_data_becomes_data() {
        let secret = prepared_for_create(
            &Secret,
            json!({"data": {"a": "AAAA", "b": "AAAA"}, "stringData": {"a": "hi"}}),
        );
        assert_eq!(secret, json!({"type": "Opaque", "data": {"a": "aGk=", "b": "AAAA"}}));
    }

    #[test]
    fn type_is_immutable_and_requires_its_keys() {
        let tls = json!({"type": "kubernetes.io/tls", "data": {"tls.crt": ""}});
        assert_eq!(create_errors(&Secret, &tls), ["data[tls.key]: Required value"]);
        let docker = json!({"type": "kubernetes.io/dockerconfigjson",
                            "data": {".dockerconfigjson": STANDARD.encode("{\"pw")}});
        let texts = create_errors(&Secret, &docker);
        assert!(texts[0].contains("<secret contents redacted>") && !texts[0].contains("pw"));
        let texts = update_errors(&Secret, "", &json!({"type": "b"}), &json!({"type": "a"}));
        assert_eq!(texts, ["type: Invalid value: \"b\": field is immutable"]);
    }
}
