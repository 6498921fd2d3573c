//! The long-lived service account tokens that are stored in Secrets.

use serde::{Deserialize, Serialize};

use super::well_known::secret_type;

/// The type of a Secret that holds a service account's token.
pub(crate) const SECRET_TYPE: &str = secret_type::SERVICE_ACCOUNT_TOKEN;
/// The issuer of all such tokens, in every cluster.
pub(crate) const ISSUER: &str = "kubernetes/serviceaccount";
/// The label of such a Secret with the UTC date on which its token was last presented.
pub(crate) const LAST_USED_LABEL: &str = "kubernetes.io/legacy-token-last-used";
/// The label that suspends a Secret's token, with the UTC date on which that began.
pub(crate) const INVALID_SINCE_LABEL: &str = "kubernetes.io/legacy-token-invalid-since";

/// The claims of such a token. It has no expiry and no audience.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecretTokenClaims {
    iss: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub(crate) namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub(crate) secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub(crate) account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub(crate) account_uid: String,
    sub: String,
}

impl SecretTokenClaims {
    pub(crate) fn new(namespace: &str, secret: &str, account: &str, account_uid: &str) -> Self {
        Self {
            iss: ISSUER.to_owned(),
            namespace: namespace.to_owned(),
            secret: secret.to_owned(),
            account: account.to_owned(),
            account_uid: account_uid.to_owned(),
            sub: format!("system:serviceaccount:{namespace}:{account}"),
        }
    }
}
