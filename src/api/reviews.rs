//! Registers TokenReview, the access reviews, TokenRequest and the OpenID discovery documents with the
//! API server.
//!
//! They are implemented in [`super::authn`] and [`super::authz`].

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;

use super::admission::{Operation, Plugin, Request};
use super::authn::Authentication;
use super::authn::review::{self_subject_review, token_review};
use super::authn::service_account::ServiceAccounts;
use super::authz::{Authorization, review};
use super::hooks::{CreateOnly, HookRequest, PostOnly};
use super::state::Document;
use crate::object::schema::decisions;
use crate::object::status::Result;
use crate::object::{Gvk, Value, meta};

#[derive(Clone, Copy, Debug)]
enum AuthReviewKind {
    Token,
    SelfSubject,
    SubjectAccess,
    SelfSubjectAccess,
    LocalSubjectAccess,
    SelfSubjectRules,
}

/// The API group and resource of TokenReview and the other authentication and authorization review kinds.
const REVIEWS: [(&str, &str, AuthReviewKind); 6] = [
    ("authentication.k8s.io", "tokenreviews", AuthReviewKind::Token),
    ("authentication.k8s.io", "selfsubjectreviews", AuthReviewKind::SelfSubject),
    (review::GROUP, "subjectaccessreviews", AuthReviewKind::SubjectAccess),
    (review::GROUP, "selfsubjectaccessreviews", AuthReviewKind::SelfSubjectAccess),
    (review::GROUP, "localsubjectaccessreviews", AuthReviewKind::LocalSubjectAccess),
    (review::GROUP, "selfsubjectrulesreviews", AuthReviewKind::SelfSubjectRules),
];

struct AuthReviewHandler {
    review: AuthReviewKind,
    authentication: Arc<Authentication>,
    authorization: Arc<Authorization>,
}

#[async_trait]
impl CreateOnly for AuthReviewHandler {
    async fn create(&self, hook_request: &HookRequest<'_>, object: Value) -> Result<Value> {
        let authorization = &*self.authorization;
        let user = &hook_request.attributes.user;
        let namespace = &hook_request.attributes.namespace;

        match self.review {
            AuthReviewKind::Token => {
                let accounts = self.authentication.service_accounts();
                token_review(&self.authentication, accounts.issuer(), object).await
            }
            AuthReviewKind::SelfSubject => Ok(self_subject_review(user, hook_request.now)),
            AuthReviewKind::SubjectAccess => {
                review::subject_access_review(authorization, object).await
            }
            AuthReviewKind::SelfSubjectAccess => {
                review::self_subject_access_review(authorization, user, object).await
            }
            AuthReviewKind::LocalSubjectAccess => {
                review::local_subject_access_review(authorization, namespace, object).await
            }
            AuthReviewKind::SelfSubjectRules => {
                review::self_subject_rules_review(authorization, user, object)
            }
        }
    }
}

/// Returns the create handlers of TokenReview and the other review kinds, by group and resource.
pub fn create_only(
    authentication: &Arc<Authentication>,
    authorization: &Arc<Authorization>,
) -> HashMap<(String, String), Arc<dyn CreateOnly>> {
    let hook = |(group, resource, review): (&str, &str, AuthReviewKind)| {
        let reviewer: Arc<dyn CreateOnly> = Arc::new(AuthReviewHandler {
            review,
            authentication: authentication.clone(),
            authorization: authorization.clone(),
        });
        ((group.to_owned(), resource.to_owned()), reviewer)
    };
    REVIEWS.into_iter().map(hook).collect()
}

/// Returns the OpenID discovery documents, which third parties use to verify service account tokens.
/// `server` is this server's external URL.
pub fn documents(authentication: &Authentication, server: &str) -> HashMap<String, Document> {
    const KEYS: &str = "/openid/v1/jwks";
    let accounts = authentication.service_accounts();
    let configuration = accounts.openid_configuration(&format!("{server}{KEYS}"));
    let document =
        |content_type, value: Value| Document { content_type, bytes: value.to_string().into() };
    HashMap::from([
        (
            "/.well-known/openid-configuration".to_owned(),
            document("application/json", configuration),
        ),
        (KEYS.to_owned(), document("application/jwk-set+json", accounts.key_set())),
    ])
}

/// The handler of the `serviceaccounts/token` subresource.
struct TokenRequestHandler {
    accounts: Arc<ServiceAccounts>,
    admission: Vec<Arc<dyn Plugin>>,
}

