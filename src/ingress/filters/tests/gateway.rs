//! Tests of the filters of Gateway API.

use super::*;

fn site(rules: Vec<FilterRule>) -> Site {
    Site::with_filters(Arc::new(Filters::new(RouteSettings::default(), rules)))
}

#[tokio::test]
async fn headers_are_set_added_and_removed() {
    let modifier = HeaderModifier::new(&[("A", "1"), ("a", "2")], &[("b", "1")], &["C"]).unwrap();
    let rules =
        vec![FilterRule::RequestHeaders(modifier.clone()), FilterRule::ResponseHeaders(modifier)];
    let original = [("a", "0"), ("b", "0"), ("c", "0")];
    let forwarded = site(rules).forward("GET /", &original).await;
    for headers in [&forwarded.request.headers, &forwarded.respond(endpoint(1), &original)] {
        assert_eq!(["a", "b", "c"].map(|name| joined(headers, name)), ["1", "0|1", ""]);
    }
    assert!(HeaderModifier::new(&[("Content-Length", "0")], &[], &[]).is_err());
    assert!(HeaderModifier::new(&[], &[("a", "b\r\nc: d")], &[]).is_err());
}

#[tokio::test]
async fn a_prefix_is_replaced_by_path_elements() {
    for (request, matched, replacement, expected) in [
        ("/a/b?c", "/a", "/x", "/x/b?c"),
        ("/a/b", "/a/", "/x/", "/x/b"),
        ("/a", "/a", "/x", "/x"),
        ("/a/", "/a", "/x", "/x/"),
        ("/a/b", "/a", "", "/b"),
        ("/a", "/a", "/", "/"),
        ("/a/b", "/", "/x", "/x/a/b"),
        ("/a%40/b/c", "/a@/b", "/x", "/x/c"),
    ] {
        let path = PathModifier::prefix(matched, replacement);
        let rewrite = UrlRewrite::new(Some("a.org"), Some(path)).unwrap();
        let site = site(vec![FilterRule::Rewrite(rewrite)]);
        let forwarded = site.forward(&format!("GET {request}"), &[]).await;
        assert_eq!(forwarded.request.uri.to_string(), expected);
        assert_eq!(forwarded.request.headers["host"], "a.org");
    }
}

#[tokio::test]
async fn a_redirect_keeps_the_listener_port_unless_it_sets_a_scheme_or_port() {
    for (listener, scheme, port, origin) in [
        (80, None, None, "http://example.com"),
        (443, None, None, "https://example.com"),
        (8080, None, None, "http://example.com:8080"),
        (8080, Some("https"), None, "https://example.com"),
        (8080, None, Some(80), "http://example.com"),
        (443, Some("http"), Some(443), "http://example.com:443"),
    ] {
        let redirect = Redirect::new(scheme, None, port, Some(PathModifier::full("/new")), 302);
        let site = Site { port: listener, ..site(vec![FilterRule::Redirect(redirect.unwrap())]) };
        assert_eq!(site.redirect("/old?a").await, format!("302 {origin}/new?a"));
    }
    assert!(Redirect::new(None, None, None, None, 200).is_err());
}

#[tokio::test]
async fn cors_replaces_wildcards_with_what_the_client_asked_for() {
    let (origins, any) = (["https://*.a.org".to_owned()], ["*".to_owned()]);
    let site =
        site(vec![FilterRule::Cors(Cors::new(&origins, &any, &any, &any, true, 5).unwrap())]);
    let preflight = |origin| [("origin", origin), ("access-control-request-method", "PUT")];
    let allowed = site.answer("OPTIONS /", &preflight("https://x.y.a.org")).await;
    let values = ["allow-origin", "allow-methods", "allow-headers", "expose-headers"]
        .map(|name| joined(allowed.headers(), &format!("access-control-{name}")));
    assert_eq!(values, ["https://x.y.a.org", "PUT", "", ""]);
    let refused = site.answer("OPTIONS /", &preflight("https://b.org")).await;
    assert!(!refused.headers().contains_key("access-control-allow-origin"));
    assert!(site.send("OPTIONS /", &[]).await.is_ok());
}
