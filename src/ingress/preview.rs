//! Tells the migration check how a new cluster would serve the routes of another one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use super::control::{check_backend, default_class, service_backends};
use super::filters::TraefikRouter;
use super::node::{Classes, Translation, class_name, translate_with_middlewares};
use super::table::budget::object_charge;
use super::table::{ObjectName, References, Router, SecretHandle, Source, Uninvited};
use super::traefik::{self, IngressRoute, Lookups, Middlewares, translate_ingress_route};
use super::{acme, gateway};
use crate::model::migration::Verdict::{CannotMove, NeedsStep};
use crate::model::migration::{Finding, Findings, Inventory, ObjectId};
use crate::object::meta;
use crate::object::well_known::NETWORKING_GROUP;
use crate::reconcile::Object;
use crate::stdx::budget::Exceeded;

const CERT_MANAGER: &str = "cert-manager.io";

const CHANGE_ROUTE: &str = "Add what is missing, or replace what is not supported \
                            (docs/reference/ingress-annotations.md, docs/reference/traefik.md).";
const PROVIDE_BACKEND: &str = "Move the Service too, or whatever creates it.";
const OTHER_CONTROLLER: &str = "Keep its controller; or give it the class clusterd, leave Traefik's \
                                IngressClass behind, and check again.";

struct Preview<'a> {
    objects: &'a Inventory,
    classes: Classes,
    lookups: Lookups,
    /// Has the routes of all objects, to find those that hide each other.
    router: Router,
    /// Whether there are objects or definitions of Traefik.
    had_traefik: bool,
    has_cert_manager: bool,
    /// The Secrets that cert-manager's Certificates name.
    issued: BTreeSet<ObjectName>,
}

pub(crate) fn check(objects: &Inventory, findings: &mut Findings) {
    let preview = Preview::new(objects);
    let services = objects.cache();

    for ingress in objects.cache::<Ingress>().list("") {
        let id = ObjectId::of_typed(&*ingress);
        findings.add(&id, preview.check_ingress(&ingress));

        let missing =
            service_backends(&ingress).filter_map(|it| check_backend(&services, &id.namespace, it));
        findings.add(&id, missing.map(|it| NeedsStep.because(it.message, PROVIDE_BACKEND)));
    }

    for route in objects.cache::<IngressRoute>().list("") {
        let id = ObjectId::of_typed(&*route);
        findings.add(&id, preview.check_ingress_route(&route));

        let backends = route.service_backends();
        let missing = backends.iter().filter_map(|it| check_backend(&services, &id.namespace, it));
        findings.add(&id, missing.map(|it| NeedsStep.because(it.message, PROVIDE_BACKEND)));
    }

    preview.add_conflicts(findings);
    if preview.classes.replaces_traefik() {
        for id in objects.ids().filter(|id| id.group == traefik::GROUP) {
            findings.add(id, preview.check_traefik_object(id));
        }
    }

    gateway::preview::check(objects, &|secret| preview.check_secret(secret), findings);
}

/// Returns the Ingresses and IngressRoutes that are not served on a host, because its owner has not shared
/// it. Each is listed once for each such host. `objects` needs those two kinds and the IngressClasses.
pub(crate) fn uninvited_routes(objects: &Inventory) -> Vec<Uninvited> {
    let preview = Preview::new(objects);
    for ingress in objects.cache::<Ingress>().list("") {
        preview.check_ingress(&ingress);
    }
    for route in objects.cache::<IngressRoute>().list("") {
        preview.check_ingress_route(&route);
    }

    let table = preview.router.table();
    let mut by_object = BTreeMap::new();
    for waiting in table.uninvited() {
        by_object.insert((&waiting.route.source, &waiting.route.host), waiting.clone());
    }
    by_object.into_values().collect()
}

fn id_of(source: &Source) -> ObjectId {
    let group = if source.kind == traefik::ROUTE_KIND { traefik::GROUP } else { NETWORKING_GROUP };
    ObjectId::new(group, source.kind, &source.namespace, &source.name)
}

