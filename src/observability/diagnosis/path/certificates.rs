//! Explains the faults that a node has found in the certificates of a route.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::facts::Facts;
use super::trace::{Trace, list};
use crate::model::finding::{
    CERTIFICATES_OFF, ENABLE_CERTIFICATES, Finding, Severity, ctl_command,
};
use crate::model::request_path::{CertificateFault, Offer};
use crate::object::annotations::HTTP_UNTIL_CERTIFICATE;
use crate::object::time;
use crate::object::well_known::annotation::{ACME_ORDER_PREFIX, CERT_MANAGER_ISSUERS, TLS_ACME};
use crate::observability::diagnosis::inventory::{Item, Kind};
use crate::observability::diagnosis::sites;
use crate::stdx::encoding::text::shell_word;

pub(super) const STEP: &str = crate::model::finding::CERTIFICATE_STEP;
/// The time that an issuer has for a new object's certificate.
const ISSUE_SECONDS: i64 = 300;

/// What the ingress records about an ACME order, as JSON in an annotation of the route.
#[derive(Default, Deserialize)]
#[serde(default)]
struct OrderState {
    secret: String,
    error: String,
}

pub(super) fn check(facts: &Facts, route: &Item, offers: &[Offer], trace: &mut Trace) {
    let faulty = offers.iter().filter(|offer| offer.fault.is_some());
    let mut seen = BTreeSet::new();

    for offer in faulty.chain(offers).filter(|offer| seen.insert(offer.secret.clone())) {
        let Offer { host, secret, fault } = offer;
        trace.related.insert(Kind::SECRET.subject(&route.metadata.namespace, secret));

        let order = order_state(route, secret);
        let error = order.as_ref().map_or("", |order| &order.error);
        let is_pending = error.is_empty()
            && has_issuer(route)
            && (order.is_some() || facts.age(route) < ISSUE_SECONDS);

        match fault {
            Some(CertificateFault::Missing) if is_turned_off(facts, route) => {
                explain_turned_off(route, host, trace);
            }
            Some(_) if is_pending => {
                trace.skip(STEP, format!("The certificate for {host} has not been issued yet."));
            }
            Some(fault) => {
                let failing =
                    offers.iter().filter(|own| own.secret == *secret && own.fault.is_some());
                let affects =
                    sites::services_of(route, &failing.map(|own| own.host.as_str()).collect());
                let finding = explain(facts, route, offer, fault).evidence(error);
                trace.fail(STEP, Finding { affects, ..finding });
            }
            None if error.is_empty() => {
                trace.pass(STEP, route, format!("It is for {host}, and has not expired."));
            }
            None => {
                let summary = format!("The certificate in the Secret {secret} cannot be renewed.");
                let finding = Finding::degraded("CertificateFailed", summary)
                    .evidence(error)
                    .advice("Correct what the error names before the certificate expires.");
                trace.fail(STEP, finding.about(route.subject()));
            }
        }
    }
}

/// Whether a route waits for a certificate that nobody is going to order.
fn is_turned_off(facts: &Facts, route: &Item) -> bool {
    !facts.network.has_acme_server && asks_for_acme(route) && !names_cert_manager(route)
}

fn explain_turned_off(route: &Item, host: &str, trace: &mut Trace) {
    let summary = format!("{host} has no certificate, because automatic certificates are off.");
    let finding = Finding::broken(CERTIFICATES_OFF, &summary)
        .advice("Turn them on with the next command, or set acme-server on every master.")
        .command(ENABLE_CERTIFICATES)
        .about(route.subject());

    if route.annotation(HTTP_UNTIL_CERTIFICATE) == Some("true") {
        trace.skip(STEP, format!("{summary} The site is served over HTTP."));
        trace.hints.push(Finding { severity: Severity::Risk, ..finding });
    } else {
        // Scripts know this state by its released reason.
        trace.fail(STEP, Finding { reason: "NotIssued".to_owned(), ..finding });
    }
}

fn explain(facts: &Facts, route: &Item, offer: &Offer, fault: &CertificateFault) -> Finding {
    let Offer { host, secret, .. } = offer;
    let finding = match fault {
        CertificateFault::Missing if has_issuer(route) => {
            Finding::broken("NotIssued", format!("The certificate for {host} has not been issued."))
                .evidence(format!("The Secret {secret} does not exist."))
                .evidence(facts.warning_text(route, &["SecretNotFound"]))
                .advice("Read the events of the route and of its issuer.")
        }
        CertificateFault::Missing => {
            let create =
                format!("create secret tls {} --cert tls.crt --key tls.key", shell_word(secret));
            Finding::broken("SecretNotFound", format!("The TLS Secret {secret} does not exist."))
                .evidence(format!("Browsers get no valid certificate for {host}."))
                .advice("Create the Secret. One in another namespace does not count.")
                .command(ctl_command(&create, &route.metadata.namespace))
        }
        CertificateFault::Invalid(error) => {
            let summary = format!("The Secret {secret} has no usable certificate.");
            Finding::broken("InvalidCertificate", summary)
                .evidence(error)
                .advice("Put a certificate and its key, in PEM format, into tls.crt and tls.key.")
        }
        CertificateFault::Expired(at) => Finding::broken(
            "CertificateExpired",
            format!("The certificate for {host} has expired."),
        )
        .evidence(format!("The Secret {secret} was valid until {}.", time::seconds(*at)))
        .advice("Put a renewed certificate into the Secret.")
        .since(Some(*at)),
        CertificateFault::OtherNames(names) => {
            let summary = format!("The certificate in the Secret {secret} is not for {host}.");
            Finding::broken("CertificateMismatch", summary)
                .evidence(format!("Its subject alternative names: {}.", list(names)))
                .advice("Use a certificate that lists this host.")
        }
    };
    finding.about(route.subject())
}

fn has_issuer(route: &Item) -> bool {
    asks_for_acme(route) || names_cert_manager(route)
}

fn asks_for_acme(route: &Item) -> bool {
    route.annotation(TLS_ACME).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

fn names_cert_manager(route: &Item) -> bool {
    CERT_MANAGER_ISSUERS.iter().any(|key| route.annotation(key).is_some())
}

/// Returns the state of the ACME order for a Secret, if there is one.
fn order_state(route: &Item, secret: &str) -> Option<OrderState> {
    route
        .annotations()
        .iter()
        .filter(|(key, _)| key.starts_with(ACME_ORDER_PREFIX))
        .filter_map(|(_, state)| serde_json::from_str::<OrderState>(state).ok())
        .find(|state| state.secret == secret)
}
