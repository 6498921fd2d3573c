//! An index from subject and namespace to RBAC rules.
//!
//! Every request is authorized, while roles rarely change. [`State`] keeps the relevant fields of each
//! object. Any change builds a new [`Index`], which readers load without a lock.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use super::rule::{Rule, rules_of};
use crate::api::authn::service_account;
use crate::api::objects::Change;
use crate::client::User;
use crate::object::well_known::RBAC_GROUP;
use crate::object::{Value, meta};
use crate::stdx::encoding::excerpt::first_chars;

/// The group of all RBAC objects.
pub const GROUP: &str = RBAC_GROUP;
const NAME_CHARACTERS_MAX: usize = 253;

/// An RBAC resource that the index watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// `clusterroles`.
    ClusterRoles,
    /// `roles`.
    Roles,
    /// `clusterrolebindings`.
    ClusterRoleBindings,
    /// `rolebindings`.
    RoleBindings,
}

impl Source {
    /// All four RBAC resources.
    pub const ALL: [Self; 4] =
        [Self::ClusterRoles, Self::Roles, Self::ClusterRoleBindings, Self::RoleBindings];

    /// Returns the plural resource name, such as `rolebindings`.
    pub const fn resource(self) -> &'static str {
        match self {
            Self::ClusterRoles => "clusterroles",
            Self::Roles => "roles",
            Self::ClusterRoleBindings => "clusterrolebindings",
            Self::RoleBindings => "rolebindings",
        }
    }
}

/// The subject of a binding. Service accounts are represented as users.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Subject {
    User(String),
    Group(String),
}

/// The relevant fields of a RoleBinding or ClusterRoleBinding.
#[derive(Clone, Debug)]
struct Binding {
    /// Each subject, with its description for the decision's reason.
    subjects: Vec<(Subject, String)>,
    role_kind: String,
    role_name: String,
}

type NamespacedName = (String, String);

/// All roles and bindings, from which an [`Index`] is built.
#[derive(Default)]
pub struct State {
    roles: BTreeMap<NamespacedName, Arc<[Rule]>>,
    bindings: BTreeMap<NamespacedName, Binding>,
}

impl State {
    /// Applies a watch event for a role or binding. Cluster-scoped objects have the namespace "".
    pub fn apply(&mut self, source: Source, change: Change) {
        let is_cluster = matches!(source, Source::ClusterRoles | Source::ClusterRoleBindings);
        let is_role = matches!(source, Source::ClusterRoles | Source::Roles);

        match change {
            Change::Reset(objects) => {
                let stays = |(namespace, _): &NamespacedName| namespace.is_empty() != is_cluster;
                if is_role {
                    self.roles.retain(|names, _| stays(names));
                } else {
                    self.bindings.retain(|names, _| stays(names));
                }
                for object in objects {
                    self.upsert_role_or_binding(is_role, &object);
                }
            }
            Change::Put(object) => self.upsert_role_or_binding(is_role, &object),
            Change::Gone { namespace, name } => {
                let names = (namespace, name);
                if is_role {
                    self.roles.remove(&names);
                } else {
                    self.bindings.remove(&names);
                }
            }
        }
    }

    fn upsert_role_or_binding(&mut self, is_role: bool, object: &Value) {
        let names = (meta::namespace(object).to_owned(), meta::name(object).to_owned());
        if is_role {
            self.roles.insert(names, rules_of(object).into());
        } else {
            let binding = parse_binding(object);
            self.bindings.insert(names, binding);
        }
    }

    /// Builds the authorization index from the current roles and bindings.
    pub fn compile(&self) -> Index {
        let mut index = Index { roles: self.roles.clone(), grants: HashMap::new() };
        for ((namespace, name), binding) in &self.bindings {
            let role_namespace = if binding.role_kind == "Role" { namespace.as_str() } else { "" };
            let rules =
                find_rules(&self.roles, &binding.role_kind, role_namespace, &binding.role_name)
                    .map_err(|error| error.to_string());

            let name = shortened(name);
            let (kind, full) = if namespace.is_empty() {
                ("ClusterRoleBinding", name.to_owned())
            } else {
                ("RoleBinding", format!("{name}/{namespace}"))
            };
            let head = format!(
                "{kind} {full:?} of {} {:?} to ",
                binding.role_kind,
                shortened(&binding.role_name)
            );

            for (subject, text) in &binding.subjects {
                let grant = Grant { reason: format!("{head}{text}"), rules: rules.clone() };
                let subjects = index.grants.entry(namespace.clone()).or_default();
                subjects.entry(subject.clone()).or_default().push(grant);
            }
        }

        index
    }
}

