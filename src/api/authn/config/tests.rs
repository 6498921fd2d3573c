//! Tests of the authentication file: validation, the mapping of claims, and reloads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::FutureExt;
use jiff::Timestamp;
use serde_json::json;

use super::*;
use crate::api::authn::issuers::Issuers;
use crate::api::authn::oidc::Fetch;
use crate::api::context::user_info;
use crate::object::Value;
use crate::object::patch::merge;
use crate::stdx::clock::TokioClock;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};

const HEAD: &str =
    "apiVersion: apiserver.config.k8s.io/v1\r\nkind: AuthenticationConfiguration\r\n";
const OWN_ISSUER: &str = "https://own.test";

fn parse(body: &str) -> Result<AuthenticationConfig> {
    AuthenticationConfig::parse(&format!("{HEAD}{body}"), OWN_ISSUER)
}

/// Returns the field `jwt` with one valid issuer, to which `changes` are applied as a merge patch.
fn jwt(changes: &str) -> String {
    let valid = json!({"issuer": {"url": "https://a.test", "audiences": ["k"]},
        "claimMappings": {"username": {"expression": "claims.sub"}}});
    let changes = decode::yaml_documents(changes.as_bytes()).unwrap();
    format!("jwt: [{}]\n", merge::apply(&valid, &changes[0]))
}

#[test]
fn errors_name_the_field() {
    for (changes, expected) in [
        ("issuer: {url: 'http://a.test'}", "issuer.url: must look like"),
        ("issuer: {url: 'https://own.test'}", "issuer.url: must not be the issuer of service"),
        ("issuer: {discoveryURL: 'https://a.test/'}", "discoveryURL: must differ"),
        ("issuer: {certificateAuthority: /ca.pem}", "not a path"),
        ("issuer: {audiences: []}", "at least one"),
        ("issuer: {audiences: k}", "audiences: must be a list"),
        ("issuer: {audiences: [a, a]}", "audiences[1]: is given twice"),
        ("issuer: {audiences: [a, b]}", "must be MatchAny"),
        ("issuer: {egressSelectorType: cluster}", "no egress selectors"),
        ("userValidationRule: []", "userValidationRule: unknown field"),
        ("claimMappings: {username: null}", "username: needs either"),
        ("claimMappings: {username: {claim: sub}}", "cannot have both"),
        ("claimMappings: {username: {prefix: ''}}", "prefix: applies only to claim"),
        ("claimMappings: {username: {expression: claims.email}}", "email_verified"),
        ("claimMappings: {groups: {claim: g}}", "groups.prefix: is required"),
        ("claimMappings: {uid: {expression: user.uid}}", "uid.expression: compilation failed"),
        ("claimMappings: {extra: [{key: team}]}", "extra[0].key: must be a domain"),
        ("claimMappings: {extra: [{key: a.k8s.io/b}]}", "reserved"),
        ("claimValidationRules: [{expression: claims.ok}]", "must evaluate to bool"),
        ("claimValidationRules: [{claim: a, requiredValue: true}]", "quote it"),
        ("userValidationRules: [{expression: user.name == ''}]", "compilation failed"),
    ] {
        let error = parse(&jwt(changes)).unwrap_err().to_string();
        assert!(error.starts_with("jwt[0].") && error.contains(expected), "{changes}: {error}");
    }

    for body in ["jwt: []\njwt: []", "---\njwt: []", "anonymous: {conditions: [{path: /a}]}"] {
        assert!(parse(body).is_err(), "{body}");
    }
}

const EXPRESSIONS: &str = r#"
issuer: {audiences: [j, k], audienceMatchPolicy: MatchAny}
claimValidationRules:
- {claim: hd, requiredValue: b}
- {expression: 'claims.?email_verified.orValue(true) == true', message: unverified}
- {expression: 'claims.exp - 1.0 <= 100', message: too long}
claimMappings:
  username: {expression: claims.email}
  groups: {expression: 'claims.?roles.orValue(null)'}
  uid: {claim: sub}
  extra:
  - {key: a.test/team, valueExpression: claims.a__dot__test.team}
  - {key: a.test/empty, valueExpression: '""'}
userValidationRules:
- {expression: 'user.groups.all(g, !g.startsWith("system:"))', message: reserved}
"#;

