//! JSON Web Tokens signed with ES256, for service account tokens.
//!
//! No JWT library is used: supporting a single algorithm takes little code, and rules out `alg:
//! none` and algorithm confusion attacks.

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair,
    UnparsedPublicKey,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::object::Value;

/// The capacity of a cache of verified tokens, which is cleared when full.
const VERIFIED_TOKENS_MAX: usize = 4096;
/// The length of an uncompressed P-256 point: the byte 0x04, then 32 bytes each of x and y.
const POINT_BYTES: usize = 65;

/// The name and uid of an object that a token is bound to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    /// The object's name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The object's UID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The claims under `kubernetes.io`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bindings {
    /// The namespace of the service account.
    #[serde(default)]
    pub namespace: String,
    /// The service account that the token authenticates as.
    pub serviceaccount: Reference,
    /// The bound pod. Deleting it revokes the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Reference>,
    /// The bound Secret. Deleting it revokes the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Reference>,
    /// The bound node, or the node of the bound pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Reference>,
}

/// The claims of a service account token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The audiences that the token is valid for.
    #[serde(default, deserialize_with = "one_or_many")]
    pub aud: Vec<String>,
    /// The expiry, in Unix seconds.
    pub exp: i64,
    /// The time of issue, in Unix seconds.
    #[serde(default)]
    pub iat: i64,
    /// The issuer URL.
    pub iss: String,
    /// The unique ID of the token.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub jti: String,
    /// The service account and the objects that the token is bound to.
    #[serde(rename = "kubernetes.io")]
    pub kubernetes: Bindings,
    /// The start of validity, in Unix seconds.
    #[serde(default)]
    pub nbf: i64,
    /// The subject: the service account's user name.
    pub sub: String,
}

fn one_or_many<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Audience {
        One(String),
        Many(Vec<String>),
    }

    Ok(match Audience::deserialize(from)? {
        Audience::One(one) => vec![one],
        Audience::Many(many) => many,
    })
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: String,
}

/// Why a token could not be signed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SignError {
    #[error(transparent)]
    Claims(#[from] serde_json::Error),
    #[error("failed to sign the token")]
    Signature,
}

/// Why a token cannot be shown to come from this cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum VerifyError {
    #[error("malformed token")]
    Malformed,
    #[error("unexpected signature algorithm {0:?}")]
    Algorithm(String),
    #[error("invalid signature, no keys found")]
    UnknownKey,
    #[error("invalid signature")]
    Signature,
}

/// Decodes the header or the payload of a token.
pub(super) fn decode_json<T: DeserializeOwned>(segment: &str) -> Option<T> {
    serde_json::from_slice(&BASE64.decode(segment).ok()?).ok()
}

/// The key pair that signs and verifies tokens.
pub struct Signer {
    pair: EcdsaKeyPair,
    random: SystemRandom,
    id: String,
    /// The other key whose tokens are accepted during a CA rotation.
    other: Option<VerificationKey>,
}

struct VerificationKey {
    id: String,
    point: Vec<u8>,
}

/// Returns the `kid` of the tokens of a key, given as SubjectPublicKeyInfo.
pub(crate) fn key_id(spki: &[u8]) -> String {
    BASE64.encode(Sha256::digest(spki))
}

/// Returns the unverified `kid` of a token, or `None` if it is not a JWT.
pub(crate) fn key_id_of_token(token: &str) -> Option<String> {
    let (header, _) = token.split_once('.')?;
    decode_json::<Header>(header).map(|header| header.kid)
}

/// Returns a P-256 key as a JSON Web Key.
fn web_key(id: &str, point: &[u8]) -> Value {
    let (x, y) = point[1..].split_at((point.len() - 1) / 2);
    json!({
        "use": "sig", "kty": "EC", "kid": id, "crv": "P-256", "alg": "ES256",
        "x": BASE64.encode(x), "y": BASE64.encode(y),
    })
}

