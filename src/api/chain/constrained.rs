//! Constrained impersonation: acting as another user for some requests only.
//!
//! The requester needs two permissions of one mode: `impersonate:MODE` on each part of the identity, and
//! `impersonate-on:MODE:VERB` on what the request addresses. Permissions of different modes never add up, and
//! no mode can claim the group `system:masters`. Nothing is cached, so a revoked permission ends at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::api::authn::MASTERS;
use crate::api::authn::service_account::USER_PREFIX;
use crate::api::authz::node::{NODE_PREFIX, NODES};
use crate::api::authz::{Authorizer, decide, forbidden};
use crate::api::context::Attributes;
use crate::client::User;
use crate::object::Gvr;
use crate::object::selector::{is_dns_label, is_dns_subdomain};
use crate::object::status::Result;
use crate::object::well_known::user_extra::NODE_NAME;

/// The API group of the identities that a role can name.
pub(super) const GROUP: &str = "authentication.k8s.io";
/// From this many groups or extra values on, a permission for the name `*` covers them all.
const WILDCARD_VALUES_MIN: usize = 4;

/// The service account that a user name stands for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Account<'a> {
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
}

impl<'a> Account<'a> {
    /// Parses the user name of a service account. Returns `None` if no service account can have the name,
    /// which then belongs to an ordinary user.
    pub(super) fn of(user_name: &'a str) -> Option<Self> {
        let (namespace, name) = user_name.strip_prefix(USER_PREFIX)?.split_once(':')?;
        (is_dns_label(namespace) && is_dns_subdomain(name)).then_some(Self { namespace, name })
    }
}

/// A class of identities that has impersonation verbs of its own.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mode<'a> {
    /// The node on which the requester's pod runs.
    AssociatedNode,
    ArbitraryNode(&'a str),
    ServiceAccount(Account<'a>),
    /// Any user who is neither a node nor a service account.
    UserInfo,
}

impl<'a> Mode<'a> {
    /// Returns the modes in which `requester` could become `wanted`, in the order in which they are tried.
    pub(super) fn candidates(requester: &User, wanted: &'a User) -> Vec<Self> {
        let node = wanted.name.strip_prefix(NODE_PREFIX).filter(|name| is_dns_subdomain(name));
        let is_name_only =
            wanted.uid.is_empty() && wanted.groups.is_empty() && wanted.extra.is_empty();

        match (node, Account::of(&wanted.name)) {
            (None, None) => vec![Self::UserInfo],
            (Some(node), _) if is_name_only && runs_on(requester, node) => {
                vec![Self::AssociatedNode, Self::ArbitraryNode(node)]
            }
            (Some(node), _) if is_name_only => vec![Self::ArbitraryNode(node)],
            (_, Some(account)) if is_name_only => vec![Self::ServiceAccount(account)],
            _ => Vec::new(),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::AssociatedNode => "associated-node",
            Self::ArbitraryNode(_) => "arbitrary-node",
            Self::ServiceAccount(_) => "serviceaccount",
            Self::UserInfo => "user-info",
        }
    }

    /// Returns the verb that allows an identity in this mode.
    pub(super) fn verb(self) -> String {
        format!("impersonate:{}", self.name())
    }

    /// Returns the group that the impersonated user gets from this mode.
    pub(super) fn implied_group(self) -> Option<&'static str> {
        matches!(self, Self::AssociatedNode | Self::ArbitraryNode(_)).then_some(NODES)
    }

    /// Fails unless the user of `request` may send it as `wanted`.
    pub(super) async fn authorize(
        self,
        authorizers: &[Arc<dyn Authorizer>],
        request: &Attributes,
        wanted: &User,
    ) -> Result<()> {
        let verb = format!("impersonate-on:{}:{}", self.name(), request.verb);
        require(authorizers, &Attributes { verb, ..request.clone() }).await?;

        let checks = IdentityChecks { authorizers, requester: &request.user, verb: self.verb() };
        let identity = match self {
            // The permission has to hold on every node, so one that names a node does not count.
            Self::AssociatedNode => checks.permission("nodes", "", "*"),
            Self::ArbitraryNode(node) => checks.permission("nodes", "", node),
            Self::ServiceAccount(Account { namespace, name }) => Attributes {
                namespace: namespace.to_owned(),
                ..checks.permission("serviceaccounts", "", name)
            },
            Self::UserInfo => checks.permission("users", "", &wanted.name),
        };
        require(authorizers, &identity).await?;

        if !wanted.uid.is_empty() {
            checks.require("uids", "", &wanted.uid).await?;
        }
        checks.require_groups(&wanted.groups).await?;
        checks.require_extra(&wanted.extra).await
    }
}

