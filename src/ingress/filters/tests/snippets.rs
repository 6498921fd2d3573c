//! Tests of the snippet annotations.

use super::*;

/// Has each form that the instructions of Nextcloud use.
const CLOUD: &str = r#"
    server_tokens off;
    proxy_hide_header X-Powered-By; # A comment; with a semicolon.
    rewrite ^/.well-known/finger /index.php/finger last;
    rewrite ^/.well-known/meta /public.php?service=meta;
    location = /.well-known/dav { return 301 $scheme://$host/remote.php/dav; }
    location = /robots.txt { allow all; log_not_found off; access_log off; }
    location ~ ^/(?:build|tests|config|lib|3rdparty|templates|data)/ { deny all; }
    location ~* "\.bak{1,2}$" { return 404; }
    location ^~ /config/public { allow 192.0.2.0/24; deny all; }
    location /intern { allow 10.0.0.0/8; deny all; }
"#;

#[tokio::test]
async fn a_server_snippet_rewrites_redirects_and_denies() {
    let site = Site::new("/", &[("server-snippet", &CLOUD.replace('\n', "\r\n"))]);
    assert_eq!(site.warnings, [""; 0]);

    for (request, expected) in [
        ("/.well-known/finger?a=b", "/index.php/finger?a=b"),
        ("/.well-known/meta?a=b", "/public.php?service=meta&a=b"),
        ("/.well-known/dav/x", "/.well-known/dav/x"),
        ("/config/public/a", "/config/public/a"),
    ] {
        let forwarded = site.forward(&format!("GET {request}"), &[]).await;
        assert_eq!(forwarded.request.uri, expected);
        assert!(!forwarded.exchange.skips_access_log());
        assert!(forwarded.respond(endpoint(1), &[("x-powered-by", "PHP")]).is_empty());
    }

    assert!(site.forward("GET /robots.txt", &[]).await.exchange.skips_access_log());
    assert_eq!(site.redirect("/.well-known/dav").await, "301 http://example.com/remote.php/dav");
    for (path, status) in
        [("/data/a", 403), ("/%64ata%2Fa", 403), ("/a.BAK", 404), ("/intern", 403)]
    {
        assert_eq!(site.answer(&format!("GET {path}"), &[]).await.status(), status, "{path}");
    }
}

#[tokio::test]
async fn a_configuration_snippet_changes_headers_and_settings() {
    let snippet = r#"
        more_set_headers "X-Frame-Options: DENY" 'X-Policy: a;
            b';
        more_clear_headers X-Debug;
        add_header X-Origin $http_origin;
        add_header X-Always "1" always;
        proxy_set_header X-Original-Path $request_uri;
        proxy_set_header Accept-Encoding "";
        proxy_set_header Upgrade $http_upgrade;
        client_max_body_size 1k;
        rewrite ^/old/(.*)$ /new/$1 break;
        rewrite ^/moved(.*)$ /$1 permanent;
    "#;
    let site = Site::new("/", &[("configuration-snippet", snippet)]);
    assert_eq!(site.warnings, [""; 0]);
    assert_eq!(site.filters.settings.body_bytes_max, Some(1024));

    let sent = site.forward("GET /old/a", &[("origin", "o"), ("accept-encoding", "br")]).await;
    assert_eq!(sent.request.uri, "/new/a");
    assert_eq!(joined(&sent.request.headers, "x-original-path"), "/old/a");
    assert!(!sent.request.headers.contains_key("accept-encoding"));

    let headers = sent.respond(endpoint(1), &[("x-frame-options", "no"), ("x-debug", "1")]);
    let names = ["x-frame-options", "x-policy", "x-debug", "x-origin", "x-always"];
    assert_eq!(names.map(|name| joined(&headers, name)), ["DENY", "a; b", "", "o", "1"]);

    let mut headers = HeaderMap::new();
    sent.exchange.on_response(StatusCode::NOT_FOUND, &mut headers, Some(endpoint(1)));
    assert_eq!(names.map(|name| joined(&headers, name)), ["DENY", "a; b", "", "", "1"]);

    assert_eq!(site.redirect("/moved/other.test").await, "301 http://example.com//other.test");
}

#[tokio::test]
async fn what_is_not_understood_is_named_and_refuses_all_requests() {
    for (snippet, problem) in [
        ("add_header A b; auth_basic on;", "\"auth_basic\" is not supported"),
        ("if ($http_x) { return 403; }", "\"if\" is not supported"),
        ("location /a { proxy_pass http://b; }", "\"proxy_pass\" is not supported"),
        ("location ~ (?!a) { deny all; }", "regular expression"),
        ("more_set_headers -s 404 'A: b';", "with these arguments"),
        ("proxy_set_header A $upstream_http_a;", "$upstream_http_a"),
        ("proxy_set_header Transfer-Encoding a;", "cannot be changed"),
        ("deny all", "semicolon"),
        ("} server { deny all;", "braces"),
        ("add_header A \"b;", "quote"),
        (&"a {".repeat(100), "levels"),
        (&"rewrite a b;".repeat(33), "32 regular expressions"),
    ] {
        let site = Site::new("/", &[("server-snippet", snippet)]);
        assert_eq!(site.status(&[]).await, 503, "{snippet}");
        assert!(site.warnings[0].contains(problem), "{:?}", site.warnings);
    }

    let tuned = Site::new("/", &[("server-snippet", "proxy_buffers 8 16k;")]);
    assert_eq!(tuned.status(&[]).await, 200);
    assert!(tuned.warnings[0].contains("\"proxy_buffers\""), "{:?}", tuned.warnings);
}
