//! DefaultTolerationSeconds: makes pods tolerate the not-ready and unreachable taints for five minutes by
//! default.

use async_trait::async_trait;
use serde_json::json;

use super::{Operation, Plugin, Request, append_at_path, list_at_path};
use crate::object::meta;
use crate::object::status::Result;
use crate::object::well_known;

const TOLERATION_SECONDS: i64 = 300;
const TAINTS: [&str; 2] = [well_known::taint::NOT_READY, well_known::taint::UNREACHABLE];

pub(super) struct DefaultTolerationSeconds;

#[async_trait]
impl Plugin for DefaultTolerationSeconds {
    fn name(&self) -> &'static str {
        "DefaultTolerationSeconds"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        let is_write = matches!(request.operation, Operation::Create | Operation::Update);
        if !request.is("", "pods") || !is_write {
            return Ok(());
        }
        let Some(pod) = &mut request.object else { return Ok(()) };

        for taint in TAINTS {
            let tolerated = list_at_path(pod, &["spec", "tolerations"]).iter().any(|toleration| {
                let text = |field: &str| meta::text(toleration, &[field]);
                ["", taint].contains(&text("key")) && ["", "NoExecute"].contains(&text("effect"))
            });
            if !tolerated {
                let toleration = json!({"key": taint, "operator": "Exists", "effect": "NoExecute",
                    "tolerationSeconds": TOLERATION_SECONDS});
                append_at_path(pod, &["spec", "tolerations"], toleration);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::tests::request;

    #[tokio::test]
    async fn default_tolerations_are_added_only_when_missing() {
        for (given, count) in [
            (json!([]), 2),
            (json!([{"operator": "Exists"}]), 1),
            (json!([{"key": TAINTS[0], "operator": "Exists", "effect": "NoExecute"}]), 2),
            (json!([{"key": TAINTS[0], "operator": "Exists", "effect": "NoSchedule"}]), 3),
        ] {
            let pod = json!({"spec": {"tolerations": given}});
            let mut request = request("pods", "", "ns", pod);
            DefaultTolerationSeconds.admit(&mut request).await.unwrap();
            let object = request.object.unwrap();
            assert_eq!(list_at_path(&object, &["spec", "tolerations"]).len(), count, "{object}");

            let added = list_at_path(&object, &["spec", "tolerations"]).iter();
            let mut added = added.skip(given.as_array().unwrap().len());
            assert!(added.all(|toleration| toleration["tolerationSeconds"] == 300), "{object}");
        }
    }
}
