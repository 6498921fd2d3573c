//! Tests of the annotations for backend settings, affinity and canaries.

use std::time::Duration;

use super::*;

fn endpoints(count: u8) -> Vec<SocketAddr> {
    (1..=count).map(endpoint).collect()
}

/// Sends a request as the proxy does. Returns the endpoint, and the new cookie without its attributes.
async fn visit(site: &Site, cookie: &str, ready: &[SocketAddr]) -> (SocketAddr, String) {
    let forwarded = site.forward("GET /", &[("cookie", &format!("other=1; {cookie}"))]).await;
    let endpoint = ready[forwarded.exchange.preferred_endpoint(ready).unwrap_or(0)];
    (endpoint, new_cookie(&forwarded, endpoint))
}

fn new_cookie(forwarded: &Forwarded, endpoint: SocketAddr) -> String {
    let cookie = joined(&forwarded.respond(endpoint, &[]), "set-cookie");
    cookie.split(';').next().unwrap().to_owned()
}

#[test]
fn settings_are_read_with_nginx_units() {
    let site = Site::new(
        "/",
        &[
            ("backend-protocol", "grpcs"),
            ("ssl-redirect", "false"),
            ("proxy-body-size", "8M"),
            ("proxy-connect-timeout", "2"),
            ("proxy-send-timeout", "30s"),
            ("proxy-read-timeout", " 3600 "),
            ("proxy-next-upstream", "off"),
            ("service-upstream", "true"),
            ("enable-access-log", "false"),
        ],
    );
    let expected = RouteSettings {
        protocol: Some(BackendProtocol::Grpcs),
        https_redirect: HttpsRedirect::Never,
        body_bytes_max: Some(8 << 20),
        connect_timeout: Some(Duration::from_secs(2)),
        send_timeout: Some(Duration::from_secs(30)),
        read_timeout: Some(Duration::from_secs(3600)),
        request_timeout: None,
        tries: Some(1),
        use_cluster_address: true,
        skip_access_log: true,
        names_endpoint_as_host: false,
        site_id: None,
    };
    assert_eq!(site.filters.settings, expected);
    assert!(site.warnings.is_empty() && !site.filters.has_rules());
}

#[test]
fn only_the_route_of_a_stack_waits_for_a_day_and_is_compressed() {
    let mut metadata = ingress(&[]).metadata;
    assert_eq!(RouteSettings::default().for_object(&metadata), RouteSettings::default());

    metadata.labels = Some([("stack.clusterd.io/name".to_owned(), "shop".to_owned())].into());
    let settings = RouteSettings::default().for_object(&metadata);
    assert_eq!(settings.read_timeout, Some(Duration::from_secs(24 * 3600)));
    assert!(settings.site_id.is_some());
}

#[tokio::test]
async fn only_balanced_sessions_move_to_a_new_endpoint() {
    for (mode, moves) in [("balanced", true), ("persistent", false)] {
        let site = Site::new("/", &[("affinity", "cookie"), ("affinity-mode", mode)]);
        let mut moved = 0;
        for _ in 0..200 {
            let (first, cookie) = visit(&site, "INGRESSCOOKIE=unknown", &endpoints(3)).await;
            assert_eq!(visit(&site, &cookie, &endpoints(3)).await, (first, String::new()));
            let (later, _) = visit(&site, &cookie, &endpoints(4)).await;
            assert!(later == first || later == endpoint(4));
            moved += usize::from(later != first);
        }
        assert_eq!(moved > 0, moves);
    }
}

#[tokio::test]
async fn a_session_leaves_a_failed_endpoint_only_if_configured() {
    for changes in [true, false] {
        let change = ("session-cookie-change-on-failure", if changes { "true" } else { "false" });
        let (site, ready) = (Site::new("/", &[("affinity", "cookie"), change]), endpoints(2));
        let (_, cookie) = visit(&site, "", &ready).await;
        let forwarded = site.forward("GET /", &[("cookie", &cookie)]).await;
        let other = ready[1 - forwarded.exchange.preferred_endpoint(&ready).unwrap()];
        let cookie = new_cookie(&forwarded, other);
        assert_eq!(!cookie.is_empty(), changes);
        if changes {
            assert_eq!(visit(&site, &cookie, &ready).await.0, other);
        }
    }
}

