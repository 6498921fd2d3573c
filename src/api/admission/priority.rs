//! Priority: resolves a pod's priority from its PriorityClass, and allows only one global default class.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Operation, Plugin, Request};
use crate::api::objects::SharedObjects;
use crate::object::status::Result;
use crate::object::{Value, meta};

const GROUP: &str = "scheduling.k8s.io";

pub(super) struct Priority {
    objects: SharedObjects,
}

/// Why a new pod is refused.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("no PriorityClass with name {0} was found")]
    UnknownClass(String),
    #[error(
        "the integer value of priority ({given}) must not be provided in pod spec; \
         priority admission controller computed {computed} from the given PriorityClass name"
    )]
    OtherPriority { given: i64, computed: i64 },
    #[error(
        "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; \
         priority admission controller computed {computed} from the given PriorityClass name"
    )]
    OtherPolicy { given: String, computed: String },
}

impl Priority {
    pub(super) fn new(objects: SharedObjects) -> Self {
        Self { objects }
    }

    /// Returns the PriorityClass with `globalDefault`. If there are several, the lowest value wins.
    fn default_class(&self) -> Option<Arc<Value>> {
        let classes = self.objects.list("priorityclasses", GROUP, "").into_iter();
        classes
            .filter(|class| class.get("globalDefault") == Some(&Value::Bool(true)))
            .min_by_key(|class| class.get("value").and_then(Value::as_i64))
    }

    fn admit_new_pod(&self, pod: &mut Value) -> std::result::Result<(), Refusal> {
        let name = meta::text(pod, &["spec", "priorityClassName"]).to_owned();
        let class = if name.is_empty() {
            self.default_class()
        } else {
            let class = self.objects.get("priorityclasses", GROUP, "", &name);
            Some(class.ok_or(Refusal::UnknownClass(name))?)
        };

        let value = class.as_ref().and_then(|class| class.get("value")).and_then(Value::as_i64);
        let value = value.unwrap_or(0);
        // Upstream defaults a PriorityClass's `preemptionPolicy` when it reads the object, so default it
        // here too.
        let policy = class.as_ref().map(|class| meta::text(class, &["preemptionPolicy"]));
        let policy = policy.filter(|policy| !policy.is_empty()).unwrap_or("PreemptLowerPriority");

        if let Some(given) = meta::at(pod, &["spec", "priority"]).and_then(Value::as_i64)
            && given != value
        {
            return Err(Refusal::OtherPriority { given, computed: value });
        }
        if let Some(given) = pod["spec"]["preemptionPolicy"].as_str()
            && given != policy
        {
            return Err(Refusal::OtherPolicy {
                given: given.to_owned(),
                computed: policy.to_owned(),
            });
        }

        if let Some(class) = &class {
            meta::set(pod, &["spec", "priorityClassName"], meta::name(class));
        }
        meta::set(pod, &["spec", "priority"], value);
        meta::set(pod, &["spec", "preemptionPolicy"], policy);
        Ok(())
    }
}

#[async_trait]
impl Plugin for Priority {
    fn name(&self) -> &'static str {
        "Priority"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        if !request.is("", "pods") {
            return Ok(());
        }

