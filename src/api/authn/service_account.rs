//! Service account tokens: issued by the TokenRequest subresource and accepted as bearer tokens.
//!
//! The service account and any bound pod, Secret or node are looked up on every request, so deleting one
//! revokes the token immediately. Only the signature check is cached, because its result cannot change.
//!
//! The token that every pod mounts by default is valid for a year: see [`super::token_extension`].

use std::sync::OnceLock;

use serde_json::json;

use super::jwt::{Bindings, Claims, Reference, Signer, VerifiedTokens, VerifyError};
use super::token_extension::{self, IssuedClaims};
use super::token_use::TokenUse;
use super::{Accepted, AuthnError, TokenAuthenticator, secret_token};
use crate::api::audit;
use crate::api::objects::SharedObjects;
use crate::certificates::Pki;
use crate::client::User;
use crate::object::secret_token::{ISSUER as SECRET_TOKEN_ISSUER, SecretTokenClaims};
use crate::object::status::{FieldError, Result};
use crate::object::{GroupVersion, Gvr, Status, Value, meta, time};
use crate::stdx::clock::SharedClock;
use crate::stdx::ids;

/// The allowed clock skew in seconds (go-jose's default leeway).
const LEEWAY_SECONDS: i64 = 60;
/// The default `expirationSeconds` of a TokenRequest.
pub(crate) const DEFAULT_EXPIRATION_SECONDS: i64 = 3600;
/// The minimum `expirationSeconds`.
const EXPIRATION_SECONDS_MIN: i64 = 600;
/// The maximum `expirationSeconds`.
const EXPIRATION_SECONDS_MAX: i64 = 1 << 32;

/// The audit annotation with the ID of the token that a TokenRequest has issued.
const ISSUED_CREDENTIAL_ID: &str = "authentication.kubernetes.io/issued-credential-id";

/// The prefix of a service account's user name.
pub const USER_PREFIX: &str = "system:serviceaccount:";

/// Returns the user of a service account, with its groups.
pub fn user(namespace: &str, name: &str, uid: &str) -> User {
    User {
        name: format!("{USER_PREFIX}{namespace}:{name}"),
        uid: uid.to_owned(),
        groups: vec![
            "system:serviceaccounts".to_owned(),
            format!("system:serviceaccounts:{namespace}"),
        ],
        extra: Default::default(),
    }
}

