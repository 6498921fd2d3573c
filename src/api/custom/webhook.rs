//! The ConversionReview protocol, and what a conversion webhook may change.

use std::time::Duration;

use serde_json::json;

use crate::api::backend::{Backends, ClientConfig};
use crate::api::body::to_bytes;
use crate::api::{metadata, object_store};
use crate::object::{Status, Value, meta};
use crate::stdx::ids;

/// The timeout of one conversion webhook call, as upstream.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A CRD's conversion webhook (`spec.conversion.webhook`).
pub(super) struct Webhook {
    client: ClientConfig,
    /// The first of `conversionReviewVersions` that this server supports.
    review_version: Option<String>,
}

impl Webhook {
    /// Parses a CRD's `spec.conversion`. Returns `None` unless the strategy is `Webhook`.
    pub(super) fn from_conversion_spec(conversion: &Value) -> Option<Self> {
        let webhook = &conversion["webhook"];
        let versions = webhook["conversionReviewVersions"].as_array().into_iter().flatten();
        let version = versions.filter_map(Value::as_str).find(|it| ["v1", "v1beta1"].contains(it));
        (conversion["strategy"] == "Webhook").then(|| Self {
            client: ClientConfig::parse(&webhook["clientConfig"]),
            review_version: version.map(str::to_owned),
        })
    }

    /// Calls the conversion webhook to convert the objects in place to the target version.
    pub(super) async fn convert(
        &self,
        backends: &Backends,
        objects: &mut [&mut Value],
        to: &str,
    ) -> Result<(), Status> {
        let from = objects.first().and_then(|object| meta::gvk(object));
        let from = from.map(|gvk| gvk.to_string()).unwrap_or_default();
        let failure =
            |reason| Status::failure(500, "", format!("conversion webhook for {from} {reason}"));
        let request = json!({"uid": ids::uid(), "desiredAPIVersion": to, "objects": objects});
        let converted = self
            .call(backends, request)
            .await
            .map_err(|reason| failure(format!("failed: {reason}")))?;
        let (got, expected) = (converted.len(), objects.len());
        if got != expected {
            return Err(failure(format!("returned {got} objects, expected {expected}")));
        }
        for (index, (object, converted)) in objects.iter_mut().zip(converted).enumerate() {
            **object = check_converted(object, converted, to).map_err(|reason| {
                failure(format!("returned invalid converted object at index {index}: {reason}"))
            })?;
        }
        Ok(())
    }

    async fn call(&self, backends: &Backends, request: Value) -> Result<Vec<Value>, String> {
        let version = self.review_version.as_deref();
        let version = version.ok_or("no supported conversion review versions")?;
        let api_version = format!("{}/{version}", super::GROUP);
        let uid = request["uid"].clone();
        let mut review = json!({"apiVersion": api_version, "kind": "ConversionReview"});
        review["request"] = request;
        review = backends.post(&self.client, to_bytes(&review), TIMEOUT).await?;
        let got = (meta::text(&review, &["apiVersion"]), meta::text(&review, &["kind"]));
        if version == "v1" && got != (api_version.as_str(), "ConversionReview") {
            return Err(format!(
                "expected webhook response of {api_version}, Kind=ConversionReview, got {}, Kind={}",
                got.0, got.1
            ));
        }
        let response = review.get_mut("response").filter(|response| response.is_object());
        let response = response.ok_or("no response provided")?;
        if version == "v1" && response["uid"] != uid {
            return Err(format!("expected response.uid={uid}, got {}", response["uid"]));
        }
        match ["status", "message"].map(|field| meta::text(response, &["result", field])) {
            ["Success", _] => {}
            [status, ""] => {
                return Err(format!("response.result.status was '{status}', not 'Success'"));
            }
            [_, message] => return Err(message.to_owned()),
        }
        Ok(response["convertedObjects"].as_array_mut().map(std::mem::take).unwrap_or_default())
    }
}

/// Checks an object returned by the webhook and restores its original metadata, except labels and
/// annotations.
fn check_converted(original: &Value, mut converted: Value, to: &str) -> Result<Value, String> {
    let got = meta::text(&converted, &["apiVersion"]);
    if got != to {
        return Err(format!("invalid groupVersion (expected {to}, received {got})"));
    }
    let identity: [(&str, &[&str]); 4] = [
        ("kind", &["kind"]),
        ("name", &["metadata", "name"]),
        ("namespace", &["metadata", "namespace"]),
        ("UID", &["metadata", "uid"]),
    ];
    for (what, path) in identity {
        let (before, after) = (meta::text(original, path), meta::text(&converted, path));
        if before != after {
            return Err(format!("must have the same {what}: {before} != {after}"));
        }
    }
    let mut returned = std::mem::replace(&mut converted["metadata"], original["metadata"].clone());
    for field in ["labels", "annotations"] {
        meta::remove(&mut converted, &["metadata", field]);
        match meta::remove(&mut returned, &[field]) {
            None | Some(Value::Null) => {}
            Some(Value::Object(map)) if map.is_empty() => {}
            Some(Value::Object(map)) if map.values().all(Value::is_string) => {
                meta::set(&mut converted, &["metadata", field], map);
            }
            Some(_) => return Err(format!("metadata.{field} must be a map of strings")),
        }
    }
    if converted["metadata"] != original["metadata"] {
        let errors = metadata::validate_update(&converted, original);
        let changeable = ["metadata.labels", "metadata.annotations"];
        let mut errors = errors.iter();
        if let Some(error) = errors.find(|it| changeable.iter().any(|at| it.field.starts_with(at)))
        {
            return Err(error.to_string());
        }
    }
    if object_store::is_unreadable(&converted) {
        return Err("exceeded max depth".to_owned());
    }
    Ok(converted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_webhook_changes_no_metadata_but_valid_labels_and_annotations() {
        let object = |version: &str, metadata: Value| json!({"apiVersion": version, "kind": "K", "metadata": metadata});
        let original = object("a.b/v1", json!({"name": "n", "finalizers": ["a/b"]}));
        let check_converted =
            |metadata| check_converted(&original, object("a.b/v2", metadata), "a.b/v2");
        let accepted =
            check_converted(json!({"name": "n", "generation": 9, "labels": {"a": "b"}})).unwrap();
        let expected = json!({"name": "n", "finalizers": ["a/b"], "labels": {"a": "b"}});
        assert_eq!(accepted["metadata"], expected);
        assert_eq!(
            check_converted(json!({"name": "m"})).unwrap_err(),
            "must have the same name: n != m"
        );
        for labels in [json!({"a": 1}), json!({"a": "no spaces"}), json!([])] {
            let error = check_converted(json!({"name": "n", "labels": labels})).unwrap_err();
            assert!(error.starts_with("metadata.labels"), "{error}");
        }
    }
}
