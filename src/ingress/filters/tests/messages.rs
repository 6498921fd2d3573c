//! Tests of the annotations for rewrites, redirects and CORS.

use super::*;

#[tokio::test]
async fn rewrite_target_replaces_the_path() {
    for (path, target, request, expected) in [
        ("/app(/|$)(.*)", "/$2", "/app", "/"),
        ("/app(/|$)(.*)", "/$2", "/APP/a/b?c=d", "/a/b?c=d"),
        ("/app(/|$)(.*)", "/$2", "/app/a%2Fb%20%FF", "/a%2Fb%20%FF"),
        ("/é/(.)(.*)", "/$2/$1", "/%C3%A9/%C3%A4b", "/b/%C3%A4"),
        ("/app", "/", "/app/a?b", "/?b"),
        ("/app/(.*)", "$1", "/app/a", "/a"),
        ("/app/(.*)", "/${1}x$10$7", "/app/a", "/axa0"),
        ("/app/(.*)", "/find?name=$1", "/app/a&b?c=d", "/find?name=a%26b&c=d"),
        ("/app/(.*)", "/$1?", "/app/a?b", "/a"),
        ("/", "/a b$uri", "/c", "/a%20b/c"),
    ] {
        let site = Site::new(path, &[("rewrite-target", target)]);
        let forwarded = site.forward(&format!("GET {request}"), &[]).await;
        assert_eq!(forwarded.request.uri.to_string(), expected, "{path} to {target}");
    }
}

#[tokio::test]
async fn a_rewrite_cannot_leave_its_target_directory() {
    let site = Site::new("/app(.*)", &[("rewrite-target", "/public/$1")]);
    for request in ["GET /app../secret", "GET /app..%2Fsecret", "GET /app..;/secret"] {
        assert_eq!(site.answer(request, &[]).await.status(), 400);
    }
}

#[tokio::test]
async fn headers_and_responses_are_rewritten() {
    let site = Site::new(
        "/(\\w+)/(.*)",
        &[
            ("rewrite-target", "/$2"),
            ("x-forwarded-prefix", "/$1"),
            ("upstream-vhost", "internal.$host"),
            ("proxy-redirect-from", "http://internal.example.com/"),
            ("proxy-redirect-to", "$scheme://$host/app/"),
            ("proxy-cookie-path", "/ /app/"),
            ("proxy-cookie-domain", "internal.example.com example.com"),
        ],
    );
    assert_eq!(site.warnings, [""; 0]);
    let forwarded = site.forward("GET /app/a", &[("x-forwarded-prefix", "/other")]).await;
    assert_eq!(joined(&forwarded.request.headers, "x-forwarded-prefix"), "/app");
    assert_eq!(joined(&forwarded.request.headers, "host"), "internal.example.com");
    let headers = forwarded.respond(
        endpoint(1),
        &[
            ("location", "http://internal.example.com/login"),
            ("set-cookie", "path=/; path=/a; Domain=.internal.example.com; Secure"),
        ],
    );
    assert_eq!(headers["location"], "http://example.com/app/login");
    assert_eq!(headers["set-cookie"], "path=/; path=/app/a; Domain=example.com; Secure");
}

#[tokio::test]
async fn redirects_replace_variables() {
    let cases: &[(Pairs<'_>, &str)] = &[
        (&[("permanent-redirect", "https://example.org")], "301 https://example.org"),
        (
            &[
                ("permanent-redirect", "https://a.org$request_uri"),
                ("permanent-redirect-code", "308"),
            ],
            "308 https://a.org/old/a?b",
        ),
        (
            &[("temporal-redirect", "https://a.org/$1"), ("use-regex", "true")],
            "302 https://a.org/a",
        ),
        (&[("rewrite-target", "https://a.org/$1")], "302 https://a.org/a?b"),
    ];
    for (annotations, expected) in cases {
        assert_eq!(Site::new("/old/(.*)", annotations).redirect("/old/a?b").await, *expected);
    }
}

#[tokio::test]
async fn app_root_and_www_add_routes() {
    let annotations = ingress(&[("app-root", "/app"), ("from-to-www-redirect", "true")]);
    let parsed =
        parse_annotations(&annotations, &References::default(), &mut object_charge()).unwrap();
    let [root, www] = &parsed.redirect_routes("www.example.com")[..] else { panic!() };
    assert!(root.0.matches("www.example.com") && www.0.matches("example.com"));
    assert_eq!(
        Site::with_filters(root.2.clone()).redirect("/").await,
        "302 http://example.com/app"
    );
    let redirect = Site::with_filters(www.2.clone()).redirect("/a?b").await;
    assert_eq!(redirect, "308 http://www.example.com/a?b");
    assert!(parsed.redirect_routes("example.com")[1].0.matches("www.example.com"));
    assert_eq!(parsed.redirect_routes("").len(), 1);
}

#[tokio::test]
async fn cors_answers_preflights_before_access_control() {
    let site = Site::new("/", &[("enable-cors", "true"), ("allowlist-source-range", "10.0.0.0/8")]);
    for (line, status) in [("OPTIONS /", 204), ("GET /", 403)] {
        let answer = site.answer(line, &[]).await;
        assert_eq!(answer.status(), status);
        assert_eq!(answer.headers()["access-control-allow-origin"], "*");
        assert_eq!(answer.headers()["access-control-allow-credentials"], "true");
        assert_eq!(answer.headers()["access-control-max-age"], "1728000");
    }
}

#[tokio::test]
async fn cors_allows_only_the_listed_origins() {
    let origins = ("cors-allow-origin", "https://a.org:8443, https://*.b.org, c.org");
    let site = Site::new("/", &[("enable-cors", "true"), origins]);
    assert_eq!(site.warnings.len(), 1);
    for (origin, is_allowed) in [
        ("https://a.org:8443", true),
        ("https://X.b.org", true),
        ("https://a.org", false),
        ("https://b.org", false),
        ("https://x.y.b.org", false),
        ("https://x.b.org.example.net", false),
        ("https://c.org", false),
    ] {
        let headers = site.forward("GET /", &[("origin", origin)]).await.respond(endpoint(1), &[]);
        let expected = if is_allowed { origin } else { "" };
        assert_eq!(joined(&headers, "access-control-allow-origin"), expected);
        assert_eq!(headers["vary"], "Origin");
        assert_eq!(site.send("OPTIONS /", &[("origin", origin)]).await.is_err(), is_allowed);
    }
}

#[tokio::test]
async fn a_stripped_path_leaves_only_what_follows_it() {
    let site = Site::new("/tool", &[("clusterd.io/strip-path", "/tool")]);
    for (asked, expected) in [("/tool", "/"), ("/tool?a", "/?a"), ("/Tool/a%2Fb?c", "/a%2Fb?c")] {
        assert_eq!(site.forward(&format!("GET {asked}"), &[]).await.request.uri, expected);
    }
    assert_eq!(site.answer("GET /tool%2Fx/admin", &[]).await.status(), 400);
}