#[tokio::test]
async fn the_cookie_has_the_configured_attributes() {
    let mut site = Site::new(
        "/app",
        &[
            ("affinity", "cookie"),
            ("session-cookie-name", "route"),
            ("session-cookie-expires", "60"),
            ("session-cookie-max-age", "60"),
            ("session-cookie-samesite", "lax"),
        ],
    );
    site.port = 443;
    let headers = site.forward("GET /app", &[]).await.respond(endpoint(1), &[]);
    let cookie = joined(&headers, "set-cookie");
    assert!(cookie.starts_with("route=") && cookie.contains("; Expires="), "{cookie}");
    assert!(
        cookie.ends_with("GMT; Path=/app; Max-Age=60; SameSite=Lax; Secure; HttpOnly"),
        "{cookie}"
    );
}

#[tokio::test]
async fn upstream_hash_by_spreads_keys_and_keeps_each_on_one_endpoint() {
    let (site, ready) = (Site::new("/", &[("upstream-hash-by", "$arg_user")]), endpoints(3));
    let mut counts = [0; 3];
    for user in 0..300 {
        let first = site.forward(&format!("GET /a?user={user}"), &[]).await.exchange;
        let second = site.forward(&format!("GET /b?x=1&user={user}"), &[]).await.exchange;
        assert_eq!(first.preferred_endpoint(&ready), second.preferred_endpoint(&ready));
        counts[first.preferred_endpoint(&ready).unwrap()] += 1;
    }
    assert!(counts.iter().all(|count| *count > 60), "{counts:?}");
}

#[test]
fn a_canary_is_selected_by_header_then_cookie_then_weight() {
    let (header, cookie) = (("canary-by-header", "X-Canary"), ("canary-by-cookie", "canary"));
    let (all, value) = (("canary-weight", "100"), ("canary-by-header-value", "beta"));
    let cases: &[(Pairs<'_>, Pairs<'_>, bool)] = &[
        (&[header, cookie], &[], false),
        (&[header, cookie], &[("x-canary", "always"), ("cookie", "canary=never")], true),
        (&[header, cookie], &[("x-canary", "other"), ("cookie", "canary=always")], true),
        (&[header, all], &[("x-canary", "never")], false),
        (&[cookie, all], &[("cookie", "canary=never")], false),
        (&[header, cookie, all], &[], true),
        (&[header, value], &[("x-canary", "beta")], true),
        (&[header, value], &[("x-canary", "always")], false),
        (&[header, ("canary-by-header-pattern", "^b.t")], &[("x-canary", "beta")], true),
        (&[header, ("canary-by-header-pattern", "(")], &[("x-canary", "always")], false),
    ];
    for (annotations, headers, expected) in cases {
        let canary = Site::new("/", &[&[("canary", "true")], *annotations].concat()).filters;
        assert!(canary.is_canary());
        assert_eq!(canary.selects_canary(&header_map(headers), None), *expected, "{annotations:?}");
    }
    let share = [("canary", "true"), ("canary-weight", "200"), ("canary-weight-total", "1000")];
    let canary = Site::new("/", &share).filters;
    let selected = (0..10_000).filter(|_| canary.selects_canary(&HeaderMap::new(), None)).count();
    assert!((1700..2300).contains(&selected), "{selected}");
}

#[tokio::test]
async fn a_session_stays_on_its_side_of_a_canary() {
    let main = Site::new("/", &[("affinity", "cookie")]);
    let canary = Site::new("/", &[("canary", "true"), ("canary-weight", "50")]).filters;
    for _ in 0..50 {
        let mut first = main.forward("GET /", &[]).await;
        let side = canary.selects_canary(&first.request.headers, Some(&mut first.exchange));
        let mut later =
            main.forward("GET /", &[("cookie", &new_cookie(&first, endpoint(1)))]).await;
        assert_eq!(canary.selects_canary(&later.request.headers, Some(&mut later.exchange)), side);
    }
}
