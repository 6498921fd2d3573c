//! Which route gets a request when Ingresses and IngressRoutes meet, and what the migration check says.

use http::{HeaderMap, Method, Uri};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Value, json};

use super::tests::{route, with};
use super::*;
use crate::ingress::filters::{BackendProtocol, STRICT_TRAEFIK};
use crate::ingress::node::translate_with_middlewares;
use crate::ingress::preview;
use crate::ingress::table::budget::object_charge;
use crate::ingress::table::{Listener, Origin, Route, RouteRequest, Router, Source};
use crate::model::migration::{Findings, Inventory, ObjectId};
use crate::reconcile::Object;

const OFFICE: &str = "a-office@kubernetescrd";

struct Site {
    objects: Inventory,
    router: Router,
}

fn object(version: &str, kind: &str, name: &str, spec: Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("a", name));
    let metadata = json!({"namespace": namespace, "name": name, "resourceVersion": "1",
        "annotations": {"clusterd.io/shared-with": "a, b"}});
    json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
}

fn annotate(mut object: Value, name: &str, value: &str) -> Value {
    let prefix = if name.contains('/') { "" } else { "traefik.ingress.kubernetes.io/" };
    object["metadata"]["annotations"][format!("{prefix}{name}")] = json!(value);
    object
}

fn service(name: &str, port_name: &str) -> Value {
    object("v1", "Service", name, json!({"ports": [{"name": port_name, "port": 80}]}))
}

fn ingress(name: &str, path: &str) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
    let rules = json!([{"host": "a.test", "http": {"paths": paths}}]);
    let spec = json!({"ingressClassName": "traefik", "rules": rules});
    object("networking.k8s.io/v1", "Ingress", name, spec)
}

fn guarded(name: &str, path: &str) -> Value {
    annotate(ingress(name, path), "router.middlewares", OFFICE)
}

fn ingress_route(name: &str, rule: &str) -> Value {
    object("traefik.io/v1alpha1", ROUTE_KIND, name, json!({"routes": [route(rule, "web")]}))
}

fn middleware(name: &str, spec: Value) -> Value {
    object("traefik.io/v1alpha1", "Middleware", name, spec)
}

impl Site {
    fn new(list: &[Value]) -> Self {
        let office = middleware("office", json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}}));
        let mut objects = Inventory::default();
        for it in [office, service("web", "http"), service("b/web", "http")].iter().chain(list) {
            objects.insert(ObjectId::of(it), it.clone());
        }

        let router = Router::default();
        let references = router.references();
        let middlewares = Middlewares::new(objects.cache());
        let lookups = Lookups { middlewares, services: Some(objects.cache()) };
        for it in objects.cache::<Ingress>().list("") {
            let result =
                translate_with_middlewares(&it, &lookups, references, &mut object_charge());
            let source = Source::new("Ingress", it.namespace(), it.name());
            router.update(vec![(source, Some(result.unwrap().routes))]);
        }
        for it in objects.cache::<IngressRoute>().list("") {
            let result = translate_ingress_route(&it, &lookups, references, &mut object_charge());
            let routes = result.ok().map(|it| it.routes).or_else(|| refusing_routes(&it));
            router.update(vec![(Source::new(ROUTE_KIND, it.namespace(), it.name()), routes)]);
        }

        Self { objects, router }
    }

    /// Returns the route of a URL, followed by the one whose access controls apply too.
    fn routes(&self, url: &str) -> Vec<std::sync::Arc<Route>> {
        let uri: Uri = url.parse().unwrap();
        let is_https = url.starts_with("https");
        let request = RouteRequest {
            listener: if is_https { Listener::HTTPS } else { Listener::HTTP },
            host: uri.host().unwrap_or("a.test"),
            path: uri.path(),
            query: uri.query(),
            method: &Method::GET,
            headers: &HeaderMap::new(),
            origin: Origin { client: Some([192, 0, 2, 7].into()), is_https, proxy_header: None },
        };

        let table = self.router.table();
        let found = table.find(&request).into_iter();
        found
            .flat_map(|it| [Some(it.route), it.displaced, it.of_decoded_path])
            .flatten()
            .cloned()
            .collect()
    }

    fn names(&self, url: &str) -> String {
        let routes = self.routes(url);
        routes.iter().map(|route| &*route.source.name).collect::<Vec<_>>().join(" + ")
    }

    fn findings(&self, name: &str) -> String {
        let mut findings = Findings::default();
        preview::check(&self.objects, &mut findings);

        let id = self.objects.ids().find(|id| id.name == name).unwrap();
        findings.take(id).into_iter().map(|finding| finding.reason).collect()
    }
}

#[test]
fn priorities_count_across_hosts_and_a_prefix_is_one_of_characters() {
    let site = Site::new(&[
        ingress_route("open", "Host(`a.test`)"),
        ingress_route("wide", r"HostRegexp(`\.test$`) && PathPrefix(`/metrics`)"),
        guarded("admin", "/admin"),
        annotate(ingress("low", "/low"), "router.priority", "1"),
        ingress("folder", "/folder/"),
    ]);

    for (url, expected) in
        [("/metrics", "wide"), ("/admin.php", "admin"), ("/low", "open"), ("/folder", "open")]
    {
        assert_eq!(&*site.routes(url)[0].source.name, expected, "{url}");
    }
    assert_eq!(site.findings("wide") + &site.findings("admin"), "");
}

