//! Finds the objects because of which `grant` does not confine a namespace by itself.
//!
//! A workload that breaks the rules could not replace its pods. Until then, the grantee could enter those
//! pods. The grantee could also use the tokens of the namespace's ServiceAccounts, and reach the files of a
//! host through a PVC that stands for a bound path.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::cli::ctl::session::Session;
use crate::client::ListOptions;
use crate::model::confinement_rules::{binds_all_accounts, forbidden_in, namespace_of_accounts};
use crate::model::stack::claims::{HOST_PATH, is_host_path};
use crate::object::well_known::label::{NAMESPACE_NAME, POD_SECURITY};
use crate::object::{Map, Value, meta, pod_security};

/// The resources that run pods, each with the path of its pod template.
const WORKLOADS: [(&str, &[&str]); 6] = [
    ("deployments", &["spec", "template"]),
    ("statefulsets", &["spec", "template"]),
    ("daemonsets", &["spec", "template"]),
    ("cronjobs", &["spec", "jobTemplate", "spec", "template"]),
    ("jobs", &["spec", "template"]),
    ("pods", &[]),
];

/// Returns a line for each obstacle.
pub(super) async fn find(
    session: &Session,
    namespace: &str,
    is_confined: bool,
) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for (resource, path) in WORKLOADS {
        // A pod would only repeat what is wrong with its workload.
        if resource == "pods" && !lines.is_empty() {
            break;
        }

        for workload in list(session, resource, namespace).await? {
            let template = meta::at(&workload, path).filter(|_| !is_finished_job(&workload));
            let reason = template.and_then(broken_rule);
            lines.extend(reason.map(|reason| format!("{} {reason}", display_name(&workload))));
        }
    }

    let claims = list(session, "persistentvolumeclaims", namespace).await?;
    lines.extend(claims.iter().filter_map(bound_path));

    if !is_confined {
        let policies = list(session, "networkpolicies", namespace).await?;
        lines.extend(policies.iter().filter_map(shared_network));
    }

    for resource in ["clusterrolebindings", "rolebindings"] {
        let bindings = list(session, resource, "").await?;
        lines.extend(bindings.iter().filter_map(|binding| outside_rights(binding, namespace)));
    }
    Ok(lines)
}

async fn list(session: &Session, resource: &str, namespace: &str) -> Result<Vec<Value>> {
    let kind = session.kind(resource).await?;
    let target = session.target(kind, namespace, "");
    Ok(session.list(kind, &target, &ListOptions::default()).await?.0)
}

fn display_name(object: &Value) -> String {
    format!("{}/{}", meta::text(object, &["kind"]).to_lowercase(), meta::name(object))
}

fn is_finished_job(workload: &Value) -> bool {
    let mut conditions = workload["status"]["conditions"].as_array().into_iter().flatten();
    workload["kind"] == "Job"
        && conditions.any(|condition| {
            matches!(meta::text(condition, &["type"]), "Complete" | "Failed")
                && condition["status"] == "True"
        })
}

/// Says which path of a host a PVC stands for. Such a PVC outlasts the bind mount and its stack.
fn bound_path(claim: &Value) -> Option<String> {
    let path = meta::text(claim, &["metadata", "annotations", HOST_PATH]);
    is_host_path(meta::name(claim)).then(|| {
        let name = display_name(claim);
        format!("{name} stands for the path {path} of a host; deleting the PVC erases no file")
    })
}

/// Says why a confined namespace would refuse a pod or a pod template.
fn broken_rule(pod: &Value) -> Option<String> {
    if matches!(meta::text(pod, &["status", "phase"]), "Succeeded" | "Failed") {
        return None;
    }

    let labels = Map::from_iter([(POD_SECURITY.to_owned(), Value::from("baseline"))]);
    match pod_security::enforce(Some(&labels), pod) {
        Err(refusal) => Some(refusal.to_string()),
        Ok(()) => forbidden_in(pod).map(|forbidden| format!("has {forbidden}")),
    }
}

/// Says which ServiceAccount of the namespace gets rights outside of it from a binding.
fn outside_rights(binding: &Value, namespace: &str) -> Option<String> {
    let place = match meta::namespace(binding) {
        own if own == namespace => return None,
        "" => "the whole cluster".to_owned(),
        other => format!("the namespace {other}"),
    };

    let mut subjects = binding["subjects"].as_array()?.iter();
    let account = subjects.find_map(|subject| {
        let [kind, name, own] =
            ["kind", "name", "namespace"].map(|key| meta::text(subject, &[key]));
        let is_inside = namespace_of_accounts(kind, name, own) == Some(namespace)
            || binds_all_accounts(kind, name, meta::text(binding, &["roleRef", "name"]));
        is_inside.then(|| format!("{}/{name}", kind.to_lowercase()))
    })?;
    Some(format!("{account} has rights in {place}, from {}", display_name(binding)))
}

