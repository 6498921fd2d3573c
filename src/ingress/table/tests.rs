//! Tests of the precedence of hosts, paths, conditions and certificates.

use http::{HeaderMap, HeaderName, Method};

use super::budget::object_charge;
use super::*;

fn source(name: &str) -> Source {
    Source::new("HTTPRoute", "default", name)
}

fn route(name: &str, host: HostMatch, path: PathMatch) -> Route {
    let action = Action::Forward(Vec::new());
    Route::new(source(name), 0, 0, vec![Listener::HTTP], host, path, action)
}

pub(super) fn router_with(routes: impl IntoIterator<Item = Route>) -> Router {
    let router = Router::default();
    for route in routes {
        let (source, listeners) = (route.source.clone(), route.listeners.to_vec());
        let routes = vec![Arc::new(route)];
        router.update(vec![(source, Some(RouteSet { listeners, routes, ..RouteSet::default() }))]);
    }
    router
}

/// Returns the name of the route for a request such as "GET host/path?query name:value", or "".
pub(super) fn find(router: &Router, request: &str) -> String {
    let mut words = request.split(' ');
    let (method, url) = (words.next().unwrap().parse().unwrap(), words.next().unwrap());
    let headers = words.map(|header| header.split_once(':').unwrap());
    let headers: HeaderMap = headers
        .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()))
        .collect();
    let (url, query) = url.split_once('?').map_or((url, None), |(url, query)| (url, Some(query)));
    let (host, path) = url.split_at(url.find('/').unwrap());
    let listener = Listener::HTTP;
    let request = RouteRequest {
        listener,
        host,
        path,
        query,
        method: &method,
        headers: &headers,
        origin: Origin::default(),
    };
    router.table().find(&request).map(|it| it.route.source.name.to_string()).unwrap_or_default()
}

#[test]
fn the_most_specific_host_with_a_matching_route_is_used() {
    let router = router_with([
        route("exact", HostMatch::ingress("A.example.com"), PathMatch::prefix("/api")),
        route("one label", HostMatch::ingress("*.example.com"), PathMatch::prefix("/")),
        route("suffix", HostMatch::gateway("*.com"), PathMatch::prefix("/")),
        route("longer suffix", HostMatch::gateway("*.b.example.com"), PathMatch::prefix("/")),
        route("any", HostMatch::ingress(""), PathMatch::prefix("/")),
    ]);
    for (url, expected) in [
        ("a.example.com/api", "exact"),
        ("a.example.com/", "one label"),
        ("b.example.com/", "one label"),
        ("x.a.example.com/", "suffix"),
        ("example.com/", "suffix"),
        ("x.y.b.example.com/", "longer suffix"),
        ("com/", "any"),
        (".com/", "any"),
        ("/", "any"),
    ] {
        assert_eq!(find(&router, &format!("GET {url}")), expected, "{url}");
    }
}

#[test]
fn an_exact_path_precedes_the_longest_prefix_or_expression() {
    let paths = [
        ("exact", PathMatch::exact("/foo")),
        ("prefix", PathMatch::prefix("/foo/")),
        ("longer prefix", PathMatch::prefix("/foo/bar/baz")),
        ("string prefix", PathMatch::string_prefix("/img")),
        ("regex", PathMatch::nginx_regex("/foo/b.r", &mut object_charge()).unwrap()),
        ("whole regex", PathMatch::full_regex("/v[0-9]+", &mut object_charge()).unwrap()),
        ("escaped", PathMatch::prefix("/caf%C3%A9@home")),
        ("fallback", PathMatch::Fallback),
    ];
    let router = router_with(paths.map(|(name, path)| route(name, HostMatch::Any, path)));
    for (path, expected) in [
        ("/foo", "exact"),
        ("/foo/", "prefix"),
        ("/foo/zoo", "prefix"),
        ("/foobar", "fallback"),
        ("/FOO", "fallback"),
        ("/FOO/BAR/x", "regex"),
        ("/foo/bar/baz/x", "longer prefix"),
        ("/foo/bar/bazaar", "regex"),
        ("/imgs", "string prefix"),
        ("/v12", "whole regex"),
        ("/v12/x", "fallback"),
        ("/foo%2Fzoo", "prefix"),
        ("/%2F%66oo", "exact"),
        ("/foo%252Fzoo", "fallback"),
        ("/caf%c3%a9%40home/x", "escaped"),
    ] {
        assert_eq!(find(&router, &format!("GET host{path}")), expected, "{path}");
    }
    let error = PathMatch::nginx_regex("/(?!api)", &mut object_charge()).unwrap_err().to_string();
    assert!(error.starts_with("look-around") && !error.contains('\n'), "{error}");
}

