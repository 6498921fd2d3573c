//! Sends requests through the filters of annotated Ingresses and of Gateway API rules.

mod access;
mod backends;
mod gateway;
mod messages;
mod middlewares;
mod snippets;

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::Ingress;

use super::*;
use crate::ingress::table::budget::object_charge;
use crate::ingress::table::{PathMatch, References};

const CLIENT: [u8; 4] = [192, 0, 2, 7];

type Pairs<'a> = &'a [(&'a str, &'a str)];

/// The Ingress `default/web`. A name without a prefix gets that of ingress-nginx.
fn ingress(annotations: Pairs<'_>) -> Ingress {
    let key = |name: &str| match name.contains('/') {
        true => name.to_owned(),
        false => format!("nginx.ingress.kubernetes.io/{name}"),
    };
    let annotations: BTreeMap<_, _> =
        annotations.iter().map(|(name, value)| (key(name), (*value).to_owned())).collect();
    let mut ingress = Ingress::default();
    ingress.metadata.namespace = Some("default".to_owned());
    ingress.metadata.name = Some("web".to_owned());
    ingress.metadata.annotations = Some(annotations);
    ingress
}

/// One route for the host `example.com`.
struct Site {
    references: References,
    state: FilterState,
    filters: Arc<Filters>,
    warnings: Vec<String>,
    client: IpAddr,
    port: u16,
}

/// A request as the backend gets it.
struct Forwarded {
    request: Parts,
    exchange: Exchange,
}

impl Site {
    fn with_filters(filters: Arc<Filters>) -> Self {
        let (references, state) = (References::default(), FilterState::new("cluster.local", None));
        Self { references, state, filters, warnings: Vec::new(), client: CLIENT.into(), port: 80 }
    }

    fn new(path: &str, annotations: Pairs<'_>) -> Self {
        let site = Self::with_filters(Arc::default());
        let mut parsed =
            parse_annotations(&ingress(annotations), &site.references, &mut object_charge())
                .unwrap();
        let (_, filters) = parsed
            .for_path("example.com", path, PathMatch::prefix(path), &mut object_charge())
            .unwrap()
            .unwrap();
        Self { filters, warnings: parsed.warnings, ..site }
    }

    /// `line` is a method and a target, such as `GET /`.
    async fn send(&self, line: &str, headers: Pairs<'_>) -> Result<Forwarded, Response<Bytes>> {
        let (method, target) = line.split_once(' ').unwrap();
        let builder = http::Request::builder().method(method).uri(target);
        let (mut request, ()) = builder.body(()).unwrap().into_parts();
        request.headers = header_map(headers);
        request.headers.insert("host", HeaderValue::from_static("example.com"));
        let (client, port) = (self.client, self.port);
        let info =
            RequestInfo { client, https: port == 443, host: "example.com", port, https_port: 443 };
        let exchange = self.filters.on_request(&self.state, &mut request, &info).await?;
        Ok(Forwarded { request, exchange })
    }

    async fn forward(&self, line: &str, headers: Pairs<'_>) -> Forwarded {
        self.send(line, headers).await.unwrap()
    }

    async fn answer(&self, line: &str, headers: Pairs<'_>) -> Response<Bytes> {
        self.send(line, headers).await.err().expect("the request was forwarded")
    }

    /// The status for `GET /`, or 200 if the request is forwarded.
    async fn status(&self, headers: Pairs<'_>) -> u16 {
        self.send("GET /", headers).await.map_or_else(|answer| answer.status().as_u16(), |_| 200)
    }

    /// The status and location of a redirect.
    async fn redirect(&self, target: &str) -> String {
        let answer = self.answer(&format!("GET {target}"), &[]).await;
        format!("{} {}", answer.status().as_u16(), joined(answer.headers(), "location"))
    }
}

impl Forwarded {
    /// The headers that the client gets for a 200 with `headers`.
    fn respond(&self, endpoint: SocketAddr, headers: Pairs<'_>) -> HeaderMap {
        let mut headers = header_map(headers);
        self.exchange.on_response(StatusCode::OK, &mut headers, Some(endpoint));
        headers
    }
}

