//! Checks the `caBundle` of a CRD's conversion webhook.
//!
//! A new CRD may have a placeholder that a CA injector replaces later, and is established only after that.
//! An established CRD stays established, and an update cannot make its bundle invalid.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use x509_parser::prelude::Pem;

use crate::object::status::FieldError;
use crate::object::{Value, meta};

/// Returns whether a CRD's `spec.conversion` has a `caBundle` without any certificate.
pub(crate) fn is_invalid(conversion: &Value) -> bool {
    let encoded = bundle(conversion).replace(['\r', '\n'], "");
    let pem = STANDARD.decode(&encoded).unwrap_or_default();

    let mut blocks = Pem::iter_from_buffer(&pem).map_while(Result::ok);
    !encoded.is_empty()
        && !blocks.any(|block| block.label == "CERTIFICATE" && block.parse_x509().is_ok())
}

/// Refuses an update that gives an established CRD an invalid bundle, unless it has one already.
pub(crate) fn validate_update(new: &Value, old: &Value) -> Option<FieldError> {
    let mut conditions = old["status"]["conditions"].as_array().into_iter().flatten();
    let is_established =
        conditions.any(|one| one["type"] == "Established" && one["status"] == "True");

    let conversion = &new["spec"]["conversion"];
    (is_established && is_invalid(conversion) && !is_invalid(&old["spec"]["conversion"])).then(
        || {
            FieldError::invalid(
                "spec.conversion.webhookClientConfig.caBundle",
                bundle(conversion),
                "unable to load root certificates: unable to parse bytes as PEM block",
            )
        },
    )
}

fn bundle(conversion: &Value) -> &str {
    meta::text(conversion, &["webhook", "clientConfig", "caBundle"])
}
