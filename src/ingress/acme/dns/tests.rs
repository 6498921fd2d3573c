//! Tests the zone file, and the providers against mocks. `tests/it/ingress/acme_dns.rs` tests orders with
//! Knot.

use std::convert::Infallible;
use std::fs;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::cloudflare::Cloudflare;
use super::http_api::{Credentials, HttpApi};
use super::provider::{Provider, ProviderError};
use super::*;
use crate::stdx::tasks::Tasks;

const SECRET: &str = "c2VjcmV0";

fn parse(text: &str) -> Result<DnsSettings, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("secret"), format!("\u{feff}{SECRET}\r\n")).unwrap();
    fs::write(directory.path().join("words"), "not base64").unwrap();

    DnsSettings::parse(text, directory.path())
}

fn one_zone(fields: &str) -> String {
    format!("zones: [{{name: a.test, namespaces: [shop], {fields}}}]")
}

fn provider(settings: &DnsSettings) -> &Provider {
    settings.zone_of("a.test").unwrap().provider.as_ref().unwrap()
}

fn record(value: &str) -> TxtRecord {
    TxtRecord { name: "_acme-challenge.a.test".to_owned(), value: value.to_owned() }
}

#[test]
fn the_most_specific_zone_decides_who_may_use_a_host() {
    let settings = parse(
        "zones:\r\n\
         - {name: A.Test., namespaces: [shop], cloudflare: {token-file: secret}}\r\n\
         - {name: team.dev.a.test, namespaces: [team]}\r\n\
         - {name: acme.a.test, namespaces: []}\r\n\
         - {name: open.test, namespaces: ['*']}\r\n",
    )
    .unwrap();

    for (namespace, host, expected) in [
        ("shop", "a.test", true),
        ("shop", "*.a.test", true),
        ("shop", "nota.test", false),
        ("shop", "*.test", false),
        ("shop", "x.acme.a.test", false),
        ("shop", "x.team.dev.a.test", false),
        ("shop", "*.dev.a.test", false),
        ("team", "*.team.dev.a.test", true),
        ("team", "www.a.test", false),
        ("any", "*.open.test", true),
    ] {
        assert_eq!(settings.allows(namespace, host), expected, "{namespace} {host}");
    }
}

#[test]
fn errors_say_what_is_wrong_and_quote_no_secret() {
    let hook = "webhook: {url: 'http://localhost'}";
    let update = "rfc2136: {server: localhost, key-name: k";

    for (text, expected) in [
        (String::new(), "at least one entry"),
        ("zones: [{name: a.test}]".to_owned(), "zone a.test: needs namespaces"),
        ("zones: [{name: '*.a.test'}]".to_owned(), "without a wildcard"),
        ("zones: [{name: a.test, namespaces: ['a-*']}]".to_owned(), "name of a namespace"),
        (one_zone(""), "at least one zone needs"),
        (one_zone(&format!("cloudflare: {SECRET}")), "expected a map"),
        (one_zone(&format!("cloudflare: {{token: {SECRET}}}")), "expected `token-file`"),
        (one_zone("cloudflare: {token-file: missing}"), "missing: No such file"),
        (one_zone(&format!("{hook}, cloudflare: {{token-file: secret}}")), "only one of"),
        (one_zone(&format!("{hook}, name-servers: [ns.a.test]")), "must be an IP address"),
        (one_zone(&format!("webhook: {{url: 'http://a:{SECRET}@localhost'}}")), "without a user"),
        (one_zone("webhook: {url: 'http://localhost', username: a}"), "with password-file"),
        (one_zone(&format!("{update}, key-file: words}}")), "in base64"),
        (one_zone(&format!("{update}, key-file: secret, algorithm: hmac-md5}}")), "hmac-sha256"),
        (one_zone(hook) + "\npropagation-timeout: 2h", "at most 1h"),
    ] {
        let error = parse(&text).err().unwrap().to_string();
        assert!(error.contains(expected) && !error.contains(SECRET), "{text}: {error}");
    }
}

#[derive(Clone)]
struct Call {
    /// The method and the URI.
    line: String,
    authorization: String,
    body: Value,
}

type Handler = Arc<dyn Fn(Call) -> (u16, Value) + Send + Sync>;

async fn respond(
    handler: Handler,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let line = format!("{} {}", request.method(), request.uri());
    let authorization = request.headers()["authorization"].to_str().unwrap().to_owned();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let body = serde_json::from_slice(&body).unwrap_or_default();

    let (status, body) = handler(Call { line, authorization, body });
    Ok(Response::builder().status(status).body(Full::from(body.to_string())).unwrap())
}

/// Starts an HTTP server on loopback, and returns its URL.
async fn serve(tasks: &Tasks, handler: Handler) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());

    tasks.spawn_once("mock provider", async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(|request| respond(handler.clone(), request));
            let mut server = http1::Builder::new();
            let _ = server.keep_alive(false).serve_connection(TokioIo::new(stream), service).await;
        }
    });
    url
}

fn cloudflare_error(status: u16, code: u32, message: &str) -> (u16, Value) {
    let errors = json!([{"code": code, "message": message}]);
    (status, json!({"success": false, "errors": errors, "messages": [], "result": null}))
}

