//! Join tokens: their text format and their Secrets.
//!
//! A token starts with the hash of the cluster CA, so a joining machine can authenticate the server
//! before it sends the secret. The rest is an upstream bootstrap token, stored as a Secret in
//! `kube-system`, which also works with kubeadm and kubelet TLS bootstrapping.

pub mod cluster;
pub(crate) mod single_use;

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use rand::Rng;
use serde_json::json;

use crate::client::Target;
use crate::object::well_known::{SYSTEM_NAMESPACE, secret_type};
use crate::object::{Gvr, Value, meta, time};

/// Token prefix: "K1" is the format version, and "0" means that a hash follows.
const PREFIX: &str = "K10";
/// Separates the CA hash from the bootstrap token.
const SEPARATOR: &str = "::";
/// Length of the CA hash in hex digits.
const PIN_LENGTH: usize = 64;
/// Lengths of the token ID and secret, as upstream.
const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;
pub const SECRET_TYPE: &str = secret_type::BOOTSTRAP_TOKEN;
/// Name prefix of bootstrap token Secrets.
const SECRET_PREFIX: &str = "bootstrap-token-";
pub const NAMESPACE: &str = SYSTEM_NAMESPACE;

/// A bootstrap token together with the hash of the cluster CA.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The hash of the cluster CA.
    pub pin: String,
    /// The public token ID.
    pub id: String,
    secret: String,
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "JoinToken({})", self.id)
    }
}

fn random_alphanumeric(length: usize) -> String {
    const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let mut random = rand::rng();
    (0..length).map(|_| ALPHABET[random.random_range(0..ALPHABET.len())] as char).collect()
}

impl JoinToken {
    /// Generates a token for the cluster whose CA has the hash `pin`.
    pub fn generate(pin: &str) -> Self {
        Self {
            pin: pin.to_owned(),
            id: random_alphanumeric(ID_LENGTH),
            secret: random_alphanumeric(SECRET_LENGTH),
        }
    }

    /// Parses a join token string. The error never contains the input, which is secret.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const INVALID: &str = "invalid join token: expected K10<hash>::<id>.<secret>, as printed \
                               by `clusterd token create`";
        let rest = text.trim().strip_prefix(PREFIX).ok_or(INVALID)?;
        let (pin, token) = rest.split_once(SEPARATOR).ok_or(INVALID)?;
        let (id, secret) = token.split_once('.').ok_or(INVALID)?;

        let is_alphanumeric = |text: &str, length: usize| {
            let known = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
            text.len() == length && text.bytes().all(known)
        };
        let is_pin = pin.len() == PIN_LENGTH && pin.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_pin || !is_alphanumeric(id, ID_LENGTH) || !is_alphanumeric(secret, SECRET_LENGTH) {
            return Err(INVALID);
        }
        Ok(Self { pin: pin.to_owned(), id: id.to_owned(), secret: secret.to_owned() })
    }

    /// Returns the full token text, including the secret.
    pub fn text_with_secret(&self) -> String {
        format!("{PREFIX}{}{SEPARATOR}{}", self.pin, self.bearer())
    }

    /// Returns the bearer token for the API server, including the secret.
    pub fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }

    /// Returns the bootstrap token Secret, which expires at `end` if that is set.
    pub fn to_secret(&self, description: &str, end: Option<Timestamp>, labels: Value) -> Value {
        let mut data = json!({
            "token-id": self.id,
            "token-secret": self.secret,
            "usage-bootstrap-authentication": "true",
            "usage-bootstrap-signing": "true",
        });

        if !description.is_empty() {
            data["description"] = json!(description);
        }
        if let Some(end) = end {
            data["expiration"] = json!(time::seconds(end));
        }

        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "type": SECRET_TYPE,
            "metadata": {
                "name": format!("{SECRET_PREFIX}{}", self.id),
                "namespace": NAMESPACE,
                "labels": labels,
            },
            "stringData": data,
        })
    }

    /// Reads a token from its Secret.
    fn from_secret(secret: &Value, pin: &str) -> Option<Self> {
        let token = Self {
            pin: pin.to_owned(),
            id: field(secret, "token-id")?,
            secret: field(secret, "token-secret")?,
        };
        Self::parse(&token.text_with_secret()).ok()
    }
}

/// Returns a decoded, non-empty field of a Secret.
pub fn field(secret: &Value, name: &str) -> Option<String> {
    let bytes = STANDARD.decode(meta::text(secret, &["data", name])).ok()?;
    String::from_utf8(bytes).ok().filter(|text| !text.is_empty())
}

pub fn secrets() -> Gvr {
    Gvr::new("", "v1", "secrets")
}

pub fn token_secret_target(id: &str) -> Target {
    Target::object(&secrets(), NAMESPACE, &format!("{SECRET_PREFIX}{id}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_format_round_trips_and_errors_omit_the_secret() {
        let token = JoinToken::generate(&"ab".repeat(32));
        assert_eq!(JoinToken::parse(&format!("{}\n", token.text_with_secret())).unwrap(), token);
        assert!(!format!("{token:?}").contains(&token.secret));
        for invalid in ["", "abcdef.0123456789abcdef", "K10ab::abcdef.0123456789abcdef"] {
            let error = JoinToken::parse(invalid).unwrap_err();
            assert!(!error.contains("0123456789abcdef"), "{error}");
        }
    }

    #[test]
    fn a_token_round_trips_through_its_secret() {
        let token = JoinToken::generate(&"ab".repeat(32));
        let mut secret = token.to_secret("for tests", None, json!({}));
        let data = secret["stringData"].as_object().unwrap().clone();
        for (name, text) in data {
            secret["data"][name] = json!(STANDARD.encode(text.as_str().unwrap()));
        }
        assert_eq!(JoinToken::from_secret(&secret, &token.pin), Some(token));
    }
}