/// Why a binding's `roleRef` leads to no rules.
#[derive(Debug, thiserror::Error)]
pub(super) enum RoleError {
    #[error("unsupported role reference kind: {0:?}")]
    UnsupportedKind(String),
    #[error("{}.{GROUP} {name:?} not found", .kind.to_lowercase())]
    NotFound { kind: String, name: String },
}

fn find_rules(
    roles: &BTreeMap<NamespacedName, Arc<[Rule]>>,
    kind: &str,
    namespace: &str,
    name: &str,
) -> Result<Arc<[Rule]>, RoleError> {
    if kind != "Role" && kind != "ClusterRole" {
        return Err(RoleError::UnsupportedKind(kind.to_owned()));
    }

    roles.get(&(namespace.to_owned(), name.to_owned())).cloned().ok_or_else(|| {
        RoleError::NotFound { kind: kind.to_owned(), name: shortened(name).to_owned() }
    })
}

/// Cuts a name for the texts that each subject of a binding gets. Names of RBAC objects have no limit.
fn shortened(name: &str) -> &str {
    first_chars(name, NAME_CHARACTERS_MAX)
}

/// Returns a subject with its description. `namespace` is the binding's, the default for a service account.
fn parse_subject(subject: &Value, namespace: &str) -> Option<(Subject, String)> {
    let name = meta::text(subject, &["name"]);
    match meta::text(subject, &["kind"]) {
        "User" => Some((Subject::User(name.to_owned()), format!("User {name:?}"))),
        "Group" => Some((Subject::Group(name.to_owned()), format!("Group {name:?}"))),
        "ServiceAccount" => {
            let own = meta::text(subject, &["namespace"]);
            let namespace = if own.is_empty() { namespace } else { own };
            let user = format!("{}{namespace}:{name}", service_account::USER_PREFIX);
            let text = format!("ServiceAccount {:?}", format!("{name}/{namespace}"));
            (!namespace.is_empty()).then_some((Subject::User(user), text))
        }
        _ => None,
    }
}

fn parse_binding(object: &Value) -> Binding {
    let namespace = meta::namespace(object);
    let list = meta::at(object, &["subjects"]).and_then(Value::as_array);

    // A subject that is repeated would have the role's rules searched as often for each request.
    let mut seen = HashSet::new();
    let subjects = list.into_iter().flatten().filter_map(|it| parse_subject(it, namespace));
    Binding {
        subjects: subjects.filter(|(subject, _)| seen.insert(subject.clone())).collect(),
        role_kind: meta::text(object, &["roleRef", "kind"]).to_owned(),
        role_name: meta::text(object, &["roleRef", "name"]).to_owned(),
    }
}

/// The rules that one binding grants to one subject.
pub struct Grant {
    /// The reason reported with the decision, such as `ClusterRoleBinding "x" of ClusterRole "y" to Group
    /// "z"`.
    pub reason: String,
    /// The role's rules, or the error from resolving the role.
    pub rules: Result<Arc<[Rule]>, String>,
}

/// Roles and bindings, indexed for authorization.
#[derive(Default)]
pub(crate) struct Index {
    roles: BTreeMap<NamespacedName, Arc<[Rule]>>,
    /// The granted rules by namespace ("" for ClusterRoleBindings) and subject.
    grants: HashMap<String, HashMap<Subject, Vec<Grant>>>,
}

impl Index {
    /// The grants that a user has in a namespace ("" for cluster scope), cluster-wide ones first.
    pub(crate) fn grants<'a>(
        &'a self,
        user: &'a User,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Grant> {
        let local = (!namespace.is_empty()).then(|| self.grants.get(namespace)).flatten();
        self.grants.get("").into_iter().chain(local).flat_map(move |subjects| {
            let groups = user.groups.iter().map(|group| Subject::Group(group.clone()));
            std::iter::once(Subject::User(user.name.clone()))
                .chain(groups)
                .filter_map(|subject| subjects.get(&subject))
                .flatten()
        })
    }

    /// The namespaces that have a RoleBinding.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.grants.keys().map(String::as_str).filter(|namespace| !namespace.is_empty())
    }

    /// The rules of a role that a binding in `namespace` refers to.
    pub(super) fn resolve_role(
        &self,
        kind: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<[Rule]>, RoleError> {
        let namespace = if kind == "Role" { namespace } else { "" };
        find_rules(&self.roles, kind, namespace, name)
    }
}
