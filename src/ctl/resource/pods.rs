//! Resolves the pod and container arguments of commands such as `exec` and `logs`.
//!
//! A workload reference such as `deploy/web` is resolved through its label selector.

use crate::client::ListOptions;
use crate::ctl::output::notice;
use crate::ctl::session::Session;
use crate::object::{Value, meta};
use crate::stdx::sort::StableSort;

const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// Converts a `LabelSelector` (`matchLabels`, `matchExpressions`) to its query string form.
pub fn selector(selector: &Value) -> String {
    let labels = selector.get("matchLabels").and_then(Value::as_object).into_iter().flatten();
    let mut parts: Vec<String> =
        labels.map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or(""))).collect();
    let expressions = selector.get("matchExpressions").and_then(Value::as_array);
    for expression in expressions.into_iter().flatten() {
        let key = meta::text(expression, &["key"]);
        let values = expression.get("values").and_then(Value::as_array).into_iter().flatten();
        let values: Vec<&str> = values.filter_map(Value::as_str).collect();
        let values = values.join(",");
        parts.push(match meta::text(expression, &["operator"]) {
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
pub async fn resolve_pod_reference(
    session: &Session,
    reference: &str,
) -> anyhow::Result<Vec<Value>> {
    let (kind, name) = reference.split_once('/').unwrap_or(("pods", reference));
    let kind = session.kind(kind).await?;
    let object = session.get(&session.target(kind, &session.namespace, name)).await?;
    if kind.qualified_name() == "pod" {
        return Ok(vec![object]);
    }
    let spec = &object["spec"]["selector"];
    let labels = match kind.kind.as_str() {
        "Service" | "ReplicationController" => {
            selector(&serde_json::json!({ "matchLabels": spec }))
        }
        _ => selector(spec),
    };
    anyhow::ensure!(!labels.is_empty(), "{} selects no pods", kind.display_name(name));
    let pods = list_by_selector(session, &labels).await?;
    anyhow::ensure!(!pods.is_empty(), "{} has no pods", kind.display_name(name));
    Ok(pods)
}

/// Lists the pods that match a label selector, running ones first.
pub async fn list_by_selector(session: &Session, labels: &str) -> anyhow::Result<Vec<Value>> {
    let pods = session.kind("pods").await?;
    let options = ListOptions { label_selector: labels.to_owned(), ..ListOptions::default() };
    let target = session.target(pods, &session.namespace, "");
    let (mut pods, _) = session.list(pods, &target, &options).await?;
    pods.sort_stable_by_key(|pod| {
        meta::is_deleting(pod) || meta::text(pod, &["status", "phase"]) != "Running"
    });
    Ok(pods)
}

/// Returns the names of a pod's init containers and of its regular containers.
pub fn containers(pod: &Value) -> (Vec<&str>, Vec<&str>) {
    let names = |list: &str| {
        let list = meta::at(pod, &["spec", list]).and_then(Value::as_array);
        list.into_iter().flatten().map(|item| meta::text(item, &["name"])).collect()
    };
    (names("initContainers"), names("containers"))
}

/// Validates the `requested` container name, or picks the default container if it is empty. Prints a
/// notice if it defaults to the first of several containers.
pub fn container(pod: &Value, requested: &str) -> anyhow::Result<String> {
    let (init, all) = containers(pod);
    if !requested.is_empty() {
        let known: Vec<&str> =
            all.iter().chain(&init).copied().chain(ephemeral_container_names(pod)).collect();
        anyhow::ensure!(
            known.contains(&requested),
            "container {requested} is not valid for pod {} out of: {}",
            meta::name(pod),
            known.join(", ")
        );
        return Ok(requested.to_owned());
    }
    let annotated = meta::text(pod, &["metadata", "annotations", DEFAULT_CONTAINER]);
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

fn ephemeral_container_names(pod: &Value) -> impl Iterator<Item = &str> {
    let list = meta::at(pod, &["spec", "ephemeralContainers"]).and_then(Value::as_array);
    list.into_iter().flatten().map(|item| meta::text(item, &["name"]))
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
        assert_eq!(selector(&both), "app=web,tier notin (a,b),!old");
        assert_eq!(selector(&Value::Null), "");
    }
}
