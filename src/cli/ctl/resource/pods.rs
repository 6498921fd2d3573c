//! Resolves the pod and container arguments of commands such as `exec` and `logs`.
//!
//! A workload reference such as `deploy/web` is resolved through its label selector.

use crate::cli::ctl::output::notice;
use crate::cli::ctl::session::Session;
use crate::client::ListOptions;
use crate::model::view::network::Service;
use crate::model::view::pods::{ContainerSpec, Pod};
use crate::model::view::workloads::Workload;
use crate::model::view::{self, LabelSelector};
use crate::stdx::sort::StableSort;

const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// Converts a `LabelSelector` (`matchLabels`, `matchExpressions`) to its query string form.
pub fn selector(selector: &LabelSelector) -> String {
    let labels = selector.match_labels.iter();
    let mut parts: Vec<String> = labels.map(|(name, value)| format!("{name}={value}")).collect();

    for expression in &selector.match_expressions {
        let key = &expression.key;
        let values = expression.values.join(",");
        parts.push(match expression.operator.as_str() {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "Exists" => key.to_owned(),
            _ => format!("!{key}"),
        });
    }
    parts.join(",")
}

/// Resolves "web-1" or "pod/web-1" to that pod, and "deploy/web" to all of its pods, running ones first.
/// The result is never empty.
pub async fn resolve_pod_reference(session: &Session, reference: &str) -> anyhow::Result<Vec<Pod>> {
    let (kind, name) = reference.split_once('/').unwrap_or(("pods", reference));
    let kind = session.kind(kind).await?;
    let object = session.get(&session.target(kind, &session.namespace, name)).await?;
    if kind.qualified_name() == "pod" {
        return Ok(vec![view::read(&object)]);
    }

    let labels = selector(&match kind.kind.as_str() {
        // The selector of these two kinds is a plain map.
        "Service" | "ReplicationController" => {
            let service: Service = view::read(&object);
            LabelSelector { match_labels: service.spec.selector, ..LabelSelector::default() }
        }
        _ => view::read::<Workload>(&object).spec.selector,
    });
    anyhow::ensure!(!labels.is_empty(), "{} selects no pods", kind.display_name(name));

    let pods = list_by_selector(session, &labels).await?;
    anyhow::ensure!(!pods.is_empty(), "{} has no pods", kind.display_name(name));
    Ok(pods)
}

/// Lists the pods that match a label selector, running ones first.
pub async fn list_by_selector(session: &Session, labels: &str) -> anyhow::Result<Vec<Pod>> {
    let pods = session.kind("pods").await?;
    let options = ListOptions { label_selector: labels.to_owned(), ..ListOptions::default() };
    let target = session.target(pods, &session.namespace, "");
    let (pods, _) = session.list(pods, &target, &options).await?;

    let mut pods: Vec<Pod> = view::read_all(&pods);
    pods.sort_stable_by_key(|pod| pod.metadata.is_deleting() || pod.status.phase != "Running");
    Ok(pods)
}

fn names(containers: &[ContainerSpec]) -> Vec<&str> {
    containers.iter().map(|container| container.name.as_str()).collect()
}

/// Validates the `requested` container name, or picks the default container if it is empty. Prints a
/// notice if it defaults to the first of several containers.
pub fn container(pod: &Pod, requested: &str) -> anyhow::Result<String> {
    let init = names(&pod.spec.init_containers);
    let all = names(&pod.spec.containers);

    if !requested.is_empty() {
        let known = [all, init, names(&pod.spec.ephemeral_containers)].concat();
        anyhow::ensure!(
            known.contains(&requested),
            "container {requested} is not valid for pod {} out of: {}",
            pod.metadata.name,
            known.join(", ")
        );
        return Ok(requested.to_owned());
    }

    let annotated = pod.metadata.annotation(DEFAULT_CONTAINER);
    if all.contains(&annotated) {
        return Ok(annotated.to_owned());
    }

    let first = all.first().copied().unwrap_or("");
    if all.len() + init.len() > 1 {
        let init = init.iter().map(|name| format!("{name} (init)"));
        let names: Vec<String> = all.iter().map(|&name| name.to_owned()).chain(init).collect();
        notice!("Defaulted container {first:?} out of: {}", names.join(", "));
    }
    Ok(first.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn selectors_become_their_url_form() {
        let both = json!({"matchLabels": {"app": "web"}, "matchExpressions": [
            {"key": "tier", "operator": "NotIn", "values": ["a", "b"]},
            {"key": "old", "operator": "DoesNotExist"}]});
        assert_eq!(selector(&view::read(&both)), "app=web,tier notin (a,b),!old");
        assert_eq!(selector(&view::read(&json!(null))), "");
    }
}
