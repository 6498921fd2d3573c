//! Tests of whole files that were written for a reverse proxy.

use std::io;
use std::path::Path;

use super::*;
use crate::compose::project::from_text;

const TRAEFIK: &str = "image: traefik:v3, ports: ['80:80', '443:443']";
const ENTRY_POINTS: &str = "--entrypoints.web.address=:80, --entrypoints.websecure.address=:443";
const RULE: &str = "traefik.http.routers.shop.rule: 'Host(`shop.test`)'";

fn routes_with_files(text: &str, files: &[(&str, &str)]) -> (Project, ProxyRoutes) {
    let read = |path: &Path| {
        let found = files.iter().filter(|(name, _)| Path::new(name).starts_with(path));
        let found = found.map(|(name, text)| LocalFile {
            name: name.rsplit('/').next().unwrap().to_owned(),
            text: (*text).to_owned(),
        });
        let found = Vec::from_iter(found);
        if found.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(found) }
    };

    let mut project = from_text(text).unwrap();
    let routes = replace(&mut project, &read).unwrap();
    (project, routes)
}

/// Converts a file with Traefik, which has these keys besides its image, and a service with these labels.
fn routes(traefik: &str, labels: &str) -> ProxyRoutes {
    let text =
        format!("services: {{proxy: {{{traefik}}}, web: {{image: web, labels: {{{labels}}}}}}}");
    routes_with_files(&text, &[]).1
}

fn with_flags(flags: &str, labels: &str) -> ProxyRoutes {
    routes(&format!("{TRAEFIK}, command: [{ENTRY_POINTS}, {flags}]"), labels)
}

fn only_reason(routes: &ProxyRoutes) -> &str {
    assert!(routes.routers.is_empty(), "{:?}", routes.routers);
    &routes.refusals[0].reason
}

#[test]
fn labels_become_a_route_and_the_proxy_is_left_out() {
    let text = "services:
      traefik: {image: traefik, ports: ['80:80', '443:443'], logging: {driver: none}}
      web:
        image: web
        depends_on: [traefik]
        labels:
          team: shop
          traefik.http.routers.Shop.rule: Host(`shop.test`)
          traefik.http.routers.Shop.tls.certResolver: le
          traefik.http.routers.Shop.middlewares: all@docker
          traefik.http.middlewares.all.chain.middlewares: zip, users
          traefik.http.middlewares.zip.compress: 'true'
          traefik.http.middlewares.users.basicauth.users: 'ann:$$apr1$$a$$b,bo:x'
          traefik.http.services.shop.loadbalancer.server.port: '8000'";
    let (project, routes) = routes_with_files(text, &[]);

    let [router] = &routes.routers[..] else { panic!("{routes:?}") };
    assert!(router.serves_https && !router.serves_http);
    assert_eq!(router.backend, Backend { service: "web".to_owned(), port: Some(8000) });
    assert_eq!(router.middlewares, ["users"]);
    assert_eq!(routes.middlewares["users"].users.as_deref(), Some("ann:$apr1$a$b\nbo:x\n"));

    assert_eq!(Vec::from_iter(project.services.keys()), ["web"]);
    assert_eq!(Vec::from_iter(project.services["web"].labels.keys()), ["team"]);
    assert!(project.services["web"].depends_on.is_empty() && project.warnings().is_empty());
}

#[test]
fn access_control_that_cannot_be_applied_refuses_the_route() {
    for (labels, reason) in [
        ("traefik.http.routers.shop.middlewares: sso@file", "sso@file is not defined"),
        ("traefik.http.routers.shop.tls.options: mtls@file", "client certificates"),
        ("traefik.http.routers.shop.entrypoints: vpn", "entry point vpn"),
        (
            "traefik.http.routers.shop.middlewares: a, traefik.http.middlewares.a.digestauth.users: x",
            "type digestauth",
        ),
        (
            "traefik.http.routers.shop.middlewares: a, traefik.http.middlewares.a.ipallowlist.ipstrategy.depth: 2",
            "setting ipstrategy.depth",
        ),
        (
            "traefik.http.routers.shop.middlewares: a, traefik.http.middlewares.a.chain.middlewares: a",
            "more than 32",
        ),
    ] {
        let routes = with_flags("", &format!("{RULE}, {labels}"));
        assert!(only_reason(&routes).contains(reason), "{labels}: {routes:?}");
    }
}

