//! Translates IngressRoutes and Middlewares, and sends requests through their routes.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use serde_json::{Value, json};

use super::resources::Middleware;
use super::*;
use crate::ingress::filters::{FilterState, RequestInfo};
use crate::ingress::table::budget::object_charge;
use crate::ingress::table::{Listener, Origin, RouteRequest, Router, Source};
use crate::reconcile::reflector::Sink;
use crate::reconcile::{Informer, Object};

struct Site {
    router: Router,
    middlewares: Informer<Middleware>,
    state: FilterState,
}

/// What became of a request.
struct Outcome {
    /// The Service and the target that it gets, or the status and location of an answer.
    text: String,
    request_headers: HeaderMap,
    response_headers: HeaderMap,
}

pub(super) fn route(rule: &str, service: &str) -> Value {
    json!({"kind": "Rule", "match": rule, "services": [{"name": service, "port": 80}]})
}

pub(super) fn with(mut object: Value, field: &str, value: Value) -> Value {
    object[field] = value;
    object
}

impl Site {
    fn new() -> Self {
        let state = FilterState::new("cluster.local", None);
        Self { router: Router::default(), middlewares: Informer::detached(), state }
    }

    fn put_middleware(&self, metadata: Value, spec: Value) {
        let metadata = with(metadata, "resourceVersion", json!("1"));
        let object = json!({"metadata": metadata, "spec": spec});
        self.middlewares.upsert(Bytes::from(object.to_string()));
    }

    /// Returns the warnings.
    fn put(&self, namespace: &str, year: u16, spec: Value) -> String {
        let created = format!("{year}-01-01T00:00:00Z");
        let metadata = json!({"namespace": namespace, "name": "web", "creationTimestamp": created,
            "annotations": {"clusterd.io/shared-with": "b"}});
        let object = IngressRoute::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();

        let middlewares = Middlewares::new(self.middlewares.clone());
        let lookups = Lookups { middlewares, services: None };
        let references = self.router.references();
        let translation =
            translate_ingress_route(&object, &lookups, references, &mut object_charge()).unwrap();
        let source = Source::new(ROUTE_KIND, namespace, "web");
        self.router.update(vec![(source, Some(translation.routes))]);
        translation.warnings.join("\n")
    }

    /// Serves `a.test` through these Middlewares, in order, and returns the warnings.
    fn put_chain(&self, specs: &[Value]) -> String {
        let mut names = Vec::new();
        for (index, spec) in specs.iter().enumerate() {
            let name = format!("m{}-{index}", self.middlewares.len());
            self.put_middleware(json!({"namespace": "a", "name": name}), spec.clone());
            names.push(json!({"name": name}));
        }
        self.put_using(json!(names))
    }

    fn put_using(&self, middlewares: Value) -> String {
        let route = with(route("Host(`a.test`)", "web"), "middlewares", middlewares);
        self.put("a", 2020, json!({"routes": [route]}))
    }

    async fn send(&self, method: &str, url: &str, headers: &[(&str, &str)]) -> Outcome {
        let uri: http::Uri = url.parse().unwrap();
        let host = uri.host().unwrap();
        let mut builder = Request::builder().method(method).header("host", host);
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }
        let target = uri.path_and_query().unwrap().as_str();
        let (mut head, ()) = builder.uri(target).body(()).unwrap().into_parts();

        let https = url.starts_with("https");
        let listener = if https { Listener::HTTPS } else { Listener::HTTP };
        let wanted = RouteRequest {
            listener,
            host,
            path: uri.path(),
            query: uri.query(),
            method: &head.method,
            headers: &head.headers,
            origin: Origin::default(),
        };
        let found = self.router.table().find(&wanted).map(|found| Arc::clone(found.route));

        let mut response_headers = HeaderMap::new();
        let Some(route) = found else {
            return Outcome {
                text: "404".to_owned(),
                request_headers: head.headers,
                response_headers,
            };
        };

        let client = [192, 0, 2, 7].into();
        let info = RequestInfo { client, https, host, port: listener.port, https_port: 443 };
        let text = match route.filters.on_request(&self.state, &mut head, &info).await {
            Ok(exchange) => {
                exchange.on_response(StatusCode::OK, &mut response_headers, None);
                let backend = route.choose_backend().unwrap().backend.as_ref();
                format!("{} {}", backend.map_or("none", |it| &it.service.name), head.uri)
            }
            Err(answer) => {
                let location = answer.headers().get("location").map(|it| it.to_str().unwrap());
                format!("{} {}", answer.status().as_u16(), location.unwrap_or("")).trim().to_owned()
            }
        };
        Outcome { text, request_headers: head.headers, response_headers }
    }

    async fn get(&self, url: &str) -> String {
        self.send("GET", url, &[]).await.text
    }
}

