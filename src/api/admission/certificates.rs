//! The plug-ins for certificates.k8s.io. Only a user with the verb `approve`, `sign` or `attest` on a signer
//! can act in its name, and nobody can request a certificate for a privileged group.

use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use x509_parser::prelude::{FromDer, X509CertificationRequest};

use super::{Operation, Plugin, Request};
use crate::api::authn::MASTERS;
use crate::api::authz::rbac::escalation::changes_only_gc_fields;
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::certificates::{self, member};
use crate::object::status::{FieldError, Result};
use crate::object::well_known;
use crate::object::{Gvr, Status, Value, meta};

const GROUP: &str = "certificates.k8s.io";
const RESOURCE: &str = "certificatesigningrequests";

/// The subject of a CertificateSigningRequest.
pub(super) struct Subject {
    pub(super) common_name: String,
    /// The groups of the certificate's user.
    organizations: Vec<String>,
}

/// Why a CertificateSigningRequest's `spec.request` cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidCsr {
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    Pem,
    #[error(transparent)]
    Der(#[from] x509_parser::nom::Err<x509_parser::error::X509Error>),
}

impl Subject {
    pub(super) fn parse(object: &Value) -> std::result::Result<Self, InvalidCsr> {
        let pem = STANDARD.decode(meta::text(object, &["spec", "request"]))?;
        let (_, pem) = x509_parser::pem::parse_x509_pem(&pem).map_err(|_| InvalidCsr::Pem)?;
        if pem.label != "CERTIFICATE REQUEST" {
            return Err(InvalidCsr::Pem);
        }

        let (_, parsed) = X509CertificationRequest::from_der(&pem.contents)?;
        let subject = &parsed.certification_request_info.subject;
        let organizations = subject.iter_organization().filter_map(|name| name.as_str().ok());
        Ok(Self {
            common_name: certificates::common_name(subject).unwrap_or_default().to_owned(),
            organizations: organizations.map(str::to_owned).collect(),
        })
    }

    fn has_group(&self, group: &str) -> bool {
        self.organizations.iter().any(|name| name == group)
    }
}

/// Returns whether the user may perform `verb` on the signer, by exact name or by `<domain>/*`.
async fn is_authorized_for_signer(
    authorizer: &dyn Authorizer,
    request: &Request,
    verb: &str,
    signer: &str,
) -> bool {
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);

    for name in [signer.to_owned(), format!("{domain}/*")] {
        let attributes = Attributes {
            verb: verb.to_owned(),
            gvr: Some(Gvr::new(GROUP, "*", "signers")),
            name,
            subresource: String::new(),
            namespace: String::new(),
            ..request.attributes.clone()
        };
        if matches!(authorizer.authorize(&attributes).await, Decision::Allow(_)) {
            return true;
        }
    }

    false
}

/// Requires the `approve` permission on the signer to update a CSR's approval.
pub(super) struct CertificateApproval(pub(super) Arc<dyn Authorizer>);

#[async_trait]
impl Plugin for CertificateApproval {
    fn name(&self) -> &'static str {
        "CertificateApproval"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let applies = request.is_sub(GROUP, RESOURCE, "approval");
        let Some(old) = request.old.as_deref().filter(|_| applies) else { return Ok(()) };

        let signer = meta::text(old, &["spec", "signerName"]);
        if is_authorized_for_signer(&*self.0, request, "approve", signer).await {
            return Ok(());
        }
        let message = format!("user not permitted to approve requests with signerName {signer:?}");
        Err(request.forbidden(message))
    }
}

/// Requires the `sign` permission on the signer to change a CSR's certificate or conditions.
pub(super) struct CertificateSigning(pub(super) Arc<dyn Authorizer>);

#[async_trait]
impl Plugin for CertificateSigning {
    fn name(&self) -> &'static str {
        "CertificateSigning"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let applies = request.is_sub(GROUP, RESOURCE, "status");
        let (Some(old), Some(new)) = (request.old.as_deref().filter(|_| applies), &request.object)
        else {
            return Ok(());
        };

        let unchanged = |name| meta::at(old, &["status", name]) == meta::at(new, &["status", name]);
        if unchanged("certificate") && unchanged("conditions") {
            return Ok(());
        }

        let signer = meta::text(old, &["spec", "signerName"]);
        if is_authorized_for_signer(&*self.0, request, "sign", signer).await {
            return Ok(());
        }
        let message = format!("user not permitted to sign requests with signerName {signer:?}");
        Err(request.forbidden(message))
    }
}

/// Requires the `sign` permission on the signer to change a PodCertificateRequest's status.
pub(super) struct PodCertificateSigning(pub(super) Arc<dyn Authorizer>);

#[async_trait]
impl Plugin for PodCertificateSigning {
    fn name(&self) -> &'static str {
        "PodCertificateSigning"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let applies = request.is_sub(GROUP, "podcertificaterequests", "status");
        let (Some(old), Some(new)) = (request.old.as_deref().filter(|_| applies), &request.object)
        else {
            return Ok(());
        };

        let signer = meta::text(old, &["spec", "signerName"]);
        let is_unchanged = old["status"] == new["status"];
        if is_unchanged || is_authorized_for_signer(&*self.0, request, "sign", signer).await {
            return Ok(());
        }