#[test]
fn a_refused_path_does_not_fall_to_the_open_route_of_its_host() {
    let labels = format!(
        "{RULE}, traefik.http.routers.other.rule: 'Host(`other.test`)',
         traefik.http.routers.admin.rule: 'Host(`shop.test`) && PathPrefix(`/admin`)',
         traefik.http.routers.admin.middlewares: sso@file"
    );
    let routes = with_flags("", &labels);

    assert_eq!(Vec::from_iter(routes.routers.iter().map(|it| &it.name)), ["other"]);
    assert_eq!(Vec::from_iter(routes.refusals.iter().map(|it| &it.router)), ["admin", "shop"]);
}

#[test]
fn the_settings_of_traefik_itself_protect_its_routes() {
    let hidden = with_flags("--providers.docker.exposedByDefault=false", RULE);
    assert!(only_reason(&hidden).contains("traefik.enable=true"));

    let local = routes(
        &format!("image: traefik, ports: ['127.0.0.1:80:80'], command: [{ENTRY_POINTS}]"),
        RULE,
    );
    assert!(local.routers.is_empty() && local.refusals.len() == 1);

    let guarded = with_flags("--entrypoints.web.http.middlewares=sso@file", RULE);
    assert!(only_reason(&guarded).contains("sso@file"));

    let flags = "--entrypoints.web.http.redirections.entrypoint.to=websecure, --entrypoints.websecure.http.tls";
    let secure = with_flags(flags, RULE);
    assert!(secure.routers[0].serves_https && !secure.routers[0].serves_http);
}

#[test]
fn mounted_files_provide_entry_points_and_middlewares() {
    let text = format!(
        "services:
           proxy: {{{TRAEFIK}, volumes: ['./traefik:/etc/traefik']}}
           web: {{image: web, labels: {{{RULE}}}}}"
    );
    let main = "entryPoints: {in: {address: ':80', http: {middlewares: [office@file]}}}
providers: {docker: {}, file: {directory: /etc/traefik/more}}";
    let more = "http: {middlewares: {office: {ipAllowList: {sourceRange: [192.0.2.0/24]}}}}";
    let files = [("/project/traefik/traefik.yml", main), ("/project/traefik/more/a.yml", more)];
    let (_, routes) = routes_with_files(&text, &files);

    assert_eq!(routes.routers[0].middlewares, ["office@file"]);
    assert_eq!(routes.middlewares["office@file"].settings["sourceRange"][0], "192.0.2.0/24");
    assert_eq!(routes.warnings, [""; 0]);
}

#[test]
fn tls_options_that_are_stricter_than_the_ingress_withhold_the_route() {
    let text = format!(
        "services:
           proxy: {{{TRAEFIK}, volumes: ['./a.yml:/a.yml'],
                    command: [--providers.docker, --providers.file.filename=/a.yml]}}
           web: {{image: web, labels: {{{RULE}, traefik.http.routers.shop.tls: 'true'}}}}"
    );
    let with_options = |options: &str| {
        let file = format!("tls: {{options: {{default: {{{options}}}}}}}");
        routes_with_files(&text, &[("/project/a.yml", &file)]).1
    };

    assert_eq!(with_options("minVersion: VersionTLS12").routers.len(), 1);
    assert!(only_reason(&with_options("minVersion: VersionTLS13")).contains("TLS 1.3"));
    assert!(only_reason(&with_options("clientAuth: {caFiles: [a]}")).contains("certificates"));
}

