//! Generates roles and their bindings.

use std::collections::BTreeMap;

use anyhow::Context as _;
use clap::Args;
use serde_json::json;

use super::fields::non_empty;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::discovery::{self, Kind};
use crate::cli::ctl::resource::key_values::KeyValue;
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::object::Value;
use crate::object::well_known::{RBAC_GROUP, RBAC_V1};

const RESOURCE_VERBS: [&str; 14] = [
    "*",
    "get",
    "list",
    "watch",
    "create",
    "update",
    "patch",
    "delete",
    "deletecollection",
    "proxy",
    "use",
    "bind",
    "escalate",
    "impersonate",
];
const URL_VERBS: [&str; 8] = ["*", "get", "post", "put", "delete", "patch", "head", "options"];

#[derive(Args, Clone, Debug)]
struct Permissions {
    /// Verbs to allow, such as get,list,watch
    #[arg(long, value_delimiter = ',')]
    verb: Vec<String>,
    /// Resources to allow them on
    #[arg(long, value_name = "TYPE[.GROUP][/SUBRESOURCE]", value_delimiter = ',')]
    resource: Vec<String>,
    /// Allow them only on the object with this name (repeatable)
    #[arg(long, value_name = "NAME", requires = "resource")]
    resource_name: Vec<String>,
}

/// A resource as a rule names it, such as `deployments/scale` in the group `apps`.
struct RuleResource {
    group: String,
    resource: String,
}

impl Permissions {
    fn verbs(&self) -> anyhow::Result<Vec<&str>> {
        anyhow::ensure!(!self.verb.is_empty(), "pass at least one --verb");

        let verbs = distinct(&self.verb);
        Ok(if verbs.contains(&"*") { vec!["*"] } else { verbs })
    }

    /// Returns one rule for each API group.
    async fn rules(&self, global: &GlobalFlags) -> anyhow::Result<Vec<Value>> {
        anyhow::ensure!(!self.resource.is_empty(), "pass at least one --resource");

        let verbs = self.verbs()?;
        for verb in verbs.iter().filter(|verb| !RESOURCE_VERBS.contains(verb)) {
            notice!("Warning: '{verb}' is not a standard resource verb");
        }

        let mut arguments = distinct(&self.resource);
        if arguments.contains(&"*") {
            arguments = vec!["*"];
        }

        let session = Session::open(global)?;
        let kinds = session.kinds().await?;
        let mut by_group: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for argument in arguments {
            let RuleResource { group, resource } = resolve_resource(kinds, argument)?;
            by_group.entry(group).or_default().push(resource);
        }

        let names = distinct(&self.resource_name);
        let rules = by_group.iter().map(|(group, resources)| {
            json!({
                "apiGroups": [group],
                "resources": distinct(resources),
                "resourceNames": non_empty(&names),
                "verbs": verbs,
            })
        });
        Ok(rules.collect())
    }
}

fn resolve_resource(kinds: &[Kind], argument: &str) -> anyhow::Result<RuleResource> {
    let (type_name, subresource) = argument.split_at(argument.find('/').unwrap_or(argument.len()));

    // `groups` must not be taken for a custom resource of that name.
    let gvr = discovery::find_only_in_roles(type_name)
        .or_else(|| discovery::find(kinds, type_name).map(|kind| kind.gvr.clone()))
        .ok_or_else(|| discovery::unknown_type_error(type_name))?;

    let resource = format!("{}{subresource}", gvr.resource);
    Ok(RuleResource { group: gvr.group, resource })
}

/// Returns each item once, in the order of first appearance.
fn distinct(items: &[String]) -> Vec<&str> {
    let mut kept = Vec::new();
    for item in items {
        if !kept.contains(&item.as_str()) {
            kept.push(item.as_str());
        }
    }
    kept
}

/// Arguments of `ctl create role`.
#[derive(Args, Clone, Debug)]
pub(super) struct Role {
    /// Name of the Role
    name: String,
    #[command(flatten)]
    permissions: Permissions,
}

impl Role {
    pub(super) async fn manifest(&self, global: &GlobalFlags) -> anyhow::Result<Value> {
        let rules = self.permissions.rules(global).await?;
        Ok(json!({
            "apiVersion": RBAC_V1,
            "kind": "Role",
            "metadata": {"name": self.name},
            "rules": rules,
        }))
    }
}

/// Arguments of `ctl create clusterrole`.
#[derive(Args, Clone, Debug)]
pub(super) struct ClusterRole {
    /// Name of the ClusterRole
    name: String,
    #[command(flatten)]
    permissions: Permissions,
    /// Paths to allow the verbs on, such as /metrics or /logs/*
    #[arg(long, value_name = "PATH", value_delimiter = ',')]
    non_resource_url: Vec<String>,
    /// Combine the rules of the ClusterRoles that have these labels
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',',
          conflicts_with_all = ["verb", "resource", "resource_name", "non_resource_url"])]
    aggregation_rule: Vec<KeyValue>,
}

