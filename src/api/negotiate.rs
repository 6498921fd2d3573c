//! Content negotiation: JSON, YAML or protobuf, and full objects, a Table or metadata only.
//!
//! The `Accept` header is parsed here because clients rely on upstream's handling of the parameters `as`,
//! `g`, `v` and `stream`, which general libraries do not implement.

use http::HeaderMap;
use http::header::{ACCEPT, CONTENT_TYPE};

use crate::object::status::{Result, Status};

/// The response formats of built-in kinds.
pub(crate) const OBJECT_FORMATS: &[Format] = &[Format::Json, Format::Yaml, Format::Protobuf];

/// The formats of a kind that has no protobuf encoding.
const TEXT_FORMATS: &[Format] = &[Format::Json, Format::Yaml];

/// A serialization format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `application/json`.
    Json,
    /// `application/yaml`.
    Yaml,
    /// `application/vnd.kubernetes.protobuf`.
    Protobuf,
}

impl Format {
    /// The content type.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Yaml => "application/yaml",
            Self::Protobuf => "application/vnd.kubernetes.protobuf",
        }
    }
}

/// The representation of objects in a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// The full object.
    Whole,
    /// A Table, in the given version of `meta.k8s.io`.
    Table(String),
    /// A PartialObjectMetadata, in the given version of `meta.k8s.io`.
    Metadata(String),
}

/// The result of content negotiation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NegotiatedFormat {
    /// The serialization format.
    pub format: Format,
    /// The representation of objects.
    pub shape: Shape,
    /// Whether to pretty-print JSON.
    pub pretty: bool,
}

impl Default for NegotiatedFormat {
    fn default() -> Self {
        Self { format: Format::Json, shape: Shape::Whole, pretty: false }
    }
}

/// One media range of an `Accept` header.
pub struct Clause<'a> {
    /// The top-level media type, such as "application".
    pub kind: &'a str,
    /// The media subtype, such as "json".
    pub subtype: &'a str,
    /// The media type parameters, except `q`.
    pub params: Vec<(&'a str, &'a str)>,
    q: f32,
}

impl Clause<'_> {
    /// The value of a parameter, or "".
    pub fn param(&self, name: &str) -> &str {
        self.params.iter().find(|(key, _)| *key == name).map_or("", |(_, value)| value)
    }
}

/// Parses the `Accept` headers, sorted by descending preference.
pub fn clauses(headers: &HeaderMap) -> Vec<Clause<'_>> {
    let texts = headers.get_all(ACCEPT).into_iter().filter_map(|value| value.to_str().ok());
    let mut clauses: Vec<Clause<'_>> =
        texts.flat_map(|text| text.split(',')).filter_map(parse_accept_clause).collect();
    clauses.sort_by(|a, b| b.q.total_cmp(&a.q));
    clauses
}

fn parse_accept_clause(text: &str) -> Option<Clause<'_>> {
    let mut parts = text.split(';').map(str::trim);
    let (kind, subtype) = parts.next()?.split_once('/')?;
    let mut clause = Clause { kind, subtype, params: Vec::new(), q: 1.0 };
    for part in parts {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        match name {
            "q" => clause.q = value.parse().unwrap_or(1.0),
            _ => clause.params.push((name, value)),
        }
    }
    Some(clause)
}

/// Negotiates the response among the `served` formats. For full objects, JSON is preferred over
/// protobuf if both are accepted, because objects are stored as JSON.
pub fn accepted(headers: &HeaderMap, pretty: bool, served: &[Format]) -> Result<NegotiatedFormat> {
    accepted_in(headers, pretty, served, |_| true)
}

/// Like [`accepted`], but the caller restricts which representations (full object, Table, metadata) are
/// offered.
pub fn accepted_in(
    headers: &HeaderMap,
    pretty: bool,
    served: &[Format],
    has_shape: impl Fn(&Shape) -> bool,
) -> Result<NegotiatedFormat> {
    let formats_of = |shape: &Shape| if has_shape(shape) { served } else { &[] };
    choose(headers, pretty, &formats_of).ok_or_else(|| not_acceptable(served))
}

/// Like [`accepted`], for a custom resource, of which only the metadata has a protobuf encoding.
pub(crate) fn accepted_for_custom(headers: &HeaderMap, pretty: bool) -> Result<NegotiatedFormat> {
    let formats_of = |shape: &Shape| match shape {
        Shape::Metadata(_) => OBJECT_FORMATS,
        Shape::Whole | Shape::Table(_) => TEXT_FORMATS,
    };
    choose(headers, pretty, &formats_of).ok_or_else(|| not_acceptable(TEXT_FORMATS))
}