fn endpoint(number: u8) -> SocketAddr {
    ([10, 42, 0, number], 8080).into()
}

fn header_map(headers: Pairs<'_>) -> HeaderMap {
    let parse = |(name, value): &(&str, &str)| {
        (name.parse::<http::HeaderName>().unwrap(), value.parse::<HeaderValue>().unwrap())
    };
    headers.iter().map(parse).collect()
}

/// All values of a header, separated by `|`.
fn joined(headers: &HeaderMap, name: &str) -> String {
    let values = headers.get_all(name).iter().map(|value| value.to_str().unwrap());
    values.collect::<Vec<_>>().join("|")
}

#[test]
fn ingresses_without_rules_share_their_filters_and_have_no_warnings() {
    let plain = Site::new("/", &[]);
    assert!(!plain.filters.has_rules());
    assert_eq!(plain.filters.settings.https_redirect, HttpsRedirect::IfCertificate);
    let equivalent = Site::new(
        "/",
        &[
            ("cert-manager.io/cluster-issuer", "letsencrypt"),
            ("kubernetes.io/ingress.class", "nginx"),
            ("rewrite-target", "/"),
            ("ssl-redirect", "True"),
            ("proxy-body-size", "0"),
            ("proxy-buffering", "off"),
            ("enable-modsecurity", "false"),
            ("configuration-snippet", ""),
        ],
    );
    assert!(Arc::ptr_eq(&plain.filters, &equivalent.filters));
    assert_eq!(equivalent.warnings, [""; 0]);
}

#[tokio::test]
async fn an_unsupported_or_invalid_annotation_is_ignored_with_one_warning() {
    for (name, value, problem) in [
        ("proxy-buffer-size", "8k", "not supported"),
        ("auth-cache-key", "$remote_user", "not supported"),
        ("proxy-body-size", "8MB", "like 512k"),
        ("proxy-body-size", "99999999999999999g", "like 512k"),
        ("proxy-read-timeout", "-1", "seconds"),
        ("backend-protocol", "FCGI", "use HTTP or"),
        ("rewrite-target", "/$unknown", "$unknown"),
        ("upstream-vhost", "a\r\nX-Other: b", "control character"),
        ("permanent-redirect", "example.org", "https://"),
        ("app-root", "/", "like /app"),
        ("server-alias", "a.example.com, b_c", "\"b_c\""),
        ("limit-rps", "ten", "whole number"),
        ("cors-allow-origin", "https://example.org", "without enable-cors"),
        ("canary-weight", "10", "without canary"),
        ("auth-signin", "https://example.org", "without auth-url"),
        ("traefik.ingress.kubernetes.io/router.entrypoints", "vpn", "not served"),
        ("haproxy.org/timeout-server", "5s", "another ingress controller"),
    ] {
        let site = Site::new("/", &[(name, value)]);
        let [warning] = &site.warnings[..] else { panic!("{name}: {:?}", site.warnings) };
        assert!(warning.contains(name) && warning.contains(problem), "{warning}");
        assert_eq!(site.status(&[]).await, 200, "{name}");
    }
}

#[tokio::test]
async fn variables_cannot_multiply_a_request() {
    let long = format!("GET /{}", "a".repeat(15_000));

    let many = Site::new("/", &[("rewrite-target", &"$uri".repeat(10_000))]);
    assert!(many.warnings[0].contains("64 variables"), "{:?}", many.warnings);
    assert_eq!(many.forward(&long, &[]).await.request.uri.path().len(), 15_001);

    let value = format!("https://{}", "$uri".repeat(64));
    for name in ["rewrite-target", "permanent-redirect", "upstream-vhost", "upstream-hash-by"] {
        let site = Site::new("/", &[(name, &value)]);
        assert_eq!(site.answer(&long, &[]).await.status(), StatusCode::URI_TOO_LONG, "{name}");
    }
}
