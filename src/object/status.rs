//! `metav1.Status` errors and field validation errors.
//!
//! Clients match on reason, code and message, so all constructors are in this file and use upstream's
//! wording (apimachinery `api/errors/errors.go`).

use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Gvr, Value};

/// A `metav1.Status` response: an API error, or the result of a delete.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// The outcome of the request: "Failure" or "Success".
    #[serde(default)]
    pub status: String,
    /// A human-readable description.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// A machine-readable reason, such as "NotFound".
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The affected object and the causes of the failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Box<Details>>,
    /// The HTTP status code.
    #[serde(default)]
    pub code: u16,
    /// The `continue` token of an expired list (`metadata.continue`), if any.
    #[serde(skip)]
    pub continue_token: Option<String>,
    /// Where the request has failed.
    #[serde(skip)]
    pub origin: ErrorOrigin,
}

/// Where a request has failed: in a server, or already in this process's client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ErrorOrigin {
    /// A server responded with the error, or it has neither of the origins below.
    #[default]
    Server,
    /// The client rejected the request without sending it.
    Client,
    /// No server could be reached, or reading the response failed.
    Transport,
}

/// `metav1.StatusDetails`: the affected object and the causes of a failure.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Details {
    /// The object's name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The object's API group.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// The object's kind or resource, depending on the reason.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// The object's UID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// The individual causes, such as one per invalid field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Cause>,
    /// How long the client should wait before it retries, in seconds.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub retry_after_seconds: u32,
}

/// `metav1.StatusCause`: one cause of a failure.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Cause {
    /// A machine-readable reason, such as "FieldValueInvalid".
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// A human-readable description.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The path of the field that caused the error.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub field: String,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// Maximum number of validation errors listed in one response. The message gives the number of omitted
/// errors.
const CAUSES_MAX: usize = 100;

/// A result whose error is an API [`Status`].
pub type Result<T> = std::result::Result<T, Status>;

impl Status {
    /// Creates a failure with the given code, reason and message.
    pub fn failure(code: u16, reason: &str, message: impl Into<String>) -> Self {
        Self {
            status: "Failure".to_owned(),
            message: message.into(),
            reason: reason.to_owned(),
            code,
            ..Self::default()
        }
    }

    /// The success response for an object that was deleted immediately.
    pub fn deleted(gvr: &Gvr, name: &str, uid: &str) -> Self {
        let details = Details {
            name: name.to_owned(),
            group: gvr.group.clone(),
            kind: gvr.resource.clone(),
            uid: uid.to_owned(),
            ..Details::default()
        };
        Self {
            status: "Success".to_owned(),
            code: 200,
            details: Some(Box::new(details)),
            ..Self::default()
        }
    }

    fn with_object(mut self, gvr: &Gvr, name: &str) -> Self {
        let details = self.details.get_or_insert_with(Box::default);
        details.name = name.to_owned();
        details.group = gvr.group.clone();
        details.kind = gvr.resource.clone();
        self
    }

    /// 404 NotFound for a missing object.
    pub fn not_found(gvr: &Gvr, name: &str) -> Self {
        let message = format!("{} {name:?} not found", gvr.group_resource());
        Self::failure(404, "NotFound", message).with_object(gvr, name)
    }

    /// 404 NotFound for an unknown URL path.
    pub fn no_such_path() -> Self {
        let message = "the server could not find the requested resource";
        let mut status = Self::failure(404, "NotFound", message);
        status.details = Some(Box::default());
        status
    }

    /// 409 AlreadyExists: an object with this name exists.
    pub fn already_exists(gvr: &Gvr, name: &str) -> Self {
        let message = format!("{} {name:?} already exists", gvr.group_resource());
        Self::failure(409, "AlreadyExists", message).with_object(gvr, name)
    }

    /// 409 Conflict: the object's current state does not allow the operation.
    pub fn conflict(gvr: &Gvr, name: &str, detail: &str) -> Self {
        let message =
            format!("Operation cannot be fulfilled on {} {name:?}: {detail}", gvr.group_resource());
        Self::failure(409, "Conflict", message).with_object(gvr, name)
    }

    /// 409 Conflict for an update with a stale `resourceVersion`.
    pub fn stale(gvr: &Gvr, name: &str) -> Self {
        let detail = "the object has been modified; please apply your changes to the latest version \
                   and try again";
        Self::conflict(gvr, name, detail)
    }

