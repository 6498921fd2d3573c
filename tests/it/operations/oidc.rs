//! OpenID Connect login, with an issuer on loopback whose tokens OpenSSL signs.

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use clusterd::client::http::Http;
use clusterd::client::kubeconfig::Access;
use clusterd::object::Value;
use clusterd::stdx::tasks::Tasks;
use parking_lot::Mutex;
use serde_json::json;

use super::{stopped_master, wait_for_log, who_am_i, write};
use crate::extensions::backend::{Backend, json_reply};
use crate::extensions::eventually;
use crate::support::installed;
use crate::support::wait::text;

fn openssl(arguments: &str, input: &str) -> Vec<u8> {
    let mut command = Command::new("openssl");
    command.args(arguments.split_whitespace()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "openssl {arguments}");
    output.stdout
}

/// Creates an RSA key at `path`, and returns its JSON Web Key Set.
fn generate_key(path: &str) -> Value {
    openssl(&format!("genrsa -out {path} 2048"), "");
    let printed =
        String::from_utf8(openssl(&format!("rsa -in {path} -noout -modulus"), "")).unwrap();
    let hex = printed.trim().strip_prefix("Modulus=").unwrap();
    let byte = |at: usize| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).unwrap();
    let modulus: Vec<u8> = (0..hex.len() / 2).map(byte).collect();
    json!({"keys": [{"kty": "RSA", "kid": path, "n": URL_SAFE_NO_PAD.encode(modulus), "e": "AQAB"}]})
}

fn sign(key: &str, algorithm: &str, issuer: &str) -> String {
    let expiry = jiff::Timestamp::now().as_second() + 3600;
    let claims =
        json!({"iss": issuer, "aud": "kubectl", "exp": expiry, "sub": "ada", "groups": "dev"});
    let parts = [json!({"alg": algorithm, "kid": key}), claims];
    let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let pss = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
    let padding = if algorithm.starts_with("PS") { pss } else { "" };
    let signature =
        openssl(&format!("dgst -sha{} -sign {key} {padding}", &algorithm[2..]), &signed);
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

#[tokio::test(flavor = "multi_thread")]
async fn id_tokens_work_once_the_issuer_is_up_and_after_rotation() {
    if !installed("openssl") || !installed("kubectl") {
        return;
    }
    let key_set = Arc::new(Mutex::new(Value::Null));
    let published = key_set.clone();
    let backend = Backend::start(move |request| {
        let issuer = format!("https://{}/dex", request.headers["host"].to_str().unwrap());
        match (request.path.as_str(), &*published.lock()) {
            (_, Value::Null) => json_reply(503, &json!("starting")),
            ("/dex/keys", keys) => json_reply(200, keys),
            _ => json_reply(200, &json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")})),
        }
    })
    .await;
    let (mut master, issuer) =
        (stopped_master(), format!("https://127.0.0.1:{}/dex", backend.port));
    let ca = String::from_utf8(STANDARD.decode(&backend.ca_bundle).unwrap()).unwrap();
    let ca = write(&master, "ca.pem", &ca.replace('\n', "\r\n"));
    let flags = format!(
        "--oidc-issuer-url={issuer} --oidc-client-id=kubectl --oidc-ca-file={ca} \
         --oidc-groups-claim=groups --oidc-groups-prefix=oidc: --oidc-signing-algs=RS256,PS384"
    );
    master.flags.extend(flags.split(' ').map(str::to_owned));
    master.restart().await;
    assert!(backend.take().is_empty(), "the issuer is not contacted without a token");

    let (first, second) = (write(&master, "first.key", ""), write(&master, "second.key", ""));
    let keys = generate_key(&first);
    let token = sign(&first, "RS256", &issuer);
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let review = async |spec: Value| master.must("POST", reviews, json!({"spec": spec})).await;
    let error = review(json!({"token": token})).await["status"]["error"].to_string();
    assert!(error.contains("503"), "{error}");

    *key_set.lock() = keys;
    let accepts = async |token: &str| who_am_i(&master, token).await["kind"] != "Status";
    eventually("the token is accepted", async || accepts(&token).await).await;
    backend.take();
    let user = json!({"username": format!("{issuer}#ada"), "groups": ["oidc:dev", "system:authenticated"]});
    assert_eq!(review(json!({"token": token})).await["status"]["user"], user);
    let for_vault = review(json!({"token": token, "audiences": ["vault"]})).await;
    assert_eq!(for_vault["status"]["authenticated"], Value::Null);
    assert!(accepts(&sign(&first, "PS384", &issuer)).await);
    assert!(!accepts(&sign(&first, "RS512", &issuer)).await);

    let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "users": [{"name": "u", "user": {"token": token}}],
        "clusters": [{"name": "c", "cluster": {"server": master.access().server,
            "certificate-authority-data": STANDARD.encode(master.access().authority)}}]});
    let mut kubectl = Command::new("kubectl");
    kubectl.env("KUBECONFIG", write(&master, "ada.json", &kubeconfig.to_string()));
    let output = text(&kubectl.args(["auth", "whoami"]).output().unwrap());
    assert!(output.contains("#ada") && output.contains("oidc:dev"), "{output}");
    assert!(backend.take().is_empty(), "the keys are cached");

    let rotated = generate_key(&second);
    *key_set.lock() = rotated;
    let new_token = sign(&second, "RS256", &issuer);
    eventually("the new key is accepted", async || accepts(&new_token).await).await;
    assert_eq!(backend.take().len(), 2, "one refresh fetches discovery and the key set");
    assert!(!accepts(&token).await);
}