#[test]
fn expressions_map_and_refuse_claims() {
    let config = parse(&jwt(EXPRESSIONS)).unwrap();
    let claims = json!({"aud": "k", "exp": 50, "hd": "b", "email": "a@b", "sub": "1",
        "roles": ["dev", ""], "a.test": {"team": "red"}});
    let user = |changes: Value| {
        config.issuers[0].rules.user(merge::apply(&claims, &changes), Timestamp::UNIX_EPOCH)
    };

    let expected = json!({"username": "a@b", "uid": "1", "groups": ["dev"],
        "extra": {"a.test/team": ["red"]}});
    assert_eq!(user_info(&user(json!({})).unwrap()), expected);
    assert!(user(json!({"roles": null})).unwrap().groups.is_empty());

    for (changes, expected) in [
        (json!({"aud": "l"}), "expected audience"),
        (json!({"hd": "c"}), "does not match"),
        (json!({"email_verified": false}), "failed: unverified"),
        (json!({"exp": 500}), "failed: too long"),
        (json!({"email": ""}), "username is empty"),
        (json!({"email": 1}), "must return a string"),
        (json!({"email": null}), "no such key"),
        (json!({"sub": null}), "uid claim"),
        (json!({"roles": [1]}), "list of strings"),
        (json!({"roles": "system:masters"}), "failed: reserved"),
    ] {
        let error = user(changes).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn a_provider_cannot_give_the_names_of_the_cluster() {
    for (prefix, name, group, is_accepted) in [
        ("", "ada", "system:authenticated", true),
        ("", "ada", "system:masters", false),
        ("", "system:node:host1", "dev", false),
        ("system:", "ada", "masters", false),
        ("oidc:", "system:admin", "system:masters", true),
    ] {
        let mappings = json!({"username": {"claim": "sub", "prefix": prefix, "expression": null},
            "groups": {"claim": "groups", "prefix": prefix}});
        let changes = json!({"issuer": {"audiences": ["k"]}, "claimMappings": mappings});
        let config = parse(&jwt(&changes.to_string())).unwrap();

        let claims = json!({"aud": "k", "exp": 50, "sub": name, "groups": [group]});
        let user = config.issuers[0].rules.user(claims, Timestamp::UNIX_EPOCH);
        assert_eq!(user.is_ok(), is_accepted, "{prefix} {name} {group}");
    }
}

#[test]
fn anonymous_conditions_are_exact_paths_except_for_the_dashboard() {
    let paths = ["/livez", "/livez/ping", "/ui/app.js"];
    for (body, expected) in [
        ("", [true; 3]),
        ("anonymous: {enabled: true}", [true; 3]),
        ("anonymous: {}", [false; 3]),
        ("anonymous: {enabled: true, conditions: [{path: /livez}]}", [true, false, false]),
        ("anonymous: {enabled: true, conditions: [{path: /ui/}]}", [false, false, true]),
    ] {
        let access = parse(body).unwrap().anonymous;
        assert_eq!(paths.map(|path| access.allows(path)), expected, "{body}");
    }
}

fn audiences_of(issuers: &Issuers, url: &str) -> Option<Vec<String>> {
    let token = format!("a.{}.c", URL_SAFE_NO_PAD.encode(json!({"iss": url}).to_string()));
    issuers.of_token(&token).map(|issuer| issuer.rules.audiences.clone())
}

#[tokio::test(start_paused = true)]
async fn a_reload_keeps_the_last_good_file() {
    static IS_UP: AtomicBool = AtomicBool::new(false);
    let fetch: Fetch = Arc::new(|_| {
        let document = json!({"issuer": "https://b.test", "keys": []});
        let response = IS_UP.load(Ordering::Relaxed).then(|| document.to_string().into());
        std::future::ready(response.ok_or_else(|| "connection refused".into())).boxed()
    });

    let file = tempfile::NamedTempFile::new().unwrap();
    let write = async |body: &str| {
        std::fs::write(file.path(), format!("\u{feff}{HEAD}{body}")).unwrap();
        tokio::time::sleep(Duration::from_secs(20)).await;
    };
    write(&jwt("{}")).await;

    let tasks = Tasks::new();
    let config = AuthenticationConfig::load(file.path(), OWN_ISSUER).unwrap();
    let clock = TokioClock::from(Timestamp::UNIX_EPOCH);
    let issuers = Issuers::new(config.issuers, fetch, clock, &tasks);
    let job = BackgroundJob::new(JobKind::AUTHENTICATION_CONFIG);
    reload::start(config.file.unwrap(), issuers.clone(), &tasks);

    // The rules of a known issuer change even while it is down.
    let other_issuer = jwt("issuer: {url: 'https://b.test'}");
    for bad in ["jwt: [", "anonymous: {enabled: false}", &other_issuer] {
        write(&jwt("issuer: {audiences: [new]}")).await;
        assert!(!job.is_failing());

        write(bad).await;
        assert!(job.is_failing(), "{bad}");
        assert_eq!(audiences_of(&issuers, "https://a.test").unwrap(), ["new"]);
    }

    IS_UP.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(!job.is_failing());
    assert_eq!(audiences_of(&issuers, "https://a.test"), None);
    assert_eq!(audiences_of(&issuers, "https://b.test").unwrap(), ["k"]);
}
