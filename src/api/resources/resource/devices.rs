//! Validation of device requests, device classes and the devices that drivers publish.

use std::collections::HashSet;

use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::sources::validate_driver_name;
use crate::api::resources::{names, validate};
use crate::object::Value;
use crate::object::cel::{Env, Expression, Type};
use crate::object::status::FieldError;

/// Maximum number of device requests, constraints, configurations or selectors in a list, and of
/// attributes per device.
const ITEMS_MAX: usize = 32;
const SUBREQUESTS_MAX: usize = 8;
const DEVICES_MAX: usize = 128;
/// Maximum size of a device selector's CEL expression or of opaque driver parameters.
const BYTES_MAX: usize = 10 * 1024;
const IDENTIFIER_BYTES_MAX: usize = 32;
const ATTRIBUTE_BYTES_MAX: usize = 64;

type Check<'a> = &'a dyn Fn(&Field, &mut Errors);

fn validate_bounded_list(list: &Field, max: usize, check: Check, out: &mut Errors) {
    if list.len() > max {
        return out.push(list.too_many(max));
    }
    list.items().for_each(|item| check(&item, out));
}

/// Validates a list's length and items, and requires the items (or their `name` fields) to be unique.
fn validate_each_distinct(list: &Field, max: usize, check: Check, out: &mut Errors) {
    validate_bounded_list(list, max, check, out);
    let mut seen = HashSet::new();
    for item in list.items().take(max) {
        let name = item.value().as_str().unwrap_or(item.get("name").str_or_empty());
        if item.value().is_object() {
            validate::string_format(&item.get("name"), names::validate_dns_label, out);
        }
        if !seen.insert(name) {
            out.push(FieldError::duplicate(item.path(), name));
        }
    }
}

/// Validates the spec of a ResourceClaim or a claim template.
pub(super) fn validate_claim(spec: &Field, out: &mut Errors) {
    let devices = spec.get("devices");
    let requests = devices.get("requests");
    validate_each_distinct(&requests, ITEMS_MAX, &validate_request, out);

    let mut known = HashSet::new();
    for request in requests.items() {
        let name = request.get("name").str_or_empty();
        known.insert((name, None));
        known.extend(
            request
                .get("firstAvailable")
                .items()
                .take(SUBREQUESTS_MAX)
                .map(|sub| (name, Some(sub.get("name").str_or_empty()))),
        );
    }
    let reference = |field: &Field, out: &mut Errors| {
        let key = field
            .str_or_empty()
            .split_once('/')
            .map_or((field.str_or_empty(), None), |(name, sub)| (name, Some(sub)));
        if !known.contains(&key) {
            out.push(field.invalid(
                "must be the name of a request in the claim or the name of a request and a \
                 subrequest separated by '/'",
            ));
        }
    };

    for (list, check) in
        [("constraints", &validate_constraint as Check), ("config", &validate_configuration)]
    {
        let check = |item: &Field, out: &mut Errors| {
            validate_each_distinct(&item.get("requests"), ITEMS_MAX, &reference, out);
            check(item, out);
        };
        validate_bounded_list(&devices.get(list), ITEMS_MAX, &check, out);
    }
}

/// Validates a DeviceClass spec.
pub(super) fn validate_class(spec: &Field, out: &mut Errors) {
    validate_bounded_list(&spec.get("selectors"), ITEMS_MAX, &validate_selector, out);
    validate_bounded_list(&spec.get("config"), ITEMS_MAX, &validate_configuration, out);
    let resource = spec.get("extendedResourceName");
    if resource.is_set() && !validate::is_extended_resource(resource.str_or_empty()) {
        out.push(resource.invalid("must be a valid extended resource name"));
    }
}

/// Validates the devices of a ResourceSlice.
pub(super) fn validate_slice_devices(devices: &Field, out: &mut Errors) {
    validate_each_distinct(devices, DEVICES_MAX, &validate_device, out);
}

fn validate_request(request: &Field, out: &mut Errors) {
    const ONE: &str = "exactly one of `exactly` or `firstAvailable` is required";
    let exactly = request.get("exactly");
    let first = request.get("firstAvailable");
    match (exactly.is_set(), !first.is_empty()) {
        (true, true) => {
            out.push(request.invalid_omitting_value(format!("{ONE}, but multiple fields are set")))
        }
        (false, false) => out.push(request.required(ONE)),
        (true, false) => validate_exact_request(&exactly, out),
        (false, true) => {
            validate_each_distinct(&first, SUBREQUESTS_MAX, &validate_exact_request, out)
        }
    }
}

