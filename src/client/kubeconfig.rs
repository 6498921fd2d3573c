//! Loads the server address, CA and credentials from a kubeconfig.
//!
//! Only client certificates and tokens are supported. Exec plugins and auth providers cause an error
//! instead of being ignored.
//!
//! A kubeconfig cluster has a single `server`. The admin kubeconfig that masters write lists the others
//! in a cluster extension ([`MASTERS`]), which kubectl preserves and ignores.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::object::Value;
use crate::object::meta::{self, text};
use crate::object::schema::decode::{self, Validation};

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
pub fn load(path: &Path, context: Option<&str>) -> Result<Access, Error> {
    let body = std::fs::read(path).map_err(|error| Error::Read(path.to_owned(), error))?;
    let invalid = |reason: String| Error::Content(path.to_owned(), reason);
    let config = decode::yaml(&body, None, Validation::Ignore)
        .map_err(|status| invalid(status.message))?
        .value;
    let context = context.unwrap_or_else(|| text(&config, &["current-context"])).to_owned();
    let context = find_named_entry(&config, "contexts", "context", &context).map_err(invalid)?;
    let cluster = find_named_entry(&config, "clusters", "cluster", text(context, &["cluster"]))
        .map_err(invalid)?;
    let user =
        find_named_entry(&config, "users", "user", text(context, &["user"])).map_err(invalid)?;
    for unsupported in ["exec", "auth-provider", "username"] {
        if user.get(unsupported).is_some() {
            return Err(invalid(format!("users: {unsupported} is not supported")));
        }
    }
    if cluster.get("insecure-skip-tls-verify") == Some(&Value::Bool(true)) {
        return Err(invalid("insecure-skip-tls-verify is not supported".to_owned()));
    }
    let base = path.parent().unwrap_or(Path::new("."));
    let data = |from: &Value, field: &str| file_or_data(from, field, base);
    let authority = data(cluster, "certificate-authority").map_err(invalid)?;
    let certificate = data(user, "client-certificate").map_err(invalid)?;
    let key = data(user, "client-key").map_err(invalid)?;
    let token = match (text(user, &["token"]), text(user, &["tokenFile"])) {
        ("", "") => None,
        ("", file) => {
            let file = base.join(file);
            let read = std::fs::File::open(&file).and_then(crate::stdx::text::read_utf8_or_utf16);
            Some(read.map_err(|error| Error::Read(file, error))?.trim().to_owned())
        }
        (token, _) => Some(token.to_owned()),
    };
    let or = |text: &str, default: &str| if text.is_empty() { default } else { text }.to_owned();
    Ok(Access {
        server: or(text(cluster, &["server"]), "https://127.0.0.1:6443"),
        others: master_urls(cluster),
        authority: authority.unwrap_or_default(),
        tls_server_name: cluster.get("tls-server-name").and_then(Value::as_str).map(str::to_owned),
        identity: certificate.zip(key),
        token,
        impersonate: Vec::new(),
        namespace: or(text(context, &["namespace"]), "default"),
    })
}

/// Returns the URLs of all masters from a kubeconfig cluster's `clusterd.io/masters` extension.
fn master_urls(cluster: &Value) -> Vec<String> {
    let all = cluster.get("extensions").and_then(Value::as_array).into_iter().flatten();
    let matching = all.filter(|extension| text(extension, &["name"]) == MASTERS);
    let urls =
        matching.filter_map(|extension| meta::at(extension, &["extension", "servers"])?.as_array());
    urls.flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn find_named_entry<'a>(
    config: &'a Value,
    list: &str,
    field: &str,
    name: &str,
) -> Result<&'a Value, String> {
    let entries = config.get(list).and_then(Value::as_array);
    entries
        .into_iter()
        .flatten()
        .find(|entry| text(entry, &["name"]) == name)
        .and_then(|entry| entry.get(field))
        .ok_or_else(|| format!("{list} has no entry {name:?}"))
}

fn file_or_data(from: &Value, field: &str, base: &Path) -> Result<Option<Vec<u8>>, String> {
    let inline = text(from, &[&format!("{field}-data")]);
    if !inline.is_empty() {
        let bytes = STANDARD.decode(inline);
        return bytes.map(Some).map_err(|_| format!("{field}-data is not valid base64"));
    }
    match text(from, &[field]) {
        "" => Ok(None),
        file => {
            let read = std::fs::read(base.join(file));
            read.map(Some).map_err(|error| format!("{field} {file}: {error}"))
        }
    }
}
