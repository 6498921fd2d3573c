//! Converts the routes of a stack to an Ingress, IngressRoutes and Middlewares.
//!
//! One Ingress has all host names, so that moving a site to another service is one change. It also orders the
//! certificates of the IngressRoutes. Each host name has a certificate of its own, so that a missing DNS
//! record holds up no other site. A path with options, such as a password, has an Ingress of its own.

mod options;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, HTTPIngressRuleValue, Ingress, IngressBackend, IngressRule,
    IngressServiceBackend, IngressSpec, IngressTLS, ServiceBackendPort,
};
use serde_json::json;

use super::data::Secrets;
use super::output::{Manifest, Output};
use super::traefik::{self, IngressRoute, MiddlewareReference, Route, RouteService};
use super::{Inputs, annotate, non_empty, object_name};
use crate::compose::routes::proxy::{Middleware, ProxyRoutes, Router};
use crate::compose::routes::{Address, Backend, HOST_FLAGS, MAIN_INGRESS_SUFFIX, Site};
use crate::object::annotations::HTTP_UNTIL_CERTIFICATE;
use crate::object::meta;
use crate::object::well_known::annotation::{STRICT_TRAEFIK, TLS_ACME};

/// The location of a conflict between the names of two routes or middlewares.
const LOCATION: &str = "--proxy-routes";

/// Adds the objects of all routes, and returns the sites to check after the deployment.
pub(super) fn convert(inputs: &Inputs, secrets: &Secrets<'_>, output: &mut Output) -> Vec<Site> {
    let routes = &inputs.routes;
    let site = |address: Address, backend: &Backend| Site {
        service: backend.service.clone(),
        host: address.host,
        path: address.path,
        has_tls: true,
        has_http: true,
    };
    let mut sites = Vec::from_iter(
        routes.sites.iter().map(|(address, backend)| site(address.clone(), backend)),
    );
    for (host, target) in &routes.redirects {
        sites.push(site(Address::root_of(host), &routes.sites[target]));
    }
    options::convert(inputs, secrets, output);

    if let Some(proxy) = &routes.proxy {
        output.warnings.extend_from_slice(&proxy.warnings);
        for (key, middleware) in &proxy.middlewares {
            add_middleware(inputs, secrets, key, middleware, output);
        }

        add_routers(inputs, proxy, output);
        sites.extend(sites_of_routers(&proxy.routers));
    }
    if !sites.is_empty() {
        output.add("--host", Manifest::Ingress(ingress(inputs, &sites)));
    }
    sites
}

/// Returns one site for each host name and path of the routers. If there are routers for both HTTP and HTTPS,
/// the site uses HTTPS.
fn sites_of_routers(routers: &[Router]) -> Vec<Site> {
    let secure = routers.iter().filter(|router| router.serves_https);
    let plain = routers.iter().filter(|router| !router.serves_https);

    let mut seen = BTreeSet::new();
    let mut sites = Vec::new();
    for router in secure.chain(plain) {
        let path = router.rule.path.as_deref().unwrap_or("/");
        for host in router.rule.hosts.iter().filter(|host| seen.insert((*host, path))) {
            sites.push(Site {
                service: router.backend.service.clone(),
                host: host.clone(),
                path: path.to_owned(),
                has_tls: router.serves_https,
                has_http: router.serves_http,
            });
        }
    }
    sites
}

fn ingress(inputs: &Inputs, sites: &[Site]) -> Ingress {
    let routes = &inputs.routes;
    let mut paths = BTreeMap::from_iter(sites.iter().map(|site| (&site.host, Vec::new())));
    for (site, backend) in &routes.sites {
        let options = &routes.options[&backend.service];
        if options.rules(site).first().is_some_and(|whole| options.is_plain(whole)) {
            paths.entry(&site.host).or_default().extend(path_to(backend, &site.path));
        }
    }
    let rules = paths.into_iter().map(|(host, paths)| IngressRule {
        host: Some(host.clone()),
        // A host has no paths if other objects serve it, or if its port is still to be found.
        http: non_empty(paths).map(|paths| HTTPIngressRuleValue { paths }),
    });

    let secure = sites.iter().filter(|site| site.has_tls).map(|site| &site.host);
    let certificates = BTreeSet::from_iter(secure).into_iter().map(|host| IngressTLS {
        hosts: Some(vec![host.clone()]),
        secret_name: Some(format!("tls.{}", host.replace('*', "wildcard"))),
    });
    let tls = non_empty(certificates.collect());

    let mut metadata =
        inputs.metadata(&format!("{}{MAIN_INGRESS_SUFFIX}", object_name(&inputs.stack)));
    if tls.is_some() {
        annotate(&mut metadata, TLS_ACME, "true");
        annotate(&mut metadata, HTTP_UNTIL_CERTIFICATE, "true");
    }
    if !routes.flags.is_empty() {
        let flags = Vec::from_iter(routes.flags.iter().map(ToString::to_string));
        annotate(&mut metadata, HOST_FLAGS, &flags.join(","));
    }

    let spec = IngressSpec { rules: Some(rules.collect()), tls, ..IngressSpec::default() };
    Ingress { metadata, spec: Some(spec), status: None }
}

