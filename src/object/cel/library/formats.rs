//! Named string formats: `format.dns1123Label().validate(name)`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::url::Url;
use super::{Cost, Function, UNIT, Val, function, no_overload, time};
use crate::object::selector::{is_dns_label, is_dns_subdomain, is_label_value, is_qualified_name};

macro_rules! named {
    ($name:literal) => {
        function(concat!("format.", $name), "> NamedFormat", UNIT, |_, _| Ok(Val::Format($name)))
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
    function("format.named", "string > ?NamedFormat", UNIT, |a, _| {
        Val::optional(by_name(a[0].text()?).map(Val::Format))
    }),
    function("validate", ".NamedFormat string > ?[string]", Cost::Validate, |a, _| {
        let Val::Format(format) = a[0] else { return Err(no_overload()) };
        let errors = error(format, a[1].text()?).map(|error| Val::list(vec![Val::string(error)]));
        Val::optional(errors.transpose()?)
    }),
];

fn by_name(wanted: &str) -> Option<&'static str> {
    let mut names = FUNCTIONS.iter().filter_map(|function| function.name.strip_prefix("format."));
    names.find(|name| *name == wanted && wanted != "named")
}

fn error(format: &str, text: &str) -> Option<String> {
    if let Some(format) = format.strip_suffix("Prefix") {
        let stem = text.strip_suffix('-').filter(|stem| !stem.is_empty());
        return error(format, &stem.map_or_else(|| text.to_owned(), |stem| format!("{stem}a")));
    }
    let (valid, why) = match format {
        "dns1123Label" => (
            is_dns_label(text),
            "a lowercase RFC 1123 label must consist of at most 63 lower case alphanumeric characters or '-', and must start and end with an alphanumeric character",
        ),
        "dns1123Subdomain" => (
            is_dns_subdomain(text),
            "a lowercase RFC 1123 subdomain must consist of at most 253 lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character",
        ),
        "dns1035Label" => (
            is_dns_label(text) && text.starts_with(char::is_alphabetic),
            "a DNS-1035 label must consist of at most 63 lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character",
        ),
        "qualifiedName" => (
            is_qualified_name(text),
            "a qualified name must consist of at most 63 alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character, with an optional DNS subdomain prefix and '/'",
        ),
        "labelValue" => (
            is_label_value(text),
            "a valid label must be an empty string or consist of at most 63 alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character",
        ),
        "uuid" => (
            text.len() <= 36 && uuid::Uuid::try_parse(text).is_ok(),
            "does not match the UUID format",
        ),
        "byte" => (!text.is_empty() && STANDARD.decode(text).is_ok(), "invalid base64"),
        "date" => (text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok(), "invalid date"),
        "datetime" => (time::timestamp(text).is_some(), "invalid datetime"),
        _ => return Url::parse(text).err(),
    };
    (!valid).then(|| why.to_owned())
}