/// Returns an AuthenticationConfiguration for the issuers `https://NAME.test`, whose keys `backend` has.
fn authentication_file(backend: &Backend, names: &[&str]) -> String {
    let ca = String::from_utf8(STANDARD.decode(&backend.ca_bundle).unwrap()).unwrap();
    let issuers = names.iter().map(|name| {
        json!({
            "issuer": {"url": format!("https://{name}.test"), "audiences": ["kubectl"],
                "discoveryURL": format!("https://127.0.0.1:{}/{name}", backend.port),
                "certificateAuthority": ca},
            "claimMappings": {"username": {"expression": format!("'{name}:' + claims.sub")}},
        })
    });

    let file = json!({"apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AuthenticationConfiguration", "jwt": Vec::from_iter(issuers),
        "anonymous": {"enabled": true, "conditions": [{"path": "/livez"}]}});
    file.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authentication_file_sets_issuers_and_anonymous_paths_and_is_reloaded() {
    if !installed("openssl") {
        return;
    }

    let mut master = stopped_master();
    let key_a = write(&master, "a.key", "");
    let key_b = write(&master, "b.key", "");
    let documents = json!({"/a": generate_key(&key_a), "/b": generate_key(&key_b)});
    // One document serves for both discovery and keys.
    let backend = Backend::start(move |request| {
        let host = request.headers["host"].to_str().unwrap();
        let mut document = documents[&request.path].clone();
        document["issuer"] = format!("https:/{}.test", request.path).into();
        document["jwks_uri"] = format!("https://{host}{}", request.path).into();
        json_reply(200, &document)
    })
    .await;

    let path = write(&master, "authn.yaml", &authentication_file(&backend, &["a"]));
    master.flags.push(format!("--authentication-config={path}"));
    master.restart().await;

    let access = Access { identity: None, ..master.access() };
    let anonymous = Http::new(&access, "test", Tasks::new()).unwrap();
    for (path, code) in [("/livez", 200), ("/version", 401)] {
        let request = http::Request::get(path).body(http_body_util::Full::default()).unwrap();
        assert_eq!(anonymous.send(request).await.unwrap().status().as_u16(), code, "{path}");
    }

    let name = async |token: &str| {
        who_am_i(&master, token).await["status"]["userInfo"]["username"].clone()
    };
    let token_a = sign(&key_a, "RS256", "https://a.test");
    let token_b = sign(&key_b, "PS512", "https://b.test");
    write(&master, "authn.yaml", "jwt: [");
    wait_for_log(&master, "keeping the last good version").await;
    assert_eq!(name(&token_a).await, "a:ada");
    assert_eq!(name(&token_b).await, Value::Null);

    write(&master, "authn.yaml", &authentication_file(&backend, &["a", "b"]));
    eventually("the second issuer is known", async || name(&token_b).await == "b:ada").await;
    assert_eq!(name(&token_a).await, "a:ada");
    assert_eq!(name(&sign(&key_a, "RS256", "https://b.test")).await, Value::Null);
}