fn validate_exact_request(request: &Field, out: &mut Errors) {
    let mode = request.get("allocationMode");
    let count = request.get("count");
    validate::required_format(&request.get("deviceClassName"), names::validate_dns_subdomain, out);
    validate_bounded_list(&request.get("selectors"), ITEMS_MAX, &validate_selector, out);
    match (mode.str_or_empty(), count.as_integer().unwrap_or(0)) {
        ("All", 0) | ("ExactCount", 1..) => {}
        ("All", _) => out.push(count.invalid("must not be specified when allocationMode is 'All'")),
        ("ExactCount", _) => out.push(count.invalid(validate::NOT_POSITIVE)),
        _ => out.push(mode.not_supported(&["All", "ExactCount"])),
    }
}

fn validate_selector(selector: &Field, out: &mut Errors) {
    let cel = selector.get("cel");
    let expression = cel.get("expression");
    if !cel.is_set() {
        out.push(cel.required(""));
    } else if expression.str_or_empty().len() > BYTES_MAX {
        out.push(expression.too_long(BYTES_MAX));
    } else {
        let globals = [("device", Some(Type::Dyn(0)))];
        match Expression::compile(
            expression.str_or_empty(),
            Env { globals: &globals, ..Env::default() },
        ) {
            Ok(compiled) if matches!(compiled.result_type(), Type::Bool | Type::Dyn(_)) => {}
            Ok(_) => out.push(expression.invalid("must evaluate to bool or the unknown type")),
            // Accept the `cel.bind` macro: Kubernetes allows it in device selectors, but our CEL compiler
            // does not support it.
            Err(_) if expression.str_or_empty().contains("cel.bind(") => {}
            Err(detail) => out.push(expression.invalid(format!("compilation failed: {detail}"))),
        }
    }
}

fn validate_constraint(constraint: &Field, out: &mut Errors) {
    let attributes = [constraint.get("matchAttribute"), constraint.get("distinctAttribute")];
    let Some(attribute) = attributes.into_iter().find(Field::is_set) else {
        let detail = "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required";
        return out.push(constraint.required(detail));
    };
    validate_attribute_name(&attribute, attribute.str_or_empty(), out);
    if !attribute.str_or_empty().contains('/') {
        let detail = "a fully qualified name must be a domain and a name separated by a slash";
        out.push(attribute.invalid(detail));
    }
}

fn validate_configuration(config: &Field, out: &mut Errors) {
    let opaque = config.get("opaque");
    if !opaque.is_set() {
        return out.push(opaque.required(""));
    }
    validate_driver_name(&opaque.get("driver"), out);
    let parameters = opaque.get("parameters");
    match parameters.value() {
        Value::Null => out.push(parameters.required("")),
        value if value.to_string().len() > BYTES_MAX => out.push(parameters.too_long(BYTES_MAX)),
        Value::Object(_) => {}
        _ => out.push(parameters.invalid_omitting_value("must be a valid JSON object")),
    }
}

/// Validates a device attribute name: a C identifier with an optional domain prefix.
fn validate_attribute_name(field: &Field, name: &str, out: &mut Errors) {
    let identifier = match name.split_once('/') {
        Some((domain, identifier)) => {
            validate_driver_name(&field.named_child("", &domain.into()), out);
            identifier
        }
        None => name,
    };

    if identifier.len() > IDENTIFIER_BYTES_MAX {
        out.push(field.too_long(IDENTIFIER_BYTES_MAX));
    }
    if !identifier.starts_with(|c: char| !c.is_ascii_digit())
        || !identifier.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    {
        let detail = "a valid C identifier must start with alphabetic character or '_', followed by a \
                   string of alphanumeric characters or '_'";
        out.push(field.invalid_with_value(identifier, detail));
    }
}

fn validate_device(device: &Field, out: &mut Errors) {
    let attributes = device.get("attributes");
    let capacity = device.get("capacity");
    let count = attributes.len() + capacity.len();
    if count > ITEMS_MAX {
        let detail =
            format!("the total number of attributes and capacities must not exceed {ITEMS_MAX}");
        out.push(device.invalid_with_value(count, detail));
    }

    for map in [&attributes, &capacity] {
        map.entries().for_each(|(name, _)| validate_attribute_name(map, name, out));
    }

    for (_, attribute) in attributes.entries() {
        if attribute.len() != 1 {
            out.push(attribute.invalid("exactly one value must be specified"));
        }
        let version = attribute.get("version");
        if version.is_set() && semver::Version::parse(version.str_or_empty()).is_err() {
            out.push(version.invalid("must be a string compatible with semver.org spec 2.0.0"));
        }
        for value in [attribute.get("string"), version] {
            if value.str_or_empty().len() > ATTRIBUTE_BYTES_MAX {
                out.push(value.too_long(ATTRIBUTE_BYTES_MAX));
            }
        }
    }
}