/// Why a service account token is refused.
#[derive(Debug, thiserror::Error)]
enum TokenError {
    #[error(transparent)]
    Unverified(#[from] VerifyError),
    #[error("token audiences {given:?} is invalid for the target audiences {wanted:?}")]
    WrongAudience { given: Vec<String>, wanted: Vec<String> },
    #[error("service account token has expired")]
    Expired,
    #[error("service account token is not valid yet")]
    NotYetValid,
    #[error("service account token is issued in the future")]
    IssuedInFuture,
    #[error("serviceaccounts {0:?} not found")]
    AccountNotFound(String),
    #[error("service account UID ({found}) does not match claim ({claimed})")]
    AccountReplaced { found: String, claimed: String },
    #[error("service account {namespace}/{name} has been deleted")]
    AccountDeleted { namespace: String, name: String },
    #[error("{kind} UID ({found}) does not match service account {kind} ref claim ({claimed})")]
    BoundObjectReplaced { kind: &'static str, found: String, claimed: String },
    #[error("service account token has been invalidated")]
    BoundObjectDeleted,
    #[error(transparent)]
    Revoked(#[from] secret_token::Revoked),
}

/// Issues and authenticates service account tokens.
pub struct ServiceAccounts {
    signer: Signer,
    issuer: String,
    objects: SharedObjects,
    clock: SharedClock,
    verified: VerifiedTokens<IssuedClaims>,
    verified_secret_tokens: VerifiedTokens<SecretTokenClaims>,
    token_use: OnceLock<TokenUse>,
}

impl ServiceAccounts {
    /// Creates a token issuer with the cluster's signing key. The issuer URL is derived from the cluster
    /// domain.
    pub fn new(
        pki: &Pki,
        domain: &str,
        objects: SharedObjects,
        clock: SharedClock,
    ) -> std::result::Result<Self, String> {
        let signer = Signer::new(pki.signing_key_pkcs8(), &pki.signing_key_spki())?
            .also_trusting(pki.other_signing_key_spki());
        let issuer = format!("https://kubernetes.default.svc.{domain}");

        Ok(Self {
            signer,
            issuer,
            objects,
            clock,
            verified: VerifiedTokens::new(),
            verified_secret_tokens: VerifiedTokens::new(),
            token_use: OnceLock::new(),
        })
    }

    pub(crate) fn with_issuer(self, issuer: String) -> Self {
        Self { issuer, ..self }
    }

    /// From now on, labels token Secrets with the day of their last use.
    pub(crate) fn track_secret_tokens(&self, token_use: TokenUse) {
        self.token_use.get_or_init(|| token_use);
    }

    /// Returns the issuer URL, which is also the default audience.
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns the OIDC discovery document for `/.well-known/openid-configuration`.
    pub(crate) fn openid_configuration(&self, jwks_uri: &str) -> Value {
        json!({
            "issuer": self.issuer,
            "jwks_uri": jwks_uri,
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256"],
        })
    }

    /// Returns the JSON Web Key Set for `/openid/v1/jwks`.
    pub fn key_set(&self) -> Value {
        self.signer.key_set()
    }

    /// Handles a POST to `serviceaccounts/NAME/token`: returns the TokenRequest with the token in its
    /// status.
    pub(crate) fn request_token(
        &self,
        namespace: &str,
        name: &str,
        mut body: Value,
    ) -> Result<Value> {
        self.check_token_request_names(namespace, name, &body)?;

        let accounts = Gvr::new("", "v1", "serviceaccounts");
        let account = self
            .objects
            .get("serviceaccounts", "", namespace, name)
            .ok_or_else(|| Status::not_found(&accounts, name))?;
        let uid = meta::uid(&account);
        let requested = meta::uid(&body).to_owned();
        if !requested.is_empty() && requested != uid {
            let gvr = Gvr::new("authentication.k8s.io", "v1", "TokenRequest");
            let reason = format!(
                "the UID in the token request ({requested}) does not match the UID of the service \
                 account ({uid})"
            );
            return Err(Status::conflict(&gvr, name, &reason));
        }

        let audiences = string_list(meta::at(&body, &["spec", "audiences"]));
        let audiences = if audiences.is_empty() { vec![self.issuer.clone()] } else { audiences };
        let lifetime = meta::at(&body, &["spec", "expirationSeconds"])
            .and_then(Value::as_i64)
            .unwrap_or(DEFAULT_EXPIRATION_SECONDS);
        check_expiration(lifetime)?;

        let mut bindings = Bindings {
            namespace: namespace.to_owned(),
            serviceaccount: Reference { name: name.to_owned(), uid: uid.to_owned() },
            pod: None,
            secret: None,
            node: None,
        };
        if let Some(reference) = meta::at(&body, &["spec", "boundObjectRef"])
            && !reference.is_null()
        {
            self.set_bound_object(&mut bindings, reference)?;
        }

        let now = self.clock.now();
        let claims = Claims {
            aud: audiences.clone(),
            exp: now.as_second() + lifetime,
            iat: now.as_second(),
            iss: self.issuer.clone(),
            jti: ids::uid(),
            kubernetes: bindings,
            nbf: now.as_second(),
            sub: format!("{USER_PREFIX}{namespace}:{name}"),
        };
        let end = jiff::Timestamp::from_second(claims.exp).map_err(Status::internal)?;
        let token = self.sign(claims)?;

        for (field, text) in [("name", name), ("namespace", namespace), ("uid", uid)] {
            meta::set(&mut body, &["metadata", field], text);
        }
        meta::set(&mut body, &["metadata", "creationTimestamp"], time::seconds(now));
        meta::set(&mut body, &["spec", "audiences"], audiences);
        meta::set(&mut body, &["spec", "expirationSeconds"], lifetime);

        // The status has the requested lifetime even if the token's is longer, so that nodes renew it.
        body["status"] = json!({"token": token, "expirationTimestamp": time::seconds(end)});
        body["apiVersion"] = json!("authentication.k8s.io/v1");
        body["kind"] = json!("TokenRequest");
        Ok(body)
    }

    /// Signs a new token, which gets a longer lifetime if it is the default token of a pod.
    fn sign(&self, requested: Claims) -> Result<String> {
        audit::annotate(ISSUED_CREDENTIAL_ID, || format!("JTI={}", requested.jti));

        let payload = token_extension::payload(requested);
        self.signer.sign(&payload).map_err(Status::internal)
    }

    fn check_token_request_names(&self, namespace: &str, name: &str, body: &Value) -> Result<()> {
        let mismatch = |field: &str, value: &str, what: &str| {
            let detail = format!("must match the service account {what} if specified");
            let error = FieldError::invalid(field, value, detail);
            Status::invalid("authentication.k8s.io", "TokenRequest", name, &[error])
        };
        match (meta::name(body), meta::namespace(body)) {
            (other, _) if !other.is_empty() && other != name => {
                Err(mismatch("metadata.name", other, "name"))
            }
            (_, other) if !other.is_empty() && other != namespace => {
                Err(mismatch("metadata.namespace", other, "namespace"))
            }
            _ => Ok(()),
        }
    }

    /// Resolves a TokenRequest's `boundObjectRef` and adds that object to the token's claims.
    fn set_bound_object(&self, bindings: &mut Bindings, reference: &Value) -> Result<()> {
        let text = |field: &str| meta::text(reference, &[field]);
        let group = match text("apiVersion") {
            "" => String::new(),
            version => GroupVersion::parse(version).map_or(version.to_owned(), |gv| gv.group),
        };
        let kind = text("kind");
        let name = text("name");

        let (resource, namespace) = match (group.as_str(), kind) {
            ("", "Pod") => ("pods", bindings.namespace.as_str()),
            ("", "Secret") => ("secrets", bindings.namespace.as_str()),
            ("", "Node") => ("nodes", ""),
            _ => {
                let version = text("apiVersion");
                return Err(Status::bad_request(format!(
                    "cannot bind token to object of type {version}, Kind={kind}"
                )));
            }
        };

        let paths = ["metadata.uid", "spec.nodeName", "spec.serviceAccountName"];
        let object = self
            .objects
            .get_fields(resource, namespace, name, &paths)
            .ok_or_else(|| Status::not_found(&Gvr::new("", "v1", resource), name))?;

        let account = &bindings.serviceaccount.name;
        if resource == "pods" && meta::text(&object, &["spec", "serviceAccountName"]) != account {
            return Err(Status::bad_request(format!(
                "cannot bind token for serviceaccount {account:?} to pod running with different \
                 serviceaccount name."
            )));
        }

        let uid = meta::uid(&object);
        if !text("uid").is_empty() && text("uid") != uid {
            let reason = format!(
                "the UID in the bound object reference ({}) does not match the UID in record. The \
                 object might have been deleted and then recreated",
                text("uid")
            );
            return Err(Status::conflict(&Gvr::new(group, "v1", kind), name, &reason));
        }

        let bound = Some(Reference { name: name.to_owned(), uid: uid.to_owned() });
        match resource {
            "pods" => {
                bindings.pod = bound;
                bindings.node = self.pod_node_reference(&object);
            }
            "secrets" => bindings.secret = bound,
            _ => bindings.node = bound,
        }
        Ok(())
    }

    fn pod_node_reference(&self, pod: &Value) -> Option<Reference> {
        let name = meta::text(pod, &["spec", "nodeName"]);
        (!name.is_empty()).then(|| {
            let node = self.objects.get_fields("nodes", "", name, &["metadata.uid"]);
            let uid = node.map(|node| meta::uid(&node).to_owned()).unwrap_or_default();
            Reference { name: name.to_owned(), uid }
        })
    }

    /// Returns the audiences that a token has and a caller accepts. An empty list means the API server.
    fn shared_audiences(
        &self,
        given: &[String],
        wanted: &[String],
    ) -> std::result::Result<Vec<String>, TokenError> {
        let own = std::slice::from_ref(&self.issuer);
        let wanted = if wanted.is_empty() { own } else { wanted };
        let given = if given.is_empty() { own } else { given };

        let shared: Vec<String> =
            given.iter().filter(|audience| wanted.contains(audience)).cloned().collect();
        if shared.is_empty() {
            return Err(TokenError::WrongAudience {
                given: given.to_vec(),
                wanted: wanted.to_vec(),
            });
        }
        Ok(shared)
    }

    fn authenticate_secret_token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<Accepted, TokenError> {
        let claims = self.verified_secret_tokens.verify(&self.signer, token)?;
        let audiences = self.shared_audiences(&[], audiences)?;
        secret_token::check_in_force(&*self.objects, token, &claims, self.token_use.get())?;

        let user = user(&claims.namespace, &claims.account, &claims.account_uid);
        Ok(Accepted { user, audiences })
    }

    fn authenticate_bound_token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<Accepted, TokenError> {
        let issued = self.verified.verify(&self.signer, token)?;
        let claims = &issued.claims;
        let audiences = self.shared_audiences(&claims.aud, audiences)?;

        let now = self.clock.now().as_second();
        if now > claims.exp + LEEWAY_SECONDS {
            return Err(TokenError::Expired);
        }
        if now < claims.nbf - LEEWAY_SECONDS {
            return Err(TokenError::NotYetValid);
        }
        if now < claims.iat - LEEWAY_SECONDS {
            return Err(TokenError::IssuedInFuture);
        }

        self.check_bound_objects_exist(&claims.kubernetes)?;
        issued.report_if_stale(now);
        Ok(Accepted { user: user_from_claims(claims), audiences })
    }

    /// Checks that every object that the token is bound to still exists.
    fn check_bound_objects_exist(
        &self,
        bindings: &Bindings,
    ) -> std::result::Result<(), TokenError> {
        let deleted_before = self.clock.now().as_second() - LEEWAY_SECONDS;
        let is_deleted = |object: &Value| {
            let time = meta::text(object, &["metadata", "deletionTimestamp"]);
            time::parse(time).is_some_and(|time| time.as_second() < deleted_before)
        };

        let namespace = bindings.namespace.as_str();
        let account = &bindings.serviceaccount;
        let object = self
            .objects
            .get("serviceaccounts", "", namespace, &account.name)
            .ok_or_else(|| TokenError::AccountNotFound(account.name.clone()))?;
        if meta::uid(&object) != account.uid {
            return Err(TokenError::AccountReplaced {
                found: meta::uid(&object).to_owned(),
                claimed: account.uid.clone(),
            });
        }
        if is_deleted(&object) {
            return Err(TokenError::AccountDeleted {
                namespace: namespace.to_owned(),
                name: account.name.clone(),
            });
        }

        // In a token that is bound to a pod, the node is only informational.
        let node = bindings.node.as_ref().filter(|_| bindings.pod.is_none());
        for (reference, resource, namespace, kind) in [
            (bindings.secret.as_ref(), "secrets", namespace, "secret"),
            (bindings.pod.as_ref(), "pods", namespace, "pod"),
            (node, "nodes", "", "node"),
        ] {
            let Some(reference) = reference else { continue };

            let paths = ["metadata.uid", "metadata.deletionTimestamp"];
            let object = self
                .objects
                .get_fields(resource, namespace, &reference.name, &paths)
                .ok_or(TokenError::BoundObjectDeleted)?;
            if meta::uid(&object) != reference.uid {
                return Err(TokenError::BoundObjectReplaced {
                    kind,
                    found: meta::uid(&object).to_owned(),
                    claimed: reference.uid.clone(),
                });
            }
            if is_deleted(&object) {
                return Err(TokenError::BoundObjectDeleted);
            }
        }

        Ok(())
    }
}

impl TokenAuthenticator for ServiceAccounts {
    fn authenticate_token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<Option<Accepted>, AuthnError> {
        let accepted = match Signer::issuer_of(token).as_deref() {
            Some(issuer) if issuer == self.issuer => {
                self.authenticate_bound_token(token, audiences)
            }
            Some(SECRET_TOKEN_ISSUER) => self.authenticate_secret_token(token, audiences),
            _ => return Ok(None),
        };
        accepted.map(Some).map_err(|error| AuthnError(error.to_string()))
    }
}

/// Returns a token's user, with the bound objects and the token's ID in `extra`.
fn user_from_claims(claims: &Claims) -> User {
    let bindings = &claims.kubernetes;
    let account = &bindings.serviceaccount;
    let mut user = user(&bindings.namespace, &account.name, &account.uid);

    let mut extra = |key: &str, value: &str| {
        if !value.is_empty() {
            let key = format!("authentication.kubernetes.io/{key}");
            user.extra.insert(key, vec![value.to_owned()]);
        }
    };
    if let Some(pod) = &bindings.pod {
        extra("pod-name", &pod.name);
        extra("pod-uid", &pod.uid);
    }
    if let Some(node) = &bindings.node {
        extra("node-name", &node.name);
        extra("node-uid", &node.uid);
    }
    if !claims.jti.is_empty() {
        extra("credential-id", &format!("JTI={}", claims.jti));
    }

    user
}

fn check_expiration(seconds: i64) -> Result<()> {
    let detail = if seconds < EXPIRATION_SECONDS_MIN {
        "may not specify a duration less than 10 minutes"
    } else if seconds > EXPIRATION_SECONDS_MAX {
        "may not specify a duration larger than 2^32 seconds"
    } else {
        return Ok(());
    };
    let error = FieldError::invalid("spec.expirationSeconds", seconds, detail);
    Err(Status::invalid("authentication.k8s.io", "TokenRequest", "", &[error]))
}

fn string_list(list: Option<&Value>) -> Vec<String> {
    let list = list.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    list.iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::MemoryObjects;
    use crate::certificates::tests::temporary_pki;
    use crate::stdx::clock::{Clock, ManualClock};
    use base64::Engine;
    use std::sync::Arc;
    use std::time::Duration;

    struct TokenFixture {
        objects: Arc<MemoryObjects>,
        clock: Arc<ManualClock>,
        accounts: ServiceAccounts,
    }

    fn token_fixture() -> TokenFixture {
        let named = |name: &str, uid: &str| json!({"namespace": "ns", "name": name, "uid": uid});
        let objects = Arc::new(MemoryObjects::with([
            ("serviceaccounts", "", json!({"metadata": named("sa", "sa-uid")})),
            (
                "pods",
                "",
                json!({"metadata": named("pod", "pod-uid"),
                    "spec": {"serviceAccountName": "sa", "nodeName": "n1"}}),
            ),
            ("secrets", "", json!({"metadata": named("secret", "secret-uid")})),
            ("nodes", "", json!({"metadata": {"name": "n1", "uid": "n1-uid"}})),
        ]));
        let (_dir, clock, pki) = temporary_pki();
        let accounts =
            ServiceAccounts::new(&pki, "cluster.local", objects.clone(), clock.clone()).unwrap();
        TokenFixture { objects, clock, accounts }
    }

    fn issue_test_token(setup: &TokenFixture, spec: Value) -> String {
        let made = setup.accounts.request_token("ns", "sa", json!({"spec": spec})).unwrap();
        made["status"]["token"].as_str().unwrap().to_owned()
    }

    fn rejection_message(setup: &TokenFixture, token: &str) -> String {
        setup.accounts.authenticate_token(token, &[]).unwrap_err().0
    }

    #[test]
    fn token_identifies_its_service_account_pod_and_node() {
        let setup = token_fixture();
        let bound = json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "pod"}});
        let accepted = setup
            .accounts
            .authenticate_token(&issue_test_token(&setup, bound), &[])
            .unwrap()
            .unwrap();
        assert_eq!(accepted.user.name, "system:serviceaccount:ns:sa");
        assert_eq!(accepted.user.uid, "sa-uid");
        assert_eq!(accepted.user.groups, ["system:serviceaccounts", "system:serviceaccounts:ns"]);
        let extra =
            |key: &str| &accepted.user.extra[&format!("authentication.kubernetes.io/{key}")];
        assert_eq!(extra("pod-uid"), &["pod-uid"]);
        assert_eq!(extra("node-uid"), &["n1-uid"]);
        assert!(extra("credential-id")[0].starts_with("JTI="));
        assert_eq!(accepted.audiences, ["https://kubernetes.default.svc.cluster.local"]);
    }