impl Signer {
    /// Creates a signer from a P-256 key in PKCS#8 and its public key as SubjectPublicKeyInfo.
    pub fn new(pkcs8: &[u8], spki: &[u8]) -> Result<Self, String> {
        let random = SystemRandom::new();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &random)
            .map_err(|error| format!("token signing key: {error}"))?;
        Ok(Self { pair, random, id: key_id(spki), other: None })
    }

    /// Also accepts the tokens of another P-256 key, given as SubjectPublicKeyInfo.
    pub(super) fn also_trusting(self, spki: Option<&[u8]>) -> Self {
        let other = spki.and_then(|spki| {
            let point = spki.last_chunk::<POINT_BYTES>()?.to_vec();
            Some(VerificationKey { id: key_id(spki), point })
        });
        Self { other, ..self }
    }

    /// Returns a signed token with these claims.
    pub(crate) fn sign(&self, claims: &impl Serialize) -> Result<String, SignError> {
        let header = json!({"alg": "ES256", "kid": self.id});
        let claims = serde_json::to_vec(claims)?;
        let mut token = format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims));

        let signature =
            self.pair.sign(&self.random, token.as_bytes()).map_err(|_| SignError::Signature)?;
        token.push('.');
        token.push_str(&BASE64.encode(signature));
        Ok(token)
    }

    /// Returns the unverified `iss` claim, or `None` if `token` is not a JWT.
    pub fn issuer_of(token: &str) -> Option<String> {
        let mut parts = token.split('.');
        let payload = parts.nth(1)?;
        let has_three_parts = parts.next().is_some() && parts.next().is_none();
        if !has_three_parts {
            return None;
        }

        let payload: Value = decode_json(payload)?;
        Some(payload.get("iss")?.as_str()?.to_owned())
    }

    /// Verifies a token's signature and returns its claims. The caller must validate the claims.
    fn verify<T: DeserializeOwned>(&self, token: &str) -> Result<T, VerifyError> {
        let (signed, signature) = token.rsplit_once('.').ok_or(VerifyError::Malformed)?;
        let (header, payload) = signed.split_once('.').ok_or(VerifyError::Malformed)?;

        let header: Header = decode_json(header).ok_or(VerifyError::Malformed)?;
        if header.alg != "ES256" {
            return Err(VerifyError::Algorithm(header.alg));
        }
        let point = match &self.other {
            _ if header.kid.is_empty() || header.kid == self.id => self.pair.public_key().as_ref(),
            Some(other) if header.kid == other.id => other.point.as_slice(),
            _ => return Err(VerifyError::UnknownKey),
        };

        let signature = BASE64.decode(signature).map_err(|_| VerifyError::Malformed)?;
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point)
            .verify(signed.as_bytes(), &signature)
            .map_err(|_| VerifyError::Signature)?;

        decode_json(payload).ok_or(VerifyError::Malformed)
    }

    /// The trusted public keys as a JSON Web Key Set.
    pub fn key_set(&self) -> Value {
        let mut keys = vec![web_key(&self.id, self.pair.public_key().as_ref())];
        keys.extend(self.other.iter().map(|other| web_key(&other.id, &other.point)));
        json!({"keys": keys})
    }
}

/// The claims of the tokens whose signature has been verified, by the token's hash.
pub(super) struct VerifiedTokens<T>(Mutex<HashMap<[u8; 32], Arc<T>>>);

impl<T: DeserializeOwned> VerifiedTokens<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns a token's claims. Its signature is verified only the first time.
    pub(super) fn verify(&self, signer: &Signer, token: &str) -> Result<Arc<T>, VerifyError> {
        let digest: [u8; 32] = Sha256::digest(token).into();
        if let Some(claims) = self.0.lock().get(&digest) {
            return Ok(claims.clone());
        }

        let claims: Arc<T> = Arc::new(signer.verify(token)?);

        let mut verified = self.0.lock();
        if verified.len() >= VERIFIED_TOKENS_MAX {
            verified.clear();
        }
        verified.insert(digest, claims.clone());
        Ok(claims)
    }
}
