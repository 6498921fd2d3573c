//! Finds what keeps an Ingress from working, for its warning events.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressServiceBackend};

use super::caches::tls_secret_names;
use super::nodes::ServingNode;
use super::port_conflicts::port_owner;
use super::{Caches, get_secret};
use crate::client::SharedClient;
use crate::ingress::acme;
use crate::ingress::filters::{auth_secret_name, parse_annotations};
pub(crate) use crate::ingress::node::service_backends;
use crate::ingress::table::budget::object_charge;
use crate::ingress::table::{References, SecretData, parse_certificate};
use crate::object::annotations::{HTTP_UNTIL_CERTIFICATE, STACK_LABEL};
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT, SERVING_LABEL};
use crate::object::status::Result;
use crate::object::time;
use crate::reconcile::{Informer, Object, ObjectKey};
use crate::stdx::tasks::blocking::run_in_place;

/// The content of a warning event.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Problem {
    pub reason: &'static str,
    pub message: String,
    /// The revision of the Secret that has the problem. Readers take a write after the last event for a fix,
    /// so a Secret that is still unusable after one is reported again.
    revision: u64,
}

impl Problem {
    pub(super) fn new(reason: &'static str, message: String) -> Self {
        Self { reason, message, revision: 0 }
    }
}

/// Returns the nodes on which the ingress receives an Ingress's traffic, and why the others are missing.
pub(super) fn reachable_nodes(
    caches: &Caches,
    ingress: &Ingress,
) -> (Vec<ServingNode>, Option<Problem>) {
    let mut nodes = caches.serving_nodes();
    if nodes.is_empty() {
        let message = format!("no node serves Ingresses: check the node label {SERVING_LABEL}");
        return (nodes, Some(Problem::new("NoServingNode", message)));
    }

    let has_tls = ingress.spec.iter().any(|spec| spec.tls.iter().flatten().next().is_some());
    let ports: &[u16] = if has_tls { &[HTTP_PORT, HTTPS_PORT] } else { &[HTTP_PORT] };
    let mut conflicts = Vec::new();
    nodes.retain(|node| {
        let conflict = ports.iter().find_map(|listener| {
            let holder = port_owner(caches, node, *listener)?;
            let how = if holder.kind == "Pod" { "a hostPort of " } else { "" };
            let holder = holder.as_seen_from(ingress.namespace());
            let port = node.ports.host_port(*listener);
            Some(format!("on node {}, port {port} is taken by {how}{holder}", node.name))
        });

        let is_free = conflict.is_none();
        conflicts.extend(conflict);
        is_free
    });

    let problem = conflicts.first().map(|first| {
        let message = format!(
            "not reachable on {} of {} nodes: {first}; free the port, or use the IngressClass of \
             the controller that has it",
            conflicts.len(),
            conflicts.len() + nodes.len()
        );
        Problem::new("PortConflict", message)
    });
    (nodes, problem)
}

pub(crate) fn check_backend(
    services: &Informer<Service>,
    namespace: &str,
    backend: &IngressServiceBackend,
) -> Option<Problem> {
    let name = &backend.name;
    let Some(service) = services.get(namespace, name) else {
        return Some(Problem::new("ServiceNotFound", format!("the Service {name} does not exist")));
    };

    let spec = service.spec.as_ref()?;
    let wanted = backend.port.as_ref()?;
    let mut ports = spec.ports.iter().flatten();
    let missing = match (wanted.number.filter(|number| *number != 0), &wanted.name) {
        (Some(_), _) if spec.type_.as_deref() == Some("ExternalName") => None,
        (Some(number), _) => (!ports.any(|port| port.port == number)).then(|| number.to_string()),
        (None, name) => name.clone().filter(|_| !ports.any(|port| port.name == *name)),
    }?;

    let mut message = format!("the Service {name} has no port {missing}");
    if service.label(STACK_LABEL).is_some() {
        message += "; add it to `expose` in the Compose file, and deploy the stack again";
    }
    Some(Problem::new("ServicePortNotFound", message))
}

fn secret_data(secret: Secret) -> SecretData {
    secret.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect()
}

pub(super) fn check_certificate(name: &str, secret: Secret, now: Timestamp) -> Option<Problem> {
    let revision = secret.revision();
    let data = secret_data(secret);
    if let Err(error) = parse_certificate(&data) {
        let message = format!("the Secret {name} is not used: {error}");
        return Some(Problem { reason: "InvalidCertificate", message, revision });
    }

    let expiry = acme::Certificate::parse(data.get("tls.crt")?)?.not_after;
    let message = format!("the certificate in Secret {name} expired at {}", time::seconds(expiry));
    (expiry < now).then_some(Problem { reason: "CertificateExpired", message, revision })
}

pub(super) fn missing_certificate(name: &str) -> Problem {
    let message = format!("the Secret {name} does not exist: HTTPS has a self-signed certificate");
    Problem::new("SecretNotFound", message)
}

/// Checks the Services and Secrets that an Ingress names.
pub(super) struct ReferenceCheck<'a> {
    pub(super) caches: &'a Caches,
    pub(super) client: &'a SharedClient,
    pub(super) has_acme_server: bool,
    pub(super) now: Timestamp,
}

impl ReferenceCheck<'_> {
    pub(super) async fn find_problems(&self, ingress: &Ingress) -> Result<BTreeSet<Problem>> {
        let namespace = ingress.namespace();
        let mut problems: BTreeSet<Problem> = service_backends(ingress)
            .filter_map(|backend| check_backend(&self.caches.services, namespace, backend))
            .collect();

        for name in tls_secret_names(ingress) {
            let secret = self.read_secret(namespace, name).await?;
            problems.extend(self.check_tls_secret(ingress, name, secret));
        }

        let annotations = auth_secret_name(ingress).and_then(|_| {
            let references = References::default();
            run_in_place(|| parse_annotations(ingress, &references, &mut object_charge())).ok()
        });
        if let Some(annotations) = annotations
            && let Some(name) = annotations.auth_secret()
        {
            let data = self.read_secret(namespace, &name.name).await?.map(secret_data);
            let message = annotations.check_auth_secret(data.as_ref());
            problems.extend(message.map(|message| Problem::new("InvalidAuthSecret", message)));
        }

        Ok(problems)
    }

    async fn read_secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>> {
        get_secret(&self.caches.secrets, self.client, &ObjectKey::new(namespace, name)).await
    }

    fn check_tls_secret(
        &self,
        ingress: &Ingress,
        name: &str,
        secret: Option<Secret>,
    ) -> Option<Problem> {
        let is_requested = acme::is_requested(ingress);
        match secret {
            Some(secret) if is_requested && self.has_acme_server && !acme::is_managed(&secret) => {
                let message = format!(
                    "the Secret {name} did not come from ACME, so it is neither replaced nor \
                     renewed; delete it to get a certificate"
                );
                Some(Problem::new("SecretNotManaged", message))
            }
            Some(secret) => check_certificate(name, secret, self.now),
            // The site works over HTTP, and `ctl status` lists that as a risk.
            None if ingress.annotation(HTTP_UNTIL_CERTIFICATE) == Some("true") => None,
            None if is_requested && !self.has_acme_server => {
                let message = format!(
                    "the Secret {name} does not exist, and automatic certificates are off: run \
                     `clusterd acme enable`, or set acme-server on the masters"
                );
                Some(Problem::new("SecretNotFound", message))
            }
            None if is_requested || acme::uses_cert_manager(ingress) => None,
            None => Some(missing_certificate(name)),
        }
    }
}