#[test]
fn of_a_prefix_and_an_expression_with_the_same_text_the_older_is_used() {
    for path in ["/", "/admin", "/admin/"] {
        for (created, expected) in [(-1, "regex"), (1, "prefix")] {
            let regex = route(
                "regex",
                HostMatch::Any,
                PathMatch::nginx_regex(path, &mut object_charge()).unwrap(),
            );
            let prefix = route("prefix", HostMatch::Any, PathMatch::prefix(path));
            let router = router_with([Route { created, ..regex }, prefix]);
            assert_eq!(find(&router, "GET host/admin/x"), expected, "{path}");
        }
    }
}

#[test]
fn prefix_search_agrees_with_a_linear_scan() {
    let text = |number: u32| format!("/{number:b}").replace("11", "/");
    let prefixes: Vec<String> = (0..200).step_by(3).map(text).collect();
    let routes = prefixes.iter().map(|it| route(it, HostMatch::Any, PathMatch::string_prefix(it)));
    let router = router_with(routes);
    for path in (0..1024).map(text) {
        let matching = prefixes.iter().filter(|prefix| path.starts_with(*prefix));
        let expected = matching.max_by_key(|prefix| prefix.len()).cloned().unwrap_or_default();
        assert_eq!(find(&router, &format!("GET host{path}")), expected, "{path}");
    }
}

#[test]
fn ties_go_to_method_headers_query_and_age() {
    let with = |name: &str, created: i64, conditions: Conditions| Route {
        created,
        conditions: Arc::new(conditions),
        ..route(name, HostMatch::Any, PathMatch::prefix("/"))
    };
    let headers = vec![(
        HeaderName::from_static("v"),
        ValueMatch::full_regex("[12]", &mut object_charge()).unwrap(),
    )];
    let query = vec![("q".to_owned(), ValueMatch::Exact("a b".to_owned()))];
    let excluded_hosts = vec![HostMatch::gateway("*.other")];
    let router = router_with([
        with("a newer", 2, Conditions::default()),
        with("older", 1, Conditions { excluded_hosts, ..Conditions::default() }),
        with("query", 3, Conditions { query, ..Conditions::default() }),
        with("header", 4, Conditions { headers, ..Conditions::default() }),
        with("method", 5, Conditions { method: Some(Method::PUT), ..Conditions::default() }),
    ]);
    for (request, expected) in [
        ("PUT host/?q=a+b v:1", "method"),
        ("GET host/?q=a+b v:1", "header"),
        ("GET host/?x&q=a%20b v:12", "query"),
        ("GET host/?q=c&q=a+b", "older"),
        ("GET x.other/", "a newer"),
    ] {
        assert_eq!(find(&router, request), expected, "{request}");
    }
    router.update(vec![(source("older"), None)]);
    assert_eq!(find(&router, "GET host/"), "a newer");
}

#[test]
fn listeners_follow_the_objects_and_keep_their_routes_apart() {
    let address: IpAddr = "192.0.2.1".parse().unwrap();
    let on = |name: &str, listener: Listener| Route {
        listeners: vec![listener].into(),
        ..route(name, HostMatch::Any, PathMatch::Fallback)
    };
    let own = Listener { address: Some(address), ..Listener::HTTP };
    let router = router_with([
        on("own address", own),
        on("tls on 80", Listener { port: 80, ..Listener::HTTPS }),
        on("plain on 443", Listener { port: 443, ..Listener::HTTP }),
        on("tls", Listener::HTTPS),
    ]);
    assert_eq!(*router.listeners().borrow(), [Listener::HTTP, Listener::HTTPS]);
    assert_eq!(router.table().listener(address, Listener::HTTP), own);
    assert_eq!(router.table().listener(address, Listener::HTTPS), Listener::HTTPS);
    assert_eq!(find(&router, "GET host/"), "");
    router.update(router.sources().into_iter().map(|source| (source, None)).collect());
    assert!(router.listeners().borrow().is_empty());
}

#[test]
fn backends_are_chosen_by_weight() {
    let count_by_weight = |weights: &[u32]| {
        let backend =
            |weight: &u32| WeightedBackend { weight: *weight, backend: None, filters: None };
        let action = Action::Forward(weights.iter().map(backend).collect());
        let route = Route { action, ..route("a", HostMatch::Any, PathMatch::Fallback) };
        let mut counts = [0; 4];
        for chosen in (0..4000).filter_map(|_| route.choose_backend()) {
            counts[chosen.weight as usize] += 1;
        }
        counts
    };
    let counts = count_by_weight(&[0, 3, 1]);
    assert!(counts[0] == 0 && (700..1300).contains(&counts[1]), "{counts:?}");
    assert_eq!(counts[1] + counts[3], 4000);
    for weights in [&[][..], &[0], &[0, 0]] {
        assert_eq!(count_by_weight(weights), [0; 4]);
    }
}

