//! Loads the server address, CA and credentials from a kubeconfig.
//!
//! Client certificates, tokens and exec plugins are supported. A field that is not, such as
//! `auth-provider`, causes an error instead of being ignored.
//!
//! A kubeconfig cluster has a single `server`. The admin kubeconfig that masters write lists the others
//! in a cluster extension ([`MASTERS`]), which kubectl preserves and ignores.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::credentials::{CredentialSource, ExecPlugin};
use crate::object::Value;
use crate::object::meta::text;
use crate::object::schema::decode::{self, Validation};
use crate::stdx::encoding::text::decode;

/// Where a server writes the administrator's kubeconfig by default.
pub(crate) const ADMIN_PATH: &str = "/etc/clusterd/kubeconfig.yaml";

/// The name of the cluster extension whose `servers` field lists the URLs of all masters.
pub const MASTERS: &str = "clusterd.io/masters";

/// The addresses of a cluster's API servers and the credentials for them.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The URL of the API server to try first, such as `https://127.0.0.1:6443`.
    pub server: String,
    /// URLs of further servers, used when `server` is unreachable.
    pub others: Vec<String>,
    /// The trusted CA certificates, in PEM.
    pub authority: Vec<u8>,
    /// The name to verify in the API server's certificate, if it differs from the URL's host
    /// (`tls-server-name`).
    pub tls_server_name: Option<String>,
    /// PEM client certificate chain and key.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
    /// A bearer token.
    pub token: Option<String>,
    /// Impersonation headers (`impersonate-user`, `impersonate-group`).
    pub impersonate: Vec<(String, String)>,
    /// The context's namespace, or "default" if it has none.
    pub namespace: String,
}

/// An error from loading a kubeconfig.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kubeconfig or a token file could not be read.
    #[error("cannot read {0}")]
    Read(PathBuf, #[source] std::io::Error),
    /// The kubeconfig is invalid or uses an unsupported feature.
    #[error("kubeconfig {0}: {1}")]
    Content(PathBuf, String),
}

/// Loads the kubeconfig at `path`. `context`, if given, overrides its `current-context`.
///
/// A user with an exec plugin is an error, because [`Access`] holds only fixed credentials.
pub fn load(path: &Path, context: Option<&str>) -> Result<Access, Error> {
    match KubeconfigFiles::read(&[path.to_owned()])?.resolve(context)? {
        (_, Some(CredentialSource::Exec(_))) => {
            Err(Error::Content(path.to_owned(), "users: exec is not supported here".to_owned()))
        }
        (access, _) => Ok(access),
    }
}

/// The fields that clusterd does not implement, with what to use instead.
const UNSUPPORTED: [(&str, &str); 5] = [
    ("auth-provider", "use an exec plugin, such as kubelogin for OpenID Connect"),
    ("username", "use a token, a client certificate or an exec plugin"),
    ("password", "use a token, a client certificate or an exec plugin"),
    ("insecure-skip-tls-verify", "set certificate-authority, and tls-server-name if needed"),
    ("proxy-url", "connect directly, or use kubectl"),
];

/// One or more merged kubeconfig files. As in kubectl, the first file that defines an entry or field
/// wins.
pub(crate) struct KubeconfigFiles {
    /// The path and content of each kubeconfig file. Never empty.
    files: Vec<(PathBuf, Value)>,
}

/// A cluster, context or user, with the file that defines it.
pub(crate) struct NamedEntry<'a> {
    pub(crate) fields: &'a Value,
    path: &'a Path,
    /// How error messages name this kubeconfig entry, such as `user "admin"`.
    label: String,
}

/// A context with the entries that it names.
pub(crate) struct ContextEntries<'a> {
    context: NamedEntry<'a>,
    pub(crate) cluster: NamedEntry<'a>,
    pub(crate) user: NamedEntry<'a>,
}

