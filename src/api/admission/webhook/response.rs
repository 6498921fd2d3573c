//! Checks and decodes the AdmissionReview that a webhook returns.

use std::collections::BTreeMap;

use base64::Engine;
use serde::Deserialize;

use super::Webhook;
use crate::object::{Status, Value, meta};

pub(super) const V1: &str = "admission.k8s.io/v1";
pub(super) const V1BETA1: &str = "admission.k8s.io/v1beta1";
/// The maximum total length of a webhook's warnings. Above it, each warning is truncated and those that
/// still do not fit are dropped.
const WARNINGS_CHARS_MAX: usize = 4096;
const TRUNCATED_WARNING_CHARS: usize = 256;

/// A webhook's decision. The default allows the request unchanged.
#[derive(Debug, Default)]
pub(super) struct Response {
    pub(super) denial: Option<Status>,
    /// The JSON patch of a mutating webhook, if it has at least one operation.
    pub(super) patch: Option<Value>,
    pub(super) warnings: Vec<String>,
    pub(super) audit_annotations: BTreeMap<String, String>,
    /// Whether the call failed and `failurePolicy: Ignore` allowed the request.
    pub(super) failed_open: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionResponse {
    uid: Option<String>,
    allowed: Option<bool>,
    #[serde(default)]
    status: Value,
    #[serde(default)]
    patch: Value,
    patch_type: Option<String>,
    warnings: Option<Vec<String>>,
    audit_annotations: Option<BTreeMap<String, String>>,
}

/// Why a webhook's response cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidResponse {
    #[error("webhook response was absent")]
    Absent,
    #[error(transparent)]
    Fields(serde_json::Error),
    #[error("expected response.uid={expected:?}, got {found:?}")]
    WrongUid { expected: String, found: String },
    #[error("expected webhook response of {V1}, Kind=AdmissionReview, got {version}, Kind={kind}")]
    WrongKind { version: String, kind: String },
    #[error("response.patch is not base64: {0}")]
    PatchEncoding(#[from] base64::DecodeError),
    #[error("response.patch is not base64")]
    PatchNotBytes,
    #[error("undecodable patch: {0}")]
    PatchOperations(#[source] serde_json::Error),
    #[error("validating webhook may not return response.patch")]
    UnexpectedPatch,
    #[error("validating webhook may not return response.patchType")]
    UnexpectedPatchType,
    #[error("webhook returned response.patch but not response.patchType")]
    MissingPatchType,
    #[error("webhook returned response.patchType but not response.patch")]
    MissingPatch,
    #[error("unsupported patch type {0:?}")]
    UnsupportedPatchType(String),
}

impl Response {
    /// Parses a webhook response. An error counts as a failed call, to which the failure policy applies.
    pub(super) fn parse(
        webhook: &Webhook,
        uid: &str,
        mut review: Value,
    ) -> Result<Self, InvalidResponse> {
        let response = meta::remove(&mut review, &["response"]).filter(Value::is_object);
        let response = response.ok_or(InvalidResponse::Absent)?;
        let mut response: AdmissionResponse =
            serde_json::from_value(response).map_err(InvalidResponse::Fields)?;

        let patch = patch_bytes(response.patch.take())?;
        if webhook.review_version == V1 {
            validate_v1_response(&review, &response, uid)?;
            check_patch_type(webhook.mutating, !patch.is_empty(), response.patch_type.as_deref())?;
        }

        let warnings = truncate_warnings(response.warnings.unwrap_or_default());
        let audit_annotations = response.audit_annotations.unwrap_or_default();
        let mut decision = Self { warnings, audit_annotations, ..Self::default() };
        if response.allowed != Some(true) {
            decision.denial = Some(denial_status(&webhook.name, &response.status));
        } else if webhook.mutating && !patch.is_empty() {
            let operations: Option<Vec<Value>> =
                serde_json::from_slice(&patch).map_err(InvalidResponse::PatchOperations)?;
            decision.patch = operations.filter(|list| !list.is_empty()).map(Value::Array);
        }

        Ok(decision)
    }
}

/// Decodes `response.patch`. Like Go, accepts base64 or an array of numbers; kube-rs sends the latter.
fn patch_bytes(patch: Value) -> Result<Vec<u8>, InvalidResponse> {
    match patch {
        Value::Null => Ok(Vec::new()),
        Value::String(text) => base64::engine::general_purpose::STANDARD
            .decode(text.replace(['\r', '\n'], ""))
            .map_err(InvalidResponse::PatchEncoding),
        other => serde_json::from_value(other).map_err(|_| InvalidResponse::PatchNotBytes),
    }
}

fn validate_v1_response(
    review: &Value,
    response: &AdmissionResponse,
    uid: &str,
) -> Result<(), InvalidResponse> {
    let returned = response.uid.as_deref().unwrap_or("");
    if returned != uid {
        return Err(InvalidResponse::WrongUid {
            expected: uid.to_owned(),
            found: returned.to_owned(),
        });
    }

    match (meta::text(review, &["apiVersion"]), meta::text(review, &["kind"])) {
        (V1, "AdmissionReview") => Ok(()),
        (version, kind) => {
            Err(InvalidResponse::WrongKind { version: version.to_owned(), kind: kind.to_owned() })
        }
    }
}

fn check_patch_type(
    mutating: bool,
    has_patch: bool,
    kind: Option<&str>,
) -> Result<(), InvalidResponse> {
    Err(match (mutating, has_patch, kind) {
        (_, false, None) | (true, true, Some("JSONPatch")) => return Ok(()),
        (false, true, _) => InvalidResponse::UnexpectedPatch,
        (false, false, _) => InvalidResponse::UnexpectedPatchType,
        (true, true, None) => InvalidResponse::MissingPatchType,
        (true, false, _) => InvalidResponse::MissingPatch,
        (true, true, Some(other)) => InvalidResponse::UnsupportedPatchType(other.to_owned()),
    })
}

fn denial_status(webhook: &str, result: &Value) -> Status {
    let denied = format!("admission webhook {webhook:?} denied the request");
    let reason = meta::text(result, &["reason"]);
    let message = match (meta::text(result, &["message"]), reason) {
        ("", "") => format!("{denied} without explanation"),
        ("", text) | (text, _) => format!("{denied}: {text}"),
    };

    let code = result["code"].as_u64().and_then(|code| u16::try_from(code).ok());
    let code = code.filter(|code| (400..1000).contains(code)).unwrap_or(400);
    let mut status = Status::failure(code, reason, message);
    status.details = serde_json::from_value(result["details"].clone()).unwrap_or_default();
    status
}

fn truncate_warnings(mut warnings: Vec<String>) -> Vec<String> {
    warnings.retain(|text| !text.is_empty());
    if warnings.iter().map(|text| text.chars().count()).sum::<usize>() > WARNINGS_CHARS_MAX {
        let mut total = 0;
        warnings.retain_mut(|text| {
            *text = text.chars().take(TRUNCATED_WARNING_CHARS).collect();
            total += text.chars().count();
            total <= WARNINGS_CHARS_MAX
        });
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(version: &str, mutating: bool, response: Value) -> Result<Response, String> {
        let webhook = json!({"name": "w", "admissionReviewVersions": ["v9", version]});
        let review = json!({"apiVersion": V1, "kind": "AdmissionReview", "response": response});
        Response::parse(&Webhook::compile("c", &webhook, mutating), "u", review)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn v1_is_strict_where_v1beta1_is_not() {
        for (mutating, response, error) in [
            (true, json!({"allowed": true}), "expected response.uid"),
            (true, json!({"uid": "u", "patch": "W10="}), "but not response.patchType"),
            (true, json!({"uid": "u", "patchType": "JSONPatch"}), "but not response.patch"),
            (false, json!({"uid": "u", "patch": "W10="}), "may not return response.patch"),
        ] {
            assert!(parse("v1", mutating, response.clone()).unwrap_err().contains(error));
            assert!(parse("v1beta1", mutating, response).is_ok());
        }
        assert_eq!(parse("v1beta1", true, Value::Null).unwrap_err(), "webhook response was absent");
    }

    #[test]
    fn a_denial_never_has_a_success_code() {
        let response =
            json!({"uid": "u", "status": {"code": 200, "reason": "no", "message": null}});
        let denial = parse("v1", false, response).unwrap().denial.unwrap();
        assert_eq!(denial.code, 400);
        assert_eq!(denial.message, "admission webhook \"w\" denied the request: no");
    }

    #[test]
    fn patches_come_as_base64_or_as_numbers() {
        assert_eq!(patch_bytes(json!("W1\n0=")).unwrap(), b"[]");
        assert_eq!(patch_bytes(json!([91, 93])).unwrap(), b"[]");
        assert!(patch_bytes(json!([{"op": "add"}])).is_err());
    }

    #[test]
    fn warnings_are_bounded() {
        assert_eq!(truncate_warnings(vec!["é".repeat(4000)]), ["é".repeat(4000)]);
        assert_eq!(truncate_warnings(vec!["é".repeat(300); 100]), vec!["é".repeat(256); 16]);
    }
}
