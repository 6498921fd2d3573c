//! Keeps a restore from giving anybody rights that were taken away, or that were meant for another namespace.
//!
//! A namespace that still exists keeps its present Roles and RoleBindings. A copy gets no person's access. A
//! deleted namespace gets its rights back, apart from its grants, which ended with it. `--with-access`
//! restores everything. The plan names each right that is written.

use super::fields::group_kind;
use super::objects::{Item, ObjectPlan};
use super::request::Request;
use crate::object::well_known::RBAC_GROUP;
use crate::object::{Value, meta};
use crate::stdx::budget::GRANTEES_NAMESPACE;

/// Removes the rights that must not be restored from the plan. `is_new` says whether the restore creates the
/// namespace.
pub(super) fn restrict(plan: &mut ObjectPlan, request: &Request, is_new: bool) {
    let ObjectPlan { items, notes, .. } = plan;

    items.retain_mut(|item| {
        let is_written = !item.exists || item.is_overwritten(request);
        if !is_written || !matches!(group_kind(&item.saved), (RBAC_GROUP, _)) {
            return true;
        }

        if !request.with_access
            && let Some(reason) = withhold(item, request, is_new)
        {
            notes.push(format!("{} is left out, because {reason}; see --with-access", item.name));
            return false;
        }
        notes.extend(describe_rights(item));
        true
    });
}

/// Returns the reason to leave out a Role or RoleBinding, if there is one. For a restore into another
/// namespace, it also removes all subjects of a RoleBinding except that namespace's own ServiceAccounts.
fn withhold(item: &mut Item, request: &Request, is_new: bool) -> Option<&'static str> {
    if !is_new {
        return Some("the namespace keeps the rights that it has now");
    }
    if matches!(meta::name(&item.saved).split_once(':'), Some((GRANTEES_NAMESPACE, _))) {
        return Some("each namespace needs a grant of its own");
    }
    if !request.is_copy() {
        return None;
    }

    let subjects = item.manifest.get_mut("subjects")?.as_array_mut()?;
    let own_group = |namespace: &str| format!("system:serviceaccounts:{namespace}");
    subjects.retain_mut(|subject| {
        if subject["kind"] == "Group" && subject["name"] == own_group(&request.name) {
            subject["name"] = own_group(request.target()).into();
            return true;
        }

        let namespace = meta::text(subject, &["namespace"]);
        subject["kind"] == "ServiceAccount" && ["", request.target()].contains(&namespace)
    });
    subjects.is_empty().then_some("a copy gives access only to its own ServiceAccounts")
}

fn describe_rights(item: &Item) -> Option<String> {
    let label = |reference: &Value| {
        let [kind, namespace, name] =
            ["kind", "namespace", "name"].map(|field| meta::text(reference, &[field]));
        let separator = if namespace.is_empty() { "" } else { "/" };
        format!("{kind} {:?}", [namespace, name].join(separator))
    };

    let subjects: Vec<String> = item.manifest["subjects"].as_array()?.iter().map(label).collect();
    let role = label(&item.manifest["roleRef"]);
    Some(format!("{} gives the {role} to {}", item.name, subjects.join(", ")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::ctl::restore::objects::Stage;
    use crate::object::Gvr;

    /// Returns the subjects of the RoleBindings that are written.
    fn restored(request: &Request, is_new: bool) -> Vec<String> {
        let binding = |name: &str, subjects: Value| {
            let saved = json!({"apiVersion": format!("{RBAC_GROUP}/v1"), "kind": "RoleBinding",
                "metadata": {"name": name}, "subjects": subjects});
            let gvr = Gvr::new(RBAC_GROUP, "v1", "rolebindings");
            let stage = Stage::Configuration;
            Item { name: name.into(), gvr, stage, manifest: saved.clone(), saved, exists: false }
        };
        let app = json!({"kind": "ServiceAccount", "namespace": "trial", "name": "app"});
        let sam = json!({"kind": "ServiceAccount", "namespace": GRANTEES_NAMESPACE, "name": "sam"});
        let items = vec![
            binding("mixed", json!([app, {"kind": "User", "name": "lee"}])),
            binding("clusterd-access:sam", json!([sam])),
        ];

        let mut plan = ObjectPlan { items, ..ObjectPlan::default() };
        restrict(&mut plan, request, is_new);
        assert_eq!(plan.notes.len(), 2);

        let lists = plan.items.iter().filter_map(|item| item.manifest["subjects"].as_array());
        lists.flatten().map(|subject| meta::text(subject, &["name"]).to_owned()).collect()
    }

    #[test]
    fn rights_come_back_only_with_their_deleted_namespace_or_on_request() {
        let in_place = Request { name: "shop".into(), ..Request::default() };
        let copy = Request { to: Some("trial".into()), ..in_place.clone() };

        assert!(restored(&in_place, false).is_empty());
        assert_eq!(restored(&in_place, true), ["app", "lee"]);
        assert_eq!(restored(&copy, true), ["app"]);
        assert_eq!(restored(&Request { with_access: true, ..copy }, true), ["app", "lee", "sam"]);
    }
}