impl KubeconfigFiles {
    /// Reads the files. Missing ones are skipped, unless all are missing.
    pub(crate) fn read(paths: &[PathBuf]) -> Result<Self, Error> {
        let mut existing: Vec<PathBuf> = paths.iter().filter(|it| it.exists()).cloned().collect();
        if existing.is_empty() {
            existing.push(paths.first().cloned().unwrap_or_default());
        }

        let mut files = Vec::new();
        for path in existing {
            let body = crate::stdx::encoding::text::read(&path)
                .map_err(|error| Error::Read(path.clone(), error))?;
            let config = match body.trim() {
                "" => json!({}),
                _ => match decode::yaml(body.as_bytes(), None, Validation::Ignore) {
                    Ok(decoded) if decoded.value.is_object() => decoded.value,
                    Ok(_) => return Err(Error::Content(path, "is not a YAML map".to_owned())),
                    Err(status) => return Err(Error::Content(path, status.message)),
                },
            };
            files.push((path, config));
        }

        Ok(Self { files })
    }

    /// Returns the first file, which is the one that `use-context` changes.
    pub(crate) fn first(&self) -> &(PathBuf, Value) {
        &self.files[0]
    }

    /// Returns all files as one document.
    pub(crate) fn merged(&self) -> Value {
        let mut merged = self.first().1.clone();
        for (_, config) in &self.files[1..] {
            for (field, value) in config.as_object().into_iter().flatten() {
                match (&mut merged[field], value) {
                    (Value::Array(known), Value::Array(entries)) => {
                        for entry in entries {
                            if known.iter().all(|known| known["name"] != entry["name"]) {
                                known.push(entry.clone());
                            }
                        }
                    }
                    (known, _) if known.is_null() || *known == "" => *known = value.clone(),
                    _ => {}
                }
            }
        }
        merged
    }

    /// Finds an entry of the list `clusters`, `contexts` or `users`; `kind` is the list's singular.
    fn find(&self, kind: &str, name: &str) -> Result<NamedEntry<'_>, Error> {
        let list = format!("{kind}s");
        for (path, config) in &self.files {
            let mut entries = config[&list].as_array().into_iter().flatten();
            if let Some(entry) = entries.find(|entry| text(entry, &["name"]) == name) {
                let label = format!("{kind} {name:?}");
                return Ok(NamedEntry { fields: &entry[kind], path, label });
            }
        }

        let reason = match (kind, name) {
            ("context", "") => "current-context is not set: pass --context".to_owned(),
            _ => format!("{list} has no entry {name:?}"),
        };
        Err(Error::Content(self.first().0.clone(), reason))
    }

    /// Finds a context, by default the current one.
    pub(crate) fn entries(&self, context: Option<&str>) -> Result<ContextEntries<'_>, Error> {
        let mut current = self.files.iter().map(|(_, config)| text(config, &["current-context"]));
        let context = context.or_else(|| current.find(|name| !name.is_empty()));
        let context = self.find("context", context.unwrap_or_default())?;
        let cluster = self.find("cluster", context.text("cluster").unwrap_or_default())?;
        let user = match context.text("user") {
            Some(name) => self.find("user", name)?,
            None => NamedEntry { fields: &Value::Null, path: context.path, label: "user".into() },
        };
        Ok(ContextEntries { context, cluster, user })
    }

    /// Returns the address and credentials of a context, and where to get new credentials.
    pub(crate) fn resolve(
        &self,
        context: Option<&str>,
    ) -> Result<(Access, Option<CredentialSource>), Error> {
        let ContextEntries { context, cluster, user } = self.entries(context)?;
        cluster.refuse_unsupported_fields()?;
        user.refuse_unsupported_fields()?;

        let server = cluster.text("server").unwrap_or("https://127.0.0.1:6443");
        if server.parse::<http::Uri>().is_ok_and(|uri| !["", "/"].contains(&uri.path())) {
            return Err(cluster.error("a server URL with a path is not supported: use kubectl"));
        }

        let identity = user.identity()?;
        let mut access = Access {
            server: server.to_owned(),
            others: master_urls(cluster.fields),
            authority: cluster.pem("certificate-authority")?.unwrap_or_default(),
            tls_server_name: cluster.text("tls-server-name").map(str::to_owned),
            identity,
            token: user.text("token").map(|token| token.trim().to_owned()),
            impersonate: impersonation_headers(user.fields),
            namespace: context.text("namespace").unwrap_or("default").to_owned(),
        };
        let source = credential_source(&user, &cluster, &mut access)?;
        Ok((access, source))
    }
}