        let Some(pod) = &mut request.object else { return Ok(()) };
        let result = match request.operation {
            Operation::Create => self.admit_new_pod(pod),
            Operation::Update => {
                for field in ["priority", "preemptionPolicy"] {
                    let path = ["spec", field];
                    let old = request.old.as_deref().and_then(|old| meta::at(old, &path));
                    if let Some(old) = old
                        && meta::at(pod, &path).is_none()
                    {
                        meta::set(pod, &path, old.clone());
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        };
        result.map_err(|refusal| request.forbidden(refusal.to_string()))
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        // Validation reserves this prefix for the built-in classes.
        if request.operation == Operation::Delete
            && request.is(GROUP, "priorityclasses")
            && request.name.starts_with("system-")
        {
            return Err(request.forbidden("this is a system priority class and cannot be deleted"));
        }

        let Some(class) = &request.object else { return Ok(()) };
        let is_default = class.get("globalDefault") == Some(&Value::Bool(true));
        if !request.is(GROUP, "priorityclasses") || !is_default {
            return Ok(());
        }

        match self.default_class() {
            Some(other)
                if request.operation == Operation::Create
                    || meta::name(&other) != meta::name(class) =>
            {
                Err(request.forbidden(format!(
                    "PriorityClass {} is already marked as default. Only one default can exist",
                    meta::name(&other)
                )))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::tests::{request, update};
    use crate::api::objects::MemoryObjects;
    use serde_json::json;

    fn priority_class(name: &str, value: i64, default: bool, policy: &str) -> Value {
        let mut class =
            json!({"metadata": {"name": name}, "value": value, "globalDefault": default});
        if !policy.is_empty() {
            class["preemptionPolicy"] = json!(policy);
        }
        class
    }

    fn plugin_with_classes(classes: Vec<Value>) -> Priority {
        let all = classes.into_iter().map(|class| ("priorityclasses", GROUP, class));
        Priority::new(Arc::new(MemoryObjects::with(all)))
    }

    #[tokio::test]
    async fn pod_priority_is_resolved_from_its_class() {
        let none = plugin_with_classes(Vec::new());
        let some = plugin_with_classes(vec![
            priority_class("high", 1000, false, "Never"),
            priority_class("mid", 10, true, ""),
        ]);
        for (plugin, spec, expected) in [
            (&none, json!({}), Ok((0, "", "PreemptLowerPriority"))),
            (&some, json!({}), Ok((10, "mid", "PreemptLowerPriority"))),
            (&some, json!({"priorityClassName": "high"}), Ok((1000, "high", "Never"))),
            (
                &some,
                json!({"priorityClassName": "low"}),
                Err("no PriorityClass with name low was found"),
            ),
            (
                &some,
                json!({"priorityClassName": "high", "priority": 1}),
                Err(
                    "the integer value of priority (1) must not be provided in pod spec; priority \
                     admission controller computed 1000 from the given PriorityClass name",
                ),
            ),
        ] {
            let pod = json!({"metadata": {"name": "p"}, "spec": spec});
            let mut request = request("pods", "", "ns", pod);
            let result = plugin.admit(&mut request).await;
            match expected {
                Ok((value, name, policy)) => {
                    result.unwrap();
                    let spec = &request.object.unwrap()["spec"];
                    assert_eq!(spec["priority"], value);
                    assert_eq!(spec["preemptionPolicy"], policy);
                    assert_eq!(meta::text(spec, &["priorityClassName"]), name);
                }
                Err(text) => assert!(result.unwrap_err().message.ends_with(text)),
            }
        }
    }

    #[tokio::test]
    async fn only_system_classes_cannot_be_deleted() {
        let plugin = plugin_with_classes(Vec::new());
        for (name, expected) in [("system-node-critical", Err(403)), ("mid", Ok(()))] {
            let create = request("priorityclasses", GROUP, "", priority_class(name, 1, false, ""));
            let delete = Request { operation: Operation::Delete, object: None, ..create };
            assert_eq!(plugin.validate(&delete).await.map_err(|status| status.code), expected);
        }
    }

    #[tokio::test]
    async fn update_keeps_priority_and_a_second_default_is_rejected() {
        let plugin = plugin_with_classes(vec![priority_class("mid", 10, true, "")]);
        let old = json!({"metadata": {"name": "p"}, "spec": {"priority": 7}});
        let new = json!({"metadata": {"name": "p"}, "spec": {}});
        let mut request = update("pods", "", "ns", new, old);
        plugin.admit(&mut request).await.unwrap();
        assert_eq!(request.object.unwrap()["spec"]["priority"], 7);
        let second =
            self::request("priorityclasses", GROUP, "", priority_class("second", 1, true, ""));
        let status = plugin.validate(&second).await.unwrap_err();
        assert!(status.message.ends_with(
            "PriorityClass mid is already marked as default. Only one default can exist"
        ));
        let same = priority_class("mid", 10, true, "");
        let same = update("priorityclasses", GROUP, "", same.clone(), same);
        assert_eq!(plugin.validate(&same).await, Ok(()));
    }
}
