//! Traefik's Middlewares. The suite `traefik` compares them with the original.

use serde_json::{Value, json};

use super::*;
use crate::ingress::table::ObjectName;

/// `specs` is a list of Middlewares.
fn try_chain(specs: &Value, is_strict: bool) -> Result<Site, MiddlewareError> {
    let site = Site::with_filters(Arc::default());
    let user = ObjectName::new("default", "web");
    let usage =
        MiddlewareUse { name: user.clone(), is_strict, user: &user, references: &site.references };

    let mut chain = Chain::default();
    for (kind, settings) in specs.as_array().unwrap().iter().flat_map(|it| it.as_object().unwrap())
    {
        chain.add(kind, settings, &usage, &mut object_charge())?;
    }

    let warnings = chain.warnings.clone();
    Ok(Site { filters: Arc::new(chain.into_filters(RouteSettings::default())), warnings, ..site })
}

fn chain(specs: &Value) -> Site {
    try_chain(specs, false).unwrap()
}

#[test]
fn the_headers_of_a_whole_chain_are_limited() {
    let many: BTreeMap<_, _> = (0..300).map(|number| (format!("h{number}"), "v")).collect();
    let names: Vec<_> = many.keys().collect();

    for spec in [
        json!({"headers": {"customRequestHeaders": many}}),
        json!({"headers": {"customResponseHeaders": many}}),
        json!({"headers": {"contentSecurityPolicy": "a".repeat(40_000)}}),
        json!({"forwardAuth": {"address": "http://a.b.svc", "authResponseHeaders": names}}),
    ] {
        assert!(try_chain(&json!([spec]), false).is_ok());

        let twice = try_chain(&json!([spec, spec]), false);
        assert!(matches!(twice, Err(MiddlewareError::TooManyHeaders { .. })));
    }
}

#[tokio::test]
async fn no_rules_overflow_a_header_map() {
    let names: Vec<String> = (0..26_000).map(|number| format!("h{number}")).collect();
    let pairs: Vec<_> = names.iter().map(|name| (name.as_str(), "v")).collect();
    let modifiers = pairs.chunks(16).map(|set| HeaderModifier::new(set, &[], &[]).unwrap());

    let for_requests = modifiers.clone().map(FilterRule::RequestHeaders);
    let rules = for_requests.chain(modifiers.map(FilterRule::ResponseHeaders)).collect();
    let site = Site::with_filters(Arc::new(Filters::new(RouteSettings::default(), rules)));

    assert_eq!(site.status(&[]).await, 431);
}

#[test]
fn invalid_settings_are_refused() {
    for spec in [
        json!({"headers": {"frameDeny": false}}),
        json!({"headers": {"customRequestHeaders": {"X-Clusterd-Auth-Depth": ""}}}),
        json!({"addPrefix": {}}),
        json!({"retry": {}}),
        json!({"stripPrefixRegex": {"regex": ["("]}}),
        json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8,192.0.2.0/24"]}}),
        json!({"inFlightReq": {"sourceCriterion": {"requestHost": true, "ipStrategy": {}}}}),
    ] {
        assert!(try_chain(&json!([spec]), false).is_err(), "{spec}");
    }
}

#[test]
fn the_smallest_limit_of_a_body_applies() {
    let site = chain(&json!([{"buffering": {"maxRequestBodyBytes": 5}},
        {"buffering": {"maxRequestBodyBytes": 50}}, {"buffering": {}}]));
    assert_eq!(site.filters.settings.body_bytes_max, Some(5));
}

#[tokio::test]
async fn requests_in_flight_count_by_host_or_by_a_header() {
    let one = json!({"inFlightReq": {"amount": 1}});
    let mut site = chain(&json!([one, one]));
    let first = site.forward("GET /", &[]).await;
    site.client = [192, 0, 2, 8].into();
    assert_eq!(site.status(&[]).await, 429);
    drop(first);
    assert_eq!(site.status(&[]).await, 200);

    let criterion = json!({"requestHeaderName": "X-Key"});
    let site = chain(&json!([{"inFlightReq": {"amount": 1, "sourceCriterion": criterion}}]));
    let _first = site.forward("GET /", &[("x-key", "a")]).await;
    assert_eq!(site.status(&[("x-key", "a")]).await, 429);
    assert_eq!(site.status(&[("x-key", "b")]).await, 200);
}

