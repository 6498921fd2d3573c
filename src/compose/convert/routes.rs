//! Converts the routes of a stack to an Ingress, IngressRoutes and Middlewares.
//!
//! One Ingress has all host names, so that moving a site to another service is one change. It also orders the
//! certificates of the IngressRoutes. Each host name has a certificate of its own, so that a missing DNS
//! record holds up no other site.

use std::collections::BTreeSet;

use serde_json::json;

use super::{Inputs, Output, object_name, push_new};
use crate::compose::routes::Site;
use crate::compose::routes::proxy::API_VERSION;
use crate::compose::routes::proxy::{Middleware, ProxyRoutes, Router};
use crate::compose::routes::{Backend, HOST_FLAGS};
use crate::object::annotations::HTTP_UNTIL_CERTIFICATE;
use crate::object::well_known::annotation::{STRICT_TRAEFIK, TLS_ACME};
use crate::object::{Value, meta};

/// The location of a conflict between the names of two routes or middlewares.
const LOCATION: &str = "--proxy-routes";

/// Adds the objects of all routes, and returns the sites to check after the deployment.
pub(super) fn convert(inputs: &Inputs, output: &mut Output) -> Vec<Site> {
    let routes = &inputs.routes;
    let mut sites = Vec::from_iter(routes.sites.iter().map(|(host, backend)| Site {
        service: backend.service.clone(),
        host: host.clone(),
        path: "/".to_owned(),
        has_tls: true,
        has_http: true,
    }));

    if let Some(proxy) = &routes.proxy {
        add_proxy_routes(inputs, proxy, output);
        sites.extend(sites_of_routers(&proxy.routers));
    }
    if !sites.is_empty() {
        output.add("--host", ingress(inputs, &sites));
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

fn ingress(inputs: &Inputs, sites: &[Site]) -> Value {
    let routes = &inputs.routes;
    let hosts = BTreeSet::from_iter(sites.iter().map(|site| &site.host));
    let rules = hosts.into_iter().map(|host| match routes.sites.get(host) {
        Some(Backend { service, port: Some(port) }) => {
            let backend =
                json!({"service": {"name": object_name(service), "port": {"number": port}}});
            let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});
            json!({"host": host, "http": {"paths": [path]}})
        }
        // An IngressRoute serves the host, or its port is still to be found.
        _ => json!({"host": host}),
    });

    let name = format!("{}-sites", object_name(&inputs.stack));
    let mut ingress = inputs.stack_object("networking.k8s.io/v1", "Ingress", &name);
    ingress["spec"]["rules"] = Value::from_iter(rules);

    let with_tls = BTreeSet::from_iter(sites.iter().filter(|it| it.has_tls).map(|it| &it.host));
    if !with_tls.is_empty() {
        let entry = |host: &String| json!({"hosts": [host], "secretName": certificate_name(host)});
        ingress["spec"]["tls"] = with_tls.into_iter().map(entry).collect();
        ingress["metadata"]["annotations"] =
            json!({TLS_ACME: "true", HTTP_UNTIL_CERTIFICATE: "true"});
    }
    if !routes.flags.is_empty() {
        let flags = Vec::from_iter(routes.flags.iter().map(ToString::to_string));
        ingress["metadata"]["annotations"][HOST_FLAGS] = json!(flags.join(","));
    }
    ingress
}

fn certificate_name(host: &str) -> String {
    format!("tls.{}", host.replace('*', "wildcard"))
}

fn add_proxy_routes(inputs: &Inputs, proxy: &ProxyRoutes, output: &mut Output) {
    for warning in &proxy.warnings {
        push_new(&mut output.warnings, warning.clone());
    }
    for (key, middleware) in &proxy.middlewares {
        add_middleware(inputs, key, middleware, output);
    }

    for router in proxy.routers.iter().filter(|router| router.backend.port.is_some()) {
        if router.rule.hosts.is_empty() {
            let Router { name, rule, .. } = router;
            let warning =
                format!("the route {name} is not limited to one host name: {}", rule.text);
            push_new(&mut output.warnings, warning);
        }

        let name = object_name(&router.name);
        let middlewares = Vec::from_iter(router.middlewares.iter().map(|key| object_name(key)));
        let route = route(router, &middlewares, router.priority);

        if router.serves_https {
            output.add(LOCATION, ingress_route(inputs, &format!("{name}-https"), true, &route));
        }
        if router.serves_http {
            output.add(LOCATION, ingress_route(inputs, &format!("{name}-http"), false, &route));
        } else if !proxy.routers.iter().any(|it| it.serves_http && it.rule.text == router.rule.text)
        {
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
    let redirect_name = format!("{}-to-https", object_name(&inputs.stack));
    let mut redirect = inputs.stack_object(API_VERSION, "Middleware", &redirect_name);
    redirect["spec"] = json!({"redirectScheme": {"scheme": "https", "permanent": true}});
    output.add(LOCATION, redirect);

    let route = route(router, &[redirect_name], priority);
    output.add(LOCATION, ingress_route(inputs, &format!("{name}-redirect"), false, &route));
}

fn route(router: &Router, middlewares: &[String], priority: Option<i64>) -> Value {
    let mut backend = router.backend_settings.clone();
    backend["name"] = json!(object_name(&router.backend.service));
    backend["port"] = json!(router.backend.port);

    let mut route = json!({"kind": "Rule", "match": router.rule.text, "services": [backend]});
    if !middlewares.is_empty() {
        route["middlewares"] = middlewares.iter().map(|name| json!({"name": name})).collect();
    }
    if let Some(priority) = priority {
        route["priority"] = json!(priority);
    }
    if router.rule.is_version_2 {
        route["syntax"] = json!("v2");
    }
    route
}

fn ingress_route(inputs: &Inputs, name: &str, has_tls: bool, route: &Value) -> Value {
    let mut object = inputs.stack_object(API_VERSION, "IngressRoute", name);
    // The ingress then chooses among the routes by their priority alone, as Traefik does.
    object["metadata"]["annotations"][STRICT_TRAEFIK] = json!("true");
    object["spec"] = match has_tls {
        true => json!({"entryPoints": ["websecure"], "tls": {}, "routes": [route]}),
        false => json!({"entryPoints": ["web"], "routes": [route]}),
    };
    object
}

fn add_middleware(inputs: &Inputs, key: &str, middleware: &Middleware, output: &mut Output) {
    let mut settings = middleware.settings.clone();
    if let Some(users) = &middleware.users {
        let content = [("users".to_owned(), users.as_bytes())];
        let secret = inputs.data_object("Secret", &format!("{key}-users"), &content);
        settings["secret"] = json!(meta::name(&secret));
        output.add(LOCATION, secret);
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

    let mut object = inputs.stack_object(API_VERSION, "Middleware", &object_name(key));
    object["spec"][middleware.kind] = settings;
    output.add(LOCATION, object);
}