#[test]
fn a_displaced_guard_applies_and_is_named_until_its_object_is_strict() {
    let first = annotate(ingress("open", "/"), "router.priority", "900");
    let private = annotate(guarded("guard", "/admin"), "router.entrypoints", "vpn");
    let secure = annotate(ingress("guard", "/"), "router.entrypoints", "websecure");

    for (guard, open, url) in [
        (guarded("guard", "/admin"), first, "/admin"),
        (guarded("guard", "/"), ingress("open", "/public"), "/public-keys"),
        (private, ingress("open", "/"), "/admin"),
        (secure, annotate(ingress("open", "/"), "router.entrypoints", "web"), "/"),
    ] {
        let site = Site::new(&[guard.clone(), open.clone()]);
        assert_eq!(site.names(url), "open + guard");
        assert!(site.findings("open").contains("redirects of Ingress guard"), "{guard}");

        let site = Site::new(&[annotate(guard, STRICT_TRAEFIK, "true"), open]);
        assert_eq!(site.names(url), "open");
        assert_eq!(site.findings("open"), "");
    }
}

#[test]
fn an_escaped_slash_passes_the_guards_of_both_readings() {
    let site = Site::new(&[guarded("guard", "/"), ingress("open", "/public/")]);
    assert_eq!(site.names("/public%2Fa"), "guard + open");

    let site = Site::new(&[guarded("guard", "/x/sec"), ingress("open", "/")]);
    assert_eq!(site.names("/x%2Fsecret"), "open + guard");

    let strict = annotate(guarded("guard", "/admin/"), STRICT_TRAEFIK, "true");
    assert_eq!(Site::new(&[strict, ingress("open", "/")]).names("/admin%2Fa"), "open + guard");
}

#[test]
fn a_route_that_another_namespace_hides_is_named() {
    let wide = ingress_route("wide", r"HostRegexp(`\.test$`) && PathPrefix(`/metrics`)");
    let elsewhere = ingress_route("elsewhere", r"HostRegexp(`\.example$`) && Path(`/metrics`)");
    let site = Site::new(&[ingress("b/site", "/"), wide, elsewhere, guarded("admin", "/admin")]);

    for (name, url) in [("wide", "/metrics"), ("admin", "/admin.php")] {
        assert_eq!(site.names(url), "site");
        assert!(site.findings(name).contains("can go to Ingress b/site"), "{name}");
    }
    assert_eq!(site.findings("elsewhere"), "");
}

#[test]
fn a_namespace_that_is_not_invited_is_named_and_not_served() {
    let site = Site::new(&[ingress("site", "/"), ingress("c/guest", "/login")]);
    assert_eq!(site.names("/login"), "site");
    assert!(site.findings("guest").contains("annotation clusterd.io/shared-with"));

    let uninvited = preview::uninvited_routes(&site.objects);
    assert_eq!(uninvited.len(), 1);
    assert_eq!((&*uninvited[0].route.source.name, &*uninvited[0].owner.name), ("guest", "site"));
}

#[test]
fn an_ingress_that_traefik_skips_is_not_served() {
    for (name, value) in [
        ("router.entrypoints", "vpn"),
        ("router.entryPoints", "websecure,vpn"),
        ("router.priority", "high"),
        ("router.middleware", OFFICE),
        ("router.tls.certresolver", "acme"),
    ] {
        let site = Site::new(&[annotate(ingress("site", "/"), name, value)]);
        assert_eq!(site.names("/"), "", "{name}");
        assert!(site.findings("site").contains(&name.to_lowercase()), "{name}");
    }
}

#[test]
fn matchers_read_a_request_as_traefik_does() {
    for (rule, url, matches) in [
        ("ClientIP(`192.0.2.0/24`)", "/", true),
        ("ClientIP(`192.0.2.8`)", "/", false),
        ("Query(`a`, `2`)", "/?a=1&a=2", true),
        ("QueryRegexp(`a`, `2`)", "/?a=2%", false),
        ("Query(`a`, `2`)", "/?b;a=2", true),
        ("host(`*`) && !Host(`*.example`)", "/", true),
        ("Path(`/a%2Fb`)", "/a%2Fb", true),
        ("Path(`/a/b`)", "/a%2Fb", false),
    ] {
        let site = Site::new(&[ingress_route("site", rule)]);
        assert_eq!(site.names(url) == "site", matches, "{rule}");
        assert_eq!(site.findings("site"), "", "{rule}");
    }
}

#[test]
fn only_a_rewrite_that_confines_requests_remains() {
    for (target, remains) in [("/", false), ("/public/", true)] {
        let key = "nginx.ingress.kubernetes.io/rewrite-target";
        let site = Site::new(&[annotate(ingress("site", "/static"), key, target)]);

        let filters = site.routes("/static/a")[0].filters.clone();
        assert_eq!(filters.has_rules(), remains);
        assert!(filters.settings.read_timeout.unwrap().as_secs() > 3600);
        assert!(site.findings("site").contains(key));
    }
}

