//! The webhook with which GitHub, GitLab or Gitea tell a stack of a push.
//!
//! Nothing in a request is believed. A correct signature only changes an annotation of the Stack, at which
//! the leader polls the repository that the stack follows anyway.

use http::{HeaderMap, Method};
use ring::hmac;
use serde_json::json;

use crate::client::{Client, PatchKind, Target, WriteOptions};
use crate::interfaces::service::ServiceRequest;
pub(super) use crate::model::stack::git::webhook::PREFIX;
use crate::model::stack::git::{POLL, webhook};
use crate::model::stack::kind::Stack;
use crate::object::status::{Result, Status};
use crate::object::{Value, names};
use crate::reconcile::Object;
use crate::stdx::crypto::sha256_hex;
use crate::stdx::ids;

/// A push of a few commits takes about 10 kB. The next poll finds a push that is too large.
pub(super) const BODY_BYTES_MAX: usize = 256 * 1024;
/// The headers with the body's HMAC in hexadecimal, which GitHub puts after `sha256=`.
const SIGNATURE_HEADERS: [&str; 2] = ["x-hub-signature-256", "x-gitea-signature"];
/// GitLab sends the secret itself.
const TOKEN_HEADER: &str = "x-gitlab-token";

pub(super) async fn answer(client: &dyn Client, request: &ServiceRequest) -> Result<Value> {
    let refusal = || {
        let text = "no stack has a webhook with this address and this secret";
        Status::failure(403, "Forbidden", text)
    };
    let is_name = |text: &str| names::validate_dns_label(text).is_empty();
    let place = request.path.strip_prefix(PREFIX).and_then(|rest| rest.split_once('/'));
    let place = place.filter(|&(namespace, name)| is_name(namespace) && is_name(name));
    let (namespace, name) = place.ok_or_else(refusal)?;
    if request.method != Method::POST {
        return Err(refusal());
    }

    // An unknown stack gets the same work and the same answer, so that nobody learns which stacks exist.
    let secret = webhook::secret(client, namespace, name).await;
    let secret = secret.map_err(|_| Status::unavailable("the cluster cannot be read now"))?;
    let secret = secret.unwrap_or_else(|| ids::uid().into_bytes());
    if !is_signed(&secret, &request.headers, &request.body) {
        return Err(refusal());
    }

    // A request that is replayed sets the same value, and so writes nothing.
    let patch = json!({"metadata": {"annotations": {POLL: sha256_hex(&request.body)}}});
    let target = Target::object(&Stack::gvr(), namespace, name);
    client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;
    Ok(json!({"message": "the stack polls its repository"}))
}

fn is_signed(secret: &[u8], headers: &HeaderMap, body: &[u8]) -> bool {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    // The tags of two texts are compared in constant time, whatever their lengths.
    let is_same = |own: &[u8], given: &[u8]| {
        hmac::verify(&key, given, hmac::sign(&key, own).as_ref()).is_ok()
    };

    let signature = ids::hex(hmac::sign(&key, body).as_ref());
    let mut given = SIGNATURE_HEADERS.into_iter().filter_map(|name| headers.get(name));
    let has_signature = given.any(|value| {
        let value = value.as_bytes();
        is_same(signature.as_bytes(), value.strip_prefix(b"sha256=").unwrap_or(value))
    });
    has_signature
        || headers.get(TOKEN_HEADER).is_some_and(|token| is_same(secret, token.as_bytes()))
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn only_the_secret_or_its_signature_is_accepted() {
        // The second test case of RFC 4231.
        let body = b"what do ya want for nothing?";
        let tag = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";

        for (name, value, expected) in [
            ("x-hub-signature-256", format!("sha256={tag}"), true),
            ("x-gitea-signature", tag.to_owned(), true),
            ("x-gitlab-token", "Jefe".to_owned(), true),
            ("x-gitea-signature", tag[..32].to_owned(), false),
            ("x-gitea-signature", "Jefe".to_owned(), false),
            ("x-gitlab-token", String::new(), false),
            ("x-other", tag.to_owned(), false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_str(&value).unwrap());
            assert_eq!(is_signed(b"Jefe", &headers, body), expected, "{name}: {value}");
            assert!(!is_signed(b"other", &headers, body));
        }
    }
}