pub(super) fn tls_data(host: &str) -> SecretData {
    let issued = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
    let (certificate, key) = (issued.cert.pem(), issued.signing_key.serialize_pem());
    [("tls.crt".to_owned(), certificate.into()), ("tls.key".to_owned(), key.into())].into()
}

#[test]
fn a_bad_certificate_does_not_replace_a_valid_one() {
    let router = Router::default();
    let offer = |name: &str, since: i64, host: &str, data: SecretData| {
        let secret = router.references().secret(ObjectName::new("default", name));
        secret.set_data(Some(data));
        let (listener, host) = (Listener::HTTPS, HostMatch::ingress(host));
        let certificates = vec![HostCertificate {
            listener,
            host,
            secret: secret.clone(),
            since,
            allows_http_meanwhile: false,
        }];
        router.update(vec![(source(name), Some(RouteSet { certificates, ..RouteSet::default() }))]);
        secret.certificate().map(|certificate| certificate.key.cert.clone())
    };
    let served = |host| router.table().certificate(Listener::HTTPS, host).map(|it| it.cert.clone());
    assert_eq!(offer("broken", 1, "a.example.com", SecretData::new()), None);
    assert_eq!(served(Some("a.example.com")), None);
    let plain = route("plain", HostMatch::Any, PathMatch::Fallback);
    assert!(router.table().has_tls_host("a.example.com", &plain));
    let other_name = offer("other name", 2, "a.example.com", tls_data("example.org"));
    assert!(other_name.is_some() && served(Some("a.example.com")) == other_name);
    let wildcard = offer("wildcard", 3, "*.example.com", tls_data("*.example.com"));
    assert_eq!(served(Some("A.example.com")), wildcard);
    let exact = offer("exact", 4, "a.example.com", tls_data("a.example.com"));
    offer("a newer", 5, "a.example.com", tls_data("a.example.com"));
    assert_eq!((served(Some("a.example.com")), served(Some("b.example.com"))), (exact, wildcard));
    assert_eq!(served(None), None);
    assert!(!router.table().has_tls_host("example.com", &plain));
}

#[test]
fn certificate_errors_name_the_field() {
    let (good, other) = (tls_data("a"), tls_data("b"));
    for (key, value, expected) in [
        ("tls.key", other["tls.key"].clone(), "tls.key does not match"),
        ("tls.key", b"text".to_vec(), "tls.key is not"),
        ("tls.crt", Vec::new(), "tls.crt is not"),
    ] {
        let mut data = good.clone();
        data.insert(key.to_owned(), value);
        let error = parse_certificate(&data).unwrap_err();
        assert!(error.to_string().starts_with(expected), "{error}");
    }
    let windows =
        |pem: Vec<u8>| format!("\u{feff}{}", String::from_utf8(pem).unwrap().replace('\n', "\r\n"));
    let data = good.into_iter().map(|(key, pem)| (key, windows(pem).into())).collect();
    parse_certificate(&data).unwrap();
}

#[test]
fn expensive_expressions_refuse_long_requests_of_their_own_namespace_only() {
    let host = HostMatch::ingress("host");
    let pattern = PathMatch::nginx_regex("/(?:.?){200}x", &mut object_charge()).unwrap();
    let neighbour = Route {
        source: Source::new("Ingress", "other", "neighbour"),
        ..route("", host.clone(), PathMatch::prefix("/other"))
    };
    let mut public = route("public", host.clone(), PathMatch::prefix("/"));
    public.reservation.shared_with = Some("other".into());
    let router = router_with([route("regex", host, pattern), public, neighbour]);

    let long = "a".repeat(15_000);
    assert_eq!(find(&router, "GET host/ax"), "regex");
    assert_eq!(find(&router, &format!("GET host/x{long}")), &*search_cost::TOO_COSTLY.source.name);
    assert_eq!(find(&router, &format!("GET host/other/{long}")), "neighbour");
}

#[test]
fn a_large_ordinary_host_needs_only_a_quick_search() {
    let by_path = (0..100).map(|number| {
        let pattern = format!("/shop{number}(/|$)(.*)");
        let path = PathMatch::nginx_regex(&pattern, &mut object_charge()).unwrap();
        route(&pattern, HostMatch::Any, path)
    });
    let by_header = (0..500).map(|number: u32| {
        let headers = vec![(http::header::FROM, ValueMatch::Exact(number.to_string()))];
        let conditions = Arc::new(Conditions { headers, ..Conditions::default() });
        Route { conditions, ..route(&number.to_string(), HostMatch::Any, PathMatch::prefix("/")) }
    });

    let request = RouteRequest {
        listener: Listener::HTTP,
        host: "host",
        path: &"/a".repeat(100),
        query: None,
        method: &Method::GET,
        headers: &HeaderMap::from_iter([(http::header::FROM, "nobody".parse().unwrap())]),
        origin: Origin::default(),
    };
    router_with(by_path.chain(by_header)).table().search(&request, Effort::Quick).unwrap();
}
