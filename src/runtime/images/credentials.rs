//! Reads registry logins from pull secrets and from the node's Docker configuration, and matches them to
//! images as upstream's kubelet does.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use k8s_openapi::api::core::v1 as core;
use serde_json::Value;

use super::reference::{Reference, normalize_registry};
use crate::reconcile::Object;
use crate::runtime::csi::kubelet_dir;
use crate::runtime::engine::{Credentials, IDENTITY_TOKEN_USER};
use crate::stdx::encoding::text;
use crate::stdx::sort::StableSort;

/// Credentials for the registries that match their `server`.
#[derive(Clone)]
pub(super) struct Login {
    pub credentials: Credentials,
    /// The uid of the pull secret or service account that has the credentials; `None` for the node's.
    pub owner_uid: Option<String>,
}

/// Splits a registry key of a Docker configuration, such as "https://*.example.com/v2/team", into host and
/// repository prefix.
fn host_and_path(key: &str) -> (&str, &str) {
    let key = key.split_once("://").map_or(key, |(_, rest)| rest);
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    let path = match path.split_once('/').unwrap_or((path, "")) {
        ("v1" | "v2", rest) => rest,
        _ => path,
    };
    (normalize_registry(host), path.trim_end_matches('/'))
}

pub(super) fn key_matches(key: &str, image: &Reference) -> bool {
    let (host, path) = host_and_path(key);
    let patterns = host.split(['.', ':']);
    let labels = image.registry.split(['.', ':']);
    let label_matches = |(pattern, label): (&str, &str)| match pattern.split_once('*') {
        Some((start, end)) => label.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern.eq_ignore_ascii_case(label),
    };

    patterns.clone().count() == labels.clone().count()
        && patterns.zip(labels).all(label_matches)
        && image.path.starts_with(path)
}

/// Returns the registry credentials that match an image, the most specific first.
pub(super) fn matching_logins(logins: &[Login], image: &Reference) -> Vec<Login> {
    let mut found: Vec<Login> = logins
        .iter()
        .filter(|login| key_matches(&login.credentials.server, image))
        .cloned()
        .collect();
    found.sort_stable_by_key(|login| {
        std::cmp::Reverse(host_and_path(&login.credentials.server).1.len())
    });
    found
}

pub(super) fn secret_logins(secret: &core::Secret) -> Vec<Login> {
    let data = |key: &str| {
        let bytes = &secret.data.as_ref()?.get(key)?.0;
        serde_json::from_str::<Value>(&text::decode(bytes).ok()?).ok()
    };
    let entries = data(".dockerconfigjson").and_then(|config| config.get("auths").cloned());
    parse_logins(&entries.or_else(|| data(".dockercfg")).unwrap_or_default(), Some(secret.uid()))
}

/// Reads the first `config.json` that exists in the kubelet's directories or in `~/.docker`.
pub(super) fn read_node_logins(node_dir: &Path) -> Vec<Login> {
    let home = std::env::home_dir().unwrap_or_else(|| PathBuf::from("/"));
    for dir in
        [node_dir, Path::new(kubelet_dir::PATH), &home.join(".docker"), Path::new("/.docker")]
    {
        let path = dir.join("config.json");
        let config = match text::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            read => read.and_then(|text| Ok(serde_json::from_str::<Value>(&text)?)),
        };

        match config {
            Ok(config) => return parse_logins(&config["auths"], None),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "failed to read registry credentials");
            }
        }
    }
    Vec::new()
}

fn parse_logins(entries: &Value, owner_uid: Option<&str>) -> Vec<Login> {
    let entries = entries.as_object().into_iter().flatten();
    let credentials = entries.filter_map(|(server, entry)| parse_credentials(server, entry));
    let owner_uid = owner_uid.map(str::to_owned);
    credentials.map(|credentials| Login { credentials, owner_uid: owner_uid.clone() }).collect()
}

/// Parses an entry of a Docker configuration, or the `auth` of a registries file.
pub(super) fn parse_credentials(server: &str, entry: &Value) -> Option<Credentials> {
    let text = |field: &str| entry[field].as_str().filter(|text| !text.is_empty());
    let credentials = |username: &str, password: &str| Credentials {
        username: username.to_owned(),
        password: password.to_owned(),
        server: server.to_owned(),
    };

    if let Some(token) = text("identitytoken").or_else(|| text("identity_token")) {
        return Some(credentials(IDENTITY_TOKEN_USER, token));
    }
    let Some(auth) = text("auth") else {
        return Some(credentials(text("username")?, text("password")?));
    };

    // The `base64` command wraps long lines, and some tools omit the padding.
    let auth: String = auth.split_whitespace().collect();
    let decoded =
        String::from_utf8(STANDARD_NO_PAD.decode(auth.trim_end_matches('=')).ok()?).ok()?;
    let (username, password) = decoded.split_once(':')?;
    Some(credentials(username, password))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn logins_are_chosen_by_registry_and_path() {
        let entries = json!({
            "https://index.docker.io/v1/": {"auth": "dTpw"},
            "reg.example.org:5000": {"username": "a", "password": "b"},
            "https://reg.example.org:5000/v2/team": {"auth": "dDp4\neQ==\n"},
            "*.example.com": {"username": "c", "password": "d"},
            "token.org": {"identitytoken": "e"},
        });
        let logins = parse_logins(&entries, None);
        let users = |image: &str| -> Vec<String> {
            let found = matching_logins(&logins, &Reference::parse(image));
            found.into_iter().map(|login| login.credentials.username).collect()
        };
        assert_eq!(users("busybox:1"), ["u"]);
        assert_eq!(users("reg.example.org:5000/x:1"), ["a"]);
        assert_eq!(users("reg.example.org:5000/team/x:1"), ["t", "a"]);
        assert_eq!(users("a.example.com/x:1"), ["c"]);
        assert_eq!(users("token.org/x:1"), [IDENTITY_TOKEN_USER]);
        for other in ["a.b.example.com/x:1", "reg.example.org/x:1", "a.example.com:1/x:1"] {
            assert!(users(other).is_empty(), "{other}");
        }
    }
}
