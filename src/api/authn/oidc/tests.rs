//! Tests of ID token verification, against an issuer in memory.

use std::time::Duration;

use futures::FutureExt;
use jiff::Timestamp;
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::json;

use super::*;
use crate::stdx::clock::TokioClock;
use crate::stdx::tasks::Tasks;

const ISSUER: &str = "https://issuer.test/";

struct SigningKey(EcdsaKeyPair, &'static str);

impl SigningKey {
    fn generate(id: &'static str) -> Self {
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        Self(EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).unwrap(), id)
    }

    fn key_set(&self) -> Value {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(32);
        json!({"keys": [{"kty": "OKP"}, {"kty": "EC", "crv": "P-256", "kid": self.1,
            "x": BASE64.encode(x), "y": BASE64.encode(y)}]})
    }

    fn token(&self, algorithm: &str, overrides: Value) -> String {
        let claims =
            json!({"iss": ISSUER, "aud": "kubectl", "exp": 1e6, "email": "a@b", "hd": "b"});
        let claims = crate::object::patch::merge::apply(&claims, &overrides);
        let parts = [json!({"alg": algorithm, "kid": self.1}), claims];
        let signed = parts.map(|part| BASE64.encode(part.to_string())).join(".");
        let signature = self.0.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
        format!("{signed}.{}", BASE64.encode(signature))
    }
}

#[derive(Default)]
struct Issuer {
    /// The published keys, or `None` while the issuer is down.
    key_set: Option<Value>,
    refreshes: usize,
    /// What the endpoint for distributed claims answers.
    claim_token: String,
    claim_requests: usize,
}

fn authenticator(key_set: Option<Value>) -> (OidcAuthenticator, Arc<Mutex<Issuer>>) {
    let issuer = Arc::new(Mutex::new(Issuer { key_set, ..Issuer::default() }));
    let served = issuer.clone();
    let fetch: Fetch = Arc::new(move |request| {
        let mut issuer = served.lock();
        if request.url == "https://issuer.test/groups" && request.bearer_token == "access" {
            issuer.claim_requests += 1;
            return std::future::ready(Ok(issuer.claim_token.clone().into())).boxed();
        }

        let document = if request.url == "https://issuer.test/.well-known/openid-configuration" {
            issuer.refreshes += 1;
            Some(json!({"issuer": ISSUER, "jwks_uri": "https://issuer.test/keys"}))
        } else {
            issuer.key_set.clone()
        };
        let body = document.map(|document| document.to_string().into());
        std::future::ready(body.ok_or_else(|| "connection refused".into())).boxed()
    });
    let rules = ClaimRules {
        audiences: vec!["kubectl".to_owned()],
        username: Mapping::Claim { name: "email".to_owned(), prefix: "u:".to_owned() },
        groups: Mapping::Claim { name: "groups".to_owned(), prefix: "g:".to_owned() },
        required_claims: vec![("hd".to_owned(), "b".to_owned())],
        ..ClaimRules::default()
    };

    let clock: SharedClock = TokioClock::from(Timestamp::from_second(1000).unwrap());
    let source = KeySource { issuer: ISSUER.to_owned(), ..KeySource::default() };
    let keys = KeyCache::new(source, fetch, clock.clone(), Tasks::new());
    let algorithms = vec![Algorithm::Es256, Algorithm::Es512, Algorithm::Rs256];
    (OidcAuthenticator { keys, algorithms, rules, clock, sources: ClaimSources::default() }, issuer)
}

#[tokio::test(start_paused = true)]
async fn claims_become_a_user_or_an_error() {
    let key = SigningKey::generate("1");
    let (oidc, issuer) = authenticator(Some(key.key_set()));
    let claims = json!({"aud": ["other", "kubectl"], "groups": ["x", "y"], "email_verified": true});
    let user = oidc.authenticate(&key.token("ES256", claims)).await.unwrap();
    assert_eq!((user.name.as_str(), user.groups.join(" ").as_str()), ("u:a@b", "g:x g:y"));
    for (algorithm, claims, error) in [
        ("none", json!({}), "not in --oidc-signing-algs"),
        ("HS256", json!({}), "not in --oidc-signing-algs"),
        ("RS256", json!({}), "signature"),
        ("ES256", json!({"aud": "other"}), "expected audience"),
        ("ES256", json!({"exp": 999}), "expired"),
        ("ES256", json!({"exp": null}), "expired"),
        ("ES256", json!({"nbf": 2000}), "not valid yet"),
        ("ES256", json!({"email": null}), "username claim"),
        ("ES256", json!({"email_verified": false}), "email not verified"),
        ("ES256", json!({"email_verified": "true"}), "email not verified"),
        ("ES256", json!({"groups": [1]}), "groups claim"),
        ("ES256", json!({"_claim_names": {"groups": "src1"}}), "distributed"),
        ("ES256", json!({"hd": null}), "not present"),
        ("ES256", json!({"hd": "c"}), "does not match"),
    ] {
        let found = oidc.authenticate(&key.token(algorithm, claims)).await.unwrap_err().to_string();
        assert!(found.contains(error), "{error}: {found}");
    }
    assert!(!oidc.keys.source.is_issuer("https://issuer.test"));
    assert_eq!(issuer.lock().refreshes, 1);
}

