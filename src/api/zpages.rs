//! `/statusz` and `/flagz`: a master's start time, version and flags.
//!
//! Both are text for people, unless the client asks for their kind in `config.k8s.io`. They pass
//! authorization like any other path, and the flags are already free of secrets when they get here.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::json;

use super::body::{self, Reply};
use super::negotiate::{self, Clause, Format};
use super::state::Api;
use crate::object::schema::encode;
use crate::object::version::{MINOR, git_version};
use crate::object::{Status, Value, time};

const GROUP: &str = "config.k8s.io";
/// The name under which kube-apiserver reports itself.
const COMPONENT: &str = "apiserver";
const DEPRECATED_VERSION: &str = "v1alpha1";
/// The paths that help to debug a master.
const PATHS: [&str; 7] =
    ["/flagz", "/healthz", "/livez", "/metrics", "/readyz", "/statusz", "/version"];

/// A page in both of its forms.
struct Page {
    kind: &'static str,
    text: String,
    fields: Value,
}

/// The form of a page that a client accepts.
enum Form<'a> {
    Text,
    Object { format: Format, version: &'a str },
}

/// Serves a GET request. Returns `None` for the path of another page.
pub(super) fn serve(api: &Api, path: &str, headers: &HeaderMap) -> Option<Reply> {
    let page = match path {
        "/statusz" => status_page(api),
        "/flagz" => flags_page(api.shown_flags.get()?),
        _ => return None,
    };
    Some(respond(page, headers))
}

fn status_page(api: &Api) -> Page {
    let uptime = api.clock.monotonic().saturating_sub(api.started_at);
    let now = api.clock.now();
    let started = time::seconds(now.checked_sub(uptime).unwrap_or(now));
    let seconds = uptime.as_secs();

    let version = git_version();
    let version = version.trim_start_matches('v');
    let text = format!(
        "Started: {started}\nUp: {} hr {:02} min {:02} sec\nBinary version: {version}\n\
         Emulation version: 1.{MINOR}\nPaths: {}\n",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60,
        PATHS.join(" ")
    );

    let fields = json!({
        "startTime": started,
        "uptimeSeconds": seconds,
        "goVersion": "none",
        "binaryVersion": version,
        "emulationVersion": format!("1.{MINOR}"),
        "paths": PATHS,
    });
    Page { kind: "Statusz", text, fields }
}

fn flags_page(flags: &BTreeMap<String, String>) -> Page {
    let lines = Vec::from_iter(flags.iter().map(|(name, value)| format!("{name}={value}\n")));
    Page { kind: "Flagz", text: lines.concat(), fields: json!({"flags": flags}) }
}

fn respond(page: Page, headers: &HeaderMap) -> Reply {
    let Page { kind, text, mut fields } = page;
    let clauses = negotiate::clauses(headers);
    let form = match clauses.is_empty() {
        true => Some(Form::Text),
        false => clauses.iter().find_map(|clause| accepted_form(clause, kind)),
    };

    match form {
        None => body::failure(&Status::not_acceptable(format!(
            "accept text/plain, or application/json;g={GROUP};v=v1beta1;as={kind}"
        ))),
        Some(Form::Text) => {
            let name = kind.to_lowercase();
            let text = format!(
                "{COMPONENT} {name}\nThis text is for people, and its format may change.\n\n{text}"
            );
            body::reply(StatusCode::OK, "text/plain; charset=utf-8", text)
        }
        Some(Form::Object { format, version }) => {
            fields["apiVersion"] = format!("{GROUP}/{version}").into();
            fields["kind"] = kind.into();
            fields["metadata"] = json!({"name": COMPONENT});

            let bytes = match format {
                Format::Yaml => encode::yaml(&fields).into_bytes(),
                _ => body::to_bytes(&fields),
            };
            let mut reply = body::reply(StatusCode::OK, format.content_type(), bytes);
            if version == DEPRECATED_VERSION {
                let warning = "299 - \"config.k8s.io/v1alpha1 is deprecated; use v1beta1\"";
                reply.headers_mut().insert(header::WARNING, HeaderValue::from_static(warning));
            }
            reply
        }
    }
}

fn accepted_form<'a>(clause: &'a Clause<'_>, kind: &str) -> Option<Form<'a>> {
    let format = match (clause.kind, clause.subtype) {
        ("text", "plain" | "*") | ("*", "*") => return Some(Form::Text),
        ("application", "json") => Format::Json,
        ("application", "yaml") => Format::Yaml,
        _ => return None,
    };

    let version = clause.param("v");
    let is_served = clause.param("g") == GROUP
        && clause.param("as") == kind
        && matches!(version, DEPRECATED_VERSION | "v1beta1");
    is_served.then_some(Form::Object { format, version })
}