    #[test]
    fn tokens_expire_and_are_revoked_with_their_bound_object() {
        let setup = token_fixture();
        let plain = issue_test_token(&setup, json!({}));
        let of_pod =
            issue_test_token(&setup, json!({"boundObjectRef": {"kind": "Pod", "name": "pod"}}));
        let of_secret = issue_test_token(
            &setup,
            json!({"boundObjectRef": {"kind": "Secret", "name": "secret"}}),
        );
        let of_node =
            issue_test_token(&setup, json!({"boundObjectRef": {"kind": "Node", "name": "n1"}}));
        setup.objects.remove("pods", "", "ns", "pod");
        setup.objects.put(
            "secrets",
            "",
            json!({"metadata":
            {"namespace": "ns", "name": "secret", "uid": "another"}}),
        );
        setup.objects.remove("nodes", "", "", "n1");
        let invalidated = "service account token has been invalidated";
        assert_eq!(rejection_message(&setup, &of_pod), invalidated);
        assert_eq!(
            rejection_message(&setup, &of_secret),
            "secret UID (another) does not match service account secret ref claim (secret-uid)"
        );
        assert_eq!(rejection_message(&setup, &of_node), invalidated);
        setup.clock.advance(Duration::from_secs(3600 + 60));
        assert!(setup.accounts.authenticate_token(&plain, &[]).unwrap().is_some());
        setup.clock.advance(Duration::from_secs(1));
        assert_eq!(rejection_message(&setup, &plain), "service account token has expired");
        let fresh = issue_test_token(&setup, json!({}));
        setup.objects.remove("serviceaccounts", "", "ns", "sa");
        assert_eq!(rejection_message(&setup, &fresh), "serviceaccounts \"sa\" not found");
    }

