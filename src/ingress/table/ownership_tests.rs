//! Tests of hosts that several namespaces name.

use http::Method;

use super::budget::object_charge;
use super::tests::{find, router_with, tls_data};
use super::*;

/// A route whose object is named like its namespace. `path` starts with `=` if it is exact, with `~` if it is
/// an expression, and with `^` if it is a prefix of characters. It shares its host with all namespaces.
fn route(namespace: &str, since: i64, host: &str, path: &str) -> Route {
    let path = match path.split_at(1) {
        ("=", path) => PathMatch::exact(path),
        ("~", path) => PathMatch::nginx_regex(path, &mut object_charge()).unwrap(),
        ("^", path) => PathMatch::string_prefix(path),
        _ => PathMatch::prefix(path),
    };
    let source = Source::new("Ingress", namespace, namespace);
    let host = HostMatch::ingress(host);

    // The later reservation belongs to the older object, as after an edit.
    let route = Route::new(
        source,
        -since,
        0,
        vec![Listener::HTTP],
        host,
        path,
        Action::Forward(Vec::new()),
    );
    let reservation = Reservation::since(ReservationTime::At(since));
    Route { reservation: Reservation { shared_with: Some("*".into()), ..reservation }, ..route }
}

fn losers(router: &Router) -> Vec<String> {
    router.table().conflicts().iter().map(|it| it.source.name.to_string()).collect()
}

#[test]
fn a_conflict_names_the_winner_only_to_an_administrator() {
    let router = router_with([route("first", 1, "h", "/"), route("later", 2, "h", "/")]);
    let conflict = &router.table().conflicts()[0];

    assert!(conflict.message().starts_with("Ingress first/first was first"));
    assert!(conflict.message_for_tenant().starts_with("an Ingress of another namespace was first"));
}

fn unshared(mut route: Route) -> Route {
    route.reservation.shared_with = None;
    route
}

#[test]
fn a_second_namespace_needs_an_invitation_to_join_a_host() {
    for (shared_with, expected) in [
        (None, "first"),
        (Some("other"), "first"),
        (Some("other, later"), "later"),
        (Some("*"), "later"),
    ] {
        let mut first = route("first", 1, "h", "/");
        first.reservation.shared_with = shared_with.map(Into::into);

        let router = router_with([route("later", 2, "h", "/login"), first]);
        assert_eq!(find(&router, "GET h/login"), expected, "{shared_with:?}");
        assert_eq!(losers(&router).is_empty(), expected == "later", "{shared_with:?}");

        router.update(vec![(Source::new("Ingress", "first", "first"), None)]);
        assert_eq!(find(&router, "GET h/login"), "later", "{shared_with:?}");
    }
}

#[test]
fn the_routes_of_one_gateway_need_no_invitation() {
    for (gateway, expected) in [("shared", "later"), ("own", "first")] {
        let mut first = unshared(route("first", 1, "h", "/"));
        first.reservation.gateway_namespace = Some("shared".into());
        let mut later = route("later", 2, "h", "/login");
        later.reservation.gateway_namespace = Some(gateway.into());

        assert_eq!(find(&router_with([first, later]), "GET h/login"), expected);
    }
}

#[test]
fn a_solver_of_challenges_keeps_nobody_off_its_host() {
    let solver = unshared(route("solver", 1, "h", "/.well-known/acme-challenge/token"));
    assert_eq!(find(&router_with([solver, route("site", 2, "h", "/")]), "GET h/"), "site");
}

#[test]
fn the_dashboard_shares_its_host_with_nothing() {
    for namespace in ["kube-system", "other"] {
        let source = Source::new("Ingress", "kube-system", "clusterd-dashboard");
        let dashboard = Route { source, ..route("", 1, "h", "/") };

        let router = router_with([dashboard, route(namespace, 2, "h", "/api")]);
        assert_eq!(find(&router, "GET h/api"), "clusterd-dashboard");
        assert_eq!(losers(&router), [namespace]);
    }
}

#[test]
fn no_spelling_takes_the_path_of_another_namespace() {
    for (first, later, request) in [
        ("/", "/", "/x"),
        ("/", "=/", "/"),
        ("/", "~/.*", "/x"),
        ("/", "~/.+", "/x"),
        ("/", "~/a-long-text|/", "/x"),
        ("/app", "^/app/", "/app/x"),
        ("/app", "=/app", "/app"),
        ("/app", "~/APP(/|$)(.*)", "/app/x"),
        ("/app", "~/[a-z]+/.*", "/app/x"),
        ("~/app(/|$)(.*)", "~/app(/|$)(.*)()", "/app/x"),
        ("~/app(/|$)(.*)", "=/app", "/app"),
        ("~/(a|b)/.*", "~/(a|b)/.*", "/a/x"),
    ] {
        let router = router_with([route("first", 1, "h", first), route("later", 2, "h", later)]);
        assert_eq!(find(&router, &format!("GET h{request}")), "first", "{first} {later}");
        assert_eq!(losers(&router), ["later"], "{first} {later}");
    }

    let router =
        router_with([route("first", 1, "h", "~/(a|b)/.*"), route("later", 2, "h", "~/(a|b)/.*()")]);
    assert_eq!(find(&router, "GET h/a/x"), "first");
}

