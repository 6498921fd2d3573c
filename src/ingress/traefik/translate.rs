//! Translates an IngressRoute to routes: one for each alternative of each rule.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use super::matchers::Selection;
use super::resources::{IngressRoute, OtherFields, RouteRule, RouteSpec, ServiceRef};
use super::{Middlewares, ROUTE_KIND, rule};
use crate::ingress::claims::{Claims, Stamps};
use crate::ingress::filters::{BackendProtocol, Chain, Filters, RouteSettings};
use crate::ingress::node::Translation;
use crate::ingress::table::budget::{ENTRY_BYTES, MEMORY, SECRET_BYTES, object_charge};
use crate::ingress::table::{
    Action, Claim, HostCertificate, Listener, ObjectName, References, Route, RouteSet, RuleMatch,
    Source, WeightedBackend, creation_seconds,
};
use crate::object::Value;
use crate::reconcile::Object;
use crate::stdx::budget::{Charge, Exceeded, KIB};

/// Each warning becomes an event.
const WARNINGS_MAX: usize = 20;
/// The limit of the routes that stand in for a refused IngressRoute. Nobody is charged for them.
const REFUSING_BYTES_MAX: usize = 256 * KIB;
/// Fields whose values make no difference here.
const WITHOUT_EFFECT: [&str; 3] = ["ingressClassName", "kind", "syntax"];
/// Fields without which no more requests are admitted. Any other unknown field may be a misspelled guard.
const TUNING_ONLY: [&str; 11] = [
    "certResolver",
    "domains",
    "healthCheck",
    "nodePortLB",
    "observability",
    "passiveHealthCheck",
    "responseForwarding",
    "serversTransport",
    "sticky",
    "store",
    "strategy",
];

/// Translates an IngressRoute. Each part is added to `charge` before it is built.
pub(crate) fn translate_ingress_route(
    object: &IngressRoute,
    middlewares: &Middlewares,
    references: &References,
    charge: &mut Charge,
) -> Result<Translation, Exceeded> {
    translate(object, Some(middlewares), references, charge)
}

/// Returns what stands in for an IngressRoute that is over a limit. Its hosts and paths answer 503, because
/// a wider route to the same backend would otherwise take their requests.
pub(crate) fn refusing_routes(object: &IngressRoute) -> Option<RouteSet> {
    let mut charge = Charge::standalone(MEMORY, REFUSING_BYTES_MAX);
    let mut set = translate(object, None, &References::default(), &mut charge).ok()?.routes;

    set.certificates.clear();
    for route in set.routes.iter_mut().filter_map(Arc::get_mut) {
        route.claim = Claim::since(Claim::LAST);
    }
    Some(set)
}

/// Returns the hosts and paths that an IngressRoute claims. It has none if it is malformed.
pub(crate) fn claims_of(object: &Value) -> Claims {
    let outline = IngressRoute::deserialize(object).ok().as_ref().and_then(outline);
    outline.map(|routes| Claims::of_routes(&routes)).unwrap_or_default()
}

/// Returns the hosts that an IngressRoute names, without repetitions.
pub(crate) fn hosts_of(object: &IngressRoute) -> Vec<String> {
    let routes = outline(object).unwrap_or_default().routes;
    let hosts: BTreeSet<String> = routes.iter().map(|route| route.host.to_string()).collect();
    hosts.into_iter().collect()
}

fn outline(object: &IngressRoute) -> Option<RouteSet> {
    let ours = Some(object).filter(|it| it.has_our_class())?;
    Some(translate(ours, None, &References::default(), &mut object_charge()).ok()?.routes)
}

