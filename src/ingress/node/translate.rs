//! Translates an Ingress to routes. Nodes serve the result, and the leader reports its warnings.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, Ingress, IngressBackend, IngressServiceBackend, IngressSpec,
};

use crate::ingress::acme;
use crate::ingress::filters::{
    Filters, ParsedAnnotations, TraefikRouter, middleware_names, parse_annotations,
};
use crate::ingress::reservations;
use crate::ingress::table::budget::{ENTRY_BYTES, SECRET_BYTES, object_charge};
use crate::ingress::table::{
    Action, EntryPoints, HostCertificate, HostMatch, Listener, ObjectName, PathMatch, Priority,
    References, Reservation, ReservationTime, Route, RouteSet, SecretHandle, ServicePort, Source,
    TraefikMatch, WeightedBackend, creation_millis, literal_start,
};
use crate::ingress::traefik::{BackendBuilder, Lookups};
use crate::model::ingress_classes::{NGINX_CLASS_NAME, class_name};
use crate::object::annotations::HTTP_UNTIL_CERTIFICATE;
use crate::reconcile::Object;
use crate::stdx::budget::{Charge, Exceeded};
use crate::stdx::regex::Error as RegexError;

/// The [`Source::kind`] of an Ingress's routes.
pub(super) const INGRESS_KIND: &str = "Ingress";
const LISTENERS: &[Listener] = &[Listener::HTTP, Listener::HTTPS];
/// Each warning becomes an event.
const WARNINGS_MAX: usize = 20;

/// The routes of an Ingress, and the parts of it that do not work as written.
#[derive(Debug, Default)]
pub(crate) struct Translation {
    pub(crate) routes: RouteSet,
    pub(crate) warnings: Vec<String>,
    /// The warnings that depend on Middlewares and Services, which only nodes look at.
    pub(crate) middleware_warnings: Vec<String>,
}

/// Translates an Ingress without its Middlewares, which change neither its hosts nor its paths.
pub(crate) fn translate_ingress(
    ingress: &Ingress,
    references: &References,
    charge: &mut Charge,
) -> Result<Translation, Exceeded> {
    translate_with_middlewares(ingress, &Lookups::default(), references, charge)
}

/// Translates an Ingress. Each part is added to `charge` before it is built.
pub(crate) fn translate_with_middlewares(
    ingress: &Ingress,
    lookups: &Lookups,
    references: &References,
    charge: &mut Charge,
) -> Result<Translation, Exceeded> {
    let Some(spec) = &ingress.spec else { return Ok(Translation::default()) };

    charge.add(ENTRY_BYTES)?;
    let mut annotations = parse_annotations(ingress, references, charge)?;
    charge.add_each(annotations.server_aliases.len(), ENTRY_BYTES)?;

    let mut middleware_warnings = Vec::new();
    if let Some(names) = middleware_names(ingress.metadata.annotations.as_ref()) {
        let user = ObjectName::new(ingress.namespace(), ingress.name());
        let mut chain = lookups.chain_for_annotation(names, &user, references, charge)?;
        middleware_warnings = std::mem::take(&mut chain.warnings);
        annotations.set_middlewares(chain);
    }

    let mut translator = Translator {
        source: Source::new(INGRESS_KIND, ingress.namespace(), ingress.name()),
        created: creation_millis(&ingress.metadata),
        aliases: annotations.server_aliases.iter().map(|it| HostMatch::ingress(it)).collect(),
        is_nginx: class_name(ingress) == Some(NGINX_CLASS_NAME),
        annotations,
        lookups,
        references,
        charge,
        routes: Vec::new(),
        warnings: Vec::new(),
        middleware_warnings,
    };

    let hosts = translator.add_rules(spec)?;
    if let Some(backend) = &spec.default_backend {
        translator.add_default_backend(backend, &hosts)?;
    }

    let mut listeners = LISTENERS.to_vec();
    if translator.annotations.passes_tls {
        translator.add_passthrough(spec)?;
        listeners.push(Listener::PASSTHROUGH);
    }

    let allows_http_meanwhile = ingress.annotation(HTTP_UNTIL_CERTIFICATE) == Some("true");
    let certificates = translator.certificates(spec, &hosts, allows_http_meanwhile)?;

    let Translator { mut routes, mut warnings, middleware_warnings, annotations, charge, .. } =
        translator;
    warnings.extend(annotations.warnings);
    routes.extend(acme::challenge_routes(ingress, charge)?);

    let mut routes = RouteSet { listeners, certificates, routes };
    reservations::date_routes(&ingress.metadata, &mut routes);
    Ok(Translation { routes, warnings, middleware_warnings })
}