#[tokio::test]
async fn an_expression_strips_only_the_start_of_a_path() {
    let site = chain(&json!([{"stripPrefixRegex": {"regex": ["/v[0-9]+", "/a b"]}},
        {"addPrefix": {"prefix": "/new"}}]));

    for (target, expected, prefix) in [
        ("/v12/x?y", "/new/x?y", "/v12"),
        ("/v1", "/new", "/v1"),
        ("/x/v1", "/new/x/v1", ""),
        ("/a%20b/c%2Fd", "/new/c%2Fd", "/a b"),
    ] {
        let request = site.forward(&format!("GET {target}"), &[]).await.request;
        assert_eq!(request.uri, expected);
        assert_eq!(joined(&request.headers, "x-forwarded-prefix"), prefix);
    }
}

#[tokio::test]
async fn the_searches_of_a_chain_share_one_limit() {
    let strip = json!({"stripPrefixRegex": {"regex": ["^/x[a-z]{100}"]}});
    let long = format!("GET /{}", "a".repeat(15_000));
    chain(&json!([strip])).forward(&long, &[]).await;

    let site = chain(&Value::Array(vec![strip; 32]));
    assert_eq!(site.answer(&long, &[]).await.status(), StatusCode::URI_TOO_LONG);
}

#[tokio::test]
async fn a_claimed_scheme_ends_a_redirect_only_if_that_is_strict() {
    let claim = json!({"headers": {"customRequestHeaders": {"X-Forwarded-Proto": "https"}}});
    let redirect = json!({"redirectScheme": {"scheme": "https"}});

    let site = chain(&json!([claim, redirect]));
    assert_eq!(site.redirect("/a").await, "302 https://example.com/a");
    assert!(site.warnings[0].contains(STRICT_TRAEFIK));

    for (specs, status) in [(json!([claim, redirect]), 200), (json!([redirect, claim]), 302)] {
        let site = try_chain(&specs, true).unwrap();
        assert_eq!(site.status(&[]).await, status);
        assert!(site.warnings.is_empty());
    }
}

#[tokio::test]
async fn ssl_redirect_and_another_port_redirect() {
    let site = chain(&json!([{"headers": {"sslRedirect": true}}]));
    assert_eq!(site.redirect("/a?b").await, "301 https://example.com/a?b");
    assert_eq!(Site { port: 443, ..site }.status(&[]).await, 200);

    let site = chain(&json!([{"redirectScheme": {"scheme": "https", "port": "8443"}}]));
    assert_eq!(Site { port: 443, ..site }.redirect("/").await, "302 https://example.com:8443/");
}

#[tokio::test]
async fn only_a_preflight_request_learns_the_allowed_methods() {
    let site = chain(&json!([{"headers": {"accessControlAllowMethods": ["GET", "PUT"],
        "accessControlAllowOriginListRegex": ["^https://a\\."], "addVaryHeader": true}}]));

    for (origin, allowed) in [("https://a.test", "https://a.test"), ("https://b.test", "")] {
        let asking = [("origin", origin), ("access-control-request-method", "PUT")];
        let answer = site.answer("OPTIONS /", &asking).await;
        assert_eq!(answer.status(), StatusCode::OK);
        assert_eq!(joined(answer.headers(), "access-control-allow-methods"), "GET,PUT");
        assert_eq!(joined(answer.headers(), "access-control-allow-origin"), allowed);

        let headers = site.forward("GET /", &asking).await.respond(endpoint(1), &[]);
        assert_eq!(joined(&headers, "access-control-allow-methods"), "");
        assert_eq!(joined(&headers, "access-control-allow-origin"), allowed);
        assert_eq!(joined(&headers, "vary"), "Origin");
    }
}
