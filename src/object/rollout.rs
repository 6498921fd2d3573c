//! The annotations of rollbacks and rebalancing (docs/reference/rollouts.md).

use super::{Value, meta};

/// "true" on a Deployment whose failed rollouts are rolled back.
pub(crate) const AUTO_ROLLBACK: &str = "clusterd.io/auto-rollback";
/// On a Deployment whose template was set by a rollback: a sentence that says why.
pub(crate) const ROLLED_BACK: &str = "clusterd.io/rolled-back";
/// On a ReplicaSet: the latest of its revisions that was rolled out completely.
pub(crate) const COMPLETED_REVISION: &str = "clusterd.io/completed-revision";
/// On a ReplicaSet or a ControllerRevision: the revision that had no ready pod when it was replaced.
pub(crate) const FAILED_REVISION: &str = "clusterd.io/failed-revision";
/// On a StatefulSet: the ControllerRevision that a rollback has restored. While that is the update revision,
/// the controller does not wait for the unready pods of other revisions, and replaces them.
pub(crate) const RESTORED_REVISION: &str = "clusterd.io/restored-revision";
/// "true" on a Deployment whose pods are moved to nodes that have fewer of them.
pub(crate) const REBALANCE: &str = "clusterd.io/rebalance";

/// Warns about opt-in annotations of a Deployment that have no effect.
pub(crate) fn warnings(deployment: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for key in [AUTO_ROLLBACK, REBALANCE] {
        let value = meta::at(deployment, &["metadata", "annotations", key]);
        if value.is_some_and(|value| value != "true" && value != "false") {
            warnings.push(format!(
                "metadata.annotations[{key}]: ignored, because it is neither \"true\" nor \"false\""
            ));
        }
        if meta::at(deployment, &["spec", "template", "metadata", "annotations", key]).is_some() {
            warnings.push(format!(
                "spec.template.metadata.annotations[{key}]: ignored; move it to metadata.annotations"
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn misspelled_and_misplaced_annotations_get_warnings() {
        let valid = json!({"annotations": {AUTO_ROLLBACK: "true", REBALANCE: "false"}});
        assert!(warnings(&json!({"metadata": valid})).is_empty());
        assert_eq!(warnings(&json!({"metadata": {"annotations": {REBALANCE: "yes"}}})).len(), 1);
        assert_eq!(warnings(&json!({"spec": {"template": {"metadata": valid}}})).len(), 2);
    }
}
