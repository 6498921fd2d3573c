//! The ConversionReview protocol, and what a conversion webhook may change.

use std::time::Duration;

use serde_json::json;

use crate::api::backend::{Backends, CallError, ClientConfig};
use crate::api::body::to_bytes;
use crate::api::{metadata, object_store};
use crate::object::status::FieldError;
use crate::object::{Status, Value, meta};
use crate::stdx::ids;

/// The timeout of one conversion webhook call, as upstream.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Why a conversion webhook did not return converted objects.
#[derive(Debug, thiserror::Error)]
enum ReviewError {
    #[error("no supported conversion review versions")]
    NoVersion,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(
        "expected webhook response of {expected}, Kind=ConversionReview, got {api_version}, Kind={kind}"
    )]
    WrongType { expected: String, api_version: String, kind: String },
    #[error("no response provided")]
    NoResponse,
    #[error("expected response.uid={expected}, got {got}")]
    WrongUid { expected: String, got: String },
    #[error("response.result.status was '{status}', not 'Success'")]
    NotSuccessful { status: String },
    /// The webhook failed, and gave its own reason.
    #[error("{message}")]
    Refused { message: String },
}

/// Why an object that a conversion webhook returned is not accepted.
#[derive(Debug, thiserror::Error)]
enum InvalidObject {
    #[error("invalid groupVersion (expected {expected}, received {got})")]
    WrongVersion { expected: String, got: String },
    #[error("must have the same {what}: {before} != {after}")]
    IdentityChanged { what: &'static str, before: String, after: String },
    #[error("metadata.{0} must be a map of strings")]
    NotStrings(&'static str),
    #[error("{0}")]
    Metadata(Box<FieldError>),
    #[error("exceeded max depth")]
    TooDeep,
}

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

        let got = converted.len();
        let expected = objects.len();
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

    async fn call(&self, backends: &Backends, request: Value) -> Result<Vec<Value>, ReviewError> {
        let version = self.review_version.as_deref();
        let version = version.ok_or(ReviewError::NoVersion)?;
        let api_version = format!("{}/{version}", super::GROUP);
        let uid = request["uid"].clone();
        let mut review = json!({"apiVersion": api_version, "kind": "ConversionReview"});
        review["request"] = request;
        review = backends.post(&self.client, to_bytes(&review), TIMEOUT).await?;

        let got_version = meta::text(&review, &["apiVersion"]);
        let got_kind = meta::text(&review, &["kind"]);
        if version == "v1" && (got_version != api_version || got_kind != "ConversionReview") {
            return Err(ReviewError::WrongType {
                expected: api_version,
                api_version: got_version.to_owned(),
                kind: got_kind.to_owned(),
            });
        }

        let response = review.get_mut("response").filter(|response| response.is_object());
        let response = response.ok_or(ReviewError::NoResponse)?;
        if version == "v1" && response["uid"] != uid {
            return Err(ReviewError::WrongUid {
                expected: uid.to_string(),
                got: response["uid"].to_string(),
            });
        }

        match ["status", "message"].map(|field| meta::text(response, &["result", field])) {
            ["Success", _] => {}
            [status, ""] => return Err(ReviewError::NotSuccessful { status: status.to_owned() }),
            [_, message] => return Err(ReviewError::Refused { message: message.to_owned() }),
        }
        Ok(response["convertedObjects"].as_array_mut().map(std::mem::take).unwrap_or_default())
    }
}

/// Checks an object returned by the webhook and restores its original metadata, except labels and
/// annotations.
fn check_converted(
    original: &Value,
    mut converted: Value,
    to: &str,
) -> Result<Value, InvalidObject> {
    let got = meta::text(&converted, &["apiVersion"]);
    if got != to {
        return Err(InvalidObject::WrongVersion { expected: to.to_owned(), got: got.to_owned() });
    }

    let identity: [(&str, &[&str]); 4] = [
        ("kind", &["kind"]),
        ("name", &["metadata", "name"]),
        ("namespace", &["metadata", "namespace"]),
        ("UID", &["metadata", "uid"]),
    ];
    for (what, path) in identity {
        let before = meta::text(original, path);
        let after = meta::text(&converted, path);
        if before != after {
            return Err(InvalidObject::IdentityChanged {
                what,
                before: before.to_owned(),
                after: after.to_owned(),
            });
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
            Some(_) => return Err(InvalidObject::NotStrings(field)),
        }
    }

    if converted["metadata"] != original["metadata"] {
        let errors = metadata::validate_update(&converted, original);
        let changeable = ["metadata.labels", "metadata.annotations"];
        let mut errors = errors.into_iter();
        if let Some(error) = errors.find(|it| changeable.iter().any(|at| it.field.starts_with(at)))
        {
            return Err(InvalidObject::Metadata(Box::new(error)));
        }
    }

    if object_store::is_unreadable(&converted) {
        return Err(InvalidObject::TooDeep);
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
            check_converted(json!({"name": "m"})).unwrap_err().to_string(),
            "must have the same name: n != m"
        );
        for labels in [json!({"a": 1}), json!({"a": "no spaces"}), json!([])] {
            let error = check_converted(json!({"name": "n", "labels": labels})).unwrap_err();
            assert!(error.to_string().starts_with("metadata.labels"), "{error}");
        }
    }
}
