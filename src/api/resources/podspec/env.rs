//! Validation of environment variables and their references to fields, resources and keys. Downward API
//! volumes share the reference checks.

use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::object::quantity::Quantity;

const ENV_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
const VOLUME_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.labels",
    "metadata.annotations",
    "metadata.uid",
];
/// All field paths that the downward API recognizes.
const KNOWN_FIELDS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.serviceAccountName",
    "spec.schedulerName",
    "status.phase",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
    "spec.host",
];
const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
];
const BYTE_DIVISORS: &[&str] =
    &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

/// Whether a downward API reference is used in an environment variable or in a volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DownwardApiLocation {
    Variable,
    Volume,
}

/// Validates a container's `env`.
pub(super) fn validate_variables(list: &Field, out: &mut Errors) {
    for variable in list.items() {
        validate::required_format(&variable.get("name"), names::validate_env_var_name, out);
        let source = variable.get("valueFrom");
        if source.is_set() {
            validate_value_from(&source, variable.get("value").str_or_empty(), out);
        }
    }
}

fn validate_value_from(source: &Field, value: &str, out: &mut Errors) {
    let mut sources = 0;
    for (name, _) in source.entries() {
        let field = source.get(name);
        if !field.is_set() {
            continue;
        }
        sources += 1;
        match name {
            "fieldRef" => validate_field_reference(&field, DownwardApiLocation::Variable, out),
            "resourceFieldRef" => {
                validate_resource_reference(&field, DownwardApiLocation::Variable, out)
            }
            "configMapKeyRef" | "secretKeyRef" => validate_key_reference(&field, out),
            "fileKeyRef" => validate_file_reference(&field, out),
            _ => sources -= 1,
        }
    }

    let message = if sources == 0 {
        "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or \
         `fileKeyRef`"
    } else if !value.is_empty() {
        "may not be specified when `value` is not empty"
    } else if sources > 1 {
        "may not have more than one field specified at a time"
    } else {
        return;
    };
    out.push(source.invalid_with_value("", message));
}

/// Validates a `fieldRef`.
pub(super) fn validate_field_reference(
    field: &Field,
    used_in: DownwardApiLocation,
    out: &mut Errors,
) {
    let version = field.get("apiVersion");
    let path = field.get("fieldPath");
    if version.str_or_empty().is_empty() {
        out.push(version.required(""));
        return;
    }
    if path.str_or_empty().is_empty() {
        out.push(path.required(""));
        return;
    }

    let text = path.str_or_empty();
    let subscript = text.strip_suffix("']").and_then(|text| text.split_once("['"));
    let name = subscript.map_or(text, |(name, _)| name);
    if version.str_or_empty() != "v1" {
        let version = version.str_or_empty();
        let detail = format!("error converting fieldPath: unsupported pod version: {version}");
        out.push(path.invalid(detail));
        return;
    }
    if !KNOWN_FIELDS.contains(&name) {
        let detail = format!("error converting fieldPath: field label not supported: {name}");
        out.push(path.invalid(detail));
        return;
    }

    let allowed = if used_in == DownwardApiLocation::Variable { ENV_FIELDS } else { VOLUME_FIELDS };
    match subscript {
        Some(("metadata.annotations", key)) => {
            for message in names::validate_qualified_name(&key.to_lowercase()) {
                out.push(field.invalid_with_value(key.to_lowercase(), message));
            }
        }
        Some(("metadata.labels", key)) => {
            for message in names::validate_qualified_name(key) {
                out.push(field.invalid_with_value(key, message));
            }
        }
        Some((name, _)) => out.push(field.invalid_with_value(name, "does not support subscript")),
        None if !allowed.contains(&name) => out.push(path.not_supported(allowed)),
        None => {}
    }
}

/// Validates a `resourceFieldRef`.
pub(super) fn validate_resource_reference(
    field: &Field,
    used_in: DownwardApiLocation,
    out: &mut Errors,
) {
    let container = field.get("containerName");
    let resource = field.get("resource");
    let name = resource.str_or_empty();
    let huge = name.starts_with("limits.hugepages-") || name.starts_with("requests.hugepages-");
    if used_in == DownwardApiLocation::Volume && container.str_or_empty().is_empty() {
        out.push(container.required(""));
    } else if name.is_empty() {
        out.push(resource.required(""));
    } else if !RESOURCES.contains(&name) && !huge {
        out.push(resource.not_supported(RESOURCES));
    }

    let divisor = field.get("divisor");
    let Some(amount) = validate::parse_quantity(divisor.value()).filter(|amount| !amount.is_zero())
    else {
        return;
    };

    let (kind, allowed): (&str, &[&str]) = match name.split_once('.').map(|(_, kind)| kind) {
        Some("cpu") => ("cpu", &["1m", "1"]),
        Some("memory") => ("memory", BYTE_DIVISORS),
        Some("ephemeral-storage") => ("local ephemeral storage", BYTE_DIVISORS),
        _ if huge => ("hugepages", BYTE_DIVISORS),
        _ => return,
    };
    if !allowed.contains(&Quantity::to_string(&amount).as_str()) {
        let list = if kind == "cpu" { "1m and 1".to_owned() } else { BYTE_DIVISORS.join(", ") };
        let detail = format!("only divisor's values {list} are supported with the {kind} resource");
        out.push(divisor.invalid_with_value(name, detail));
    }
}

/// Validates a `configMapKeyRef` or `secretKeyRef`.
fn validate_key_reference(field: &Field, out: &mut Errors) {
    validate::string_format(&field.get("name"), names::validate_dns_subdomain, out);
    validate::required_format(&field.get("key"), names::validate_config_map_key, out);
}

/// Validates a `fileKeyRef`, which reads a key from an env file in a volume.
fn validate_file_reference(field: &Field, out: &mut Errors) {
    validate::required_format(&field.get("key"), names::validate_env_var_name, out);
    validate::required_format(&field.get("volumeName"), names::validate_dns_label, out);
    let path = field.get("path");
    validate::require_non_empty(&path, out);
    validate::reject_dot_dot_segments(&path, out);
}

/// Validates a container's `envFrom`.
pub(super) fn validate_env_from(list: &Field, out: &mut Errors) {
    for source in list.items() {
        validate::optional_format(&source.get("prefix"), names::validate_env_var_name, out);

        let mut count = 0;
        for name in ["configMapRef", "secretRef"] {
            let reference = source.get(name);
            if reference.is_set() {
                count += 1;
                validate::required_format(
                    &reference.get("name"),
                    names::validate_dns_subdomain,
                    out,
                );
            }
        }

        if count == 0 {
            let detail = "must specify one of: `configMapRef` or `secretRef`";
            out.push(list.invalid_with_value("", detail));
        } else if count > 1 {
            let detail = "may not have more than one field specified at a time";
            out.push(list.invalid_with_value("", detail));
        }
    }
}
