//! Reports the annotations that nothing has read. Those that may restrict access deny all requests.

use std::collections::BTreeMap;

use super::reader::{PREFIX, Reader, format_denial, format_warning, parse_bool};
use super::traefik;

/// Annotations with the value that describes what the proxy always does.
const ALWAYS_IN_EFFECT: &[(&str, &str)] = &[
    ("auth-tls-verify-client", "off"),
    ("enable-global-auth", "false"),
    ("enable-modsecurity", "false"),
    ("enable-opentelemetry", "false"),
    ("enable-owasp-core-rules", "false"),
    ("enable-rewrite-log", "false"),
    ("http2-push-preload", "false"),
    ("limit-rate", "0"),
    ("load-balance", "round_robin"),
    ("preserve-trailing-slash", "true"),
    ("proxy-buffering", "off"),
    ("proxy-http-version", "1.1"),
    ("proxy-max-temp-file-size", "0"),
    ("proxy-redirect-to", "off"),
    ("proxy-request-buffering", "off"),
    ("proxy-ssl-verify", "off"),
];

/// The start of the names of supported annotations, and the annotation that they need.
const DEPENDENCIES: &[(&str, &str)] = &[
    ("affinity-canary-behavior", "canary"),
    ("affinity-mode", "affinity"),
    ("auth-always-set-cookie", "auth-url"),
    ("auth-method", "auth-url"),
    ("auth-realm", "auth-type"),
    ("auth-request-redirect", "auth-url"),
    ("auth-response-headers", "auth-url"),
    ("auth-secret-type", "auth-type"),
    ("auth-signin", "auth-url"),
    ("auth-snippet", "auth-url"),
    ("canary-by-header-", "canary and canary-by-header"),
    ("canary-", "canary"),
    ("cors-", "enable-cors"),
    ("limit-allowlist", "limit-rps, limit-rpm or limit-connections"),
    ("limit-burst-multiplier", "limit-rps or limit-rpm"),
    ("limit-whitelist", "limit-rps, limit-rpm or limit-connections"),
    ("permanent-redirect-code", "permanent-redirect"),
    ("proxy-redirect-to", "proxy-redirect-from"),
    ("session-cookie-", "affinity"),
    ("temporal-redirect-code", "temporal-redirect"),
];

/// Parts of names that mark access control. They also catch misspelled names and those of other controllers.
const ACCESS_CONTROL_WORDS: &[&str] = &[
    "allow-list",
    "allowlist",
    "auth",
    "blacklist",
    "cidrs",
    "deny-list",
    "denylist",
    "jwt",
    "middlewares",
    "modsecurity",
    "oidc",
    "owasp",
    "passthrough",
    "plugins",
    "proxy-ssl-secret",
    "proxy-ssl-verify",
    "snippet",
    "source-range",
    "tls.options",
    "waf",
    "whitelist",
];

/// The start of names that have such a part, but without which no more requests are admitted.
const TUNING_ONLY: &[&str] =
    &["auth-cache-", "auth-keepalive", "modsecurity-transaction-id", "proxy-ssl-verify-depth"];

/// The prefixes of other controllers, besides those that end with `ingress.kubernetes.io`.
const OTHER_CONTROLLERS: &[&str] =
    &["haproxy-ingress.github.io", "haproxy.org", "konghq.com", "nginx.com", "nginx.org"];

pub(super) fn may_restrict_access(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    ACCESS_CONTROL_WORDS.iter().any(|word| name.contains(word))
        && !TUNING_ONLY.iter().any(|start| name.starts_with(start))
}

fn is_always_in_effect(name: &str, value: &str) -> bool {
    let value = parse_bool(value).map_or(value, |flag| if flag { "true" } else { "false" });
    let is_same = |known: &str| known == value || (known == "0" && value == "false");
    ALWAYS_IN_EFFECT.iter().any(|(known, known_value)| *known == name && is_same(known_value))
}

/// `annotations` are all annotations of the Ingress.
pub(super) fn report_unread(reader: &mut Reader<'_>, annotations: &BTreeMap<String, String>) {
    let skips_client_certificates = reader.unread.get("auth-tls-verify-client") == Some(&"off");
    for (name, value) in std::mem::take(&mut reader.unread) {
        if value.is_empty() || is_always_in_effect(name, value) {
            continue;
        }

        let needed = DEPENDENCIES.iter().find(|(start, _)| name.starts_with(start));
        let needed = needed.filter(|(_, needed)| !is_enabled(annotations, needed));
        if let Some((_, needed)) = needed {
            reader.warn(name, &format!("it has no effect without {needed}"));
        } else if DEPENDENCIES.iter().any(|(start, _)| name == *start)
            || !may_restrict_access(name)
            || (skips_client_certificates && name.starts_with("auth-tls-"))
        {
            reader.warn(name, "it is not supported");
        } else {
            reader.deny(name, "it is not supported");
        }
    }

    report_other_controllers(reader, annotations);
}

fn is_enabled(annotations: &BTreeMap<String, String>, name: &str) -> bool {
    let value = annotations.get(&format!("{PREFIX}{name}")).map(|value| value.trim());
    value.is_some_and(|value| !value.is_empty() && !matches!(parse_bool(value), Ok(false)))
}

fn report_other_controllers(reader: &mut Reader<'_>, annotations: &BTreeMap<String, String>) {
    const PROBLEM: &str = "it belongs to another ingress controller";
    for (key, value) in annotations.iter().filter(|(key, _)| !key.starts_with(PREFIX)) {
        let Some((domain, name)) = key.split_once('/') else { continue };
        let is_foreign =
            domain.ends_with("ingress.kubernetes.io") || OTHER_CONTROLLERS.contains(&domain);
        // Charts often set the same annotation for several controllers.
        let is_repeated = annotations.get(&format!("{PREFIX}{name}")) == Some(value);
        if !is_foreign
            || is_repeated
            || value.trim().is_empty()
            || traefik::is_supported(key, value)
        {
            continue;
        }

        if may_restrict_access(name) && !matches!(value.trim(), "false" | "off" | "none") {
            reader.denials.push(format_denial(key, PROBLEM));
        } else if !(reader.is_for_traefik && traefik::is_of_router(key)) {
            reader.warnings.push(format_warning(key, PROBLEM));
        }
    }
}