/// Whether the user is a service account whose token names the node.
fn runs_on(user: &User, node: &str) -> bool {
    Account::of(&user.name).is_some()
        && user.extra.get(NODE_NAME).is_some_and(|names| *names == [node])
}

/// Fails with 403 unless an authorizer gives the permission.
pub(super) async fn require(
    authorizers: &[Arc<dyn Authorizer>],
    permission: &Attributes,
) -> Result<()> {
    let decision = decide(authorizers, permission).await;
    decision.map(drop).map_err(|denied| forbidden(permission, &denied.reason))
}

/// Authorizes the parts of an identity for one requester and mode.
struct IdentityChecks<'a> {
    authorizers: &'a [Arc<dyn Authorizer>],
    requester: &'a Arc<User>,
    verb: String,
}

impl IdentityChecks<'_> {
    fn permission(&self, resource: &str, subresource: &str, name: &str) -> Attributes {
        Attributes {
            verb: self.verb.clone(),
            gvr: Some(Gvr::new(GROUP, "v1", resource)),
            subresource: subresource.to_owned(),
            name: name.to_owned(),
            ..Attributes::everything(self.requester.clone())
        }
    }

    async fn require(&self, resource: &str, subresource: &str, name: &str) -> Result<()> {
        require(self.authorizers, &self.permission(resource, subresource, name)).await
    }

    async fn require_groups(&self, groups: &[String]) -> Result<()> {
        if let Some(group) = groups.iter().find(|group| group.is_empty() || *group == MASTERS) {
            let reason = format!("constrained impersonation does not allow the group {group:?}");
            return Err(forbidden(&self.permission("groups", "", group), &reason));
        }

        if groups.len() >= WILDCARD_VALUES_MIN && self.require("groups", "", "*").await.is_ok() {
            return Ok(());
        }
        for group in groups {
            self.require("groups", "", group).await?;
        }
        Ok(())
    }

    async fn require_extra(&self, extra: &BTreeMap<String, Vec<String>>) -> Result<()> {
        for (key, values) in extra {
            if !is_extra_key(key) || values.iter().any(String::is_empty) {
                let reason = format!(
                    "the extra key {key:?} must be a domain and a path in lower case, such as \
                     example.com/scopes, and none of its values may be empty"
                );
                return Err(forbidden(&self.permission("userextras", "", ""), &reason));
            }
        }

        let count: usize = extra.values().map(Vec::len).sum();
        if count >= WILDCARD_VALUES_MIN && self.require("userextras", "*", "*").await.is_ok() {
            return Ok(());
        }
        for (key, values) in extra {
            for value in values {
                self.require("userextras", key, value).await?;
            }
        }
        Ok(())
    }
}

/// Whether the key is a domain, a slash and a path, all in lower case. Upstream accepts any path with at
/// least one character that a URL's path may have.
fn is_extra_key(key: &str) -> bool {
    let Some((domain, path)) = key.split_once('/') else { return false };
    let is_path_character =
        |letter: char| letter.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(letter);

    is_dns_subdomain(domain) && path.contains(is_path_character) && key == key.to_lowercase()
}
