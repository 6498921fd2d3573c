//! Reads the routers in the labels of Traefik 2 and 3.
//!
//! A service that Traefik did not expose gets no route.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::middlewares::Definitions;
use super::rule::Rule;
use super::server::{EntryPoint, Server};
use super::settings::Settings;
use super::{ProxyRoutes, ReadFiles, Router, legacy, read_mounted, unused};
use crate::compose::project::model::{Project, Service};
use crate::compose::routes::Backend;
use crate::object::Value;

const PREFIX: &str = "traefik.";
/// The first parts of the keys that a router may have.
const ROUTER_KEYS: [&str; 8] = [
    "rule",
    "rulesyntax",
    "entrypoints",
    "middlewares",
    "service",
    "priority",
    "tls",
    "observability",
];

/// The types of middleware that turn no visitor away.
const ADMITTING_TYPES: [&str; 5] =
    ["addprefix", "compress", "headers", "redirectscheme", "stripprefix"];

/// Whether a label is meant for Traefik.
pub(crate) fn is_label(key: &str) -> bool {
    key.trim().to_lowercase().starts_with(PREFIX)
}

/// Whether a service has labels that ask Traefik for a route.
pub(super) fn has_labels(service: &Service) -> bool {
    let labels = labels_of(service);
    !labels.is_empty() && labels.flag("enable") != Some(false)
}

/// Whether a service has labels beyond those that only tell Traefik how to treat its container.
pub(super) fn describes_route(service: &Service) -> bool {
    labels_of(service).names().iter().any(|name| !["enable", "docker", "swarm"].contains(name))
}

fn labels_of(service: &Service) -> Settings {
    let mut all = Settings::default();
    for (key, value) in service.labels.iter().chain(&service.deploy.labels) {
        all.set(key, value);
    }
    all.below("traefik")
}

/// Adds the routes of all services that have labels for Traefik.
pub(super) fn add(project: &Project, read: ReadFiles, routes: &mut ProxyRoutes) {
    let server = Server::of(project, read);
    let mut labels = BTreeMap::new();
    for (name, service) in project.services.iter().filter(|(_, service)| has_labels(service)) {
        let own = labels_of(service);
        match check_exposed(project, &server, service, &own)
            .and_then(|()| legacy::translate(name, own))
        {
            Ok(own) => drop(labels.insert(name.as_str(), own)),
            Err(_) if routes.left_out.contains(name) => {}
            Err(reason) => {
                let own = labels_of(service);
                let has_middlewares = own.entries().any(|(key, _)| key.ends_with(".middlewares"));
                routes.refuse(name, name, reason, legacy::protected_rule(&own)).is_restricted =
                    has_middlewares;
            }
        }
    }

    let read_file = |path: &str| {
        let files = read_mounted(project, server.service?, path, read)?.ok()?;
        Some(files.into_iter().next()?.text)
    };
    let count_before = routes.routers.len();
    let labels = Labels::new(project, &server, labels, &read_file);
    labels.add_routers(routes);

    if routes.routers.len() > count_before {
        refuse_routers_of_files(&server, routes);
        routes.unread.extend(server.what_was_not_read());
    }

    server.accept_replaced_settings();
    for own in labels.by_service.values() {
        for key in ["enable", "docker.network", "swarm.network"] {
            own.accept(key);
        }
    }
    let mut sources = vec![&server.settings, &server.files];
    sources.extend(labels.by_service.values());
    routes.warnings.extend(unused::describe("Traefik", &sources));
}