#[test]
fn a_service_decides_on_tls_and_fails_closed() {
    let annotated = annotate(service("web", "http"), "service.serversscheme", "https");
    for (service, user) in [
        (service("web", "https-admin"), ingress_route("site", "Host(`a.test`)")),
        (service("web", "https"), ingress("site", "/")),
        (annotated, ingress("site", "/")),
    ] {
        let route = Site::new(&[service, user]).routes("/").remove(0);
        let filters = route.choose_backend().unwrap().filters.as_ref().unwrap();
        assert_eq!(filters.settings.protocol, Some(BackendProtocol::Https));
    }

    let misspelled = annotate(service("web", "http"), "service.middleware", OFFICE);
    let site = Site::new(&[misspelled, ingress("site", "/")]);
    assert!(site.routes("/")[0].restricts_access());
    assert!(site.findings("site").contains("service.middleware of the Service web"));
}

#[test]
fn a_certificate_serves_the_other_hosts_of_its_namespace_only() {
    let mut first = ingress_route("first", "Host(`a.pine.test`)");
    first["spec"]["tls"] = json!({"secretName": "pine"});
    let second = ingress_route("second", "Host(`b.pine.test`)");
    let site = Site::new(&[first, second, ingress_route("b/third", "Host(`c.pine.test`)")]);

    let issued = rcgen::generate_simple_self_signed(["*.pine.test".to_owned()]).unwrap();
    let data = [("tls.crt", issued.cert.pem()), ("tls.key", issued.signing_key.serialize_pem())];
    let data = data.map(|(key, pem)| (key.to_owned(), pem.into_bytes()));
    site.router.references().secrets()[0].set_data(Some(data.into()));

    let table = site.router.table();
    assert!(table.certificate(Listener::HTTPS, Some("b.pine.test")).is_some());
    assert!(table.certificate(Listener::HTTPS, Some("c.pine.test")).is_none());
    assert_eq!(&*table.traefik_differences()[0].0.name, "third");
}

#[test]
fn many_matchers_refuse_a_long_query_of_their_own_namespace_only() {
    let rule = format!("Host(`a.test`){}", " && !Query(`z`,`1`)".repeat(800));
    let site = Site::new(&[ingress_route("many", &rule), ingress("b/other", "/other")]);
    assert_eq!(site.names(&format!("/?{}", "a&".repeat(7000))), "many");

    let query = "z&".repeat(7000);
    assert!(format!("{:?}", site.routes(&format!("/?{query}"))[0].action).contains("414"));
    assert_eq!(site.names(&format!("/other?{query}")), "other");
}

#[test]
fn an_object_whose_chains_exceed_its_budget_closes_its_hosts() {
    let chain =
        middleware("long", json!({"chain": {"middlewares": [{"name": "x".repeat(99_000)}]}}));
    let rule = with(route("Host(`a.test`)", "web"), "middlewares", json!([{"name": "long"}]));
    let large = with(ingress_route("large", ""), "spec", json!({"routes": vec![rule; 900]}));

    let site = Site::new(&[chain, large, ingress("open", "/")]);
    assert!(site.routes("/")[0].restricts_access());
    assert!(site.findings("large").contains("memory for routes"));
}

#[test]
fn an_ignored_middleware_closes_its_route_if_traefik_refuses_it() {
    let web = json!({"name": "web", "port": 80});
    for (kind, settings, is_valid) in [
        ("compress", json!({"defaultEncoding": "br"}), true),
        ("compress", json!({"excludedContentTypes": ["image/*", "a/b; c=\"d e\";"]}), true),
        ("compress", json!({"excludedContentTypes": ["a/b, c/d"]}), false),
        ("compress", json!({"excludedContentTypes": ["a"], "includedContentTypes": ["b"]}), false),
        ("compress", json!({"encodings": []}), false),
        ("compress", json!({"encodings": ["deflate"]}), false),
        ("compress", json!({"encodings": ["gzip"], "defaultEncoding": "br"}), false),
        ("errors", json!({"status": ["404", "500-599"], "service": web}), true),
        ("errors", json!({"service": {"namespace": "b", "name": "web", "port": "http"}}), true),
        ("errors", json!({"status": ["404,500"], "service": web}), false),
        ("errors", json!({"statusRewrites": {"5xx": 200}, "service": web}), false),
        ("errors", json!({"service": {"name": "web", "port": 81}}), false),
        ("errors", json!({"service": {"name": "missing", "port": 80}}), false),
        ("errors", json!({}), false),
    ] {
        let user = annotate(ingress("site", "/"), "router.middlewares", "a-tuning@kubernetescrd");
        let site = Site::new(&[middleware("tuning", json!({kind: settings})), user]);

        assert_eq!(site.routes("/")[0].restricts_access(), !is_valid, "{settings}");
        assert_eq!(site.findings("site").contains("503"), !is_valid, "{settings}");
    }
}
