//! Translates an IngressRoute to routes: one for each alternative of each rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Deserialize;
use serde_json::json;

use super::matchers::Selection;
use super::resources::{IngressRoute, OtherFields, RouteRule, RouteSpec, ServiceRef};
use super::rule::{self, Rule, RuleError};
use super::{BackendBuilder, Lookups, ROUTE_KIND};
use crate::ingress::filters::{Filters, RouteSettings, STRICT_TRAEFIK, traefik_timeouts};
use crate::ingress::node::Translation;
use crate::ingress::reservations;
use crate::ingress::table::budget::{ENTRY_BYTES, MEMORY, SECRET_BYTES, object_charge};
use crate::ingress::table::{
    Action, EntryPoints, HostCertificate, Listener, ObjectName, PathMatch, Priority, References,
    Reservation, ReservationTime, Route, RouteSet, RuleMatch, Source, TraefikMatch,
    WeightedBackend, creation_millis,
};
use crate::model::ownership::Reservations;
use crate::object::Value;
use crate::reconcile::Object;
use crate::stdx::budget::{Charge, Exceeded, KIB};

/// Each warning becomes an event.
const WARNINGS_MAX: usize = 20;
/// The limit of the routes that stand in for a refused IngressRoute. Nobody is charged for them.
const REFUSING_BYTES_MAX: usize = 256 * KIB;
/// Fields whose values make no difference here.
const WITHOUT_EFFECT: [&str; 2] = ["ingressClassName", "kind"];
/// Fields without which no more requests are admitted. Any other unknown field may be a misspelled
/// access control.
const TUNING_ONLY: [&str; 10] = [
    "certResolver",
    "domains",
    "healthCheck",
    "nodePortLB",
    "observability",
    "passiveHealthCheck",
    "responseForwarding",
    "serversTransport",
    "store",
    "strategy",
];

/// Translates an IngressRoute. Each part is added to `charge` before it is built.
pub(crate) fn translate_ingress_route(
    object: &IngressRoute,
    lookups: &Lookups,
    references: &References,
    charge: &mut Charge,
) -> Result<Translation, Exceeded> {
    translate(object, Some(lookups), references, charge)
}

/// Returns what stands in for an IngressRoute that is over a limit. Its hosts and paths answer 503, because
/// a wider route to the same backend would otherwise take their requests.
pub(crate) fn refusing_routes(object: &IngressRoute) -> Option<RouteSet> {
    let small_outline = |object: &IngressRoute| {
        let mut charge = Charge::standalone(MEMORY, REFUSING_BYTES_MAX);
        Some(translate(object, None, &References::default(), &mut charge).ok()?.routes)
    };

    // If there are too many paths, their hosts stand for them.
    let mut set = small_outline(object).or_else(|| {
        let rule = rule::widen(object.rules().filter_map(|rule| rule["match"].as_str()));
        let spec = json!({"routes": [{"match": rule, "priority": Priority::HIGHEST.0}]});
        small_outline(&IngressRoute { metadata: object.metadata.clone(), spec })
    })?;

    set.certificates.clear();
    give_way(&mut set.routes);
    Some(set)
}

/// Routes that only stand in for others take no path from another namespace.
fn give_way(routes: &mut [Arc<Route>]) {
    for route in routes.iter_mut().filter_map(Arc::get_mut) {
        route.reservation = Reservation::since(ReservationTime::Last);
    }
}

