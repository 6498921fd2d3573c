//! Translates an Ingress to routes. Nodes serve the result, and the leader reports its warnings.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressSpec};

use super::classes::{NGINX_CLASS_NAME, class_name};
use crate::ingress::acme;
use crate::ingress::filters::{Filters, ParsedAnnotations, parse_annotations};
use crate::ingress::table::{
    Action, HostCertificate, HostMatch, Listener, ObjectName, PathMatch, References, Route,
    RouteSet, SecretHandle, ServicePort, Source, WeightedBackend, creation_seconds,
};
use crate::reconcile::Object;

/// The [`Source::kind`] of an Ingress's routes.
pub(super) const INGRESS_KIND: &str = "Ingress";
const LISTENERS: &[Listener] = &[Listener::HTTP, Listener::HTTPS];

/// The routes of an Ingress, and the parts of it that do not work as written.
#[derive(Debug, Default)]
pub(crate) struct Translation {
    pub(crate) routes: RouteSet,
    pub(crate) warnings: Vec<String>,
}

pub(crate) fn translate_ingress(ingress: &Ingress, references: &References) -> Translation {
    let Some(spec) = &ingress.spec else { return Translation::default() };
    let mut translator = Translator {
        source: Source::new(INGRESS_KIND, ingress.namespace(), ingress.name()),
        created: creation_seconds(&ingress.metadata),
        annotations: parse_annotations(ingress, references),
        references,
        routes: Vec::new(),
        warnings: Vec::new(),
    };
    let mut hosts: Vec<&str> = Vec::new();
    for rule in spec.rules.iter().flatten() {
        let host = rule.host.as_deref().unwrap_or_default();
        if !hosts.contains(&host) {
            hosts.push(host);
            translator.add_redirects(host);
        }
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            translator.add_path(host, path);
        }
    }
    if let Some(backend) = &spec.default_backend {
        for host in &hosts {
            translator.add_routes(host, "/", PathMatch::Fallback, backend);
        }
        // ingress-nginx sends other hosts to the default backend only if its Ingress has no rules.
        let is_nginx = class_name(ingress) == Some(NGINX_CLASS_NAME);
        if hosts.is_empty() || !(is_nginx || hosts.contains(&"")) {
            translator.add_catch_all(backend, !hosts.is_empty());
        }
    }
    let certificates = translator.certificates(spec, &hosts);
    let Translator { mut routes, mut warnings, annotations, .. } = translator;
    warnings.extend(annotations.warnings);
    routes.extend(acme::challenge_routes(ingress));
    Translation {
        routes: RouteSet { listeners: LISTENERS.to_vec(), certificates, routes },
        warnings,
    }
}

struct Translator<'a> {
    source: Source,
    created: i64,
    annotations: ParsedAnnotations,
    references: &'a References,
    routes: Vec<Arc<Route>>,
    warnings: Vec<String>,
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
        let route =
            Route::new(self.source.clone(), self.created, index, LISTENERS, host, path, action);
        Route { filters: self.references.share_filters(filters), ..route }
    }

    /// Returns a host of a rule, followed by its aliases.
    fn with_aliases(&self, host: &str) -> Vec<HostMatch> {
        let aliases = self.annotations.server_aliases.iter().filter(|_| !host.is_empty());
        [host].into_iter().chain(aliases.map(String::as_str)).map(HostMatch::ingress).collect()
    }

    fn add_redirects(&mut self, host: &str) {
        for (host, path, filters) in self.annotations.redirect_routes(host) {
            let route = self.route(host, path, filters, Action::Forward(Vec::new()));
            self.routes.push(Arc::new(route));
        }
    }

    fn add_path(&mut self, host: &str, path: &HTTPIngressPath) {
        let text = path.path.as_deref().filter(|text| !text.is_empty()).unwrap_or("/");
        let declared = match path.path_type.as_str() {
            "Exact" => PathMatch::exact(text),
            "Prefix" => PathMatch::prefix(text),
            _ => PathMatch::string_prefix(text),
        };
        self.add_routes(host, text, declared, &path.backend);
    }

    fn add_routes(&mut self, host: &str, text: &str, path: PathMatch, backend: &IngressBackend) {
        let Some((path, filters)) = self.annotations.for_path(host, text, path) else { return };
        if path.regex().is_none() && text.contains(['*', '(', '[', '|']) {
            self.warn(format!(
                "the path {text:?} is matched literally; a regular expression needs pathType \
                 ImplementationSpecific and the annotation nginx.ingress.kubernetes.io/use-regex"
            ));
        }
        let action = self.action(backend);
        for host in self.with_aliases(host) {
            let route = self.route(host, path.clone(), filters.clone(), action.clone());
            self.routes.push(Arc::new(route));
        }
    }

    /// Adds the default backend for all hosts. That of an Ingress without rules takes precedence.
    fn add_catch_all(&mut self, backend: &IngressBackend, has_rules: bool) {
        let Some((path, filters)) = self.annotations.for_path("", "/", PathMatch::Fallback) else {
            return;
        };
        let action = self.action(backend);
        let mut route = self.route(HostMatch::Any, path, filters, action);
        if has_rules {
            route.created += i64::MAX / 2;
        }
        self.routes.push(Arc::new(route));
    }

    fn action(&mut self, backend: &IngressBackend) -> Action {
        let Some(service) = &backend.service else {
            self.warn("a resource backend is not supported and answers 503; use a Service".into());
            let body = Bytes::from_static(b"503 Service Unavailable\n");
            return Action::Respond { status: StatusCode::SERVICE_UNAVAILABLE, body };
        };
        let port = service.port.clone().unwrap_or_default();
        let port = match port.name.filter(|name| !name.is_empty()) {
            Some(name) => ServicePort::Name(name.into()),
            None => ServicePort::Number(port.number.and_then(|it| it.try_into().ok()).unwrap_or(0)),
        };
        let backend = Some(self.references.backend(self.object_name(&service.name), port));
        Action::Forward(vec![WeightedBackend { weight: 1, backend, filters: None }])
    }

    fn certificates(&self, spec: &IngressSpec, rule_hosts: &[&str]) -> Vec<HostCertificate> {
        let mut certificates = Vec::new();
        // A certificate shares the text of its host with the routes.
        let routed: HashSet<&HostMatch> = self.routes.iter().map(|route| &route.host).collect();
        for tls in spec.tls.iter().flatten() {
            // As in ingress-nginx, hosts without a Secret get the default certificate.
            let secret = match tls.secret_name.as_deref() {
                None | Some("") => SecretHandle::empty(),
                Some(name) => self.references.secret(self.object_name(name)),
            };
            let listed: Vec<&str> = tls.hosts.iter().flatten().map(String::as_str).collect();
            let hosts = [&listed[..], rule_hosts].into_iter().find(|hosts| !hosts.is_empty());
            let hosts = hosts.unwrap_or(&[""]).iter().flat_map(|host| self.with_aliases(host));
            certificates.extend(hosts.map(|host| HostCertificate {
                listener: Listener::HTTPS,
                host: routed.get(&host).copied().cloned().unwrap_or(host),
                secret: secret.clone(),
                created: self.created,
            }));
        }
        certificates
    }

    fn object_name(&self, name: &str) -> ObjectName {
        ObjectName { namespace: self.source.namespace.clone(), name: name.into() }
    }

    fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}