#[tokio::test]
async fn rules_select_requests_in_order_of_priority() {
    let site = Site::new();
    let routes = [
        with(route("Host(`a.test`) || Host(`B.test`, `c.test`)", "web"), "syntax", json!("v2")),
        route("Host(`a.test`) && (PathPrefix(`/api`) || Path(`/rpc`)) && !Method(`DELETE`)", "api"),
        route("Host(`a.test`) && !(PathPrefix(`/api`) || !Query(`v`, `2`))", "next"),
        with(route("Host(`a.test`) && Header(`X-Beta`, `1`)", "beta"), "priority", json!(900)),
        with(route("Host(`a.test`) && PathPrefix(`/low`)", "low"), "priority", json!(1)),
        route(r"HostRegexp(`^.+\.d\.test$`) && PathRegexp(`\.png$`)", "images"),
    ];
    assert_eq!(site.put("a", 2020, json!({"routes": routes})), "");

    for (url, expected) in [
        ("http://b.test/api", "web /api"),
        ("https://c.test/", "web /"),
        ("http://a.test/apis", "api /apis"),
        ("http://a.test/rpc", "api /rpc"),
        ("http://a.test/rpc/x", "web /rpc/x"),
        ("http://a.test/x?v=2", "next /x?v=2"),
        ("http://a.test/low", "web /low"),
        ("http://x.d.test/a.png", "images /a.png"),
        ("http://x.d.test/a.jpg", "404"),
    ] {
        assert_eq!(site.get(url).await, expected, "{url}");
    }
    assert_eq!(site.send("DELETE", "http://a.test/api", &[]).await.text, "web /api");
    assert_eq!(site.send("GET", "http://a.test/api", &[("x-beta", "1")]).await.text, "beta /api");
}

#[tokio::test]
async fn a_priority_takes_nothing_from_another_namespace() {
    let site = Site::new();
    site.put("a", 2020, json!({"routes": [route("Host(`a.test`) && PathPrefix(`/app`)", "own")]}));

    let rules = ["", " && PathPrefix(`/app`) && Method(`GET`)", " && PathRegexp(`^/app/long`)"];
    let routes = rules.map(|rule| {
        with(route(&format!("Host(`a.test`){rule}"), "later"), "priority", json!(9000))
    });
    site.put("b", 2021, json!({"routes": routes}));

    assert_eq!(site.get("http://a.test/app/long").await, "own /app/long");
    assert_eq!(site.get("http://a.test/free").await, "later /free");
}

#[tokio::test]
async fn what_is_not_supported_is_named_and_opens_nothing() {
    let web = || route("Host(`a.test`)", "web");
    let foreign = json!([{"name": "web", "namespace": "b", "port": 80}]);
    let explosive = vec!["(Path(`/a`) || Path(`/b`))"; 20].join(" && ");
    let guard = with(route(&explosive, "web"), "middlewares", json!([{"name": "office"}]));

    for (spec, warning, expected) in [
        (json!({"routes": [route("Host(`a.test`) && ClientIP(`x`)", "web")]}), "ClientIP", "503"),
        (json!({"routes": [web()], "tls": {"options": {"name": "x"}}}), "tls.options", "503"),
        (json!({"routes": [with(web(), "middleware", json!([]))]}), "routes.middleware", "503"),
        (json!({"routes": [web()], "entryPoints": ["internal"]}), "internal", "404"),
        (json!({"routes": [with(web(), "services", foreign)]}), "namespace", "none /"),
        (json!({"routes": [route("Host(`a.test`", "web")]}), ") is expected", "404"),
        (json!({"routes": [route(&explosive, "web")]}), "too many", "404"),
        (json!({"routes": [guard]}), "cannot be read", "503"),
        (json!({"routes": [route(&"(".repeat(9000), "web")]}), "too long", "404"),
        (json!({"routes": "all"}), "not served", "404"),
        (json!({"routes": [web()], "tls": {"certResolver": "x"}}), "certResolver", "web /"),
    ] {
        let site = Site::new();
        let warnings = site.put("a", 2020, spec);
        assert!(warnings.contains(warning), "{warning}: {warnings}");
        assert_eq!(site.get("https://a.test/").await, expected, "{warning}");
    }
}