/// Answers like Cloudflare's API with one zone. It lists all records, whatever the filter.
fn mock_cloudflare(records: &mut Vec<Value>, mut call: Call) -> (u16, Value) {
    const RECORDS: &str = "/client/v4/zones/z1/dns_records";
    if call.authorization != "Bearer good" {
        return cloudflare_error(403, 9109, "Invalid access token");
    }

    let filter = "type=TXT&name.exact=_acme-challenge.a.test&content.contains=";
    let result = if call.line == "GET /client/v4/zones?name=a.test" {
        json!([{"id": "z1", "name": "a.test", "name_servers": ["ns.provider.test"]}])
    } else if call.line.starts_with("GET /client/v4/zones?") {
        json!([])
    } else if call.line.starts_with(&format!("GET {RECORDS}?{filter}")) {
        json!(records)
    } else if call.line == format!("POST {RECORDS}") {
        if records.iter().any(|other| other["content"] == call.body["content"]) {
            return cloudflare_error(400, 81058, "An identical record already exists.");
        }
        call.body["id"] = format!("r{}", records.len()).into();
        records.push(call.body.clone());
        call.body
    } else if let Some(id) = call.line.strip_prefix(&format!("DELETE {RECORDS}/")) {
        records.retain(|record| record["id"] != id);
        json!({"id": id})
    } else {
        return cloudflare_error(404, 7003, "No route for that URI");
    };

    (200, json!({"success": true, "errors": [], "messages": [], "result": result}))
}

fn cloudflare(url: &str, token: &str) -> Cloudflare {
    let url = format!("{url}/client/v4").parse().unwrap();
    let credentials = Credentials::Token(token.to_owned());

    Cloudflare { api: HttpApi { url, credentials, roots: None } }
}

#[tokio::test]
async fn cloudflare_changes_one_value_of_the_set() {
    let foreign = json!({"id": "foreign", "name": "_acme-challenge.a.test", "content": "other"});
    let records = Arc::new(Mutex::new(vec![foreign.clone()]));
    let shared = records.clone();
    let tasks = Tasks::new();
    let url = serve(&tasks, Arc::new(move |call| mock_cloudflare(&mut shared.lock(), call))).await;
    let provider = cloudflare(&url, "good");

    for value in ["apex", "wildcard", "apex"] {
        provider.add("a.test", &record(value)).await.unwrap();
    }
    for _ in 0..2 {
        provider.remove("a.test", &record("apex")).await.unwrap();
    }

    let kept = json!({"id": "r2", "type": "TXT", "name": "_acme-challenge.a.test", "ttl": 60,
        "content": "\"wildcard\"", "comment": "ACME challenge of clusterd"});
    assert_eq!(*records.lock(), [foreign, kept]);
    assert_eq!(provider.name_servers("a.test").await.unwrap(), ["ns.provider.test"]);

    let unknown = provider.add("b.test", &record("apex")).await;
    assert!(matches!(unknown, Err(ProviderError::UnknownZone)));
    let refused = cloudflare(&url, "bad").add("a.test", &record("apex")).await.unwrap_err();
    assert!(refused.to_string().contains("Invalid access token (code 9109)"), "{refused}");
}

#[tokio::test]
async fn the_webhook_gets_the_requests_of_httpreq() {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let shared = calls.clone();
    let handler = move |call: Call| {
        let status = if call.body["value"] == "refused" { 403 } else { 200 };
        shared.lock().push(call);
        (status, json!("internal detail"))
    };
    let tasks = Tasks::new();
    let url = serve(&tasks, Arc::new(handler)).await;

    let fields = format!("webhook: {{url: '{url}/dns/', username: me, password-file: secret}}");
    let settings = parse(&one_zone(&fields)).unwrap();
    provider(&settings).add("a.test", &record("value")).await.unwrap();
    provider(&settings).remove("a.test", &record("value")).await.unwrap();

    let seen = calls.lock().clone();
    assert_eq!([&seen[0].line, &seen[1].line], ["POST /dns/present", "POST /dns/cleanup"]);
    for call in seen {
        assert_eq!(call.authorization, "Basic bWU6YzJWamNtVjA=");
        assert_eq!(call.body, json!({"fqdn": "_acme-challenge.a.test.", "value": "value"}));
    }

    let error = provider(&settings).add("a.test", &record("refused")).await.unwrap_err();
    assert_eq!(error.to_string(), "the response has the status 403 Forbidden");
}

#[tokio::test]
async fn an_update_fails_without_the_servers_signature() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let fields = format!("rfc2136: {{server: '{address}', key-name: k, key-file: secret}}");
    let settings = parse(&one_zone(&fields)).unwrap();

    // The echo of a request reads as a success with a wrong signature.
    let echo = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let length = stream.read_u16().await.unwrap();
        let mut message = vec![0; length.into()];
        stream.read_exact(&mut message).await.unwrap();

        stream.write_u16(length).await.unwrap();
        stream.write_all(&message).await.unwrap();
    };

    let record = record("value");
    let (result, ()) = tokio::join!(provider(&settings).add("a.test", &record), echo);
    assert!(matches!(result, Err(ProviderError::Unsigned)));
}
