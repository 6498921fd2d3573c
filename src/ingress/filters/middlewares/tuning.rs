//! Checks the settings of the Middlewares that are ignored. Traefik serves no route with an invalid one.

use std::collections::BTreeMap;

use http::HeaderName;
use serde::Deserialize;

use super::MiddlewareError;
use crate::object::Value;

const ENCODINGS: [&str; 3] = ["br", "gzip", "zstd"];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Compress {
    excluded_content_types: Vec<String>,
    included_content_types: Vec<String>,
    encodings: Option<Vec<String>>,
    default_encoding: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ErrorPages {
    status: Vec<String>,
    status_rewrites: BTreeMap<String, i64>,
}

pub(super) fn check(kind: &str, settings: &Value) -> Result<(), MiddlewareError> {
    match kind {
        "circuitBreaker" if settings["expression"].as_str().is_none_or(str::is_empty) => {
            Err(MiddlewareError::invalid("expression", "is missing"))
        }
        "compress" => check_compress(Compress::deserialize(settings)?),
        "errors" => check_error_pages(&ErrorPages::deserialize(settings)?),
        "retry" if settings["attempts"].as_u64().is_none_or(|attempts| attempts == 0) => {
            Err(MiddlewareError::invalid("attempts", "must be 1 or more"))
        }
        _ => Ok(()),
    }
}

fn check_compress(settings: Compress) -> Result<(), MiddlewareError> {
    let excluded = settings.excluded_content_types;
    let included = settings.included_content_types;
    if !excluded.is_empty() && !included.is_empty() {
        let problem = "cannot be used with excludedContentTypes";
        return Err(MiddlewareError::invalid("includedContentTypes", problem));
    }
    for (field, types) in [("excludedContentTypes", excluded), ("includedContentTypes", included)] {
        if !types.iter().all(|text| is_media_type(text)) {
            return Err(MiddlewareError::invalid(field, "must list types such as text/html"));
        }
    }

    let encodings = settings.encodings.unwrap_or_else(|| ENCODINGS.map(String::from).to_vec());
    if encodings.is_empty() || !encodings.iter().all(|name| ENCODINGS.contains(&name.as_str())) {
        return Err(MiddlewareError::invalid("encodings", "must list some of br, gzip and zstd"));
    }
    if !settings.default_encoding.is_empty() && !encodings.contains(&settings.default_encoding) {
        return Err(MiddlewareError::invalid("defaultEncoding", "must be one of the encodings"));
    }
    Ok(())
}

/// Whether the text is a media type. As in Go, the subtype may be missing, and a semicolon may end the text.
fn is_media_type(text: &str) -> bool {
    let mut parts = text.trim().split_terminator(';').map(str::trim);
    parts.next().is_some_and(|name| name.splitn(2, '/').all(is_token)) && parts.all(is_parameter)
}

fn is_parameter(text: &str) -> bool {
    let Some((name, value)) = text.split_once('=') else { return false };
    let quoted = value.trim().strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));

    is_token(name.trim()) && (quoted.is_some() || is_token(value.trim()))
}

fn is_token(text: &str) -> bool {
    HeaderName::from_bytes(text.as_bytes()).is_ok()
}

fn check_error_pages(settings: &ErrorPages) -> Result<(), MiddlewareError> {
    let is_range = |text: &String| text.split('-').take(2).all(|code| code.parse::<i64>().is_ok());
    let problem = "must have one code or range in each item, such as 404 or 500-599";

    if !settings.status.iter().all(is_range) {
        return Err(MiddlewareError::invalid("status", problem));
    }
    if !settings.status_rewrites.keys().all(is_range) {
        return Err(MiddlewareError::invalid("statusRewrites", problem));
    }
    Ok(())
}