fn choose<'a>(
    headers: &HeaderMap,
    pretty: bool,
    formats_of: &dyn Fn(&Shape) -> &'a [Format],
) -> Option<NegotiatedFormat> {
    if !headers.contains_key(ACCEPT) {
        return Some(NegotiatedFormat { pretty, ..NegotiatedFormat::default() });
    }

    let mut fallback = None;
    for clause in clauses(headers) {
        let Some(shape) = requested_shape(&clause) else { continue };
        for format in formats_of(&shape).iter().copied() {
            let has_no_encoding = format == Format::Protobuf && matches!(shape, Shape::Table(_));
            if has_no_encoding || !clause_accepts_format(&clause, format) {
                continue;
            }

            let pretty = pretty || clause.param("pretty") == "1";
            let negotiated = NegotiatedFormat { format, shape: shape.clone(), pretty };
            if format != Format::Protobuf || clause.kind != "application" || shape != Shape::Whole {
                return Some(negotiated);
            }
            fallback.get_or_insert(negotiated);
            break;
        }
    }

    fallback
}

/// Whether the client accepts protobuf and not JSON.
pub(crate) fn needs_protobuf(headers: &HeaderMap) -> bool {
    let clauses = clauses(headers);
    let accepts = |format| clauses.iter().any(|clause| clause_accepts_format(clause, format));
    accepts(Format::Protobuf) && !accepts(Format::Json)
}

/// Builds a 406 with upstream's message.
pub fn not_acceptable(served: &[Format]) -> Status {
    let known: Vec<&str> = served.iter().map(|format| format.content_type()).collect();
    Status::not_acceptable(format!(
        "only the following media types are accepted: {}",
        known.join(", ")
    ))
}

fn clause_accepts_format(clause: &Clause<'_>, format: Format) -> bool {
    let (kind, subtype) = format.content_type().split_once('/').unwrap_or_default();
    match (clause.kind, clause.subtype) {
        ("*", "*") => true,
        (have, "*") => have == kind,
        (have, sub) => have == kind && sub == subtype,
    }
}

/// Returns the representation that a media range's `as` parameter requests, or `None` if it is unknown.
fn requested_shape(clause: &Clause<'_>) -> Option<Shape> {
    let version = clause.param("v").to_owned();
    let known = clause.param("g") == "meta.k8s.io" && ["v1", "v1beta1"].contains(&&*version);
    match clause.param("as") {
        "" => Some(Shape::Whole),
        "Table" if known => Some(Shape::Table(version)),
        "PartialObjectMetadata" | "PartialObjectMetadataList" if known => {
            Some(Shape::Metadata(version))
        }
        _ => None,
    }
}

/// The format of a request's body.
pub fn content(headers: &HeaderMap) -> Result<Format> {
    let text = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or("");
    let media = text.split(';').next().unwrap_or("").trim();
    match media {
        "" | "application/json" => Ok(Format::Json),
        "application/yaml" => Ok(Format::Yaml),
        "application/vnd.kubernetes.protobuf" => Ok(Format::Protobuf),
        _ => Err(unsupported(&[
            "application/json",
            "application/yaml",
            "application/vnd.kubernetes.protobuf",
        ])),
    }
}

/// Builds a 415 with upstream's message.
pub fn unsupported(known: &[&str]) -> Status {
    Status::unsupported_media_type(format!(
        "the body of the request was in an unknown format - accepted media types include: {}",
        known.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &[Format] = &[Format::Json, Format::Yaml, Format::Protobuf];

    fn negotiate_accept_header(accept: &str) -> Result<NegotiatedFormat> {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, accept.parse().unwrap());
        accepted(&headers, false, ALL)
    }

    #[test]
    fn kubectl_gets_a_table_and_generated_clients_get_json() {
        let kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,\
                       application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        assert_eq!(negotiate_accept_header(kubectl).unwrap().shape, Shape::Table("v1".to_owned()));
        let go = negotiate_accept_header("application/vnd.kubernetes.protobuf,application/json")
            .unwrap();
        assert_eq!((go.format, go.shape), (Format::Json, Shape::Whole));
        let only = negotiate_accept_header("application/vnd.kubernetes.protobuf").unwrap();
        assert_eq!(only.format, Format::Protobuf);
        assert_eq!(negotiate_accept_header("*/*").unwrap(), NegotiatedFormat::default());
        assert_eq!(negotiate_accept_header("application/yaml").unwrap().format, Format::Yaml);
    }

    #[test]
    fn unknown_media_types_are_skipped_or_rejected() {
        assert_eq!(
            negotiate_accept_header("application/json;as=Foo,application/json").unwrap(),
            NegotiatedFormat::default()
        );
        let error = negotiate_accept_header("text/plain").unwrap_err();
        assert_eq!(error.code, 406);
        assert_eq!(
            error.message,
            "only the following media types are accepted: application/json, application/yaml, \
             application/vnd.kubernetes.protobuf"
        );
    }
}