#[tokio::test]
async fn middlewares_redirect_and_change_paths() {
    let site = Site::new();
    let www = json!({"regex": "^http://a.test/old/(.*)", "replacement": "https://b.test/${1}"});

    for (spec, path, expected) in [
        (
            json!({"redirectScheme": {"scheme": "https", "permanent": true}}),
            "/a?b",
            "301 https://a.test/a?b",
        ),
        (json!({"redirectScheme": {"scheme": "http"}}), "/a", "web /a"),
        (json!({"redirectRegex": www}), "/old/a?b", "302 https://b.test/a?b"),
        (json!({"redirectRegex": www}), "/new", "web /new"),
        (json!({"stripPrefix": {"prefixes": ["/x", "/app"]}}), "/app/a%2Fb?c", "web /a%2Fb?c"),
        (json!({"stripPrefix": {"prefixes": ["/app"]}}), "/app", "web /"),
        (json!({"stripPrefix": {"prefixes": ["/app"]}}), "/app../a", "400"),
        (json!({"addPrefix": {"prefix": "/admin"}}), "/a?b", "web /admin/a?b"),
        (json!({"replacePath": {"path": "/new"}}), "/a?b", "web /new?b"),
        (json!({"replacePathRegex": {"regex": "o(.)", "replacement": "$1"}}), "/oa/ob", "web /a/b"),
        (json!({"ipAllowList": {"sourceRange": ["192.0.2.0/24"]}}), "/", "web /"),
        (json!({"ipWhiteList": {"sourceRange": ["10.0.0.0/8"]}}), "/", "403"),
    ] {
        assert_eq!(site.put_chain(std::slice::from_ref(&spec)), "", "{spec}");
        assert_eq!(site.get(&format!("http://a.test{path}")).await, expected, "{spec}");
    }

    site.put_chain(&[json!({"rateLimit": {"average": 1, "period": "24h", "burst": 2}})]);
    for expected in ["web /", "web /", "429"] {
        assert_eq!(site.get("http://a.test/").await, expected);
    }
}

#[tokio::test]
async fn the_first_headers_middleware_has_the_last_word_on_a_response() {
    let site = Site::new();
    let first = json!({"frameDeny": true, "stsSeconds": 60, "stsPreload": true,
        "customRequestHeaders": {"X-Added": "1", "X-Removed": ""}});
    let second = json!({"customResponseHeaders": {"X-Frame-Options": "no", "X-Own": "2"}});
    assert_eq!(site.put_chain(&[json!({"headers": first}), json!({"headers": second})]), "");

    let outcome = site.send("GET", "https://a.test/", &[("x-removed", "1")]).await;
    assert_eq!(outcome.request_headers["x-added"], "1");
    assert!(!outcome.request_headers.contains_key("x-removed"));
    assert_eq!(outcome.response_headers["x-frame-options"], "DENY");
    assert_eq!(outcome.response_headers["x-own"], "2");
    assert_eq!(outcome.response_headers["strict-transport-security"], "max-age=60; preload");

    let plain = site.send("GET", "http://a.test/", &[]).await;
    assert!(!plain.response_headers.contains_key("strict-transport-security"));
}

#[tokio::test]
async fn a_middleware_that_may_guard_a_route_fails_closed() {
    let site = Site::new();
    for (spec, warning) in [
        (json!({"digestAuth": {"secret": "users"}}), "digestAuth"),
        (json!({"plugin": {"bouncer": {}}}), "plugin"),
        (json!({"ipAllowList": {"sourceRange": []}}), "no range"),
        (json!({"ipAllowList": {"sourceRange": ["::/0"], "ipStrategy": {}}}), "ipStrategy"),
        (json!({"headers": {"allowedHosts": ["b.test"]}}), "allowedHosts"),
        (json!({"chain": {"middlewares": [{"name": "missing"}]}}), "missing does not exist"),
        (json!({"chain": {"middlewares": [{"name": "auth@file"}]}}), "provider"),
        (json!({}), "one type"),
    ] {
        let warnings = site.put_chain(&[spec]);
        assert!(warnings.contains(warning), "{warning}: {warnings}");
        assert_eq!(site.get("http://a.test/").await, "503", "{warning}");
    }

    let itself = json!([{"name": "loop"}]);
    site.put_middleware(
        json!({"namespace": "a", "name": "loop"}),
        json!({"chain": {"middlewares": itself}}),
    );
    assert!(site.put_using(itself).contains("loop"));
    assert_eq!(site.get("http://a.test/").await, "503");

    assert!(site.put_chain(&[json!({"compress": {}})]).contains("ignored"));
    assert_eq!(site.get("http://a.test/").await, "web /");
}

#[tokio::test]
async fn credentials_stay_in_their_namespace_unless_they_are_shared() {
    let site = Site::new();
    let token = json!({"headers": {"customRequestHeaders": {"Authorization": "token"}}});
    let shared = json!({"clusterd.io/shared-with": "c, a"});
    let metadata = |name: &str| json!({"namespace": "b-b", "name": name});
    site.put_middleware(metadata("token"), token.clone());
    site.put_middleware(metadata("users"), json!({"basicAuth": {"secret": "users"}}));
    site.put_middleware(with(metadata("shared"), "annotations", shared), token);
    site.put_middleware(metadata("a-prefix"), json!({"addPrefix": {"prefix": "/p"}}));

    for (wanted, expected) in [
        (json!({"name": "token", "namespace": "b-b"}), "503"),
        (json!({"name": "b-b-users@kubernetescrd"}), "503"),
        (json!({"name": "shared", "namespace": "b-b"}), "web /"),
        (json!({"name": "b-b-a-prefix@kubernetescrd"}), "web /p/"),
    ] {
        site.put_using(json!([wanted]));
        assert_eq!(site.get("http://a.test/").await, expected, "{wanted}");
    }
    assert!(site.router.references().secrets().is_empty());
}