    /// 403 Forbidden. `name` may be empty.
    pub fn forbidden(gvr: &Gvr, name: &str, detail: &str) -> Self {
        let subject = if name.is_empty() {
            format!("{} is forbidden: {detail}", gvr.group_resource())
        } else {
            format!("{} {name:?} is forbidden: {detail}", gvr.group_resource())
        };
        Self::failure(403, "Forbidden", subject).with_object(gvr, name)
    }

    /// 401 Unauthorized: the credentials are missing or invalid.
    pub(crate) fn unauthorized() -> Self {
        Self::failure(401, "Unauthorized", "Unauthorized")
    }

    /// 400 BadRequest: the request is malformed.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::failure(400, "BadRequest", message)
    }

    /// 405 MethodNotAllowed: the resource does not support `verb`.
    pub(crate) fn method_not_supported(gvr: &Gvr, verb: &str) -> Self {
        let message =
            format!("{verb} is not supported on resources of kind {:?}", gvr.group_resource());
        Self::failure(405, "MethodNotAllowed", message).with_object(gvr, "")
    }

    /// 406 NotAcceptable: no media type in the `Accept` header is supported.
    pub(crate) fn not_acceptable(message: impl Into<String>) -> Self {
        Self::failure(406, "NotAcceptable", message)
    }

    /// 410 Expired: the requested resource version has been compacted.
    pub fn expired(message: impl Into<String>) -> Self {
        Self::failure(410, "Expired", message)
    }

    /// 413 RequestEntityTooLarge: the request exceeds a size limit.
    pub fn too_large(message: impl Into<String>) -> Self {
        Self::failure(413, "RequestEntityTooLarge", message)
    }

    /// 415 UnsupportedMediaType: the `Content-Type` is not supported.
    pub(crate) fn unsupported_media_type(message: impl Into<String>) -> Self {
        Self::failure(415, "UnsupportedMediaType", message)
    }

    /// 422 Invalid: the object failed validation. `kind` is a kind name such as "Pod".
    pub fn invalid(group: &str, kind: &str, name: &str, errors: &[FieldError]) -> Self {
        let (errors, omitted) = errors.split_at(errors.len().min(CAUSES_MAX));
        let summary = match errors {
            [one] => one.to_string(),
            many => {
                // Like upstream's aggregate error, join the unique messages in brackets.
                let mut messages: Vec<String> = Vec::new();
                for text in many.iter().map(ToString::to_string) {
                    if !messages.contains(&text) {
                        messages.push(text);
                    }
                }
                if !omitted.is_empty() {
                    messages.push(format!("and {} more errors", omitted.len()));
                }
                match messages.as_slice() {
                    [one] => one.clone(),
                    _ => format!("[{}]", messages.join(", ")),
                }
            }
        };

        let full = if group.is_empty() { kind.to_owned() } else { format!("{kind}.{group}") };
        let message = format!("{full} {name:?} is invalid: {summary}");
        let mut status = Self::failure(422, "Invalid", message);
        status.details = Some(Box::new(Details {
            name: name.to_owned(),
            group: group.to_owned(),
            kind: kind.to_owned(),
            causes: errors.iter().map(FieldError::cause).collect(),
            ..Details::default()
        }));
        status
    }

    /// 429 TooManyRequests, with the delay before a retry.
    pub(crate) fn too_many_requests(message: impl Into<String>, retry_after_seconds: u32) -> Self {
        let mut status = Self::failure(429, "TooManyRequests", message);
        status.details = Some(Box::new(Details { retry_after_seconds, ..Details::default() }));
        status
    }

    /// 500 InternalError, with `error` as its cause.
    pub fn internal(error: impl std::fmt::Display) -> Self {
        let text = error.to_string();
        let message = format!("Internal error occurred: {text}");
        let mut status = Self::failure(500, "InternalError", message);
        let cause = Cause { message: text, ..Cause::default() };
        status.details = Some(Box::new(Details { causes: vec![cause], ..Details::default() }));
        status
    }

    /// 503 ServiceUnavailable: the request may succeed later.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::failure(503, "ServiceUnavailable", message)
    }

    /// 504 Timeout: the request did not complete in time.
    pub fn timeout(message: impl Into<String>) -> Self {
        Self::failure(504, "Timeout", message)
    }

    /// Whether the status is 404 NotFound.
    pub fn is_not_found(&self) -> bool {
        self.code == 404
    }

    /// Returns whether a create failed because the name exists.
    pub fn is_already_exists(&self) -> bool {
        self.reason == "AlreadyExists"
    }

    /// Returns whether a write failed because the object has changed since the caller read it.
    ///
    /// That is a 409 Conflict, such as an update with a stale `resourceVersion`. It is also the 422 for a
    /// patch that names the UID of an object that has been deleted and created again.
    pub fn is_conflict(&self) -> bool {
        let mut causes = self.details.iter().flat_map(|details| &details.causes);
        match self.code {
            409 => self.reason == "Conflict",
            422 => causes.any(|cause| {
                cause.field == "metadata.uid" && cause.message.ends_with("field is immutable")
            }),
            _ => false,
        }
    }

    /// Returns whether the request, or the object that it would store, exceeds a size limit (413).
    pub(crate) fn is_too_large(&self) -> bool {
        self.code == 413
    }

    /// Returns whether a watch or list requested a compacted resource version (410).
    pub fn is_expired(&self) -> bool {
        self.code == 410
    }

    /// Returns the HTTP status code, or 500 if `code` is invalid.
    pub fn http(&self) -> StatusCode {
        StatusCode::from_u16(self.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Serializes the status as a complete `v1` Status object.
    pub fn to_value(&self) -> Value {
        let mut value = serde_json::to_value(self).unwrap_or_default();
        value["apiVersion"] = json!("v1");
        value["kind"] = json!("Status");
        value["metadata"] = match &self.continue_token {
            Some(token) => json!({ "continue": token }),
            None => json!({}),
        };
        value
    }
}

/// A validation error for one field (apimachinery `util/validation/field`).
#[derive(Clone, Debug, PartialEq)]
pub struct FieldError {
    /// The field path, such as `spec.containers[0].name`.
    pub field: String,
    /// The type of the validation error, such as `Required` or `Invalid`.
    pub fault: ErrorType,
    /// The offending value, which most error types include in the message.
    pub value: Value,
    /// An explanation that is appended to the message.
    pub detail: String,
}

/// The type of a [`FieldError`] (upstream's `field.ErrorType`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorType {
    /// A required value is missing.
    Required,
    /// The value is malformed or not allowed.
    Invalid,
    /// Like `Invalid`, but the message omits the value.
    InvalidOmittingValue,
    /// The value must be unique, but is repeated.
    Duplicate,
    /// The value refers to something that does not exist.
    NotFound,
    /// The value is not one of the supported values.
    NotSupported,
    /// The value is not allowed here.
    Forbidden,
    /// The string has too many bytes.
    TooLong,
    /// The list has too many items.
    TooMany,
    /// The value has the wrong type.
    TypeInvalid,
}