        // Upstream checks this during validation, so its code is 422.
        let user = &request.attributes.user.name;
        let detail = format!("User {user:?} is not permitted to \"sign\" for signer {signer:?}");
        let error = FieldError::forbidden("spec.signerName", detail);
        Err(Status::invalid(GROUP, "PodCertificateRequest", meta::name(old), &[error]))
    }
}

/// Requires the `attest` permission on the signer to create or change one of its ClusterTrustBundles.
pub(super) struct ClusterTrustBundleAttest(pub(super) Arc<dyn Authorizer>);

#[async_trait]
impl Plugin for ClusterTrustBundleAttest {
    fn name(&self) -> &'static str {
        "ClusterTrustBundleAttest"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let applies = request.is(GROUP, "clustertrustbundles")
            && matches!(request.operation, Operation::Create | Operation::Update);
        let Some(new) = request.object.as_ref().filter(|_| applies) else { return Ok(()) };

        // Labels need the permission too, because pods select bundles by them.
        let signer = meta::text(new, &["spec", "signerName"]);
        let is_exempt = signer.is_empty()
            || request.old.as_deref().is_some_and(|old| changes_only_gc_fields(new, old));
        if is_exempt || is_authorized_for_signer(&*self.0, request, "attest", signer).await {
            return Ok(());
        }
        Err(request.forbidden(format!("user not permitted to attest for signerName {signer:?}")))
    }
}

/// Rejects client certificate requests for `system:masters`, and any request for the cluster members'
/// group.
pub(super) struct CertificateSubjectRestriction;

#[async_trait]
impl Plugin for CertificateSubjectRestriction {
    fn name(&self) -> &'static str {
        "CertificateSubjectRestriction"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        const SIGNER: &str = well_known::signer::API_CLIENT;
        let is_new = request.is(GROUP, RESOURCE) && request.operation == Operation::Create;
        let Some(object) = request.object.as_ref().filter(|_| is_new) else { return Ok(()) };

        let parsed = Subject::parse(object);
        if parsed.as_ref().is_ok_and(|subject| subject.has_group(member::GROUP)) {
            let group = member::GROUP;
            return Err(request.forbidden(format!(
                "certificates for the {group} group cannot be requested with a CSR"
            )));
        }

        if meta::text(object, &["spec", "signerName"]) != SIGNER {
            return Ok(());
        }
        let subject =
            parsed.map_err(|error| request.forbidden(format!("failed to parse CSR: {error}")))?;
        if subject.has_group(MASTERS) {
            return Err(request
                .forbidden(format!("use of {SIGNER} signer with {MASTERS} group is not allowed")));
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::api::admission::tests::{request, update};
    use serde_json::json;

    /// Builds a CertificateSigningRequest for this subject.
    pub(crate) fn signing_request(signer: &str, common_name: &str, organization: &str) -> Value {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(rcgen::DnType::CommonName, common_name);
        params.distinguished_name.push(rcgen::DnType::OrganizationName, organization);
        let pem = params.serialize_request(&key).unwrap().pem().unwrap();
        json!({"metadata": {"name": "csr"},
            "spec": {"signerName": signer, "request": STANDARD.encode(pem)}})
    }

    struct SingleSignerAuthorizer(&'static str);

    #[async_trait]
    impl Authorizer for SingleSignerAuthorizer {
        async fn authorize(&self, attributes: &Attributes) -> Decision {
            if format!("{} {}", attributes.verb, attributes.name) == self.0 {
                return Decision::Allow(String::new());
            }
            Decision::NoOpinion(String::new())
        }
    }

    #[tokio::test]
    async fn approving_and_signing_require_permission_on_the_signer() {
        let csr = signing_request("example.com/x", "a", "b");
        let mut signed = csr.clone();
        signed["status"] = json!({"certificate": "Zg=="});
        for (permission, may_approve, may_sign) in [
            ("approve example.com/x", true, false),
            ("approve example.com/*", true, false),
            ("sign example.com/x", false, true),
            ("sign example.com/y", false, false),
        ] {
            let mut approval = update(RESOURCE, GROUP, "", csr.clone(), csr.clone());
            approval.attributes.subresource = "approval".to_owned();
            let plugin = CertificateApproval(Arc::new(SingleSignerAuthorizer(permission)));
            assert_eq!(plugin.validate(&approval).await.is_ok(), may_approve, "{permission}");
            let mut status = update(RESOURCE, GROUP, "", signed.clone(), csr.clone());
            status.attributes.subresource = "status".to_owned();
            let plugin = CertificateSigning(Arc::new(SingleSignerAuthorizer(permission)));
            assert_eq!(plugin.validate(&status).await.is_ok(), may_sign, "{permission}");
            let mut failed = csr.clone();
            failed["status"] = json!({"conditions": [{"type": "Failed", "status": "True"}]});
            status.object = Some(failed);
            assert_eq!(plugin.validate(&status).await.is_ok(), may_sign, "{permission}");
        }
    }

    #[tokio::test]
    async fn client_csr_for_system_masters_is_rejected() {
        let signer = well_known::signer::API_CLIENT;
        for (organization, allowed) in [("users", true), (MASTERS, false)] {
            let csr = signing_request(signer, "eve", organization);
            let request = request(RESOURCE, GROUP, "", csr);
            let result = CertificateSubjectRestriction.validate(&request).await;
            assert_eq!(result.is_ok(), allowed, "{organization}");
        }
    }
}