/// Without `middlewares`, the result is an outline: routes that have only a host and a path, and refuse.
fn translate(
    object: &IngressRoute,
    middlewares: Option<&Middlewares>,
    references: &References,
    charge: &mut Charge,
) -> Result<Translation, Exceeded> {
    let spec = match RouteSpec::deserialize(&object.spec) {
        Ok(spec) => spec,
        Err(error) => {
            let warning = format!("The IngressRoute is not served: {:.300}", error.to_string());
            return Ok(Translation { warnings: vec![warning], ..Translation::default() });
        }
    };

    charge.add(ENTRY_BYTES)?;
    let mut translator = Translator {
        source: Source::new(ROUTE_KIND, object.namespace(), object.name()),
        created: creation_seconds(&object.metadata),
        middlewares,
        references,
        charge,
        translation: Translation::default(),
    };

    translator.choose_listeners(&spec);
    if !translator.translation.routes.listeners.is_empty() {
        let of_tls = spec.tls.as_ref().and_then(|tls| translator.check_fields("tls.", &tls.other));
        let refusal = translator.check_fields("", &spec.other).or(of_tls);
        for (number, rule) in (1..).zip(&spec.routes) {
            translator.add_rule(number, rule, refusal.as_deref())?;
        }
        translator.add_certificates(&spec)?;
    }

    Stamps::of(&object.metadata).apply(&mut translator.translation.routes);
    Ok(translator.translation)
}

struct Translator<'a> {
    source: Source,
    created: i64,
    middlewares: Option<&'a Middlewares>,
    references: &'a References,
    charge: &'a mut Charge,
    translation: Translation,
}

