//! Tests of source ranges, authentication, limits and failing closed.

use base64::Engine;

use super::*;
use crate::ingress::table::{ObjectName, SecretData};

const BASIC: [(&str, &str); 2] = [("auth-type", "basic"), ("auth-secret", "users")];
/// The password is `secret`.
const HASH: &str = "$apr1$saltsalt$LrttParrLPdxvgutaSXWJ0";

fn secret_data(key: &str, value: &str) -> SecretData {
    SecretData::from([(key.to_owned(), value.as_bytes().to_vec())])
}

fn set_users(site: &Site, key: &str, value: &str) {
    let secret = site.references.secret(ObjectName::new("default", "users"));
    secret.set_data(Some(secret_data(key, value)));
}

fn authorization(credentials: &str) -> String {
    format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(credentials))
}

async fn sign_in(site: &Site, credentials: &str) -> u16 {
    site.status(&[("authorization", &authorization(credentials))]).await
}

#[tokio::test]
async fn access_control_that_cannot_be_applied_refuses_all_requests() {
    let cases: &[Pairs<'_>] = &[
        &[("configuration-snippet", "internal;")],
        &[("stream-snippet", "deny all;")],
        &[("auth-tls-secret", "default/ca")],
        &[("enable-modsecurity", "true")],
        &[("ssl-passthrough", "yes")],
        &[("proxy-ssl-verify", "on")],
        &[("whitelist-source-range", "")],
        &[("whitelist-source-range", "192.0.2.0/24, 10.0.0.0/33")],
        &[("whitelist-source-ranges", "192.0.2.0/24")],
        &[("denylist-source-range", "010.0.0.1")],
        &[("auth-type", "basic")],
        &[("auth-secret", "users")],
        &[("auth-type", "digest"), ("auth-secret", "users")],
        &[("auth-type", "basic"), ("auth-secret", "kube-system/users")],
        &[("auth-url", "auth.default.svc")],
        &[("auth-url", "http://127.0.0.1:1/")],
        &[("auth-url", "http://user:token@auth.default.svc/")],
        &[("auth-url", "http://$http_x_service/")],
        &[("auth-url", "http://auth.default.svc"), ("auth-snippet", "return 401;")],
        &[("auth-url", "http://auth.default.svc"), ("auth-response-headers", "a b")],
        &[("ingress.kubernetes.io/whitelist-source-range", "10.0.0.0/8")],
        &[("traefik.ingress.kubernetes.io/router.tls.options", "default-mtls@kubernetescrd")],
    ];
    for annotations in cases {
        let site = Site::new("/", annotations);
        assert_eq!(site.status(&[]).await, 503, "{annotations:?}");
        assert!(site.warnings[0].starts_with("Requests are refused"), "{:?}", site.warnings);
        assert!(!site.warnings.concat().contains("token"));
    }
}

#[tokio::test]
async fn a_protected_path_that_cannot_be_served_stays_closed() {
    let (references, path) = (References::default(), "/admins?/(?!public).*");
    let mut open =
        parse_annotations(&ingress(&[("use-regex", "true")]), &references, &mut object_charge())
            .unwrap();
    assert!(
        open.for_path("example.com", path, PathMatch::prefix(path), &mut object_charge())
            .unwrap()
            .is_none()
    );
    assert_eq!(open.warnings.len(), 1);

    let protected = ingress(&[("use-regex", "true"), BASIC[0], BASIC[1]]);
    let mut protected = parse_annotations(&protected, &references, &mut object_charge()).unwrap();
    let (matcher, filters) = protected
        .for_path("example.com", path, PathMatch::prefix(path), &mut object_charge())
        .unwrap()
        .unwrap();
    assert!(matcher.regex().unwrap().is_match("/Admin/users"));
    assert_eq!(Site::with_filters(filters).status(&[]).await, 503);

    let mut by_host = parse_annotations(
        &ingress(&[("auth-url", "https://$host/auth")]),
        &references,
        &mut object_charge(),
    )
    .unwrap();
    let (_, filters) =
        by_host.for_path("", "/", PathMatch::prefix("/"), &mut object_charge()).unwrap().unwrap();
    assert_eq!(Site::with_filters(filters).status(&[]).await, 503);
    assert!(by_host.warnings[0].contains("every rule needs a host"));
}

#[test]
fn a_protected_pattern_is_a_regular_expression_without_use_regex() {
    let path = "/admin/.*";
    for (annotations, is_regex) in [(&BASIC[..], true), (&[][..], false)] {
        let mut parsed =
            parse_annotations(&ingress(annotations), &References::default(), &mut object_charge())
                .unwrap();
        let (matcher, _) = parsed
            .for_path("a.org", path, PathMatch::string_prefix(path), &mut object_charge())
            .unwrap()
            .unwrap();
        assert_eq!(matcher.regex().is_some(), is_regex);
    }
}

#[tokio::test]
async fn the_deny_list_takes_precedence_over_the_allow_list() {
    let allowed = ("whitelist-source-range", "192.0.2.0/24,\n 2001:db8::/32,");
    let mut site = Site::new("/", &[allowed, ("denylist-source-range", "192.0.2.9")]);
    for (client, status) in [
        ("192.0.2.7", 200),
        ("::ffff:192.0.2.7", 200),
        ("2001:db8::1", 200),
        ("192.0.2.9", 403),
        ("198.51.100.1", 403),
    ] {
        site.client = client.parse().unwrap();
        assert_eq!(site.status(&[]).await, status, "{client}");
    }
}