#[test]
fn the_labels_of_traefik_1_are_translated() {
    let labels = "traefik.port: 81, traefik.frontend.auth.basic: 'ann:x',
        traefik.frontend.rule: 'Host:a.test,b.test;PathPrefixStrip:/api'";
    let translated = routes(TRAEFIK, labels);

    let router = &translated.routers[0];
    assert_eq!(router.rule.text, "(Host(`a.test`) || Host(`b.test`)) && PathPrefix(`/api`)");
    assert_eq!(router.middlewares, ["web-auth", "web-strip"]);
    assert_eq!(router.backend.port, Some(81));

    let unknown = routes(TRAEFIK, &format!("{labels}, traefik.frontend.auth.digest.users: x"));
    assert!(only_reason(&unknown).contains("frontend.auth.digest.users"));
}

#[test]
fn nginx_proxy_keeps_its_passwords_and_its_private_sites() {
    let text = "services:
      proxy:
        image: nginxproxy/nginx-proxy
        ports: ['80:80']
        volumes: ['./htpasswd:/etc/nginx/htpasswd', './vhost:/etc/nginx/vhost.d']
      acme: {image: nginxproxy/acme-companion, volumes_from: [proxy]}
      web:
        image: web
        environment: {VIRTUAL_HOST: 'a.test, b.test', LETSENCRYPT_HOST: a.test, NETWORK_ACCESS: internal}";
    let passwords = ("/project/htpasswd/b.test", "ann:x\n");
    let (project, routes) = routes_with_files(text, &[passwords]);

    assert_eq!(routes.left_out, ["acme", "proxy"]);
    assert_eq!(project.unsupported(), [""; 0]);
    assert_eq!(routes.routers[0].middlewares, ["web-allow"]);
    assert_eq!(routes.routers[1].middlewares, ["web-2-allow", "web-2-auth"]);
    assert!(routes.routers.iter().all(|router| router.serves_https && !router.serves_http));

    let custom = ("/project/vhost/a.test", "location /admin { deny all; }");
    let (_, routes) = routes_with_files(text, &[passwords, custom]);
    assert!(only_reason(&routes).contains("a.test has access control"));
}

#[test]
fn a_password_file_counts_under_the_name_of_its_mount() {
    let text = "services:
      proxy: {image: nginx-proxy, ports: ['80:80'], volumes: ['./users:/etc/nginx/htpasswd/a.test']}
      web: {image: web, environment: {VIRTUAL_HOST: a.test}}";
    let (_, routes) = routes_with_files(text, &[("/project/users", "ann:x")]);
    assert_eq!(routes.routers[0].middlewares, ["web-auth"]);
}

#[test]
fn with_unknown_entry_points_a_protected_route_covers_both_schemes() {
    let labels = format!(
        "{RULE}, traefik.http.routers.shop.middlewares: users,
         traefik.http.middlewares.users.basicauth.users: 'ann:x'"
    );
    let both = routes(TRAEFIK, &labels);
    assert!(both.routers[0].serves_http && both.routers[0].serves_https);

    let labels = format!(
        "{labels}, traefik.http.routers.shop.entrypoints: public,
         traefik.http.routers.open.rule: 'Host(`shop.test`)'"
    );
    assert!(routes(TRAEFIK, &labels).routers.is_empty());
}

#[test]
fn a_protected_router_in_a_file_withholds_the_open_route_of_its_host() {
    let text = format!(
        "services:
           proxy: {{{TRAEFIK}, volumes: ['./b:/a.yml'],
                    command: [--providers.docker, --providers.file.filename=/a.yml]}}
           db: {{image: db, labels: {{traefik.enable: 'false'}}}}
           web: {{image: web, labels: {{{RULE}}}}}"
    );
    let file =
        "http: {routers: {admin: {rule: 'Host(`shop.test`) && Path(`/a`)', middlewares: [sso]}}}";
    let (project, routes) = routes_with_files(&text, &[("/project/b", file)]);

    assert!(only_reason(&routes).contains("in a file"));
    assert_eq!(project.services["db"].labels.len(), 1, "the database would restart");
}

