//! The CertificateSigningRequest controllers: approval ([`approve`]), signing ([`sign`]) and cleanup
//! ([`clean`]).
//!
//! They are separate, as upstream, so that an administrator can approve by hand (`kubectl certificate
//! approve`) and an external signer can sign.
//!
//! [`pod_requests`] deletes old PodCertificateRequests, and [`trust_bundle`] publishes the API server's CAs.

mod approve;
mod clean;
mod pod_requests;
pub(crate) mod serving;
mod sign;
pub(crate) mod trust_bundle;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;

pub(crate) use approve::Approver;
pub(crate) use clean::Cleaner;
pub(super) use pod_requests::PodRequestCleaner;
pub(crate) use sign::{Sign, Signer};

use crate::object::csr::SigningRequest;
use crate::object::well_known::{NODE_USER_PREFIX, signer};

/// The `signerName` of kubelet client certificates.
pub const KUBELET_CLIENT: &str = signer::KUBELET_CLIENT;

fn has_condition(request: &CertificateSigningRequest, condition: &str) -> bool {
    let conditions = request.status.as_ref().and_then(|status| status.conditions.as_deref());
    let mut conditions = conditions.unwrap_or_default().iter();
    conditions.any(|one| one.type_ == condition && one.status == "True")
}

fn is_issued(request: &CertificateSigningRequest) -> bool {
    let certificate = request.status.as_ref().and_then(|status| status.certificate.as_ref());
    certificate.is_some_and(|pem| !pem.0.is_empty())
}

/// Returns `None` for a malformed request, which the controllers leave alone.
fn parse(request: &CertificateSigningRequest) -> Option<SigningRequest> {
    SigningRequest::parse(&request.spec.request.0).ok()
}

fn requested_key_usages(request: &CertificateSigningRequest) -> &[String] {
    request.spec.usages.as_deref().unwrap_or_default()
}

/// Whether a CSR's key usages are exactly digital signature and `purpose` (such as client auth), plus
/// optional key encipherment for RSA keys.
fn has_usages(given: &[String], purpose: &str) -> bool {
    let known = |one: &str| ["digital signature", "key encipherment", purpose].contains(&one);
    let has = |name: &str| given.iter().any(|one| one == name);
    has("digital signature") && has(purpose) && given.iter().all(|one| known(one))
}

/// Validates a kubelet client CSR and returns upstream's error message.
fn kubelet_client_error(request: &SigningRequest, usages: &[String]) -> Option<&'static str> {
    if request.organizations != ["system:nodes"] {
        return Some("subject organization is not system:nodes");
    }

    for (names, error) in [
        (request.dns_names, "DNS subjectAltNames are not allowed"),
        (request.email_addresses, "Email subjectAltNames are not allowed"),
        (request.ip_addresses, "IP subjectAltNames are not allowed"),
        (request.uris, "URI subjectAltNames are not allowed"),
    ] {
        if names > 0 {
            return Some(error);
        }
    }

    if !request.common_name.starts_with(NODE_USER_PREFIX) {
        return Some("subject common name does not begin with system:node:");
    }
    if !has_usages(usages, "client auth") {
        return Some("usages did not match [client auth digital signature key encipherment]");
    }
    None
}