/// Returns `None` while the port of the backend is not known.
fn path_to(backend: &Backend, path: &str) -> Option<HTTPIngressPath> {
    let port = ServiceBackendPort { number: Some(backend.port?.into()), name: None };
    let service = IngressServiceBackend { name: object_name(&backend.service), port: Some(port) };
    Some(HTTPIngressPath {
        path: Some(path.to_owned()),
        path_type: "Prefix".to_owned(),
        backend: IngressBackend { service: Some(service), resource: None },
    })
}

fn add_routers(inputs: &Inputs, proxy: &ProxyRoutes, output: &mut Output) {
    let plain = proxy.routers.iter().filter(|router| router.serves_http);
    let plain_rules: HashSet<&String> = plain.map(|router| &router.rule.text).collect();

    for router in proxy.routers.iter().filter(|router| router.backend.port.is_some()) {
        if router.rule.hosts.is_empty() {
            let Router { name, rule, .. } = router;
            let warning =
                format!("the route {name} is not limited to one host name: {}", rule.text);
            output.warnings.push(warning);
        }

        let name = object_name(&router.name);
        let middlewares = Vec::from_iter(router.middlewares.iter().map(|key| object_name(key)));
        let route = route(router, middlewares, router.priority);

        if router.serves_https {
            output.add(LOCATION, ingress_route(inputs, &format!("{name}-https"), true, &route));
        }
        if router.serves_http {
            output.add(LOCATION, ingress_route(inputs, &format!("{name}-http"), false, &route));
        } else if !plain_rules.contains(&router.rule.text) {
            // Without its own priority, a protected path would fall to an open route of its host over HTTP.
            let is_protected = proxy.has_access_control(&router.middlewares);
            let priority = if is_protected { router.priority } else { Some(1) };
            add_redirect(inputs, &name, router, priority, output);
        }
    }
}

/// Redirects the HTTP requests of a route for HTTPS. With the priority 1, any other route comes first.
fn add_redirect(
    inputs: &Inputs,
    name: &str,
    router: &Router,
    priority: Option<i64>,
    output: &mut Output,
) {
    let metadata = inputs.metadata(&format!("{}-to-https", object_name(&inputs.stack)));
    let settings = json!({"scheme": "https", "permanent": true});
    let redirect = traefik::Middleware::new(metadata, "redirectScheme".to_owned(), settings);
    let redirect = output.add(LOCATION, Manifest::Middleware(redirect));

    let route = route(router, vec![redirect], priority);
    output.add(LOCATION, ingress_route(inputs, &format!("{name}-redirect"), false, &route));
}

fn route(router: &Router, middlewares: Vec<String>, priority: Option<i64>) -> Route {
    let service = RouteService {
        settings: router.backend_settings.clone(),
        name: object_name(&router.backend.service),
        port: router.backend.port,
    };

    Route {
        kind: "Rule",
        rule: router.rule.text.clone(),
        services: [service],
        middlewares: middlewares.into_iter().map(|name| MiddlewareReference { name }).collect(),
        priority,
        syntax: router.rule.is_version_2.then_some("v2"),
    }
}

fn ingress_route(inputs: &Inputs, name: &str, has_tls: bool, route: &Route) -> Manifest {
    let mut metadata = inputs.metadata(name);
    // The ingress then chooses among the routes by their priority alone, as Traefik does.
    annotate(&mut metadata, STRICT_TRAEFIK, "true");
    Manifest::IngressRoute(IngressRoute::new(metadata, has_tls, route.clone()))
}

fn add_middleware(
    inputs: &Inputs,
    secrets: &Secrets<'_>,
    key: &str,
    middleware: &Middleware,
    output: &mut Output,
) {
    let mut settings = middleware.settings.clone();
    if let Some(users) = &middleware.users {
        let content = [("users".to_owned(), users.as_bytes())];
        let secret = secrets.build(&format!("{key}-users"), content);
        settings["secret"] = output.add(LOCATION, Manifest::Secret(secret)).into();
    }

    // The ingress is not in the stack's network, so it needs the full name of the Service.
    if let Some(authenticator) = &middleware.authenticator
        && let Ok(mut address) = url::Url::parse(meta::text(&settings, &["address"]))
    {
        let host = format!("{}.{}.svc", object_name(&authenticator.service), inputs.namespace);
        if address.set_host(Some(&host)).is_ok() {
            settings["address"] = json!(address.as_str());
        }
    }

    let metadata = inputs.metadata(&object_name(key));
    let object = traefik::Middleware::new(metadata, middleware.kind.clone(), settings);
    output.add(LOCATION, Manifest::Middleware(object));
}