impl Translator<'_> {
    /// As in k3s, `websecure` always has TLS, and a route with `tls` takes no other requests.
    fn choose_listeners(&mut self, spec: &RouteSpec) {
        let names = spec.entry_points.as_deref().unwrap_or_default();
        let mut listeners = BTreeSet::new();
        if names.is_empty() {
            listeners.extend([Listener::HTTP, Listener::HTTPS]);
        }
        for name in names {
            match Listener::of_entry_point(name) {
                Some(listener) => _ = listeners.insert(listener),
                None => self.warn(format!(
                    "The entry point {name:.100} is not served: use web or websecure"
                )),
            }
        }

        if spec.tls.is_some() && listeners.remove(&Listener::HTTP) && listeners.is_empty() {
            self.warn("A route with tls is not served without the entry point websecure".into());
        }
        self.translation.routes.listeners = listeners.into_iter().collect();
    }

    /// Warns of the fields that are ignored, and returns the problem with one that may restrict access.
    fn check_fields(&mut self, prefix: &str, fields: &OtherFields) -> Option<String> {
        let mut refusal = None;
        for name in fields.keys().map(String::as_str).filter(|it| !WITHOUT_EFFECT.contains(it)) {
            if TUNING_ONLY.contains(&name) {
                self.warn(format!("The field {prefix}{name} is ignored: it is not supported"));
            } else {
                refusal = Some(format!("the field {prefix}{name:.100} is not supported"));
            }
        }

        refusal
    }

    fn add_rule(
        &mut self,
        number: usize,
        rule: &RouteRule,
        refusal: Option<&str>,
    ) -> Result<(), Exceeded> {
        self.charge.add(ENTRY_BYTES + rule.expression.len())?;
        let alternatives = match rule::parse(&rule.expression) {
            Ok(alternatives) => alternatives,
            Err(error) => {
                self.warn(format!("Route {number} is not served, because of its match: {error}"));
                return Ok(());
            }
        };

        let services = rule.services.as_deref().unwrap_or_default();
        let filters = self.filters(rule, services, refusal)?;
        let length = i64::try_from(rule.expression.len()).unwrap_or(i64::MAX);
        let priority = if rule.priority == 0 { length } else { rule.priority };

        self.charge.add_each(services.len(), ENTRY_BYTES)?;
        let action = Action::Forward(services.iter().map(|it| self.backend(it)).collect());

        for matchers in &alternatives {
            self.charge.add(2 * ENTRY_BYTES + services.len() * size_of::<WeightedBackend>())?;
            let selection = Selection::new(matchers, self.middlewares.is_some(), self.charge)?;
            if let Some(problem) = &selection.problem {
                self.warn(format!("Route {number} refuses requests with 503 because {problem}"));
            }
            let filters = match selection.problem {
                Some(_) => Filters::denying(),
                None => filters.clone(),
            };

            let set = &mut self.translation.routes;
            let route = Route::new(
                self.source.clone(),
                self.created,
                u32::try_from(set.routes.len()).unwrap_or(u32::MAX),
                set.listeners.clone(),
                selection.host,
                selection.path,
                action.clone(),
            );
            let rule = Some(Box::new(RuleMatch { priority, conditions: selection.conditions }));
            set.routes.push(Arc::new(Route { filters, rule, ..route }));
        }

        Ok(())
    }

    fn filters(
        &mut self,
        rule: &RouteRule,
        services: &[ServiceRef],
        refusal: Option<&str>,
    ) -> Result<Arc<Filters>, Exceeded> {
        let Some(middlewares) = self.middlewares else { return Ok(Filters::denying()) };

        let list = rule.middlewares.as_deref().unwrap_or_default();
        let user = self.object_name(&self.source.name);
        let mut chain: Chain = middlewares.for_route(list, &user, self.references, self.charge)?;

        let mut problem = self.check_fields("routes.", &rule.other);
        for service in services {
            problem = self.check_fields("services.", &service.other).or(problem);
        }
        let protocol = services.first().and_then(protocol_of);
        if services.iter().any(|service| protocol_of(service) != protocol) {
            problem = Some("the services of a route have different schemes".to_owned());
        }
        if let Some(problem) = refusal.or(problem.as_deref()) {
            chain.refuse(problem);
        }

        for warning in std::mem::take(&mut chain.warnings) {
            self.warn(warning);
        }
        let use_cluster_address = services.iter().any(|service| service.native_lb);
        let settings = RouteSettings { protocol, use_cluster_address, ..RouteSettings::default() };
        Ok(self.references.share_filters(Arc::new(chain.into_filters(settings))))
    }

    fn backend(&mut self, service: &ServiceRef) -> WeightedBackend {
        if service.pass_host_header == Some(false) {
            self.warn("The field services.passHostHeader is ignored: it is always true".into());
        }

        let name = &service.name;
        let port = service.usable_port(&self.source.namespace).inspect_err(|why| {
            self.warn(format!("Requests for the service {name:.100} get 500: {why}"));
        });
        let backend = port.ok().map(|port| self.references.backend(self.object_name(name), port));
        WeightedBackend { weight: service.weight.unwrap_or(1), backend, filters: None }
    }

    fn add_certificates(&mut self, spec: &RouteSpec) -> Result<(), Exceeded> {
        let name = spec.tls.as_ref().and_then(|tls| tls.secret_name.as_deref());
        let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(()) };

        self.charge.add(SECRET_BYTES)?;
        let secret = self.references.secret(self.object_name(name));

        let set = &mut self.translation.routes;
        let hosts: BTreeSet<_> = set.routes.iter().map(|route| route.host.clone()).collect();
        self.charge.add_each(hosts.len(), ENTRY_BYTES)?;
        set.certificates.extend(hosts.into_iter().map(|host| HostCertificate {
            listener: Listener::HTTPS,
            host,
            secret: secret.clone(),
            since: self.created * 1000,
        }));
        Ok(())
    }

    fn object_name(&self, name: &str) -> ObjectName {
        ObjectName { namespace: self.source.namespace.clone(), name: name.into() }
    }

    fn warn(&mut self, warning: String) {
        let warnings = &mut self.translation.warnings;
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }
}

/// Without a scheme, Traefik uses TLS for port 443 and for a port whose name starts with `https`.
fn protocol_of(service: &ServiceRef) -> Option<BackendProtocol> {
    match (service.scheme.as_deref(), &service.port) {
        (Some("https"), _) | (None, Some(IntOrString::Int(443))) => Some(BackendProtocol::Https),
        (Some("h2c"), _) => Some(BackendProtocol::Grpc),
        (None, Some(IntOrString::String(name))) if name.starts_with("https") => {
            Some(BackendProtocol::Https)
        }
        _ => None,
    }
}
