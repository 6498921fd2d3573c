//! Generates generic, TLS and registry Secrets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde::Serialize;
use serde_json::json;

use super::data::{Entries, Sources, name_with_hash, read_file};
use super::fields::escape_like_go;
use crate::object::Value;
use crate::object::well_known::{DOCKER_CONFIG_KEY, secret_type};
use crate::stdx::encoding::text;

/// The subcommands of `ctl create secret`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum Secret {
    /// Create a Secret from files or literal values
    Generic {
        #[command(flatten)]
        name: SecretName,
        #[command(flatten)]
        sources: Sources,
        /// Type of the Secret [default: Opaque]
        #[arg(long = "type", value_name = "TYPE")]
        secret_type: Option<String>,
    },
    /// Create a Secret from a certificate and its key
    Tls {
        #[command(flatten)]
        name: SecretName,
        #[command(flatten)]
        files: TlsFiles,
    },
    /// Create a Secret for pulling images from a registry
    DockerRegistry {
        #[command(flatten)]
        name: SecretName,
        #[command(flatten)]
        login: RegistryLogin,
    },
}

#[derive(Args, Clone, Debug)]
pub(super) struct SecretName {
    /// Name of the Secret
    name: String,
    /// Append a hash of the content to the name
    #[arg(long)]
    append_hash: bool,
}

#[derive(Args, Clone, Debug)]
pub(super) struct TlsFiles {
    /// Certificate chain in PEM format
    #[arg(long, value_name = "PATH")]
    cert: PathBuf,
    /// Private key in PEM format
    #[arg(long, value_name = "PATH")]
    key: PathBuf,
}

#[derive(Args, Clone, Debug)]
pub(super) struct RegistryLogin {
    /// Address of the registry
    #[arg(long, value_name = "SERVER", default_value = "https://index.docker.io/v1/")]
    docker_server: String,
    /// User name at the registry
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    docker_username: String,
    /// Password or token at the registry
    #[arg(long, value_name = "PASSWORD", default_value = "", hide_default_value = true)]
    docker_password: String,
    /// Email address at the registry
    #[arg(long, value_name = "EMAIL")]
    docker_email: Option<String>,
    /// Docker's config.json, instead of the other flags
    #[arg(long, value_name = "[KEY=]PATH", value_delimiter = ',',
          conflicts_with_all = ["docker_server", "docker_username", "docker_password", "docker_email"])]
    from_file: Vec<String>,
}

#[derive(Serialize)]
struct DockerConfig<'a> {
    auths: BTreeMap<&'a str, DockerAuth<'a>>,
}

#[derive(Serialize)]
struct DockerAuth<'a> {
    username: &'a str,
    password: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    email: Option<&'a str>,
    auth: String,
}

impl Secret {
    pub(super) fn manifest(&self) -> anyhow::Result<Value> {
        Ok(match self {
            Self::Generic { name, sources, secret_type } => {
                name.manifest(secret_type.as_deref(), &sources.read()?)
            }
            Self::Tls { name, files } => name.manifest(Some(secret_type::TLS), &files.read()?),
            Self::DockerRegistry { name, login } => {
                name.manifest(Some(secret_type::DOCKER_CONFIG_JSON), &login.entries()?)
            }
        })
    }
}

impl SecretName {
    fn manifest(&self, secret_type: Option<&str>, entries: &Entries) -> Value {
        let data = entries.to_base64();

        let mut name = self.name.clone();
        if self.append_hash {
            let secret_type = secret_type.unwrap_or_default();
            let content =
                json!({"data": data, "kind": "Secret", "name": name, "type": secret_type});
            name = name_with_hash(&name, &content);
        }

        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": name},
            "type": secret_type,
            "data": data,
        })
    }
}

fn read_pem(path: &Path) -> anyhow::Result<Vec<u8>> {
    let bytes = read_file(path)?;
    let pem =
        text::decode(&bytes).with_context(|| format!("cannot read {} as PEM", path.display()))?;
    Ok(pem.as_bytes().to_vec())
}

impl TlsFiles {
    fn read(&self) -> anyhow::Result<Entries> {
        let certificate = read_pem(&self.cert)?;
        let key = read_pem(&self.key)?;
        self.check_pair(&certificate, &key)?;

        let mut entries = Entries::default();
        entries.add("tls.crt", certificate)?;
        entries.add("tls.key", key)?;
        Ok(entries)
    }

    fn check_pair(&self, certificate: &[u8], key: &[u8]) -> anyhow::Result<()> {
        let cert_path = self.cert.display();
        let key_path = self.key.display();

        // The parser's errors are dropped, because they can quote the file.
        let certificate = CertificateDer::from_pem_slice(certificate).ok();
        let certificate =
            certificate.with_context(|| format!("{cert_path} has no certificate in PEM format"))?;
        let key = PrivateKeyDer::from_pem_slice(key).ok();
        let key =
            key.with_context(|| format!("{key_path} has no unencrypted key in PEM format"))?;

        // A key that rustls cannot use, such as P-521, may still suit the pod that mounts it.
        let provider = rustls::crypto::ring::default_provider();
        let pair = CertifiedKey::from_der(vec![certificate], key, &provider);
        anyhow::ensure!(
            !matches!(pair, Err(rustls::Error::InconsistentKeys(_))),
            "{key_path} is not the key of the first certificate in {cert_path}"
        );
        Ok(())
    }
}

impl RegistryLogin {
    fn entries(&self) -> anyhow::Result<Entries> {
        let mut entries = Entries::default();
        if self.from_file.is_empty() {
            entries.add(DOCKER_CONFIG_KEY, self.docker_config()?.into_bytes())?;
        }

        for source in &self.from_file {
            match source.contains('=') {
                true => entries.add_path(source)?,
                false => entries.add_path(&format!("{DOCKER_CONFIG_KEY}={source}"))?,
            }
        }
        Ok(entries)
    }

    fn docker_config(&self) -> anyhow::Result<String> {
        let server = self.docker_server.as_str();
        let username = self.docker_username.as_str();
        let password = self.docker_password.as_str();
        anyhow::ensure!(
            ![server, username, password].contains(&""),
            "pass --from-file, or --docker-username, --docker-password and --docker-server"
        );

        let auth = DockerAuth {
            username,
            password,
            email: self.docker_email.as_deref().filter(|email| !email.is_empty()),
            auth: STANDARD.encode(format!("{username}:{password}")),
        };
        let config = DockerConfig { auths: BTreeMap::from([(server, auth)]) };
        Ok(escape_like_go(&serde_json::to_string(&config)?))
    }
}