/// Returns what stands in for an Ingress that is over a limit. If it may be an access control, its
/// paths answer 503, because a shorter path of the same backend would otherwise take their
/// requests. That needs one route for each path, and so less memory than the Ingress itself.
pub(super) fn refusing_routes(ingress: &Ingress) -> Option<RouteSet> {
    let annotations = parse_annotations(ingress, &References::default(), &mut object_charge());
    let router = TraefikRouter::read(ingress, &mut Vec::new());
    if annotations.is_ok_and(|it| it.is_canary() || !(it.is_protected() || router.is_some())) {
        return None;
    }

    let source = Source::new(INGRESS_KIND, ingress.namespace(), ingress.name());
    let created = creation_millis(&ingress.metadata);
    let mut set = RouteSet { listeners: LISTENERS.to_vec(), ..RouteSet::default() };
    for rule in ingress.spec.as_ref()?.rules.iter().flatten() {
        let host = HostMatch::ingress(rule.host.as_deref().unwrap_or_default());
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            let path = PathMatch::string_prefix(literal_start(path_text(path)));
            let traefik = router.map(|router| {
                let base = router.for_default_backend("");
                Box::new(TraefikMatch { priority: Priority::HIGHEST, path: path.clone(), ..base })
            });
            let route = Route::new(
                source.clone(),
                created,
                0,
                LISTENERS,
                host.clone(),
                path,
                unavailable(),
            );
            let reservation = Reservation::since(ReservationTime::Last);
            set.routes.push(Arc::new(Route {
                reservation,
                traefik,
                filters: Filters::denying(),
                ..route
            }));
        }
    }

    Some(set)
}

pub(crate) fn service_backends(ingress: &Ingress) -> impl Iterator<Item = &IngressServiceBackend> {
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    let paths = rules.filter_map(|rule| rule.http.as_ref()).flat_map(|http| &http.paths);
    let default = ingress.spec.iter().filter_map(|spec| spec.default_backend.as_ref());
    paths.map(|path| &path.backend).chain(default).filter_map(|backend| backend.service.as_ref())
}

fn path_text(path: &HTTPIngressPath) -> &str {
    path.path.as_deref().filter(|text| !text.is_empty()).unwrap_or("/")
}

fn unavailable() -> Action {
    let body = Bytes::from_static(b"503 Service Unavailable\n");
    Action::Respond { status: StatusCode::SERVICE_UNAVAILABLE, body }
}

struct Translator<'a> {
    source: Source,
    created: i64,
    annotations: ParsedAnnotations,
    aliases: Vec<HostMatch>,
    is_nginx: bool,
    lookups: &'a Lookups,
    references: &'a References,
    charge: &'a mut Charge,
    routes: Vec<Arc<Route>>,
    warnings: Vec<String>,
    middleware_warnings: Vec<String>,
}