/// Fails if Traefik ignored the labels of a service.
fn check_exposed(
    project: &Project,
    server: &Server,
    service: &Service,
    own: &Settings,
) -> Result<(), String> {
    if server.ignores_labels() {
        return Err("Traefik's configuration does not turn on its Docker provider".to_owned());
    }

    let provider = server.provider();

    // If the setting is not known, a file that enables some services shows that the others were hidden.
    let enables_some =
        project.services.values().any(|it| labels_of(it).flag("enable") == Some(true));
    let is_default =
        provider.flag("exposedbydefault").unwrap_or(server.is_known() || !enables_some);
    if !own.flag("enable").unwrap_or(is_default) {
        return Err("the service lacks the label traefik.enable=true".to_owned());
    }

    let Some(constraint) = provider.get("constraints") else { return Ok(()) };
    let mut labels = service.labels.iter().chain(&service.deploy.labels);
    let wanted = constraint.replace(' ', "");
    match labels.any(|(key, value)| wanted == format!("Label(`{key}`,`{value}`)")) {
        true => Ok(()),
        false => Err(format!("the service is not known to meet Traefik's constraint {constraint}")),
    }
}

/// Reports the routers of Traefik's file provider as not published. They are not converted, but one of them
/// may protect a path that a router in the labels also serves.
fn refuse_routers_of_files(server: &Server, routes: &mut ProxyRoutes) {
    let routers = server.files.below("http.routers");
    for name in routers.names() {
        let router = routers.below(name);
        let rule = Rule::parse(router.get("rule").unwrap_or_default());

        let admits_all = |name: &&str| {
            let name = name.trim_end_matches("@file").to_lowercase();
            let definition = server.files.below(&format!("http.middlewares.{name}"));
            ADMITTING_TYPES.iter().any(|kind| definition.has_section(kind))
        };
        let middlewares = router.list("middlewares");
        let is_open = !middlewares.is_empty() && middlewares.iter().all(admits_all);

        let protected = (is_protected(&router) && !is_open).then_some(rule);
        router.accept_all();
        routes.refuse("Traefik", name, "it is in a file, and not in a label".to_owned(), protected);
    }
}

/// Whether a router may keep requests from an application that another router would let through.
fn is_protected(router: &Settings) -> bool {
    let backend = router.get("service").unwrap_or_default();
    let is_dashboard = backend.ends_with("@internal") && !backend.starts_with("noop@");
    let has_checks = router.get("middlewares").is_some() || router.get("tls.options").is_some();
    !is_dashboard && (has_checks || backend.starts_with("noop@"))
}

/// The labels of all services. As in Traefik, a router may name the middlewares and backends of another
/// service.
pub(super) struct Labels<'a> {
    server: &'a Server<'a>,
    by_service: BTreeMap<&'a str, Settings>,
    definitions: Definitions<'a>,
}

/// Why a router is not published.
struct Fault {
    reason: String,
    /// Whether the router took public requests that another router could now get.
    may_leak: bool,
}

impl From<String> for Fault {
    fn from(reason: String) -> Self {
        Self { reason, may_leak: true }
    }
}

impl<'a> Labels<'a> {
    pub(super) fn new(
        project: &'a Project,
        server: &'a Server<'a>,
        by_service: BTreeMap<&'a str, Settings>,
        read_file: &'a dyn Fn(&str) -> Option<String>,
    ) -> Self {
        let mut of_labels = Settings::default();
        let mut ambiguous = BTreeSet::new();
        for own in by_service.values().map(|labels| labels.below("http.middlewares")) {
            for name in own.names() {
                let earlier = of_labels.below(name);
                if !earlier.is_empty() && earlier != own.below(name) {
                    ambiguous.insert(name.to_owned());
                }
            }
            of_labels.extend(own);
        }

        let of_files = server.files.below("http.middlewares");
        Self {
            server,
            by_service,
            definitions: Definitions { project, of_labels, ambiguous, of_files, read_file },
        }
    }

    pub(super) fn add_routers(&self, routes: &mut ProxyRoutes) {
        let redirects_all = self.by_service.values().any(|labels| {
            let routers = labels.below("http.routers");
            routers.names().into_iter().any(|name| self.is_redirect_of_all(&routers.below(name)))
        });

        for (service, labels) in &self.by_service {
            if routes.left_out.iter().any(|name| name == service) {
                self.refuse_routers_of_proxy(service, labels, routes);
                continue;
            }

            for protocol in ["tcp", "udp"] {
                for name in labels.below(&format!("{protocol}.routers")).names() {
                    let reason =
                        format!("it is a {protocol} router; publish its port with `ports`");
                    routes.refuse(service, name, reason, None);
                    labels.accept(protocol);
                }
            }

            let routers = labels.below("http.routers");
            if routers.is_empty() && labels.flag("enable") == Some(true) && !self.is_named(labels) {
                let reason = format!("it has no rule; add one, or pass --host {service}=HOST");
                routes.refuse(service, service, reason, None);
            }
            for name in routers.names() {
                self.add_router(service, name, &routers.below(name), redirects_all, routes);
            }
        }
    }