impl FieldError {
    fn new(
        fault: ErrorType,
        field: impl Into<String>,
        value: impl Into<Value>,
        detail: impl Into<String>,
    ) -> Self {
        Self { field: field.into(), fault, value: value.into(), detail: detail.into() }
    }

    /// A required value is missing.
    pub(crate) fn required(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(ErrorType::Required, field, Value::Null, detail)
    }

    /// The value is malformed or not allowed.
    pub fn invalid(
        field: impl Into<String>,
        value: impl Into<Value>,
        detail: impl Into<String>,
    ) -> Self {
        Self::new(ErrorType::Invalid, field, value, detail)
    }

    /// The value is invalid and is omitted from the message (upstream's `OmitValueType`).
    pub(crate) fn invalid_omitting_value(
        field: impl Into<String>,
        detail: impl Into<String>,
    ) -> Self {
        Self::new(ErrorType::InvalidOmittingValue, field, Value::Null, detail)
    }

    /// The value must be unique, but is repeated.
    pub fn duplicate(field: impl Into<String>, value: impl Into<Value>) -> Self {
        Self::new(ErrorType::Duplicate, field, value, "")
    }

    /// The value refers to something that does not exist.
    pub fn not_found(field: impl Into<String>, value: impl Into<Value>) -> Self {
        Self::new(ErrorType::NotFound, field, value, "")
    }

    /// The value is not one of `allowed`. The message lists them sorted, as upstream does for most fields of
    /// built-in kinds.
    pub(crate) fn not_supported(
        field: impl Into<String>,
        value: impl Into<Value>,
        allowed: &[&str],
    ) -> Self {
        let mut sorted = allowed.to_vec();
        sorted.sort_unstable();
        Self::not_supported_in_order(field, value, &sorted)
    }

