//! Parses an `audit.k8s.io/v1` Policy, and finds the rule for a request.

use serde::{Deserialize, Serialize};

use super::event::AuditedRequest;
use crate::client::User;
use crate::object::schema::decode;
use crate::object::{Gvr, Value, meta, names};

/// How much of a request is recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) enum Level {
    #[default]
    None,
    Metadata,
    Request,
    RequestResponse,
}

/// The point in a request's life at which an event is generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// A validated audit policy.
#[derive(Debug)]
pub(crate) struct AuditPolicy {
    rules: Vec<Rule>,
}

/// The audit policy's decision on what to record for one request.
#[derive(Clone, Debug, Default)]
pub(super) struct RecordingOptions {
    pub(super) level: Level,
    pub(super) omit_stages: Vec<Stage>,
    pub(super) omit_managed_fields: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct PolicyDocument {
    rules: Vec<Value>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Option<Level>,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// Why a policy file is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PolicyError {
    /// The YAML decoder's message.
    #[error("{0}")]
    Syntax(String),
    #[error("the file must hold exactly one Policy")]
    NotOneDocument,
    #[error("apiVersion must be audit.k8s.io/v1 and kind must be Policy")]
    WrongKind,
    #[error(transparent)]
    Fields(#[from] serde_json::Error),
    #[error("the policy has no rules")]
    NoRules,
    #[error("rules[{index}]: {source}")]
    Rule { index: usize, source: RuleError },
}

/// Why one rule of a policy is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RuleError {
    #[error(transparent)]
    Fields(#[from] serde_json::Error),
    #[error("level is required: None, Metadata, Request or RequestResponse")]
    NoLevel,
    #[error("rules cannot apply to both regular resources and non-resource URLs")]
    ResourcesAndUrls,
    #[error("nonResourceURLs: {0:?} must begin with '/', and '*' may only be its final character")]
    InvalidUrl(String),
    #[error("resources: group {group:?}: {detail}")]
    InvalidGroup { group: String, detail: String },
    #[error("using resourceNames requires at least one resource")]
    NamesWithoutResources,
}

impl AuditPolicy {
    /// Parses a policy in YAML or JSON. Unknown fields are errors, because a misspelled selector would
    /// make its rule match every request.
    pub(crate) fn parse(text: &str) -> Result<Self, PolicyError> {
        let documents = decode::yaml_documents(text.as_bytes()).map_err(PolicyError::Syntax)?;
        let [mut document]: [Value; 1] =
            documents.try_into().map_err(|_| PolicyError::NotOneDocument)?;
        if document["apiVersion"] != "audit.k8s.io/v1" || document["kind"] != "Policy" {
            return Err(PolicyError::WrongKind);
        }

        for field in ["apiVersion", "kind", "metadata"] {
            meta::remove(&mut document, &[field]);
        }
        remove_null_fields(&mut document);
        let policy: PolicyDocument = serde_json::from_value(document)?;
        if policy.rules.is_empty() {
            return Err(PolicyError::NoRules);
        }

        let mut rules = Vec::new();
        for (index, rule) in policy.rules.into_iter().enumerate() {
            let mut rule =
                Rule::parse(rule).map_err(|source| PolicyError::Rule { index, source })?;
            rule.omit_stages.extend(&policy.omit_stages);
            rule.omit_managed_fields.get_or_insert(policy.omit_managed_fields);
            rules.push(rule);
        }

        Ok(Self { rules })
    }

    /// Returns the options of the first matching rule. `user` is `None` if authentication failed.
    pub(super) fn evaluate(
        &self,
        request: &AuditedRequest,
        user: Option<&User>,
    ) -> RecordingOptions {
        let rule = self.rules.iter().find(|rule| rule.matches(request, user));
        rule.map_or_else(RecordingOptions::default, |rule| RecordingOptions {
            level: rule.level.unwrap_or_default(),
            omit_stages: rule.omit_stages.clone(),
            omit_managed_fields: rule.omit_managed_fields == Some(true),
        })
    }
}

/// As in Go, a field that is null counts as absent.
fn remove_null_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_null_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_null_fields),
        _ => {}
    }
}

fn is_empty_or_contains(list: &[String], value: &str) -> bool {
    list.is_empty() || list.iter().any(|item| item == value)
}

impl Rule {
    fn parse(rule: Value) -> Result<Self, RuleError> {
        let rule: Self = serde_json::from_value(rule)?;
        if rule.level.is_none() {
            return Err(RuleError::NoLevel);
        }
        if !rule.non_resource_urls.is_empty() && rule.selects_resources() {
            return Err(RuleError::ResourcesAndUrls);
        }

        for url in rule.non_resource_urls.iter().filter(|url| *url != "*") {
            if !url.starts_with('/') || url.strip_suffix('*').unwrap_or(url).contains('*') {
                return Err(RuleError::InvalidUrl(url.clone()));
            }
        }

        for GroupResources { group, resources, resource_names } in &rule.resources {
            if !matches!(group.as_str(), "" | "*")
                && let Some(detail) =
                    names::first_validation_error(names::validate_dns_subdomain, group)
            {
                return Err(RuleError::InvalidGroup { group: group.clone(), detail });
            }
            if resources.is_empty() && !resource_names.is_empty() {
                return Err(RuleError::NamesWithoutResources);
            }
        }

        Ok(rule)
    }

    fn selects_resources(&self) -> bool {
        !self.namespaces.is_empty() || !self.resources.is_empty()
    }

    fn matches(&self, request: &AuditedRequest, user: Option<&User>) -> bool {
        let is_member = |user: &User| user.groups.iter().any(|it| self.user_groups.contains(it));
        let matches_user = (self.users.is_empty()
            || user.is_some_and(|user| self.users.contains(&user.name)))
            && (self.user_groups.is_empty() || user.is_some_and(is_member));
        let route = &request.route;
        if !matches_user || !is_empty_or_contains(&self.verbs, &route.verb) {
            return false;
        }

        let Some(gvr) = &route.gvr else {
            let path = request.path();
            let matches_path = |url: &String| {
                url.strip_suffix('*').map_or(url == path, |prefix| path.starts_with(prefix))
            };
            return !self.selects_resources()
                && (self.non_resource_urls.is_empty()
                    || self.non_resource_urls.iter().any(matches_path));
        };

        self.non_resource_urls.is_empty()
            && is_empty_or_contains(&self.namespaces, &route.namespace)
            && (self.resources.is_empty()
                || self.resources.iter().any(|it| it.matches(gvr, &route.subresource, &route.name)))
    }
}

impl GroupResources {
    fn matches(&self, gvr: &Gvr, subresource: &str, name: &str) -> bool {
        let matches_resource = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || (*pattern == gvr.resource && subresource.is_empty()),
            Some((resource, "*")) => resource == gvr.resource,
            Some((resource, wanted)) => {
                (resource == "*" || resource == gvr.resource)
                    && !subresource.is_empty()
                    && wanted == subresource
            }
        };

        (self.group == "*" || self.group == gvr.group)
            && is_empty_or_contains(&self.resource_names, name)
            && (self.resources.is_empty() || self.resources.iter().any(matches_resource))
    }
}