impl NamedEntry<'_> {
    pub(crate) fn error(&self, reason: impl std::fmt::Display) -> Error {
        Error::Content(self.path.to_owned(), format!("{}: {reason}", self.label))
    }

    pub(crate) fn text(&self, field: &str) -> Option<&str> {
        self.fields[field].as_str().filter(|text| !text.is_empty())
    }

    /// Returns the directory that relative paths start from.
    pub(crate) fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("."))
    }

    pub(crate) fn has(&self, field: &str) -> bool {
        let value = &self.fields[field];
        !value.is_null() && *value != false && *value != ""
    }

    /// Returns a user's certificate chain and key.
    pub(crate) fn identity(&self) -> Result<Option<(Vec<u8>, Vec<u8>)>, Error> {
        match (self.pem("client-certificate")?, self.pem("client-key")?) {
            (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
            (None, None) => Ok(None),
            _ => Err(self.error("needs both client-certificate and client-key")),
        }
    }

    fn refuse_unsupported_fields(&self) -> Result<(), Error> {
        match UNSUPPORTED.iter().find(|(field, _)| self.has(field)) {
            Some((field, advice)) => Err(self.error(format!("{field} is not supported: {advice}"))),
            None => Ok(()),
        }
    }

    /// Returns the PEM text in `FIELD-data`, or in the file that `FIELD` names.
    pub(crate) fn pem(&self, field: &str) -> Result<Option<Vec<u8>>, Error> {
        let bytes = if let Some(inline) = self.text(&format!("{field}-data")) {
            let decoded = STANDARD.decode(inline.split_whitespace().collect::<String>());
            decoded.map_err(|_| self.error(format!("{field}-data is not valid base64")))?
        } else if let Some(file) = self.text(field) {
            let read = std::fs::read(self.directory().join(file));
            read.map_err(|error| self.error(format!("{field} {file}: {error}")))?
        } else {
            return Ok(None);
        };
        let pem = decode(&bytes).map_err(|error| self.error(format!("{field}: {error}")))?;
        Ok(Some(pem.as_bytes().to_vec()))
    }
}

/// Returns where a user's credentials come from if they can change, and reads a token file once. As in
/// client-go, fixed credentials take precedence over an exec plugin.
fn credential_source(
    user: &NamedEntry<'_>,
    cluster: &NamedEntry<'_>,
    access: &mut Access,
) -> Result<Option<CredentialSource>, Error> {
    if access.token.is_some() {
        return Ok(None);
    }

    if let Some(file) = user.text("tokenFile") {
        let file = user.directory().join(file);
        let token = crate::stdx::encoding::text::read(&file)
            .map_err(|error| Error::Read(file.clone(), error))?;
        access.token = Some(token.trim().to_owned());
        return Ok(Some(CredentialSource::TokenFile(file)));
    }

    let exec = &user.fields["exec"];
    if exec.is_null() || access.identity.is_some() {
        return Ok(None);
    }

    let config = extension(cluster.fields, "client.authentication.k8s.io/exec");
    let mut info = json!({"server": access.server, "config": config});
    if !access.authority.is_empty() {
        info["certificate-authority-data"] = STANDARD.encode(&access.authority).into();
    }
    if let Some(name) = &access.tls_server_name {
        info["tls-server-name"] = name.as_str().into();
    }

    let plugin = ExecPlugin::parse(exec, user.directory(), info);
    Ok(Some(CredentialSource::Exec(plugin.map_err(|it| user.error(format!("exec: {it}")))?)))
}

