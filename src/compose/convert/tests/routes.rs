//! Tests of the objects for sites, and for private variables.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::*;
use crate::compose::routes::{Request, Routes};

fn with_routes(text: &str, request: &Request) -> Manifests {
    let mut project = from_text(text).unwrap();
    let routes = Routes::collect(&mut project, request, &[], &|_| Ok(Vec::new())).unwrap();
    let flags = Vec::from_iter(routes.flags.iter().map(ToString::to_string));
    let routes =
        Routes::submitted(&mut project, &flags, routes.proxy, routes.checked, &[]).unwrap();
    convert(&project, &Inputs { routes, ..inputs() }).unwrap()
}

#[test]
fn a_site_gets_a_route_a_listed_port_and_a_certificate() {
    let text = "services: {web: {image: web, x-clusterd: {hosts: [shop.test], port: 8000}}}";
    let manifests = with_routes(text, &Request::default());

    let ingress = &find(&manifests, "Ingress", "app-sites")["spec"];
    let backend = &ingress["rules"][0]["http"]["paths"][0]["backend"]["service"];
    assert_eq!(*backend, json!({"name": "web", "port": {"number": 8000}}));
    assert_eq!(ingress["tls"], json!([{"hosts": ["shop.test"], "secretName": "tls.shop.test"}]));
    assert_eq!(find(&manifests, "Service", "web")["spec"]["ports"][0]["port"], 8000);
}

/// Returns a line for each path of each Ingress, with the service and the names of the annotations.
fn paths(manifests: &Manifests) -> Vec<String> {
    let mut lines = Vec::new();
    for ingress in manifests.objects.iter().filter(|object| kind(object) == "Ingress") {
        let keys = ingress["metadata"]["annotations"].as_object().unwrap().keys();
        let names = keys.filter_map(|key| key.rsplit('/').next());
        let shown = ["allowlist-source-range", "auth-secret", "permanent-redirect", "strip-path"];
        let names = Vec::from_iter(names.filter(|name| shown.contains(name))).join(" ");

        for rule in items(&ingress["spec"]["rules"]) {
            for path in rule["http"]["paths"].as_array().into_iter().flatten() {
                let parts = [&rule["host"], &path["path"], &path["backend"]["service"]["name"]];
                let [host, path, service] = parts.map(|text| text.as_str().unwrap());
                lines.push(format!("{host}{path} {service} {names}").trim_end().to_owned());
            }
        }
    }
    lines.sort();
    lines
}

#[test]
fn each_protected_path_has_all_the_access_control_that_covers_it() {
    let text = "services:
      web:
        image: web
        x-clusterd: {hosts: shop.test, port: 80, redirect_from: www.shop.test,
                     password: '/Admin/ ada:{SHA}x', allow: /admin/sql 192.0.2.1}
      tool:
        image: tool
        x-clusterd: {hosts: shop.test/tool, port: 80, strip_path: true,
                     password: '/.git bo:{SHA}y', allow: '192.0.2.0/24, 2001:db8::/32'}";

    assert_eq!(
        paths(&with_routes(text, &Request::default())),
        [
            "shop.test/ web",
            "shop.test/admin web auth-secret",
            "shop.test/admin/sql web allowlist-source-range auth-secret",
            "shop.test/tool tool strip-path allowlist-source-range",
            "shop.test/tool/\\.git tool strip-path allowlist-source-range auth-secret",
            "www.shop.test/ web permanent-redirect",
        ]
    );
}

#[test]
fn a_plain_password_is_stored_only_as_a_hash_that_stays_the_same() {
    let text = "services: {web: {image: web,
        x-clusterd: {hosts: shop.test, port: 80, password: 'ada:${FROM_DOT_ENV}'}}}";
    let manifests = with_routes(text, &Request::default());
    assert_eq!(paths(&manifests), ["shop.test/ web auth-secret"]);
    assert_eq!(manifests.objects, with_routes(text, &Request::default()).objects);

    let secret = manifests.objects.iter().find(|object| kind(object) == "Secret").unwrap();
    let line = STANDARD.decode(secret["data"]["auth"].as_str().unwrap()).unwrap();
    let hash = str::from_utf8(&line).unwrap().trim().strip_prefix("ada:").unwrap();
    assert!(bcrypt::verify("walnut-41", hash).unwrap());

    let (public, _) = crate::compose::project::public::split(&from_text(text).unwrap(), &[]);
    assert!(manifests.all().chain([&public]).all(|object| !object.to_string().contains("walnut")));
}

#[test]
fn access_control_that_would_not_apply_is_refused() {
    for (keys, words) in [
        ("password: '${UNSET:-}'", "USER:PASSWORD"),
        ("password: 'ada:${UNSET:-}'", "is empty"),
        ("password: '/admin:walnut'", "a space"),
        ("password: '/admin ada:walnut'", "whole path"),
        ("allow: '${UNSET:-}'", "no address"),
        ("allow: '/api 010.0.0.0/8'", "neither an address"),
        ("redirect_from: shop.test", "is a site too"),
    ] {
        let text = format!(
            "services: {{web: {{image: web, x-clusterd: {{hosts: shop.test/api, {keys}}}}}}}"
        );
        let project = &mut from_text(&text).unwrap();
        let routes = Routes::collect(project, &Request::default(), &[], &|_| Ok(Vec::new()));

        let error = format!("{:#}", routes.err().unwrap());
        assert!(error.contains(words) && !error.contains("walnut"), "{keys}: {error}");
    }
}