impl<'a> Preview<'a> {
    fn new(objects: &'a Inventory) -> Self {
        let mut classes = objects.cache::<IngressClass>().list("");
        classes.extend(IngressClass::from_value(default_class()).map(Arc::new));

        let definition = format!("certificates.{CERT_MANAGER}");
        let definition =
            objects.find("apiextensions.k8s.io", "CustomResourceDefinition", "", &definition);
        let issued = objects.of_kind(CERT_MANAGER, "Certificate").map(|(id, certificate)| {
            ObjectName::new(&id.namespace, meta::text(certificate, &["spec", "secretName"]))
        });

        Self {
            objects,
            classes: Classes::new(classes.iter().map(Arc::as_ref)),
            lookups: Lookups {
                middlewares: Middlewares::new(objects.cache()),
                services: Some(objects.cache()),
            },
            had_traefik: objects
                .ids()
                .any(|id| id.group == traefik::GROUP || id.name.ends_with(traefik::GROUP)),
            router: Router::default(),
            has_cert_manager: definition.is_some(),
            issued: issued.collect(),
        }
    }

    fn check_ingress(&self, ingress: &Ingress) -> Vec<Finding> {
        if !self.classes.serves(ingress) {
            let class = class_name(ingress).unwrap_or("that is the default");
            let reason = format!("another controller serves the class {class}");
            return vec![NeedsStep.because(reason, OTHER_CONTROLLER)];
        }

        let references = References::default();
        let translation =
            translate_with_middlewares(ingress, &self.lookups, &references, &mut object_charge());

        let mut findings = Vec::from_iter(self.check_missing_class(ingress));
        if acme::is_requested(ingress) {
            let step = "Set acme-server on the masters, and delete a copied Secret after the switch \
                        (docs/reference/acme.md).";
            findings.push(NeedsStep.because("it asks for automatic certificates", step));
        } else if acme::uses_cert_manager(ingress) && !self.has_cert_manager {
            let step = "Install cert-manager, or replace its annotation with that of docs/reference/acme.md.";
            findings.push(NeedsStep.because("cert-manager issues its certificate", step));
        }

        let mut secrets = references.secrets();
        if acme::is_requested(ingress) || acme::uses_cert_manager(ingress) {
            let offers = translation.iter().flat_map(|it| &it.routes.certificates);
            let issued: BTreeSet<&ObjectName> = offers.map(|offer| &offer.secret.name).collect();
            secrets.retain(|secret| !issued.contains(&secret.name));
        }
        findings.extend(secrets.iter().filter_map(|secret| self.check_secret(&secret.name)));

        let source = Source::new("Ingress", ingress.namespace(), ingress.name());
        findings.extend(self.serve(source, translation));
        findings
    }

    /// Traefik has served an Ingress without a class, which here gets the behaviour of ingress-nginx.
    fn check_missing_class(&self, ingress: &Ingress) -> Option<Finding> {
        let was_traefiks =
            self.had_traefik || TraefikRouter::read(ingress, &mut Vec::new()).is_some();

        let reason = "without a class, it gets ingress-nginx's redirect to HTTPS, default backend \
                      and other defaults in place of Traefik's";
        let step =
            "Set ingressClassName: traefik (docs/reference/traefik.md#annotations-of-ingresses).";
        (was_traefiks && class_name(ingress).is_none()).then(|| NeedsStep.because(reason, step))
    }

    /// Fills in a TLS Secret, so that the table can tell which hosts have a certificate.
    fn load_certificate(&self, handle: &SecretHandle) -> Option<()> {
        let object = self.objects.find("", "Secret", &handle.name.namespace, &handle.name.name)?;
        let data = Secret::from_value(object.clone()).ok()?.data?;
        handle.set_data(Some(data.into_iter().map(|(key, value)| (key, value.0)).collect()));
        Some(())
    }