    fn decoded_payload(token: &str) -> Value {
        let payload = token.split('.').nth(1).unwrap();
        let json = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(payload).unwrap();
        serde_json::from_slice(&json).unwrap()
    }

    #[test]
    fn the_default_token_of_a_pod_works_for_a_year_or_until_the_pod_is_deleted() {
        let setup = token_fixture();
        let issued_at = setup.clock.now();
        let spec = json!({"expirationSeconds": 3607,
            "boundObjectRef": {"kind": "Pod", "name": "pod"}});
        let response = setup.accounts.request_token("ns", "sa", json!({"spec": spec})).unwrap();
        let token = response["status"]["token"].as_str().unwrap();

        let renewal = issued_at + Duration::from_secs(3607);
        assert_eq!(response["status"]["expirationTimestamp"], time::seconds(renewal));
        assert_eq!(decoded_payload(token)["kubernetes.io"]["warnafter"], renewal.as_second());

        setup.clock.advance(Duration::from_secs(365 * 86_400));
        assert!(setup.accounts.authenticate_token(token, &[]).unwrap().is_some());

        let fresh = issue_test_token(&setup, spec);
        setup.clock.advance(Duration::from_secs(61));
        assert_eq!(rejection_message(&setup, token), "service account token has expired");

        setup.objects.remove("pods", "", "ns", "pod");
        assert_eq!(rejection_message(&setup, &fresh), "service account token has been invalidated");
    }

