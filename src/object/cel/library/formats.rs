//! Named string formats: `format.dns1123Label().validate(name)`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::url::Url;
use super::{
    Function, FunctionCostModel, UNIT, Val, define_strict_function, no_such_overload_error, time,
};
use crate::object::names;

macro_rules! named {
    ($name:literal) => {
        define_strict_function(concat!("format.", $name), "> NamedFormat", UNIT, |_, _| {
            Ok(Val::Format($name))
        })
    };
}

pub(super) const FUNCTIONS: &[Function] = &[
    named!("dns1123Label"),
    named!("dns1123Subdomain"),
    named!("dns1035Label"),
    named!("dns1123LabelPrefix"),
    named!("dns1123SubdomainPrefix"),
    named!("dns1035LabelPrefix"),
    named!("qualifiedName"),
    named!("labelValue"),
    named!("uri"),
    named!("uuid"),
    named!("byte"),
    named!("date"),
    named!("datetime"),
    define_strict_function("format.named", "string > ?NamedFormat", UNIT, |a, _| {
        Val::optional(find_format_by_name(a[0].try_as_str()?).map(Val::Format))
    }),
    define_strict_function(
        "validate",
        ".NamedFormat string > ?[string]",
        FunctionCostModel::Validate,
        |a, _| {
            let Val::Format(format) = a[0] else { return Err(no_such_overload_error()) };
            let errors: Vec<Val> = format_validation_errors(format, a[1].try_as_str()?)
                .into_iter()
                .map(Val::string)
                .collect();
            Val::optional((!errors.is_empty()).then(|| Val::list(errors)).transpose()?)
        },
    ),
];

fn find_format_by_name(wanted: &str) -> Option<&'static str> {
    let mut names = FUNCTIONS.iter().filter_map(|function| function.name.strip_prefix("format."));
    names.find(|name| *name == wanted && wanted != "named")
}

fn format_validation_errors(format: &str, text: &str) -> Vec<String> {
    if let Some(format) = format.strip_suffix("Prefix") {
        // A suffix is generated after a prefix, so the prefix may end in a dash.
        let stem = text.strip_suffix('-').filter(|stem| !stem.is_empty());
        return format_validation_errors(
            format,
            &stem.map_or_else(|| text.to_owned(), |stem| format!("{stem}a")),
        );
    }

    let (valid, cause) = match format {
        "dns1123Label" => return names::validate_dns_label(text),
        "dns1123Subdomain" => return names::validate_dns_subdomain(text),
        "dns1035Label" => return names::dns_1035_label(text),
        "qualifiedName" => return names::validate_qualified_name(text),
        "labelValue" => return names::validate_label_value(text),
        "uuid" => (
            text.len() <= 36 && uuid::Uuid::try_parse(text).is_ok(),
            "does not match the UUID format",
        ),
        "byte" => (!text.is_empty() && STANDARD.decode(text).is_ok(), "invalid base64"),
        "date" => (text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok(), "invalid date"),
        "datetime" => (time::parse_rfc3339_timestamp(text).is_some(), "invalid datetime"),
        _ => return Vec::from_iter(Url::parse(text).err().map(|error| error.to_string())),
    };
    Vec::from_iter((!valid).then(|| cause.to_owned()))
}