    /// Whether a service has only TCP or UDP routers, or is the backend of another service's router.
    fn is_named(&self, labels: &Settings) -> bool {
        let backends = labels.below("http.services");
        let all = self.by_service.values().flat_map(Settings::entries);
        let mut named = all.filter(|(key, _)| key.ends_with(".service")).map(|(_, name)| name);

        labels.has_section("tcp")
            || labels.has_section("udp")
            || named.any(|name| backends.names().contains(name.to_lowercase().as_str()))
    }

    /// Handles the routers in the labels of the Traefik service itself. A router that leads to another
    /// service is converted, and the usual redirect to HTTPS is dropped. The rest, such as Traefik's
    /// dashboard, are reported as not published.
    fn refuse_routers_of_proxy(&self, service: &str, labels: &Settings, routes: &mut ProxyRoutes) {
        let routers = labels.below("http.routers");
        for name in routers.names() {
            let router = routers.below(name);
            let backend = router.get("service").and_then(|it| self.owner_of_backend(service, it));
            match backend.filter(|(owner, _)| *owner != service) {
                Some(_) => self.add_router(service, name, &router, false, routes),
                None if self.is_redirect_of_all(&router) => router.accept_all(),
                None => {
                    router.accept_all();
                    let rule = Rule::parse(router.get("rule").unwrap_or_default());
                    let reason = "it belongs to Traefik itself".to_owned();
                    routes.refuse(service, name, reason, is_protected(&router).then_some(rule));
                }
            }
        }
    }

    /// Recognizes the usual router that redirects HTTP to HTTPS for every host.
    fn is_redirect_of_all(&self, router: &Settings) -> bool {
        let rule = Rule::parse(router.get("rule").unwrap_or_default());
        let names = Vec::from_iter(router.list("middlewares").into_iter().map(str::to_owned));
        let scratch = &mut ProxyRoutes::default();

        rule.hosts.is_empty()
            && rule.path.is_none_or(|path| path == "/")
            && !router.has_section("tls")
            && self.definitions.resolve(&names, scratch).is_ok()
            && scratch.middlewares.values().any(|middleware| middleware.kind == "redirectScheme")
    }

    fn add_router(
        &self,
        service: &str,
        name: &str,
        settings: &Settings,
        redirects_all: bool,
        routes: &mut ProxyRoutes,
    ) {
        if self.is_redirect_of_all(settings) {
            return settings.accept_all();
        }
        // Each host name gets a certificate, and the syntax shows in the rule.
        settings.accept("tls.certresolver");
        settings.accept("rulesyntax");

        let rule = Rule::parse(settings.get("rule").unwrap_or_default());
        match self.convert(service, name, settings, &rule, redirects_all, routes) {
            Ok(routers) => routes.routers.extend(routers),
            Err(Fault { reason, may_leak }) => {
                settings.accept_all();
                let entry_points = self.entry_points(settings).unwrap_or_default();
                let protected = (may_leak && is_protected(settings)).then_some(rule);
                let refusal = routes.refuse(service, name, reason, protected);
                refusal.is_restricted = entry_points.is_empty();
                refusal.was_only_http =
                    !entry_points.is_empty() && entry_points.iter().all(|entry| !entry.is_secure);
            }
        }
    }