#[test]
fn names_that_two_services_share_must_mean_the_same() {
    let file = |second_range: &str| {
        let labels = |range: &str| {
            format!(
                "{{image: web, labels: {{{RULE}, traefik.http.routers.shop.middlewares: office,
                    traefik.http.middlewares.office.ipallowlist.sourcerange: {range}}}}}"
            )
        };
        let text =
            format!("services: {{a: {}, b: {}}}", labels("10.0.0.0/8"), labels(second_range));
        routes_with_files(&text, &[]).1
    };

    assert_eq!(file("10.0.0.0/8").routers.len(), 1);
    assert!(only_reason(&file("0.0.0.0/0")).contains("differently"));
}

#[test]
fn a_refused_router_for_http_does_not_withhold_the_one_for_https() {
    let labels = format!(
        "{RULE}, traefik.http.routers.shop.entrypoints: web, traefik.http.routers.shop.middlewares: elsewhere,
         traefik.http.routers.tls.rule: 'Host(`shop.test`)', traefik.http.routers.tls.tls: 'true'"
    );
    let routes = routes(TRAEFIK, &labels);
    assert_eq!(Vec::from_iter(routes.routers.iter().map(|it| &it.name)), ["tls"]);
}

#[test]
fn every_setting_of_traefik_is_applied_or_named() {
    let usual = "--providers.docker, --providers.docker.network=web, \
                 --certificatesresolvers.le.acme.tlschallenge, \
                 --entrypoints.web.http.redirections.entrypoint.to=websecure";
    let labels = format!(
        "{RULE}, traefik.enable: 'true', traefik.http.routers.shop.tls.certresolver: le,
         traefik.http.routers.shop.middlewares: 'zip,safe',
         traefik.http.middlewares.zip.compress: 'true',
         traefik.http.middlewares.safe.headers.stsSeconds: '9'"
    );
    assert_eq!(with_flags(usual, &labels).warnings, [""; 0]);

    for (flag, words) in [
        ("entrypoints.websecure.forwardedHeaders.trustedIPs", "ingress-trusted-proxies"),
        ("certificatesresolvers.le.acme.dnschallenge.provider", "acme-dns-file"),
        ("entrypoints.metrics.address", ""),
        ("of.a.later.Release", ""),
    ] {
        let warnings = with_flags(&format!("{usual}, --{flag}=walnut"), &labels).warnings.concat();
        assert!(warnings.contains(flag) && warnings.contains(words), "{warnings}");
        assert!(!warnings.contains("walnut"), "{warnings}");
    }
    for label in [
        "traefik.http.middlewares.safe.headers.sslHost",
        "traefik.http.services.shop.loadbalancer.healthcheck.path",
    ] {
        let routes = with_flags(usual, &format!("{labels}, {label}: x"));
        assert!(
            routes.routers.len() == 1 && routes.warnings.concat().contains(label),
            "{routes:?}"
        );
    }
}

#[test]
fn every_setting_of_nginx_proxy_is_applied_or_named() {
    let text = "services:
      proxy:
        image: nginx-proxy
        ports: ['80:80']
        environment: {DEFAULT_HOST: a.test}
        volumes: ['./vhost:/etc/nginx/vhost.d', './t:/app/nginx.tmpl',
          '/run/docker.sock:/tmp/docker.sock']
      web: {image: web, environment: {VIRTUAL_HOST: a.test, VIRTUAL_PORT: 81, HSTS: 'off', MODE: fast}}";
    let (_, routes) = routes_with_files(text, &[("/project/vhost/a.test", "return 301 /b;")]);

    let warnings = routes.warnings.concat();
    for name in ["DEFAULT_HOST", "vhost.d/a.test", "nginx.tmpl", "HSTS"] {
        assert!(warnings.contains(name), "{name}: {warnings}");
    }
    for name in ["VIRTUAL_", "MODE", "docker.sock"] {
        assert!(!warnings.contains(name), "{name}: {warnings}");
    }
}