/// Returns the headers for a user's `as`, `as-uid`, `as-groups` and `as-user-extra`.
fn impersonation_headers(user: &Value) -> Vec<(String, String)> {
    let mut headers = Vec::new();
    let mut add = |name: &str, values: &Value| {
        let values = values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice);
        let values = values.iter().filter_map(Value::as_str).filter(|value| !value.is_empty());
        headers.extend(values.map(|value| (format!("impersonate-{name}"), value.to_owned())));
    };

    for (field, name) in [("as", "user"), ("as-uid", "uid"), ("as-groups", "group")] {
        add(name, &user[field]);
    }
    for (key, values) in user["as-user-extra"].as_object().into_iter().flatten() {
        add(&format!("extra-{}", crate::stdx::encoding::percent::encode_segment(key)), values);
    }
    headers
}

fn extension<'a>(cluster: &'a Value, name: &str) -> Option<&'a Value> {
    let mut all = cluster["extensions"].as_array().into_iter().flatten();
    all.find(|extension| text(extension, &["name"]) == name)?.get("extension")
}

/// Returns the URLs of all masters from a kubeconfig cluster's `clusterd.io/masters` extension.
fn master_urls(cluster: &Value) -> Vec<String> {
    let urls = extension(cluster, MASTERS).and_then(|masters| masters["servers"].as_array());
    urls.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(cluster: &Value, user: &Value) -> Value {
        json!({"current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u"}}],
            "clusters": [{"name": "k", "cluster": cluster}], "users": [{"name": "u", "user": user}]})
    }

    fn resolve(cluster: &Value, user: &Value) -> Result<Access, String> {
        let files = KubeconfigFiles { files: vec![("kubeconfig".into(), config(cluster, user))] };
        files.resolve(None).map(|(access, _)| access).map_err(|error| error.to_string())
    }

    #[test]
    fn the_first_file_wins_and_paths_are_relative_to_their_file() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("other")).unwrap();
        let paths = ["missing", "empty", "first", "other/second"].map(|it| dir.path().join(it));
        let first = json!({"clusters": [{"name": "k", "cluster": {"server": "https://first"}}]});
        let second = config(&json!({"server": "https://second"}), &json!({"tokenFile": "token"}));
        std::fs::write(&paths[1], "").unwrap();
        std::fs::write(&paths[2], first.to_string()).unwrap();
        std::fs::write(&paths[3], second.to_string()).unwrap();
        std::fs::write(dir.path().join("other/token"), b"\xff\xfea\0\r\0\n\0").unwrap();
        let files = KubeconfigFiles::read(&paths).unwrap();
        let (access, _) = files.resolve(None).unwrap();
        assert_eq!((access.server.as_str(), access.token.as_deref()), ("https://first", Some("a")));
        assert_eq!(files.merged()["clusters"], first["clusters"]);
        assert_eq!(files.merged()["current-context"], "c");
        assert!(matches!(KubeconfigFiles::read(&paths[..1]), Err(Error::Read(..))));
    }

    #[test]
    fn fields_take_effect_or_are_refused_by_name() {
        let none = json!({});
        for (cluster, user, words) in [
            (json!({"proxy-url": "http://proxy"}), json!({}), "proxy-url is not supported"),
            (json!({"insecure-skip-tls-verify": true}), json!({}), "insecure-skip-tls-verify"),
            (json!({"server": "https://a/k8s/clusters/c"}), json!({}), "with a path"),
            (json!({"certificate-authority-data": "?"}), json!({}), "not valid base64"),
            (json!({}), json!({"auth-provider": {"name": "oidc"}}), "use an exec plugin"),
            (json!({}), json!({"client-key-data": STANDARD.encode("-----BEGIN")}), "needs both"),
            (json!({}), json!({"exec": {"command": "a"}}), "user \"u\": exec: apiVersion"),
        ] {
            let error = resolve(&cluster, &user).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
        assert!(
            resolve(&json!({"insecure-skip-tls-verify": false}), &json!({"exec": null})).is_ok()
        );
        let user = json!({"as": "a", "as-groups": ["b"], "as-user-extra": {"x/y": ["c"]}});
        let headers = resolve(&none, &user).unwrap().impersonate;
        let headers: Vec<String> =
            headers.iter().map(|(name, it)| format!("{name}: {it}")).collect();
        assert_eq!(
            headers,
            ["impersonate-user: a", "impersonate-group: b", "impersonate-extra-x%2Fy: c"]
        );
    }
}
