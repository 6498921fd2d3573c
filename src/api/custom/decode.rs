//! Decodes and prunes a custom object from a request body, honoring `fieldValidation`.

use super::Version;
use crate::api::negotiate::{self, Format};
use crate::object::schema::decode::{self, Decoded, Validation};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta, schema};

/// The maximum number of unknown and duplicate fields reported for one object.
const FINDINGS_MAX: usize = 100;

/// Downgrades `fieldValidation=Strict` to `Warn`, so that all violations can be reported together.
fn downgrade_strict_to_warn(how: Validation) -> Validation {
    if how == Validation::Strict { Validation::Warn } else { how }
}

impl Version {
    /// Decodes the body of a create or update.
    pub(crate) fn decode(&self, body: &[u8], format: Format, how: Validation) -> Result<Decoded> {
        let decoded = match format {
            Format::Json => decode::json(body, None, downgrade_strict_to_warn(how))?,
            Format::Yaml => decode::yaml(body, None, downgrade_strict_to_warn(how))?,
            Format::Protobuf => {
                let supported = [Format::Json.content_type(), Format::Yaml.content_type()];
                return Err(negotiate::unsupported(&supported));
            }
        };

        let kind = &self.gvk.kind;
        let version = &self.gvk.version;
        if meta::text(&decoded.value, &["kind"]).is_empty() {
            return Err(Status::bad_request(format!(
                "the object provided is unrecognized (must be of type {kind}): Object 'Kind' is \
                 missing"
            )));
        }

        let given = meta::text(&decoded.value, &["apiVersion"]);
        let expected = &self.api_version;
        if given != expected {
            return Err(Status::bad_request(format!(
                "the API version in the data ({given}) does not match the expected API version \
                 ({expected})"
            )));
        }

        self.prune(decoded, how).map_err(|reason| {
            let text =
                format!("{kind} in version {version:?} cannot be handled as a {kind}: {reason}");
            Status::bad_request(text)
        })
    }

    /// Checks the metadata and prunes the unknown fields of an object that came from a patch or an
    /// in-process client.
    pub(crate) fn check_metadata_and_prune(&self, value: Value, how: Validation) -> Conformed {
        self.prune(Decoded { value, warnings: Vec::new() }, how)
    }

    fn prune(&self, decoded: Decoded, how: Validation) -> Conformed {
        let Decoded { mut value, mut warnings } = decoded;
        if !value.is_object() {
            return Err(format!("expected an object, got {}", decode::json_type_name(&value)));
        }

        if let Some(metadata) = value.get_mut("metadata")
            && let Some(root) = schema::builtin().root_by_name(schema::custom::OBJECT_META)
        {
            let checked = decode::value(metadata.take(), root, downgrade_strict_to_warn(how))?;
            *metadata = checked.value;
            root.default(metadata);
            if let Some(fields) = metadata.as_object_mut() {
                // As upstream, only `[{}]` clears the `managedFields` of a custom resource.
                fields.retain(|name, value| match value {
                    Value::String(text) => !text.is_empty(),
                    Value::Array(entries) => name != "managedFields" || !entries.is_empty(),
                    _ => true,
                });
            }
            let findings = checked.warnings.iter();
            warnings.extend(findings.map(|text| text.replacen('"', "\"metadata.", 1)));
        }

        let unknown = self.spec.prune(&mut value);
        let unknown = unknown.iter().take(FINDINGS_MAX.saturating_sub(warnings.len()));
        if how != Validation::Ignore {
            warnings.extend(unknown.map(|path| format!("unknown field {path:?}")));
        }

        if how == Validation::Strict && !warnings.is_empty() {
            return Err(format!("strict decoding error: {}", warnings.join(", ")));
        }
        Ok(Decoded { value, warnings })
    }
}

/// The result of checking and pruning an object. The error is a plain message, like that of
/// [`decode::value`].
type Conformed = std::result::Result<Decoded, String>;