    fn check_ingress_route(&self, route: &IngressRoute) -> Vec<Finding> {
        if !self.classes.replaces_traefik() || !route.has_our_class() {
            return vec![NeedsStep.because("it is left to your own Traefik", OTHER_CONTROLLER)];
        }

        let references = References::default();
        let translation =
            translate_ingress_route(route, &self.lookups, &references, &mut object_charge());

        let secrets = references.secrets();
        let mut findings: Vec<Finding> =
            secrets.iter().filter_map(|secret| self.check_secret(&secret.name)).collect();

        let source = Source::new(traefik::ROUTE_KIND, route.namespace(), route.name());
        findings.extend(self.serve(source, translation));
        findings
    }

    fn check_secret(&self, secret: &ObjectName) -> Option<Finding> {
        let will_exist = self.objects.find("", "Secret", &secret.namespace, &secret.name).is_some()
            || (self.has_cert_manager && self.issued.contains(secret));

        let reason = format!("the Secret {} is not among the objects", secret.name);
        (!will_exist)
            .then(|| NeedsStep.because(reason, "Move the Secret too, or whatever creates it."))
    }

    fn serve(&self, source: Source, translation: Result<Translation, Exceeded>) -> Vec<Finding> {
        let Translation { routes, warnings, middleware_warnings } = match translation {
            Ok(translation) => translation,
            Err(error) => {
                let step = "Split it into smaller objects (docs/reference/ingress.md#limits).";
                return vec![CannotMove.because(error.to_string(), step)];
            }
        };
        for offer in &routes.certificates {
            self.load_certificate(&offer.secret);
        }
        self.router.update(vec![(source, Some(routes))]);

        let warnings = warnings.into_iter().chain(middleware_warnings);
        warnings.map(|warning| NeedsStep.because(warning, CHANGE_ROUTE)).collect()
    }

    fn add_conflicts(&self, findings: &mut Findings) {
        for conflict in self.router.table().conflicts() {
            let step = "Share the host, and give each path to one object (docs/reference/ingress.md#hosts-that-namespaces-share).";
            let finding = NeedsStep.because(conflict.message(), step);
            findings.add(&id_of(&conflict.source), [finding]);
        }

        for (source, message) in self.router.table().traefik_differences() {
            let step =
                "Change it, or accept the difference (docs/reference/traefik.md#differences).";
            findings.add(&id_of(&source), [NeedsStep.because(message, step)]);
        }
    }

    fn check_traefik_object(&self, id: &ObjectId) -> Vec<Finding> {
        let step = match id.kind.as_str() {
            traefik::ROUTE_KIND => return Vec::new(),
            "Middleware" => return self.check_middleware(id),
            "IngressRouteTCP" | "IngressRouteUDP" | "MiddlewareTCP" => {
                "Use a TCPRoute, TLSRoute or UDPRoute (docs/reference/gateway.md), or a LoadBalancer Service."
            }
            "TLSStore" => {
                "Offer its certificate in an Ingress (docs/guides/migration.md#traefiks-settings)."
            }
            "ServersTransport" => {
                "Leave it behind if it only skips verification. Otherwise use a BackendTLSPolicy \
                 (docs/reference/gateway.md)."
            }
            _ => "Do without it, or install Traefik's chart (docs/reference/traefik.md).",
        };
        vec![CannotMove.because("the built-in ingress does not read this kind", step)]
    }

    fn check_middleware(&self, id: &ObjectId) -> Vec<Finding> {
        let user = ObjectName::new(&id.namespace, &id.name);
        let references = References::default();
        let name = format!("{}-{}@kubernetescrd", id.namespace, id.name);
        let chain =
            self.lookups.chain_for_annotation(&name, &user, &references, &mut object_charge());

        let warnings = chain.map_or_else(|error| vec![error.to_string()], |chain| chain.warnings);
        warnings.into_iter().map(|warning| NeedsStep.because(warning, CHANGE_ROUTE)).collect()
    }
}