    /// Returns one router for each scheme, because the entry points may add different middlewares.
    fn convert(
        &self,
        service: &str,
        name: &str,
        settings: &Settings,
        rule: &Rule,
        redirects_all: bool,
        routes: &mut ProxyRoutes,
    ) -> Result<Vec<Router>, Fault> {
        let entry_points = self.entry_points(settings)?;
        self.check_router(service, settings, rule)?;
        let (backend, backend_settings) = self.backend(service, settings)?;
        let priority = settings.get("priority").map(str::parse).transpose();
        let priority = priority.map_err(|_| "its priority is not a number".to_owned())?;

        let has_tls = settings.has_section("tls");
        let is_named = settings.get("entrypoints").is_some();
        let own = Vec::from_iter(settings.list("middlewares").into_iter().map(str::to_owned));
        let own_keys = self.definitions.resolve(&own, routes)?;

        // Traefik's port 443 takes HTTPS only for a router with TLS, which its entry point may add. If that
        // is not known, a router with access control must be there too, or an open router would get its
        // requests.
        let suggests_tls = is_named || redirects_all || routes.has_access_control(&own_keys);
        let assumes_tls = suggests_tls && !self.server.is_known();

        let mut routers: Vec<Router> = Vec::new();
        for entry in &entry_points {
            let is_https = entry.is_secure && (has_tls || entry.has_tls || assumes_tls);
            let is_http = !entry.is_secure && !has_tls && !entry.redirects && !redirects_all;
            if is_https {
                let options = settings.get("tls.options").or(entry.tls_options.as_deref());
                self.server.check_tls_options(options)?;
            } else if !is_http {
                continue;
            }

            let names = [&entry.middlewares[..], &own[..]].concat();
            let middlewares = self.definitions.resolve(&names, routes)?;
            if let Some(same) = routers.iter_mut().find(|it| it.middlewares == middlewares) {
                same.serves_http |= is_http;
                same.serves_https |= is_https;
                continue;
            }

            routers.push(Router {
                name: if routers.is_empty() {
                    name.to_owned()
                } else {
                    format!("{name}-{}", routers.len() + 1)
                },
                rule: rule.clone(),
                priority,
                serves_http: is_http,
                serves_https: is_https,
                middlewares,
                backend: backend.clone(),
                backend_settings: backend_settings.clone(),
            });
        }

        if routers.is_empty() && !self.has_twin_with_tls(name, rule) {
            let reason = "Traefik served it on neither HTTP nor HTTPS; give it tls=true and the entry point for 443";
            return Err(Fault { reason: reason.to_owned(), may_leak: true });
        }
        Ok(routers)
    }

    /// Whether another router has the same rule, as the pairs of routers for HTTP and HTTPS do.
    fn has_twin_with_tls(&self, name: &str, rule: &Rule) -> bool {
        let own_key = format!("http.routers.{name}.rule");
        let mut all = self.by_service.values().flat_map(Settings::entries);
        all.any(|(key, value)| {
            key.ends_with(".rule") && key != own_key && value.trim() == rule.text
        })
    }

    /// Returns the router's entry points that were public. Fails if it has none.
    fn entry_points(&self, settings: &Settings) -> Result<Vec<EntryPoint>, Fault> {
        let mut names =
            Vec::from_iter(settings.list("entrypoints").into_iter().map(str::to_lowercase));
        if names.is_empty() {
            names = self.server.default_entry_points();
        }

        let mut reason = String::new();
        let usable = names.iter().map(|name| self.server.entry_point(name));
        let usable =
            Vec::from_iter(usable.filter_map(|it| it.map_err(|error| reason = error).ok()));
        // An entry point that is known to be another port never got the requests of ports 80 and 443.
        if usable.is_empty() {
            Err(Fault { reason, may_leak: !self.server.is_known() })
        } else {
            Ok(usable)
        }
    }

    fn check_router(&self, service: &str, settings: &Settings, rule: &Rule) -> Result<(), String> {
        if let Some(reason) = self.server.fault.as_ref().or(rule.fault.as_ref()) {
            return Err(reason.clone());
        }
        if rule.text.is_empty() {
            return Err(format!("it has no rule; add one, or pass --host {service}=HOST"));
        }

        match settings.names().into_iter().find(|key| !ROUTER_KEYS.contains(key)) {
            Some(key) => Err(format!("it has the unknown setting {key}")),
            None => Ok(()),
        }
    }