/// Returns the hosts and paths that an IngressRoute reserves. It has none if it is malformed.
pub(crate) fn reservations_of(object: &Value) -> Reservations {
    let outline = IngressRoute::deserialize(object).ok().as_ref().and_then(outline);
    outline.map(|routes| reservations::of_routes(&routes)).unwrap_or_default()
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

/// Without `lookups`, the result is an outline: routes that have only a host and a path, and refuse.
fn translate(
    object: &IngressRoute,
    lookups: Option<&Lookups>,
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
    let mut translation = Translation::default();
    let mut translator = Translator {
        source: Source::new(ROUTE_KIND, object.namespace(), object.name()),
        created: creation_millis(&object.metadata),
        is_strict: object.annotation(STRICT_TRAEFIK) == Some("true"),
        settings: traefik_timeouts(object.metadata.annotations.as_ref(), &mut translation.warnings)
            .for_object(&object.metadata),
        lookups,
        references,
        charge,
        translation,
    };

    translator.choose_listeners(&spec);
    if !translator.translation.routes.listeners.is_empty() {
        let of_tls = spec.tls.as_ref().and_then(|tls| translator.check_fields("tls.", &tls.other));
        let refusal = translator.check_fields("", &spec.other).or(of_tls);

        // Traefik names a route after its match, so a later one with the same text replaces it.
        let texts = spec.routes.iter().map(|rule| rule.expression.as_str());
        let last: BTreeMap<&str, usize> = texts.zip(1..).collect();
        for (number, rule) in (1..).zip(&spec.routes) {
            let is_replaced = last[rule.expression.as_str()] != number;
            translator.add_rule(number, rule, is_replaced, refusal.as_deref())?;
        }
        translator.add_certificates(&spec)?;
    }

    reservations::date_routes(&object.metadata, &mut translator.translation.routes);
    Ok(translator.translation)
}

struct Translator<'a> {
    source: Source,
    created: i64,
    is_strict: bool,
    settings: RouteSettings,
    lookups: Option<&'a Lookups>,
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
        is_replaced: bool,
        refusal: Option<&str>,
    ) -> Result<(), Exceeded> {
        self.charge.add(ENTRY_BYTES + rule.expression.len())?;

        let widened;
        let mut problem = None;
        let mut parsed = rule::parse(&rule.expression);
        if let Err(error @ (RuleError::TooLarge | RuleError::Escape)) = &parsed
            && (rule.has_middlewares() || refusal.is_some())
        {
            // Traefik can read this rule, and it may be an access control.
            problem = Some(format!("its match cannot be read: {error}"));
            widened = rule::widen(std::iter::once(rule.expression.as_str()));
            parsed = rule::parse(&widened);
        }
        let Rule { alternatives, is_outdated } = match parsed {
            Ok(parsed) => parsed,
            Err(error) => {
                self.warn(format!("Route {number} is not served, because of its match: {error}"));
                return Ok(());
            }
        };

        let is_current_syntax = rule.syntax.as_deref() != Some("v2");
        let is_rejected = is_outdated && is_current_syntax;
        if is_rejected {
            self.warn(format!(
                "Traefik 3 does not serve route {number}: give its matchers their current names \
                 and one value that is not empty, or set syntax: v2"
            ));
        }

        let mut selections = Vec::new();
        for matchers in &alternatives {
            selections.push(Selection::new(matchers, self.lookups.is_some(), self.charge)?);
        }

        // Traefik drops a rule with an invalid matcher, so what stands for it outranks no other host.
        let of_matcher = selections.iter_mut().find_map(|selection| selection.problem.take());
        let is_invalid = of_matcher.is_some() && is_current_syntax;
        let mut filters = self.filters(rule, refusal)?;
        if let Some(problem) = problem.as_ref().or(of_matcher.as_ref()) {
            self.warn(format!("Route {number} refuses requests with 503 because {problem}"));
            filters = Filters::denying();
        }

        let is_dropped = is_replaced || (is_rejected && self.is_strict);
        let listeners = if is_dropped { &[][..] } else { &self.translation.routes.listeners[..] };
        let traefik = TraefikMatch {
            priority: if is_invalid { Priority::LOWEST } else { rule.effective_priority() },
            path: PathMatch::Fallback,
            entry_points: EntryPoints::of(listeners),
            is_strict: self.is_strict,
            reserved_at: None,
        };
        let first = self.translation.routes.routes.len();
        self.add_routes(rule, selections, &filters, &traefik)?;
        if problem.is_some() {
            give_way(&mut self.translation.routes.routes[first..]);
        }
        Ok(())
    }

    /// Adds a route for each alternative of a rule. They share `traefik`, except for its path.
    fn add_routes(
        &mut self,
        rule: &RouteRule,
        selections: Vec<Selection>,
        filters: &Arc<Filters>,
        traefik: &TraefikMatch,
    ) -> Result<(), Exceeded> {
        let services = rule.services.as_deref().unwrap_or_default();
        let action = self.action(services)?;
        let priority = rule.effective_priority();

        for selection in selections {
            self.charge.add(2 * ENTRY_BYTES + services.len() * size_of::<WeightedBackend>())?;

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
            let rule = Some(Box::new(RuleMatch {
                priority,
                conditions: selection.conditions,
                expression_start: selection.expression_start,
            }));
            let traefik = Some(Box::new(TraefikMatch { path: selection.written_path, ..*traefik }));
            set.routes.push(Arc::new(Route { filters: filters.clone(), rule, traefik, ..route }));
        }

        Ok(())
    }

    fn filters(
        &mut self,
        rule: &RouteRule,
        refusal: Option<&str>,
    ) -> Result<Arc<Filters>, Exceeded> {
        let Some(lookups) = self.lookups else { return Ok(Filters::denying()) };

        let list = rule.middlewares.as_deref().unwrap_or_default();
        let user = self.object_name(&self.source.name);
        let mut chain = lookups.chain_for_route(list, &user, self.references, self.charge)?;

        let mut problem = self.check_fields("routes.", &rule.other);
        for service in rule.services.iter().flatten() {
            problem = self.check_fields("services.", &service.other).or(problem);
        }
        if let Some(problem) = refusal.or(problem.as_deref()) {
            chain.refuse(problem);
        }

        for warning in std::mem::take(&mut chain.warnings) {
            self.warn(warning);
        }
        Ok(self.references.share_filters(Arc::new(chain.into_filters(self.settings))))
    }

    /// As in Traefik, one unusable Service keeps requests from the route's others too.
    fn action(&mut self, services: &[ServiceRef]) -> Result<Action, Exceeded> {
        self.charge.add_each(services.len(), ENTRY_BYTES)?;

        let mut backends = Vec::new();
        for service in services {
            backends.push(self.backend(service)?);
        }

        if backends.iter().any(|weighted| weighted.backend.is_none()) {
            backends.iter_mut().for_each(|weighted| weighted.backend = None);
        }
        Ok(Action::Forward(backends))
    }

    fn backend(&mut self, service: &ServiceRef) -> Result<WeightedBackend, Exceeded> {
        let weight = service.weight.unwrap_or(1);
        let name = self.object_name(&service.name);
        let port = service.usable_port(&self.source.namespace).inspect_err(|why| {
            self.warn(format!("Requests for the service {:.100} get 500: {why}", service.name));
        });
        let Some((lookups, port)) = self.lookups.filter(|it| !it.lacks(&name)).zip(port.ok())
        else {
            return Ok(WeightedBackend { weight, backend: None, filters: None });
        };

        let backend = self.references.backend(name, port);
        let mut warnings = Vec::new();
        let builder = BackendBuilder {
            lookups,
            backend: &backend,
            user: self.object_name(&self.source.name),
            references: self.references,
            charge: self.charge,
            warnings: &mut warnings,
        };
        let filters = builder.for_route(service)?;

        warnings.into_iter().for_each(|warning| self.warn(warning));
        Ok(WeightedBackend { weight, backend: Some(backend), filters })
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
            since: self.created,
            allows_http_meanwhile: false,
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