#[test]
fn stand_ins_and_then_last_resorts_follow_even_the_newest_claim() {
    let order = [
        ("newest", 4, ReservationTime::At(4), false),
        ("stand-in", 3, ReservationTime::Last, false),
        ("older-resort", 1, ReservationTime::Last, true),
        ("newer-resort", 2, ReservationTime::Last, true),
    ];

    for pair in order.windows(2) {
        let routes = [pair[1], pair[0]].map(|(name, created, time, is_last_resort)| Route {
            created,
            is_last_resort,
            reservation: Reservation { shared_with: Some("*".into()), ..Reservation::since(time) },
            path: PathMatch::Fallback,
            ..route(name, 0, "h", "/")
        });
        assert_eq!(find(&router_with(routes), "GET h/"), pair[0].0);
    }
}

#[test]
fn namespaces_share_a_host_with_different_paths() {
    for (first, later, request) in [
        ("/", "/api", "/api/x"),
        ("/api", "/", "/x"),
        ("/", "~/api(/|$)(.*)", "/api/x"),
        ("/", "~/(api|auth)/.*", "/auth/x"),
        ("~/(.*)", "~/api/(.*)", "/api/x"),
        ("~/(.*)", "~/(api|auth)/.*", "/api/x"),
        ("~/(a|b)/.*", "~/a/v2/(.*)/x", "/a/v2/y/x"),
    ] {
        let router = router_with([route("first", 1, "h", first), route("later", 2, "h", later)]);
        assert_eq!(find(&router, &format!("GET h{request}")), "later", "{first} {later}");
        assert_eq!(losers(&router), [""; 0], "{first} {later}");
    }
}

#[test]
fn a_more_specific_match_wins_only_on_the_same_gateway() {
    for (gateway, expected) in [("shared", "later"), ("own", "first")] {
        let mut first = route("first", 1, "h", "/");
        first.reservation.gateway_namespace = Some("shared".into());
        let mut later = route("later", 2, "h", "/");
        later.reservation.gateway_namespace = Some(gateway.into());
        later.conditions =
            Arc::new(Conditions { method: Some(Method::GET), ..Conditions::default() });

        assert_eq!(find(&router_with([first, later]), "GET h/"), expected);
    }
}

#[test]
fn only_the_owner_of_a_host_gets_its_challenges() {
    let challenge = "/.well-known/acme-challenge/token";
    for host in ["a.test", "*.test", ""] {
        let router =
            router_with([route("first", 1, "a.test", "/app"), route("later", 2, host, challenge)]);
        assert_eq!(find(&router, &format!("GET a.test{challenge}")), "", "{host}");
        assert_eq!(find(&router, "GET a.test/.well-known%2Facme-challenge/token"), "", "{host}");
        assert_eq!(losers(&router).len(), usize::from(host == "a.test"));

        router.update(vec![(Source::new("Ingress", "first", "first"), None)]);
        assert_eq!(find(&router, &format!("GET a.test{challenge}")), "later", "{host}");
    }
}

/// Adds an object with a certificate for `name`, and returns that certificate.
fn offer(
    router: &Router,
    namespace: &str,
    since: i64,
    host: &str,
    name: &str,
) -> Arc<CertifiedKey> {
    let secret = router.references().secret(ObjectName::new(namespace, "tls"));
    secret.set_data(Some(tls_data(name)));
    let key = secret.certificate().unwrap().key.clone();

    let host = HostMatch::ingress(host);
    let certificates = vec![HostCertificate {
        listener: Listener::HTTPS,
        host,
        secret,
        since,
        allows_http_meanwhile: false,
    }];
    let set = RouteSet { certificates, ..RouteSet::default() };
    router.update(vec![(Source::new("Ingress", namespace, "tls"), Some(set))]);
    key
}

#[test]
fn a_later_namespace_does_not_replace_a_certificate() {
    for (namespace, host, name) in [
        ("first", "a.test", "a.test"),
        ("first", "*.test", "*.test"),
        ("first", "a.test", "another.name"),
        ("platform", "*.test", "*.test"),
    ] {
        let router = router_with([route("first", 2, "a.test", "/")]);
        let expected = offer(&router, namespace, 2, host, name);
        offer(&router, "later", 3, "a.test", "a.test");

        let served = router.table().certificate(Listener::HTTPS, Some("a.test")).unwrap();
        assert_eq!(served.cert, expected.cert, "{namespace} {host} {name}");
    }
}

#[test]
fn a_later_namespace_may_add_tls_but_forces_no_redirect() {
    let router = router_with([route("first", 1, "a.test", "/")]);
    let offered = offer(&router, "later", 2, "a.test", "a.test");

    let table = router.table();
    assert_eq!(table.certificate(Listener::HTTPS, Some("a.test")).unwrap().cert, offered.cert);
    assert!(!table.has_tls_host("a.test", &route("first", 1, "a.test", "/")));
    assert!(table.has_tls_host("a.test", &route("third", 3, "a.test", "/third")));
}

#[test]
fn the_expression_of_a_rule_has_the_path_with_which_it_starts() {
    for (later, expected) in [("/app", "first"), ("~/APP.*", "first"), ("/app/x", "later")] {
        let expression_start = Some("/app".into());
        let rule = RuleMatch { priority: Priority(1), conditions: Vec::new(), expression_start };
        let first = Route { rule: Some(Box::new(rule)), ..route("first", 1, "h", "/") };

        let router = router_with([first, route("later", 2, "h", later)]);
        assert_eq!(find(&router, "GET h/app/x"), expected, "{later}");
        assert_eq!(losers(&router).is_empty(), expected == "later", "{later}");
    }
}