    #[test]
    fn other_tokens_have_the_requested_lifetime() {
        let setup = token_fixture();
        let pod = json!({"kind": "Pod", "name": "pod"});
        let issuer = setup.accounts.issuer();

        for spec in [
            json!({"expirationSeconds": 3600, "boundObjectRef": pod}),
            json!({"expirationSeconds": 3607}),
            json!({"expirationSeconds": 3607, "boundObjectRef": {"kind": "Node", "name": "n1"}}),
            json!({"expirationSeconds": 3607, "boundObjectRef": pod, "audiences": ["vault"]}),
            json!({"expirationSeconds": 3607, "boundObjectRef": pod, "audiences": [issuer, "vault"]}),
        ] {
            let payload = decoded_payload(&issue_test_token(&setup, spec.clone()));
            let lifetime = payload["exp"].as_i64().unwrap() - payload["iat"].as_i64().unwrap();

            assert_eq!(spec["expirationSeconds"], lifetime, "{spec}");
            assert_eq!(payload["kubernetes.io"].get("warnafter"), None, "{spec}");
        }
    }

    #[test]
    fn other_audiences_signatures_and_issuers_are_refused() {
        let setup = token_fixture();
        let vault = issue_test_token(&setup, json!({"audiences": ["vault"]}));
        assert!(
            rejection_message(&setup, &vault).starts_with("token audiences [\"vault\"] is invalid")
        );
        let requested = ["vault".to_owned()];
        assert!(setup.accounts.authenticate_token(&vault, &requested).unwrap().is_some());
        let foreign = issue_test_token(&self::token_fixture(), json!({}));
        assert_eq!(rejection_message(&setup, &foreign), "invalid signature, no keys found");
        let good = issue_test_token(&setup, json!({}));
        let (head, _) = good.rsplit_once('.').unwrap();
        let forged = format!("{head}.{}", "A".repeat(86));
        assert_eq!(rejection_message(&setup, &forged), "invalid signature");
        assert!(setup.accounts.authenticate_token("abcdef.0123456789abcdef", &[]).is_ok());
        assert!(setup.accounts.authenticate_token("a.b.c", &[]).unwrap().is_none());
    }