#[test]
fn a_published_port_may_not_get_around_a_password() {
    for (ports, is_allowed) in
        [("'8080:80'", false), ("'80'", false), ("'80:80', '2222:22', '127.0.0.1:81:80'", true)]
    {
        let text = format!(
            "services: {{web: {{image: web, ports: [{ports}],
                x-clusterd: {{hosts: shop.test, password: 'ada:{{SHA}}x'}}}}}}"
        );
        let mut project = from_text(&text).unwrap();
        let routes = Routes::submitted(&mut project, &[], None, Default::default(), &[]).unwrap();
        assert_eq!(
            convert(&project, &Inputs { routes, ..inputs() }).is_ok(),
            is_allowed,
            "{ports}"
        );
    }
}

#[test]
fn a_service_with_a_site_leaves_the_ports_of_the_ingress_alone() {
    let text = "services: {web: {image: web, ports: ['80:80', '443:443', '8080:80'],
        x-clusterd: {hosts: [shop.test]}}}";
    let manifests = with_routes(text, &Request::default());

    let ports = items(&find(&manifests, "Service", "web-published")["spec"]["ports"]);
    assert_eq!(ports.len(), 1);
    assert_eq!(ports[0]["port"], 8080);
}

#[test]
fn labels_become_routes_only_on_request() {
    let text = "services:
      sso: {image: sso}
      web:
        image: web
        expose: [80]
        labels:
          traefik.http.routers.shop.rule: Host(`shop.test`)
          traefik.http.routers.shop.tls: 'true'
          traefik.http.routers.shop.middlewares: sso
          traefik.http.middlewares.sso.forwardauth.address: http://sso:9091/verify";
    let manifests = with_routes(text, &Request::default());
    assert!(manifests.objects.iter().all(|object| !kind(object).starts_with("Ingress")));

    let request =
        Request { uses_proxy_routes: Some(true), are_routes_public: true, ..Request::default() };
    let manifests = with_routes(text, &request);
    let route = &find(&manifests, "IngressRoute", "shop-https")["spec"]["routes"][0];
    assert_eq!(route["middlewares"], json!([{"name": "sso"}]));
    let address = &find(&manifests, "Middleware", "sso")["spec"]["forwardAuth"]["address"];
    assert_eq!(address, "http://sso.app.svc:9091/verify");
    assert_eq!(find(&manifests, "Service", "sso")["spec"]["ports"][0]["port"], 9091);
    assert_eq!(find(&manifests, "IngressRoute", "shop-redirect")["spec"]["entryPoints"][0], "web");
}

#[test]
fn private_values_are_only_in_the_secret() {
    let manifests = web("environment:
        ['URL=db/${FROM_DOT_ENV}', FROM_DOT_ENV, DB_PASSWORD=walnut-$$42, 'MODE=${UNSET:-fast}']");

    let workload = manifests.workloads[0].object.to_string();
    assert!(!workload.contains("walnut") && workload.contains("fast"), "{workload}");
    let secret = manifests.objects.iter().find(|object| kind(object) == "Secret").unwrap();
    assert_eq!(secret["data"]["DB_PASSWORD"], STANDARD.encode("walnut-$42"));
    assert_eq!(secret["data"].as_object().unwrap().len(), 3);
    assert_eq!(manifests.warnings, [""; 0]);
}

#[test]
fn a_label_with_a_private_value_is_left_out() {
    for keys in [
        "labels: ['key=${FROM_DOT_ENV}']",
        "labels: ['traefik.http.middlewares.login.basicauth.users=${FROM_DOT_ENV}']",
        "deploy: {labels: ['key=${FROM_DOT_ENV}']}",
        "annotations: ['key=${FROM_DOT_ENV}']",
        "labels: [key=walnut-42], environment: {PASSWORD: walnut-42}",
    ] {
        let manifests = web(keys);
        assert!(manifests.warnings.concat().contains("is left out"), "{keys}");
        assert!(!manifests.workloads[0].object.to_string().contains("walnut"), "{keys}");
    }
}

#[test]
fn a_route_keeps_the_private_values_of_its_labels() {
    let text = "services:
      web:
        image: web
        expose: [80]
        labels:
          traefik.http.routers.shop.rule: Host(`${FROM_DOT_ENV}.test`)";
    let request =
        Request { uses_proxy_routes: Some(true), are_routes_public: true, ..Request::default() };
    let manifests = with_routes(text, &request);
    assert_eq!(manifests.sites[0].host, "walnut-41.test");
    assert!(!manifests.warnings.concat().contains("viewers"));
}
