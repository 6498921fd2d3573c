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

impl Response {
    /// Parses a webhook response. An error counts as a failed call, to which the failure policy applies.
    pub(super) fn parse(webhook: &Webhook, uid: &str, mut review: Value) -> Result<Self, String> {
        let response = meta::remove(&mut review, &["response"]).filter(Value::is_object);
        let response = response.ok_or("webhook response was absent")?;
        let mut response: AdmissionResponse =
            serde_json::from_value(response).map_err(|error| error.to_string())?;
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
            let operations: Option<Vec<Value>> = serde_json::from_slice(&patch)
                .map_err(|error| format!("undecodable patch: {error}"))?;
            decision.patch = operations.filter(|list| !list.is_empty()).map(Value::Array);
        }
        Ok(decision)
    }
}

/// Decodes `response.patch`. Like Go, accepts base64 or an array of numbers; kube-rs sends the latter.
fn patch_bytes(patch: Value) -> Result<Vec<u8>, String> {
    match patch {
        Value::Null => Ok(Vec::new()),
        Value::String(text) => base64::engine::general_purpose::STANDARD
            .decode(text.replace(['\r', '\n'], ""))
            .map_err(|error| format!("response.patch is not base64: {error}")),
        other => serde_json::from_value(other).map_err(|_| "response.patch is not base64".into()),
    }
}

fn validate_v1_response(
    review: &Value,
    response: &AdmissionResponse,
    uid: &str,
) -> Result<(), String> {
    let returned = response.uid.as_deref().unwrap_or("");
    if returned != uid {
        return Err(format!("expected response.uid={uid:?}, got {returned:?}"));
    }
    match (meta::text(review, &["apiVersion"]), meta::text(review, &["kind"])) {
        (V1, "AdmissionReview") => Ok(()),
        (version, kind) => Err(format!(
            "expected webhook response of {V1}, Kind=AdmissionReview, got {version}, Kind={kind}"
        )),
    }
}

fn check_patch_type(mutating: bool, has_patch: bool, kind: Option<&str>) -> Result<(), String> {
    Err(match (mutating, has_patch, kind) {
        (_, false, None) | (true, true, Some("JSONPatch")) => return Ok(()),
        (false, true, _) => "validating webhook may not return response.patch".into(),
        (false, false, _) => "validating webhook may not return response.patchType".into(),
        (true, true, None) => "webhook returned response.patch but not response.patchType".into(),
        (true, false, _) => "webhook returned response.patchType but not response.patch".into(),
        (true, true, Some(other)) => format!("unsupported patch type {other:?}"),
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