    #[test]
    fn invalid_token_requests_get_upstream_messages() {
        let setup = token_fixture();
        let error_of = |name: &str, body: Value| {
            setup.accounts.request_token("ns", name, body).unwrap_err().message
        };
        assert_eq!(error_of("nobody", json!({})), "serviceaccounts \"nobody\" not found");
        assert!(
            error_of("sa", json!({"spec": {"expirationSeconds": 599}}))
                .ends_with("Invalid value: 599: may not specify a duration less than 10 minutes")
        );
        let wrong_uid = json!({"spec": {"boundObjectRef":
            {"kind": "Pod", "name": "pod", "uid": "old"}}});
        assert!(error_of("sa", wrong_uid).contains("does not match the UID in record"));
        assert_eq!(
            error_of(
                "sa",
                json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Service"}}})
            ),
            "cannot bind token to object of type v1, Kind=Service"
        );
    }

    /// Signs a token for "sa" with the key of `signing`, and stores it in "secret".
    fn store_secret_token(setup: &TokenFixture, signing: &TokenFixture, labels: Value) -> String {
        let claims = SecretTokenClaims::new("ns", "secret", "sa", "sa-uid");
        let token = signing.accounts.signer.sign(&claims).unwrap();

        let metadata = json!({"namespace": "ns", "name": "secret", "labels": labels});
        let data = json!({"token": base64::engine::general_purpose::STANDARD.encode(&token)});
        setup.objects.put("secrets", "", json!({"metadata": metadata, "data": data}));
        token
    }