    /// Returns the service that defines a backend of Traefik, and the backend's settings.
    fn owner_of_backend(&self, service: &str, name: &str) -> Option<(&'a str, Settings)> {
        let name = name.to_lowercase();
        let name = name.trim_end_matches("@docker").trim_end_matches("@swarm");

        let defined = self
            .by_service
            .iter()
            .map(|(owner, labels)| (*owner, labels.below(&format!("http.services.{name}"))));
        defined
            .filter(|(_, settings)| !settings.is_empty())
            .min_by_key(|(owner, _)| *owner != service)
    }

    fn backend(&self, service: &str, router: &Settings) -> Result<(Backend, Value), Fault> {
        let own = self.by_service[service].below("http.services");
        let (owner, settings) = match (router.get("service"), &Vec::from_iter(own.names())[..]) {
            (Some(name), _) if name.ends_with("@internal") && !name.starts_with("noop") => {
                let reason = "it leads to a page of Traefik itself".to_owned();
                return Err(Fault { reason, may_leak: false });
            }
            // A router that only redirects has no backend of its own, but an IngressRoute needs one.
            (Some("noop@internal"), _) if self.only_redirects(router) => {
                (service, Settings::default())
            }
            (Some(name), _) => match self.owner_of_backend(service, name) {
                Some(found) => found,
                // Traefik names the backend of a service without such labels after the service.
                None if own.is_empty() && !name.contains('@') => (service, Settings::default()),
                None => return Err(format!("its service {name} is not defined in a label").into()),
            },
            (None, []) => (service, Settings::default()),
            (None, [only]) => (service, own.below(only)),
            (None, _) => {
                return Err("it must name one of the several services in its labels"
                    .to_owned()
                    .into());
            }
        };

        let balancer = settings.below("loadbalancer");
        if balancer.get("server.url").is_some()
            || settings.names().iter().any(|it| *it != "loadbalancer")
        {
            return Err("its service is not a plain load balancer for a container"
                .to_owned()
                .into());
        }
        let port = balancer.get("server.port").map(str::parse::<u16>).transpose();
        let port = port.ok().filter(|port| *port != Some(0));
        let port = port.ok_or_else(|| "its port is not a number from 1 to 65535".to_owned())?;

        Ok((Backend { service: owner.to_owned(), port }, backend_settings(&balancer)))
    }

    /// Whether no request gets past a router's middlewares.
    fn only_redirects(&self, router: &Settings) -> bool {
        let names = Vec::from_iter(router.list("middlewares").into_iter().map(str::to_owned));
        let scratch = &mut ProxyRoutes::default();
        let is_plain = !router.has_section("tls");

        self.definitions.resolve(&names, scratch).is_ok()
            && scratch
                .middlewares
                .values()
                .any(|it| it.kind == "redirectRegex" || (it.kind == "redirectScheme" && is_plain))
    }
}

/// Returns the fields of an IngressRoute's backend for the settings of Traefik's load balancer.
fn backend_settings(balancer: &Settings) -> Value {
    // The ingress would choose HTTPS for port 443, and Traefik's labels do not.
    let mut settings = json!({"scheme": balancer.get("server.scheme").unwrap_or("http")});
    if let Some(passes_host) = balancer.flag("passhostheader") {
        settings["passHostHeader"] = json!(passes_host);
    }

    if balancer.has_section("sticky") {
        let given = balancer.below("sticky.cookie");
        let mut cookie = json!({});
        for field in ["name", "sameSite"] {
            if let Some(text) = given.get(&field.to_lowercase()) {
                cookie[field] = json!(text);
            }
        }
        for field in ["secure", "httpOnly"] {
            if let Some(flag) = given.flag(&field.to_lowercase()) {
                cookie[field] = json!(flag);
            }
        }
        settings["sticky"] = json!({"cookie": cookie});
    }
    settings
}
