//! The requests and responses with which `ctl access` and the dashboard grant, list and revoke access.
//!
//! `GET` on [`PATH`] lists the grants, `POST` makes or replaces one, and `DELETE` revokes one.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) const PATH: &str = "/clusterd/v1/grants";
/// The parameter of a list that leaves out the roles, if it is `true`. Such a list reads no RoleBindings.
pub(crate) const WITHOUT_ROLES: &str = "withoutRoles";

/// The only role that is known neither to run pods nor to reach tokens.
pub(crate) const VIEW: &str = "view";
/// How long a grant can last. The API issues no token that expires sooner.
pub(crate) const LIFETIMES: RangeInclusive<Duration> =
    Duration::from_secs(600)..=Duration::from_secs(3650 * 24 * 3600);
/// A name in the certificate of every master, which may lack the master's public address.
pub(crate) const API_NAME: &str = "kubernetes.default.svc";

/// Asks for a grant, which replaces an earlier one of the same name and namespace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct GrantRequest {
    pub namespace: String,
    pub name: String,
    pub role: String,
    pub expiration_seconds: u64,
    /// The URLs at which the grantee reaches the API.
    pub servers: Vec<String>,
    /// How the grantee verifies those servers. The default is the cluster's CA with [`API_NAME`].
    pub trust: Option<Trust>,
    /// Whether the grantee may write even while the namespace is not confined.
    #[serde(default)]
    pub unconfined: bool,
    /// The UID of the grant that the user has agreed to replace, or "" for none. Without this field, any
    /// grant is replaced.
    pub replaces: Option<String>,
    /// Whether to check only the request. The response then has no kubeconfig.
    #[serde(default)]
    pub dry_run: bool,
}

/// The settings of a kubeconfig that verify the server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Trust {
    /// The CA certificates in base64, or `None` for those of the grantee's system.
    pub certificate_authority_data: Option<String>,
    pub tls_server_name: Option<String>,
}

/// A new grant. The kubeconfig holds a token, so this type has no `Debug` and cannot reach a log by accident.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Issued {
    pub kubeconfig: String,
    pub expires: String,
    pub replaces_earlier: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GrantList {
    pub items: Vec<Listed>,
}

/// A grant as it is stored.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub namespace: String,
    pub name: String,
    /// The UID of the grant's ServiceAccount, which changes at each renewal.
    pub uid: String,
    /// The granted role, or `None` if the binding was deleted or the list is [`WITHOUT_ROLES`].
    pub role: Option<String>,
    /// When the token expires, or "" if none was issued.
    pub expires: String,
}

/// The result of revoking.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Revoked {
    /// Whether any object of the grant existed.
    pub existed: bool,
    pub warnings: Vec<String>,
}