impl Translator<'_> {
    fn route(
        &self,
        host: HostMatch,
        path: PathMatch,
        filters: Arc<Filters>,
        action: Action,
    ) -> Route {
        let index = u32::try_from(self.routes.len()).unwrap_or(u32::MAX);
        let listeners = if self.annotations.is_http_only { &[Listener::HTTP] } else { LISTENERS };
        let route =
            Route::new(self.source.clone(), self.created, index, listeners, host, path, action);
        Route { filters: self.references.share_filters(filters), ..route }
    }

    /// Returns a host of a rule, followed by its aliases, and charges one entry of the table for each.
    fn with_aliases(&mut self, host: &str) -> Result<Vec<HostMatch>, Exceeded> {
        let aliases = if host.is_empty() { &[][..] } else { &self.aliases[..] };
        self.charge.add_each(1 + aliases.len(), ENTRY_BYTES)?;

        Ok([HostMatch::ingress(host)].into_iter().chain(aliases.iter().cloned()).collect())
    }

    /// Adds the routes of all rules, and returns the rules' hosts without repetitions.
    fn add_rules<'s>(&mut self, spec: &'s IngressSpec) -> Result<Vec<&'s str>, Exceeded> {
        let mut hosts = Vec::new();
        let mut seen = HashSet::new();
        for rule in spec.rules.iter().flatten() {
            let host = rule.host.as_deref().unwrap_or_default();
            if seen.insert(host) {
                self.charge.add(ENTRY_BYTES)?;
                hosts.push(host);
                self.add_redirects(host)?;
            }

            for path in rule.http.iter().flat_map(|http| &http.paths) {
                self.add_path(host, path)?;
            }
        }

        Ok(hosts)
    }

    fn add_redirects(&mut self, host: &str) -> Result<(), Exceeded> {
        let mut routes = self.annotations.redirect_routes(host);
        routes.extend(self.annotations.host_wide_routes(host));
        for (host, path, filters) in routes {
            // For the route, its filters and its host.
            self.charge.add_each(3, ENTRY_BYTES)?;
            let route = self.route(host, path, filters, Action::Forward(Vec::new()));
            self.routes.push(Arc::new(route));
        }
        Ok(())
    }

    fn add_path(&mut self, host: &str, path: &HTTPIngressPath) -> Result<(), Exceeded> {
        let text = path_text(path);
        let declared = match path.path_type.as_str() {
            "Exact" => PathMatch::exact(text),
            "Prefix" => PathMatch::prefix(text),
            _ => PathMatch::string_prefix(text),
        };

        let router = self.annotations.traefik;
        let traefik = match router.map(|it| it.for_path(host, path, self.charge)).transpose() {
            Ok(traefik) => traefik,
            Err(RegexError::TooLarge(exceeded)) => return Err(exceeded),
            Err(error) => {
                self.warn(format!("The path {text:.200} is not served: {error}"));
                let entry_points = EntryPoints::default();
                router.map(|it| TraefikMatch { entry_points, ..it.for_default_backend(host) })
            }
        };
        self.add_routes(host, text, declared, traefik, &path.backend)
    }

    fn add_default_backend(
        &mut self,
        backend: &IngressBackend,
        hosts: &[&str],
    ) -> Result<(), Exceeded> {
        let mut router = self.annotations.traefik;
        if let Some(router) = router.as_mut().filter(|it| it.has_class && !hosts.is_empty()) {
            router.entry_points = EntryPoints::default();
            self.warn("As in Traefik, defaultBackend is ignored beside rules; add a path /".into());
        }

        for host in hosts {
            let traefik = router.map(|router| router.for_default_backend(host));
            self.add_routes(host, "/", PathMatch::Fallback, traefik, backend)?;
        }

        // ingress-nginx sends other hosts to the default backend only if its Ingress has no rules.
        if hosts.is_empty() || !(self.is_nginx || hosts.contains(&"")) {
            self.add_catch_all(backend, router, !hosts.is_empty())?;
        }
        Ok(())
    }

    fn add_routes(
        &mut self,
        host: &str,
        text: &str,
        path: PathMatch,
        mut traefik: Option<TraefikMatch>,
        backend: &IngressBackend,
    ) -> Result<(), Exceeded> {
        self.charge.add(ENTRY_BYTES + host.len() + text.len())?;
        let Some((path, filters)) = self.annotations.for_path(host, text, path, self.charge)?
        else {
            return Ok(());
        };
        if let Some(traefik) = traefik.as_mut().filter(|it| it.path.regex().is_none())
            && self.annotations.is_pattern(text)
        {
            traefik.path = path.clone();
        }

        let served_path = traefik.as_ref().map_or(&path, |traefik| &traefik.path);
        if served_path.regex().is_none()
            && !filters.is_canary()
            && text.contains(['*', '(', '[', '|'])
        {
            self.warn(format!(
                "the path {text:?} is matched literally; a regular expression needs pathType \
                 ImplementationSpecific and the annotation nginx.ingress.kubernetes.io/use-regex"
            ));
        }

        let action = self.action(backend)?;
        for host in self.with_aliases(host)? {
            let route = self.route(host, path.clone(), filters.clone(), action.clone());
            self.routes.push(Arc::new(Route { traefik: traefik.clone().map(Box::new), ..route }));
        }
        Ok(())
    }

    /// As in ingress-nginx, the backend of the path `/` gets all TLS connections for the rule's host.
    fn add_passthrough(&mut self, spec: &IngressSpec) -> Result<(), Exceeded> {
        let is_private = self.annotations.traefik.is_some_and(|it| !it.entry_points.websecure);
        for rule in spec.rules.iter().flatten() {
            let host = rule.host.as_deref().unwrap_or_default();
            let mut paths = rule.http.iter().flat_map(|http| &http.paths);
            let root = paths.find(|path| path_text(path) == "/").filter(|_| !host.is_empty());
            let Some(root) = root else {
                let warning = "ssl-passthrough is ignored for a rule without a host and the path /";
                self.warn(warning.into());
                continue;
            };

            let mut action = self.action(&root.backend)?;
            if is_private || self.annotations.is_protected() || action.restricts_access() {
                let warning = "TLS connections are closed, because access control cannot be \
                               applied to them with ssl-passthrough; remove one of the two";
                self.warn(warning.into());
                action = Action::Forward(Vec::new());
            }

            let filters = self.annotations.passthrough_filters();
            for host in self.with_aliases(host)? {
                let route =
                    self.route(host, PathMatch::prefix("/"), filters.clone(), action.clone());
                let listeners = Cow::Borrowed(&[Listener::PASSTHROUGH][..]);
                self.routes.push(Arc::new(Route { listeners, ..route }));
            }
        }

        Ok(())
    }

    /// Adds the default backend for all hosts. That of an Ingress without rules takes precedence.
    fn add_catch_all(
        &mut self,
        backend: &IngressBackend,
        router: Option<TraefikRouter>,
        has_rules: bool,
    ) -> Result<(), Exceeded> {
        self.charge.add_each(2, ENTRY_BYTES)?;
        let matched = self.annotations.for_path("", "/", PathMatch::Fallback, self.charge)?;
        let Some((path, filters)) = matched else { return Ok(()) };

        let action = self.action(backend)?;
        let mut route = self.route(HostMatch::Any, path, filters, action);
        route.traefik = router.map(|router| Box::new(router.for_default_backend("")));
        if has_rules {
            route.is_last_resort = true;
            route.reservation.path_since = ReservationTime::Last;
        }
        self.routes.push(Arc::new(route));
        Ok(())
    }

    fn action(&mut self, backend: &IngressBackend) -> Result<Action, Exceeded> {
        let Some(service) = &backend.service else {
            self.warn("a resource backend is not supported and answers 503; use a Service".into());
            return Ok(unavailable());
        };

        let port = service.port.clone().unwrap_or_default();
        let port = match port.name.filter(|name| !name.is_empty()) {
            Some(name) => ServicePort::Name(name.into()),
            None => ServicePort::Number(port.number.and_then(|it| it.try_into().ok()).unwrap_or(0)),
        };

        let backend = self.references.backend(self.object_name(&service.name), port);
        let builder = BackendBuilder {
            lookups: self.lookups,
            backend: &backend,
            user: self.object_name(&self.source.name),
            references: self.references,
            charge: self.charge,
            warnings: &mut self.middleware_warnings,
        };
        let for_traefik = self.annotations.traefik.is_some();
        let filters = if self.is_nginx { None } else { builder.for_ingress(for_traefik)? };

        // Many paths name the same Service.
        let mut seen = HashSet::new();
        self.middleware_warnings.retain(|it| seen.len() < WARNINGS_MAX && seen.insert(it.clone()));
        Ok(Action::Forward(vec![WeightedBackend { weight: 1, backend: Some(backend), filters }]))
    }

    fn certificates(
        &mut self,
        spec: &IngressSpec,
        rule_hosts: &[&str],
        allows_http_meanwhile: bool,
    ) -> Result<Vec<HostCertificate>, Exceeded> {
        let mut certificates = Vec::new();
        let mut secret_names = HashSet::new();
        for tls in spec.tls.iter().flatten() {
            let name = tls.secret_name.as_deref().unwrap_or_default();
            self.charge.add(if secret_names.insert(name) { SECRET_BYTES } else { ENTRY_BYTES })?;

            // As in ingress-nginx, hosts without a Secret get the default certificate.
            let secret = match name {
                "" => SecretHandle::empty(),
                name => self.references.secret(self.object_name(name)),
            };

            let listed: Vec<&str> = tls.hosts.iter().flatten().map(String::as_str).collect();
            let hosts = [&listed[..], rule_hosts].into_iter().find(|hosts| !hosts.is_empty());
            for host in hosts.unwrap_or(&[""]) {
                let hosts = self.with_aliases(host)?;
                certificates.extend(hosts.into_iter().map(|host| HostCertificate {
                    listener: Listener::HTTPS,
                    host,
                    secret: secret.clone(),
                    since: self.created,
                    allows_http_meanwhile,
                }));
            }
        }

        // A certificate shares the text of its host with the routes.
        let routed: HashSet<&HostMatch> = self.routes.iter().map(|route| &route.host).collect();
        for certificate in &mut certificates {
            if let Some(host) = routed.get(&certificate.host) {
                certificate.host = HostMatch::clone(host);
            }
        }
        Ok(certificates)
    }

    fn object_name(&self, name: &str) -> ObjectName {
        ObjectName { namespace: self.source.namespace.clone(), name: name.into() }
    }

    fn warn(&mut self, warning: String) {
        if self.warnings.len() < WARNINGS_MAX && !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}