impl ClusterRole {
    pub(super) async fn manifest(&self, global: &GlobalFlags) -> anyhow::Result<Value> {
        let aggregation = non_empty(&self.aggregation_rule).map(|pairs| {
            let labels: BTreeMap<_, _> = pairs.iter().map(|it| (&it.key, &it.value)).collect();
            json!({"clusterRoleSelectors": [{"matchLabels": labels}]})
        });

        let mut rules = Vec::new();
        let needs_resources = aggregation.is_none() && self.non_resource_url.is_empty();
        if needs_resources || !self.permissions.resource.is_empty() {
            rules = self.permissions.rules(global).await?;
        }
        if !self.non_resource_url.is_empty() {
            rules.push(self.url_rule()?);
        }

        Ok(json!({
            "apiVersion": RBAC_V1,
            "kind": "ClusterRole",
            "metadata": {"name": self.name},
            "rules": non_empty(&rules),
            "aggregationRule": aggregation,
        }))
    }

    fn url_rule(&self) -> anyhow::Result<Value> {
        let verbs = self.permissions.verbs()?;
        if let Some(verb) = verbs.iter().find(|verb| !URL_VERBS.contains(verb)) {
            anyhow::bail!(
                "--non-resource-url takes the verbs {}, not {verb}",
                URL_VERBS.join(", ")
            );
        }

        for url in self.non_resource_url.iter().filter(|url| *url != "*") {
            let prefix = url.strip_suffix('*').unwrap_or(url);
            anyhow::ensure!(
                prefix.starts_with('/') && !prefix.contains('*'),
                "--non-resource-url={url}: a path starts with /, and can have * only at its end"
            );
        }

        Ok(json!({"nonResourceURLs": distinct(&self.non_resource_url), "verbs": verbs}))
    }
}

#[derive(Args, Clone, Debug)]
struct Binding {
    /// Name of the binding
    name: String,
    /// User to grant the role to (repeatable)
    #[arg(long, value_name = "NAME")]
    user: Vec<String>,
    /// Group to grant the role to (repeatable)
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// ServiceAccount to grant the role to (repeatable)
    #[arg(long, value_name = "NAMESPACE:NAME")]
    serviceaccount: Vec<String>,
}

impl Binding {
    fn manifest(&self, kind: &str, role: &Value) -> anyhow::Result<Value> {
        let users = self.user.iter().map(|name| reference("User", name));
        let groups = self.group.iter().map(|name| reference("Group", name));
        let mut subjects: Vec<Value> = users.chain(groups).collect();

        for account in &self.serviceaccount {
            let (namespace, name) = account.split_once(':').unwrap_or_default();
            anyhow::ensure!(
                !namespace.is_empty() && !name.is_empty() && !name.contains(':'),
                "--serviceaccount={account}: expected NAMESPACE:NAME"
            );
            subjects.push(json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}));
        }

        Ok(json!({
            "apiVersion": RBAC_V1,
            "kind": kind,
            "metadata": {"name": self.name},
            "roleRef": role,
            "subjects": non_empty(&subjects),
        }))
    }
}

fn reference(kind: &str, name: &str) -> Value {
    json!({"apiGroup": RBAC_GROUP, "kind": kind, "name": name})
}

/// Arguments of `ctl create rolebinding`.
#[derive(Args, Clone, Debug)]
pub(super) struct RoleBinding {
    #[command(flatten)]
    binding: Binding,
    /// Role to grant
    #[arg(long, value_name = "NAME", conflicts_with = "clusterrole")]
    role: Option<String>,
    /// ClusterRole to grant
    #[arg(long, value_name = "NAME")]
    clusterrole: Option<String>,
}

impl RoleBinding {
    pub(super) fn manifest(&self) -> anyhow::Result<Value> {
        let kind = if self.role.is_some() { "Role" } else { "ClusterRole" };
        let name = self.role.as_ref().or(self.clusterrole.as_ref());
        let name = name.context("pass either --role or --clusterrole")?;

        self.binding.manifest("RoleBinding", &reference(kind, name))
    }
}

/// Arguments of `ctl create clusterrolebinding`.
#[derive(Args, Clone, Debug)]
pub(super) struct ClusterRoleBinding {
    #[command(flatten)]
    binding: Binding,
    /// ClusterRole to grant
    #[arg(long, value_name = "NAME")]
    clusterrole: String,
}

impl ClusterRoleBinding {
    pub(super) fn manifest(&self) -> anyhow::Result<Value> {
        self.binding.manifest("ClusterRoleBinding", &reference("ClusterRole", &self.clusterrole))
    }
}
