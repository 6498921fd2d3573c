//! Reads the credential Secret of a federation member.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::kubeconfig::Access;
use crate::object::federation::{
    SECRET_AUTHORITY, SECRET_OTHER_SERVERS, SECRET_SERVER, SECRET_TLS_SERVER_NAME, SECRET_TOKEN,
    SECRET_TYPE,
};
use crate::object::{Value, meta};

/// Returns the address and the credential in a member's Secret.
pub(crate) fn access(secret: &Value) -> Result<Access, String> {
    let name = format!("{}/{}", meta::namespace(secret), meta::name(secret));
    if secret["type"] != SECRET_TYPE {
        return Err(format!("Secret {name} does not have the type {SECRET_TYPE}"));
    }

    let optional = |key: &str| {
        let bytes = STANDARD.decode(secret["data"][key].as_str()?).ok()?;
        let text = String::from_utf8(bytes).ok()?;
        Some(text.trim().to_owned()).filter(|text| !text.is_empty())
    };
    let required =
        |key: &str| optional(key).ok_or_else(|| format!("Secret {name} has no text in {key:?}"));

    let others = optional(SECRET_OTHER_SERVERS).unwrap_or_default();
    Ok(Access {
        server: required(SECRET_SERVER)?,
        others: others.split_whitespace().map(str::to_owned).collect(),
        authority: required(SECRET_AUTHORITY)?.into_bytes(),
        token: Some(required(SECRET_TOKEN)?),
        tls_server_name: optional(SECRET_TLS_SERVER_NAME),
        ..Access::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_complete_secret_of_the_right_type_is_a_credential() {
        let mut secret = json!({"metadata": {"namespace": "kube-system", "name": "a"},
            "type": SECRET_TYPE, "data": {"server": STANDARD.encode("https://a"),
            "ca.crt": STANDARD.encode("pem"), "token": STANDARD.encode("t\n")}});
        let read = access(&secret).unwrap();
        assert_eq!((read.server.as_str(), read.token.as_deref()), ("https://a", Some("t")));
        assert_eq!(read.tls_server_name, None);
        secret["data"]["token"] = json!("");
        assert_eq!(access(&secret).unwrap_err(), "Secret kube-system/a has no text in \"token\"");
        secret["type"] = json!("Opaque");
        assert!(access(&secret).unwrap_err().contains("does not have the type"));
    }
}
