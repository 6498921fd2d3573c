//! Tokens with which machines join: their text, the command that looks after them, and the one
//! that a cluster keeps for itself.
//!
//! Why the text begins with the CA's hash: a machine that joins knows nobody yet, and must not tell
//! its secret to the first who answers. Behind it stands upstream's bootstrap token, which lives as
//! a Secret in `kube-system` and works with kubeadm's and the kubelet's own ways, too.

pub mod cluster;

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use rand::Rng;
use serde_json::json;

use crate::client::Target;
use crate::object::{Gvr, Value, meta, time};

/// What the text form begins with: "K1" for its version, "0" for a hash that follows.
const PREFIX: &str = "K10";
/// Between the hash and the token.
const SEPARATOR: &str = "::";
/// Digits of the hash.
const PIN_LENGTH: usize = 64;
/// Characters of a token's id, and of its secret (upstream's).
const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;
/// The type of the Secrets.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// What the Secrets' names begin with.
const SECRET_PREFIX: &str = "bootstrap-token-";
pub const NAMESPACE: &str = "kube-system";

/// A token as it is handed on.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The hash of the cluster's CA.
    pub pin: String,
    /// The public half.
    pub id: String,
    secret: String,
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "JoinToken({})", self.id)
    }
}

fn random(length: usize) -> String {
    const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let mut random = rand::rng();
    (0..length).map(|_| ALPHABET[random.random_range(0..ALPHABET.len())] as char).collect()
}

impl JoinToken {
    /// A new token for the cluster whose CA has this hash.
    pub fn generate(pin: &str) -> Self {
        Self { pin: pin.to_owned(), id: random(ID_LENGTH), secret: random(SECRET_LENGTH) }
    }

    /// Reads the text form. The error never repeats the text.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const SHAPE: &str = "no token of clusterd: it looks like K10<hash>::<id>.<secret>, as \
                             `clusterd token create` prints it";
        let rest = text.trim().strip_prefix(PREFIX).ok_or(SHAPE)?;
        let (pin, token) = rest.split_once(SEPARATOR).ok_or(SHAPE)?;
        let (id, secret) = token.split_once('.').ok_or(SHAPE)?;
        let plain = |text: &str, length: usize| {
            let known = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
            text.len() == length && text.bytes().all(known)
        };
        let is_pin = pin.len() == PIN_LENGTH && pin.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_pin || !plain(id, ID_LENGTH) || !plain(secret, SECRET_LENGTH) {
            return Err(SHAPE);
        }
        Ok(Self { pin: pin.to_owned(), id: id.to_owned(), secret: secret.to_owned() })
    }

    /// The form that is handed on; a secret.
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{}{SEPARATOR}{}", self.pin, self.bearer())
    }

    /// What the API server knows it by; a secret.
    pub fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }

    /// The Secret that makes it valid, until `end` if it ends.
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

    /// The token that a Secret stands for.
    fn of_secret(secret: &Value, pin: &str) -> Option<Self> {
        let token = Self {
            pin: pin.to_owned(),
            id: field(secret, "token-id")?,
            secret: field(secret, "token-secret")?,
        };
        Self::parse(&token.reveal()).ok()
    }
}

/// A field of a Secret, as text.
pub fn field(secret: &Value, name: &str) -> Option<String> {
    let bytes = STANDARD.decode(meta::text(secret, &["data", name])).ok()?;
    String::from_utf8(bytes).ok().filter(|text| !text.is_empty())
}

pub fn secrets() -> Gvr {
    Gvr::new("", "v1", "secrets")
}

pub fn secret_of(id: &str) -> Target {
    Target::object(&secrets(), NAMESPACE, &format!("{SECRET_PREFIX}{id}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_form_is_read_back_and_errors_tell_no_secret() {
        let token = JoinToken::generate(&"ab".repeat(32));
        assert_eq!(JoinToken::parse(&format!("{}\n", token.reveal())).unwrap(), token);
        assert!(!format!("{token:?}").contains(&token.secret));
        for wrong in ["", "abcdef.0123456789abcdef", "K10ab::abcdef.0123456789abcdef"] {
            let error = JoinToken::parse(wrong).unwrap_err();
            assert!(!error.contains("0123456789abcdef"), "{error}");
        }
    }

    #[test]
    fn a_secret_holds_the_whole_token() {
        let token = JoinToken::generate(&"ab".repeat(32));
        let mut secret = token.to_secret("for tests", None, json!({}));
        let data = secret["stringData"].as_object().unwrap().clone();
        for (name, text) in data {
            secret["data"][name] = json!(STANDARD.encode(text.as_str().unwrap()));
        }
        assert_eq!(JoinToken::of_secret(&secret, &token.pin), Some(token));
    }
}