    /// The value is not one of `allowed`. The message lists them in the given order.
    pub(crate) fn not_supported_in_order(
        field: impl Into<String>,
        value: impl Into<Value>,
        allowed: &[&str],
    ) -> Self {
        let names: Vec<String> = allowed.iter().map(|name| format!("{name:?}")).collect();
        let detail = format!("supported values: {}", names.join(", "));
        Self::new(ErrorType::NotSupported, field, value, detail)
    }

    /// The value is not allowed here.
    pub fn forbidden(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(ErrorType::Forbidden, field, Value::Null, detail)
    }

    /// The string has more than `max` bytes.
    pub(crate) fn too_long(field: impl Into<String>, max: usize) -> Self {
        let unit = if max == 1 { "byte" } else { "bytes" };
        let detail = format!("may not be more than {max} {unit}");
        Self::new(ErrorType::TooLong, field, Value::Null, detail)
    }

    /// The list has more than `max` items.
    pub(crate) fn too_many(field: impl Into<String>, actual: usize, max: usize) -> Self {
        let unit = if max == 1 { "item" } else { "items" };
        let detail = format!("must have at most {max} {unit}");
        Self::new(ErrorType::TooMany, field, actual, detail)
    }

    /// The value has the wrong type.
    pub(crate) fn type_invalid(
        field: impl Into<String>,
        value: impl Into<Value>,
        detail: impl Into<String>,
    ) -> Self {
        Self::new(ErrorType::TypeInvalid, field, value, detail)
    }

    fn message_without_field(&self) -> String {
        let name = match self.fault {
            ErrorType::Required => "Required value",
            ErrorType::Invalid | ErrorType::TypeInvalid | ErrorType::InvalidOmittingValue => {
                "Invalid value"
            }
            ErrorType::Duplicate => "Duplicate value",
            ErrorType::NotFound => "Not found",
            ErrorType::NotSupported => "Unsupported value",
            ErrorType::Forbidden => "Forbidden",
            ErrorType::TooLong => "Too long",
            ErrorType::TooMany => "Too many",
        };
        let shows_value = !matches!(
            self.fault,
            ErrorType::Required
                | ErrorType::Forbidden
                | ErrorType::TooLong
                | ErrorType::InvalidOmittingValue
        );

        let mut text = name.to_owned();
        if shows_value {
            let value = match &self.value {
                Value::Null => "null".to_owned(),
                Value::String(text) => format!("{text:?}"),
                other => other.to_string(),
            };
            text.push_str(": ");
            text.push_str(&value);
        }

        if !self.detail.is_empty() {
            text.push_str(": ");
            text.push_str(&self.detail);
        }
        text
    }

    fn cause(&self) -> Cause {
        let reason = match self.fault {
            ErrorType::Required => "FieldValueRequired",
            ErrorType::Invalid | ErrorType::InvalidOmittingValue => "FieldValueInvalid",
            ErrorType::Duplicate => "FieldValueDuplicate",
            ErrorType::NotFound => "FieldValueNotFound",
            ErrorType::NotSupported => "FieldValueNotSupported",
            ErrorType::Forbidden => "FieldValueForbidden",
            ErrorType::TooLong => "FieldValueTooLong",
            ErrorType::TooMany => "FieldValueTooMany",
            ErrorType::TypeInvalid => "FieldValueTypeInvalid",
        };
        Cause {
            reason: reason.to_owned(),
            message: self.message_without_field(),
            field: self.field.clone(),
        }
    }
}

impl std::fmt::Display for FieldError {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}: {}", self.field, self.message_without_field())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_match_upstream() {
        let pods = Gvr::new("", "v1", "pods");
        assert_eq!(Status::not_found(&pods, "x").message, "pods \"x\" not found");
        let errors = [FieldError::required("spec.containers", "")];
        assert_eq!(
            Status::invalid("", "Pod", "x", &errors).message,
            "Pod \"x\" is invalid: spec.containers: Required value"
        );
        let errors = [
            FieldError::not_supported("spec.type", "x", &["B", "A"]),
            FieldError::invalid("spec.n", -1, "must be greater than or equal to 0"),
        ];
        assert_eq!(
            Status::invalid("apps", "Deployment", "d", &errors).message,
            "Deployment.apps \"d\" is invalid: [spec.type: Unsupported value: \"x\": supported \
             values: \"A\", \"B\", spec.n: Invalid value: -1: must be greater than or equal to 0]"
        );
    }

    #[test]
    fn serialized_status_has_kind_and_code() {
        let value = Status::unauthorized().to_value();
        assert_eq!(value["kind"], "Status");
        assert_eq!(value["code"], 401);
        assert_eq!(value["status"], "Failure");
    }
}