#[async_trait]
impl PostOnly for TokenRequestHandler {
    async fn post(
        &self,
        hook_request: &HookRequest<'_>,
        parent: &Value,
        body: Value,
    ) -> Result<Value> {
        let mut request = Request {
            attributes: hook_request.attributes.clone(),
            operation: Operation::Create,
            gvk: Gvk::new("authentication.k8s.io", "v1", "TokenRequest"),
            object: Some(body),
            old: None,
            name: meta::name(parent).to_owned(),
            dry_run: hook_request.dry_run,
            warnings: Vec::new(),
        };

        // Run admission, so that NodeRestriction can deny a kubelet the tokens of pods on other nodes.
        for plugin in &self.admission {
            plugin.admit(&mut request).await?;
        }
        for plugin in &self.admission {
            plugin.validate(&request).await?;
        }

        // The response must not repeat a field that has no effect on the token. Nothing is stored, so the
        // cluster version does not matter.
        let mut body = request.object.take().unwrap_or_default();
        decisions::hold_back(&request.gvk, &mut body, u32::MAX);
        self.accounts.request_token(meta::namespace(parent), meta::name(parent), body)
    }
}

/// Returns the handlers of POST-only subresources (`serviceaccounts/token`), by group, resource and
/// subresource.
pub fn post_only(
    authentication: &Authentication,
    admission: Vec<Arc<dyn Plugin>>,
) -> HashMap<(String, String, String), Arc<dyn PostOnly>> {
    let accounts = authentication.service_accounts();
    let tokens: Arc<dyn PostOnly> = Arc::new(TokenRequestHandler { accounts, admission });
    let at = (String::new(), "serviceaccounts".to_owned(), "token".to_owned());
    HashMap::from([(at, tokens)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission;
    use crate::api::authn::MASTERS;
    use crate::api::authz::Authorizer;
    use crate::api::authz::node::NODES;
    use crate::api::authz::tests::{resource, user};
    use crate::api::objects::{MemoryObjects, SharedObjects};
    use crate::certificates::tests::temporary_pki;
    use crate::stdx::tasks::Tasks;
    use serde_json::json;

    #[tokio::test]
    async fn reviews_are_served_and_token_requests_pass_admission() {
        let named = |name: &str| json!({"namespace": "ns", "name": name, "uid": name});
        let account = json!({"metadata": named("sa")});
        let pod = json!({"metadata": named("pod"),
            "spec": {"nodeName": "n2", "serviceAccountName": "sa"}});
        let objects: SharedObjects = Arc::new(MemoryObjects::with([
            ("namespaces", "", json!({"metadata": {"name": "ns"}})),
            ("serviceaccounts", "", account.clone()),
            ("pods", "", pod),
        ]));
        let (_dir, clock, pki) = temporary_pki();
        let tasks = Tasks::new();
        let authn = Authentication::new(&pki, "cluster.local", objects.clone(), clock).unwrap();
        let authn = Arc::new(authn);
        let authz = Arc::new(Authorization::start(&objects, Vec::new(), &tasks));
        let authorizer: Arc<dyn Authorizer> = authz.clone();
        let reviews = create_only(&authn, &authz);
        let plugins = admission::plugins(&objects, &authorizer, &authz.rbac());
        let tokens = post_only(&authn, plugins);
        let mut attributes = resource("create", "", "serviceaccounts", "token", "ns", "sa");
        attributes.user = Arc::new(user("root", &[MASTERS]));
        let now = jiff::Timestamp::UNIX_EPOCH;
        let hook_request = HookRequest { attributes: &attributes, now, dry_run: false };
        let key = |resource: &str| ("authentication.k8s.io".to_owned(), resource.to_owned());
        let whoami =
            reviews[&key("selfsubjectreviews")].create(&hook_request, json!({})).await.unwrap();
        assert_eq!(whoami["status"]["userInfo"]["username"], "root");
        let at = (String::new(), "serviceaccounts".to_owned(), "token".to_owned());
        let made = tokens[&at].post(&hook_request, &account, json!({})).await.unwrap();
        let body = json!({"spec": {"token": made["status"]["token"]}});
        let review = reviews[&key("tokenreviews")].create(&hook_request, body).await.unwrap();
        assert_eq!(review["status"]["authenticated"], true);
        let mut node = attributes.clone();
        node.user = Arc::new(user("system:node:n1", &[NODES]));
        let hook_request = HookRequest { attributes: &node, ..hook_request };
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": "pod", "uid": "pod"});
        let body = json!({"spec": {"boundObjectRef": bound}});
        let refused = tokens[&at].post(&hook_request, &account, body).await.unwrap_err();
        assert_eq!(
            refused.message,
            "serviceaccounts \"sa\" is forbidden: node requested token bound to a pod scheduled on \
             a different node"
        );
        tasks.shutdown().await;
    }
}