/// Says which namespaces a service would no longer reach over a network that it shares, given its policy
/// `SERVICE.shared`. That policy lists only allowed namespaces once its own is confined.
fn shared_network(policy: &Value) -> Option<String> {
    let service = meta::name(policy).strip_suffix(".shared")?;
    let namespace = meta::namespace(policy);

    let peers = policy["spec"]["ingress"][0]["from"].as_array()?.iter();
    let names =
        peers.filter_map(|peer| peer["namespaceSelector"]["matchLabels"][NAMESPACE_NAME].as_str());
    let others = BTreeSet::from_iter(names.filter(|name| *name != namespace));
    let flags = Vec::from_iter(others.iter().map(|name| format!("--allow namespace/{name}")));

    (!others.is_empty()).then(|| {
        format!(
            "the service {service} shares a network with another namespace; to keep that, first run \
             `clusterd ctl access confine {namespace} {}`",
            flags.join(" ")
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_with_a_path_of_the_host_is_an_obstacle_until_it_ends() {
        let mut pod = json!({"spec": {"volumes": [{"name": "root", "hostPath": {"path": "/"}}]}});
        assert!(broken_rule(&pod).unwrap().contains("hostPath"));

        pod["status"] = json!({"phase": "Succeeded"});
        assert_eq!(broken_rule(&pod), None);
        assert_eq!(broken_rule(&json!({"spec": {"containers": [{"name": "web"}]}})), None);
    }

    #[test]
    fn a_job_counts_until_it_has_finished() {
        let mut job = json!({"kind": "Job",
            "status": {"conditions": [{"type": "Suspended", "status": "True"}]}});
        assert!(!is_finished_job(&job));

        job["status"]["conditions"][0]["type"] = "Complete".into();
        assert!(is_finished_job(&job));
    }

    #[test]
    fn a_pvc_is_an_obstacle_if_it_stands_for_a_bound_path() {
        let mut claim = json!({"kind": "PersistentVolumeClaim",
            "metadata": {"name": "host-path.site-0a1b2c", "annotations": {HOST_PATH: "/srv/site"}}});
        assert!(bound_path(&claim).unwrap().contains("/srv/site"));

        claim["metadata"]["name"] = "data".into();
        assert_eq!(bound_path(&claim), None);
    }

    #[test]
    fn an_account_is_an_obstacle_only_with_rights_in_other_namespaces() {
        let mut binding = json!({"kind": "ClusterRoleBinding", "metadata": {"name": "all"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "shop", "name": "robot"}]});
        assert_eq!(
            outside_rights(&binding, "shop").unwrap(),
            "serviceaccount/robot has rights in the whole cluster, from clusterrolebinding/all"
        );
        assert_eq!(outside_rights(&binding, "blog"), None);

        binding["metadata"]["namespace"] = "shop".into();
        assert_eq!(outside_rights(&binding, "shop"), None);
    }

    #[test]
    fn accounts_are_also_bound_as_users_and_groups() {
        for (kind, name, is_obstacle) in [
            ("User", "system:serviceaccount:shop:robot", true),
            ("Group", "system:serviceaccounts:shop", true),
            ("Group", "system:serviceaccounts:blog", false),
            ("Group", "system:serviceaccounts", true),
        ] {
            let binding = json!({"subjects": [{"kind": kind, "name": name}]});
            assert_eq!(outside_rights(&binding, "shop").is_some(), is_obstacle, "{name}");
        }

        let built_in = json!({"roleRef": {"name": "system:service-account-issuer-discovery"},
            "subjects": [{"kind": "Group", "name": "system:serviceaccounts"}]});
        assert_eq!(outside_rights(&built_in, "shop"), None);
    }

    #[test]
    fn a_network_is_an_obstacle_if_another_namespace_shares_it() {
        let policy = |other: &str| {
            let peer = json!({"namespaceSelector": {"matchLabels": {NAMESPACE_NAME: other}}});
            json!({"metadata": {"namespace": "blog", "name": "web.shared"},
                "spec": {"ingress": [{"from": [peer]}]}})
        };
        let line = shared_network(&policy("shop")).unwrap();
        assert!(line.contains("confine blog --allow namespace/shop"), "{line}");
        assert_eq!(shared_network(&policy("blog")), None);
    }
}
