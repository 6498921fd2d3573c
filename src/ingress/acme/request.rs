//! Decides which hosts the certificate of a Secret gets, and how each is validated.

use std::collections::BTreeSet;

use serde_json::json;

use super::annotations::{OrderState, is_wildcard, requested_hosts};
use super::ownership::{Owners, covering_wildcard};
use super::requesters::{Requester, Requesters};
use super::{AcmeConfig, names};
use crate::ingress::node::Classes;
use crate::object::annotations::STACK_LABEL;
use crate::reconcile::change::Pass;
use crate::reconcile::{EventType, Object, ObjectKey};
use crate::stdx::crypto::sha256_hex;

/// What the Ingresses and Gateways of our classes ask for one Secret.
#[derive(Default)]
pub(super) struct CertificateRequest {
    pub(super) key: ObjectKey,
    pub(super) requesters: Vec<Requester>,
    /// The objects that may have an order state for the Secret, but do not ask us for it.
    pub(super) former_requesters: Vec<Requester>,
    pub(super) hosts: BTreeSet<String>,
    /// Those of `hosts` that are validated with DNS-01. The others use HTTP-01.
    pub(super) dns_hosts: BTreeSet<String>,
    /// Says which host is left out because it belongs to another namespace.
    pub(super) conflict: Option<String>,
    /// Says which host or listener is left out because it cannot be validated.
    pub(super) problem: Option<String>,
    /// The value of [`OrderState::request`].
    pub(super) digest: String,
}

impl CertificateRequest {
    pub(super) fn collect(
        key: &ObjectKey,
        all: &Requesters,
        classes: &Classes,
        config: &AcmeConfig,
    ) -> Self {
        let mut request = Self { key: key.clone(), ..Self::default() };
        let mut wanted = BTreeSet::new();
        let mut of_ingresses = BTreeSet::new();

        for requester in all.of_secret(key) {
            let hosts = match &requester {
                Requester::Ingress(ingress) if classes.serves(ingress) => {
                    let own = requested_hosts(ingress).remove(key.name.as_str());
                    let own = own.map(|own| own.into_iter().map(str::to_owned).collect());
                    of_ingresses.extend(own.iter().flatten().cloned());
                    own
                }
                Requester::Gateway(gateway) if all.gateway_api.serves(gateway) => {
                    gateway.requests().remove(key.name.as_str()).map(|own| {
                        request.problem = own.problem.or(request.problem.take());
                        own.hosts
                    })
                }
                _ => None::<BTreeSet<String>>,
            };

            match hosts {
                Some(hosts) => {
                    wanted.extend(hosts);
                    request.requesters.push(requester);
                }
                None => request.former_requesters.push(requester),
            }
        }

        let owners =
            Owners::find(&all.ingresses, &all.ingress_routes, classes, &all.gateway_api, &wanted);
        for host in wanted {
            // Let's Encrypt refuses a name beside the wildcard that covers it. Wildcards sort first.
            if covering_wildcard(&host).is_some_and(|wildcard| request.hosts.contains(&wildcard)) {
                continue;
            }

            // Only an Ingress has routes for HTTP-01.
            let can_use_http = of_ingresses.contains(&host) && !is_wildcard(&host);
            request.add_host(host, can_use_http, &owners, config);
        }

        // The digests that earlier releases stored stay valid for requests without DNS-01.
        let mut parts = vec![json!(config.server), json!(request.hosts)];
        parts.extend((!request.dns_hosts.is_empty()).then(|| json!(request.dns_hosts)));
        request.digest = sha256_hex(json!(parts).to_string())[..16].to_owned();
        request
    }

    fn add_host(&mut self, host: String, can_use_http: bool, owners: &Owners, config: &AcmeConfig) {
        let namespace = &self.key.namespace;
        let dns = config.dns.as_deref().filter(|dns| dns.allows(namespace, &host));

        if let Err(refusal) = names::check(&config.server, &host) {
            self.problem = Some(format!(
                "{host} gets no certificate from Let's Encrypt: {refusal}; use another name, or a \
                 certificate of your own"
            ));
        } else if dns.is_none() && !can_use_http {
            self.problem = Some(format!(
                "{host} gets no certificate: wildcards and Gateways need DNS-01, so acme-dns-file \
                 on the masters must list the namespace {namespace} for its zone"
            ));
        } else if let Some(conflict) = owners.conflict(namespace, &host, dns) {
            self.conflict = Some(format!("{host} gets no certificate: {conflict}"));
        } else {
            self.dns_hosts.extend(dns.map(|_| host.clone()));
            self.hosts.insert(host);
        }
    }

    /// Whether only stacks ask. A stack's path on another namespace's host gets that one's certificate.
    pub(super) fn is_of_stacks(&self) -> bool {
        self.requesters.iter().all(|requester| match requester {
            Requester::Ingress(ingress) => ingress.label(STACK_LABEL).is_some(),
            Requester::Gateway(_) => false,
        })
    }

    pub(super) fn uses_http(&self) -> bool {
        self.dns_hosts.len() < self.hosts.len()
    }

    pub(super) fn stored_state(&self) -> OrderState {
        let states = self.requesters.iter().flat_map(Requester::order_states);
        let own = states.filter(|it| it.secret == self.key.name && it.request == self.digest);

        let mut state = own.max_by_key(|state| state.retry_at.clone()).unwrap_or_default();
        state.secret = self.key.name.clone();
        state.request = self.digest.clone();
        state.challenges.clear();
        state
    }

    pub(super) fn event(&self, pass: &Pass, kind: EventType, reason: &str, message: &str) {
        for requester in &self.requesters {
            requester.event(pass, kind, reason, message);
        }
    }

    /// Tells Gateways that the Secret is not ours. The status controller does so for Ingresses.
    pub(super) fn report_foreign_secret(&self, pass: &Pass) {
        let message = format!(
            "the Secret {} did not come from ACME, so it is neither replaced nor renewed; delete \
             it to get a certificate",
            self.key.name
        );

        for gateway in self.requesters.iter().filter(|it| matches!(it, Requester::Gateway(_))) {
            gateway.event(pass, EventType::Warning, "SecretNotManaged", &message);
        }
    }

    pub(super) fn host_list(&self) -> String {
        self.hosts.iter().cloned().collect::<Vec<_>>().join(", ")
    }
}