    #[test]
    fn the_token_of_a_secret_does_not_expire_and_is_only_for_the_api_server() {
        let setup = token_fixture();
        let token = store_secret_token(&setup, &setup, json!({}));
        setup.clock.advance(Duration::from_secs(20 * 365 * 86_400));

        let accepted = setup.accounts.authenticate_token(&token, &[]).unwrap().unwrap();
        assert_eq!(accepted.user, user("ns", "sa", "sa-uid"));
        assert!(setup.accounts.authenticate_token(&token, &["vault".to_owned()]).is_err());

        let foreign = store_secret_token(&setup, &token_fixture(), json!({}));
        assert_eq!(rejection_message(&setup, &foreign), "invalid signature, no keys found");
    }

    #[test]
    fn the_token_of_a_secret_ends_with_the_secret_or_the_account() {
        let setup = token_fixture();
        let first = store_secret_token(&setup, &setup, json!({}));
        assert!(setup.accounts.authenticate_token(&first, &[]).unwrap().is_some());

        setup.objects.remove("secrets", "", "ns", "secret");
        assert_eq!(rejection_message(&setup, &first), "Token has been invalidated");

        let labels = json!({"kubernetes.io/legacy-token-invalid-since": "2026-01-01"});
        let suspended = store_secret_token(&setup, &setup, labels);
        assert_eq!(rejection_message(&setup, &first), "Token does not match server's copy");
        assert!(rejection_message(&setup, &suspended).contains("marked invalid"));

        let token = store_secret_token(&setup, &setup, json!({}));
        let successor = json!({"metadata": {"namespace": "ns", "name": "sa", "uid": "another"}});
        setup.objects.put("serviceaccounts", "", successor);
        assert_eq!(
            rejection_message(&setup, &token),
            "the token's ServiceAccount has been deleted"
        );
    }
}
