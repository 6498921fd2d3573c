//! TaintNodesByCondition: adds the not-ready taint to new nodes, so that no pods are scheduled there
//! before they are ready.

use async_trait::async_trait;
use serde_json::json;

use super::{Operation, Plugin, Request, append_at_path, list_at_path};
use crate::object::meta;
use crate::object::status::Result;
use crate::object::well_known;

pub(super) struct TaintNodesByCondition;

#[async_trait]
impl Plugin for TaintNodesByCondition {
    fn name(&self) -> &'static str {
        "TaintNodesByCondition"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        if !request.is("", "nodes") || request.operation != Operation::Create {
            return Ok(());
        }
        let Some(node) = &mut request.object else { return Ok(()) };

        let is_tainted = list_at_path(node, &["spec", "taints"]).iter().any(|taint| {
            let text = |field: &str| meta::text(taint, &[field]);
            text("key") == well_known::taint::NOT_READY && text("effect") == "NoSchedule"
        });
        if !is_tainted {
            let taint = json!({"key": well_known::taint::NOT_READY, "effect": "NoSchedule"});
            append_at_path(node, &["spec", "taints"], taint);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::tests::request;

    #[tokio::test]
    async fn a_new_node_is_tainted_once() {
        let mut request = request("nodes", "", "", json!({"metadata": {"name": "n"}}));
        for _ in 0..2 {
            TaintNodesByCondition.admit(&mut request).await.unwrap();
        }
        let node = request.object.unwrap();
        assert_eq!(
            node["spec"]["taints"],
            json!([{"key": well_known::taint::NOT_READY, "effect": "NoSchedule"}])
        );
    }
}