#[tokio::test]
async fn basic_authentication_follows_its_secret() {
    let site = Site::new("/", &[BASIC[0], BASIC[1], ("auth-realm", "The \"staff\"")]);
    assert_eq!(sign_in(&site, "ann:secret").await, 503);
    set_users(&site, "auth", &format!("\u{feff}ann:{HASH}:comment\r\n# bob:{HASH}\r\n"));
    let challenge = site.answer("GET /", &[]).await;
    assert_eq!(challenge.headers()["www-authenticate"], r#"Basic realm="The \"staff\"""#);
    for (credentials, status) in
        [("ann:secret", 200), ("ann:secret", 200), ("ann:", 401), ("bob:secret", 401), ("ann", 401)]
    {
        assert_eq!(sign_in(&site, credentials).await, status, "{credentials}");
    }
    let forwarded = site.forward("GET /", &[("authorization", &authorization("ann:secret"))]).await;
    assert!(!forwarded.request.headers.contains_key("authorization"));
    set_users(&site, "auth", "ann:{PLAIN}changed");
    assert_eq!(sign_in(&site, "ann:secret").await, 401);
    assert_eq!(sign_in(&site, "ann:changed").await, 200);

    let map = Site::new("/", &[BASIC[0], BASIC[1], ("auth-secret-type", "auth-map")]);
    set_users(&map, "ann", &format!("{HASH}\n"));
    assert_eq!(sign_in(&map, "ann:secret").await, 200);
}

#[test]
fn problems_of_the_secret_are_reported_without_its_content() {
    let parsed =
        parse_annotations(&ingress(&BASIC), &References::default(), &mut object_charge()).unwrap();
    assert_eq!(parsed.auth_secret(), auth_secret_name(&ingress(&BASIC)).as_ref());
    let check = |key, value: &str| parsed.check_auth_secret(Some(&secret_data(key, value)));
    assert!(parsed.check_auth_secret(None).unwrap().contains("default/users does not exist"));
    assert!(check("users", "").unwrap().contains("no key \"auth\""));
    assert_eq!(check("auth", &format!("ann:{HASH}\n\n")), None);
    let warning = check("auth", &format!("ann:{HASH}\nbob:hunter2")).unwrap();
    assert!(warning.starts_with("1 of the users") && !warning.contains("hunter2"), "{warning}");
}

#[tokio::test]
async fn satisfy_selects_whether_one_check_is_enough() {
    for (satisfy, inside, outside) in
        [("all", [401, 200], [403, 403]), ("any", [200, 200], [401, 200])]
    {
        let allowed = ("allowlist-source-range", "192.0.2.7");
        let mut site = Site::new("/", &[BASIC[0], BASIC[1], allowed, ("satisfy", satisfy)]);
        set_users(&site, "auth", &format!("ann:{HASH}"));
        assert_eq!([site.status(&[]).await, sign_in(&site, "ann:secret").await], inside);
        site.client = [198, 51, 100, 1].into();
        assert_eq!([site.status(&[]).await, sign_in(&site, "ann:secret").await], outside);
    }
}

#[tokio::test]
async fn a_client_cannot_set_identity_headers_when_authentication_is_skipped() {
    let mut site = Site::new(
        "/",
        &[
            ("auth-url", "http://auth.default.svc.cluster.local$request_uri"),
            ("auth-response-headers", "X-User"),
            ("allowlist-source-range", "192.0.2.7"),
            ("satisfy", "any"),
        ],
    );
    let forwarded = site.forward("GET /", &[("x-user", "admin"), ("x_user", "admin")]).await;
    assert_eq!(forwarded.request.headers.keys().collect::<Vec<_>>(), ["host"]);
    // The Service has no endpoints.
    site.client = [198, 51, 100, 1].into();
    assert_eq!(site.status(&[]).await, 500);
}

#[tokio::test]
async fn acme_challenges_need_neither_authentication_nor_https() {
    let annotations = [BASIC[0], BASIC[1], ("force-ssl-redirect", "true")];
    let site = Site::new("/.well-known/acme-challenge/token", &annotations);
    assert_eq!(site.status(&[]).await, 200);
    assert_eq!(site.filters.settings.https_redirect, HttpsRedirect::Never);
}

#[tokio::test]
async fn limits_count_each_client_and_survive_a_change_of_the_ingress() {
    let limits =
        [("limit-rpm", "1"), ("limit-burst-multiplier", "2"), ("limit-whitelist", "192.0.2.9")];
    let mut site = Site::new("/", &limits);
    for (client, admitted) in [(7, 3), (8, 3), (9, 10)] {
        site.client = [192, 0, 2, client].into();
        for request in 0..10 {
            assert_eq!(site.status(&[]).await, if request < admitted { 200 } else { 503 });
        }
    }
    site.filters = Site::new("/other", &limits[..2]).filters;
    site.client = CLIENT.into();
    assert_eq!(site.status(&[]).await, 503);

    let site = Site::new("/", &[("limit-connections", "1")]);
    let in_progress = site.forward("GET /", &[]).await;
    assert_eq!(site.status(&[]).await, 503);
    drop(in_progress);
    assert_eq!(site.status(&[]).await, 200);
}