#[tokio::test(start_paused = true)]
async fn keys_follow_the_issuer_at_a_limited_rate() {
    let (first, second) = (SigningKey::generate("1"), SigningKey::generate("2"));
    let (old, new) = (first.token("ES256", json!({})), second.token("ES256", json!({})));
    let (oidc, issuer) = authenticator(None);
    let wait = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
    for _ in 0..20 {
        assert!(
            oidc.authenticate(&old).await.unwrap_err().to_string().contains("connection refused")
        );
    }
    assert_eq!(issuer.lock().refreshes, 1);

    issuer.lock().key_set = Some(first.key_set());
    wait(5).await;
    assert!(oidc.authenticate(&old).await.is_ok());
    issuer.lock().key_set = None;
    wait(5).await;
    assert!(oidc.authenticate(&new).await.is_err());
    assert!(oidc.authenticate(&old).await.is_ok(), "known keys outlast an outage");

    issuer.lock().key_set = Some(second.key_set());
    wait(5).await;
    assert!(oidc.authenticate(&new).await.is_ok());
    assert!(oidc.authenticate(&old).await.is_err());

    issuer.lock().key_set = Some(first.key_set());
    wait(600).await;
    assert!(oidc.authenticate(&new).await.is_ok());
    wait(1).await;
    assert!(oidc.authenticate(&new).await.is_err(), "a withdrawn key stops working");
    assert_eq!(issuer.lock().refreshes, 5);
}

#[test]
fn only_google_may_omit_the_scheme_of_its_issuer() {
    let google = KeySource { issuer: "https://accounts.google.com".into(), ..Default::default() };
    assert!(google.is_issuer("https://accounts.google.com"));
    assert!(google.is_issuer("accounts.google.com"));

    let other = KeySource { issuer: ISSUER.to_owned(), ..Default::default() };
    assert!(!other.is_issuer("issuer.test"));
    assert!(!other.is_issuer("accounts.google.com"));
}

#[tokio::test(start_paused = true)]
async fn distributed_groups_are_fetched_verified_and_cached() {
    let key = SigningKey::generate("1");
    let (oidc, issuer) = authenticator(Some(key.key_set()));
    let source = json!({"endpoint": "https://issuer.test/groups", "access_token": "access"});
    let mut claims = json!({"_claim_names": {"groups": "s"}, "_claim_sources": {"s": source}});
    let token = key.token("ES256", claims.clone());

    claims["exp"] = 1.into();
    assert!(oidc.authenticate(&key.token("ES256", claims)).await.is_err());
    assert_eq!(issuer.lock().claim_requests, 0);

    issuer.lock().claim_token = key.token("ES256", json!({"groups": ["x"]}));
    for _ in 0..3 {
        assert_eq!(oidc.authenticate(&token).await.unwrap().groups, ["g:x"]);
    }
    assert_eq!(issuer.lock().claim_requests, 1);

    for (response, error) in [
        (SigningKey::generate("1").token("ES256", json!({"groups": ["x"]})), "signature"),
        (key.token("ES256", json!({"groups": ["x"], "aud": "other"})), "audience"),
        (key.token("ES256", json!({"groups": ["x"], "iss": "https://other.test"})), "keys"),
        (key.token("ES256", json!({})), "does not have the claim"),
    ] {
        issuer.lock().claim_token = response;
        tokio::time::sleep(Duration::from_secs(11)).await;

        let found = oidc.authenticate(&token).await.unwrap_err().to_string();
        assert!(found.contains(error), "{error}: {found}");
    }
}

#[test]
fn es512_signatures_are_verified() {
    use p521::ecdsa::signature::Signer;

    let signer = p521::ecdsa::SigningKey::from_slice(&[1; 66]).unwrap();
    let signature: p521::ecdsa::Signature = signer.sign(b"signed");
    let point = signer.verifying_key().to_sec1_point(false);
    let (x, y) = point.as_bytes()[1..].split_at(66);

    let key = json!({"kty": "EC", "crv": "P-521", "x": BASE64.encode(x), "y": BASE64.encode(y)});
    let key = keys::PublicKey::parse(&key).unwrap();
    assert!(key.verifies("", Algorithm::Es512, b"signed", &signature.to_bytes()));
    assert!(!key.verifies("", Algorithm::Es512, b"other", &signature.to_bytes()));
}
