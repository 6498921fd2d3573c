//! Admission of CONNECT requests, such as exec. The admitted object is built from the URL's query
//! parameters, for example a PodExecOptions.

use serde_json::json;

use crate::api::admission::Operation;
use crate::api::handlers::Request;
use crate::api::handlers::admit::Admission;
use crate::api::query::Query;
use crate::api::router::percent_decode;
use crate::api::state::Call;
use crate::client::http::escape;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};

/// Runs admission for an exec, attach, port-forward or proxy request, and applies any mutation of its
/// options to the request.
pub(super) async fn admit_connect_request(call: &Call, request: &mut Request) -> Result<()> {
    let gvk = super::body_kind(call)?;
    let mut options = parse_connect_options(&call.attributes.subresource, request)?;
    options["apiVersion"] = gvk.api_version().into();
    options["kind"] = gvk.kind.as_str().into();

    let name = &call.attributes.name;
    let mut admission = Admission::new(call, Operation::Connect, name, None, false).with_kind(gvk);
    let admitted = admission.mutate(options.clone()).await?;
    let admitted = admission.validate(admitted).await?;

    if admitted["path"] != options["path"] {
        let segments = meta::text(&admitted, &["path"]).trim_start_matches('/').split('/');
        request.rest = format!("/{}", segments.map(escape).collect::<Vec<_>>().join("/"));
    } else if admitted != options {
        request.query = options_to_query(&admitted);
    }
    Ok(())
}

fn parse_connect_options(subresource: &str, request: &Request) -> Result<Value> {
    let query = &request.query;
    let mut options = match subresource {
        "proxy" => json!({"path": percent_decode(&request.rest, false)}),
        "portforward" => {
            let ports = query.all("ports").flat_map(|list| list.split(','));
            let parse = |port: &str| {
                let invalid = || format!("ports: {port:?} is not a port number");
                port.parse().map_err(|_| Status::bad_request(invalid()))
            };
            let ports = ports.filter(|port| !port.is_empty()).map(parse);
            json!({"ports": ports.collect::<Result<Vec<u16>>>()?})
        }
        _ => {
            let command = query.all("command").filter(|_| subresource == "exec");
            json!({"stdin": query.flag("stdin"), "stdout": query.flag("stdout"),
                "stderr": query.flag("stderr"), "tty": query.flag("tty"),
                "container": query.get("container"), "command": command.collect::<Vec<_>>()})
        }
    };

    if let Some(fields) = options.as_object_mut() {
        fields.retain(|_, value| ![json!(false), json!(""), json!([])].contains(value));
    }
    Ok(options)
}

fn options_to_query(options: &Value) -> Query {
    let mut pairs = Vec::new();
    for name in ["stdin", "stdout", "stderr", "tty", "container", "command", "ports"] {
        let value = &options[name];
        for item in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
            match item {
                Value::String(text) => pairs.push(format!("{name}={}", escape(text))),
                Value::Bool(_) | Value::Number(_) => pairs.push(format!("{name}={item}")),
                _ => {}
            }
        }
    }
    Query::parse(&pairs.join("&"))
}
