//! The flags of automatic certificates.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use instant_acme::{ExternalAccountKey, LetsEncrypt};

use super::dns::{ConfigError, DnsSettings};
use super::settings::{AcmeSettings, parse_roots};
use crate::stdx::encoding::text;
use crate::stdx::net::tls::TrustedCertificates;

const SERVER: &str = "acme_server";

/// The flags of automatic certificates.
#[derive(Args, Clone, Debug)]
pub(crate) struct AcmeOptions {
    /// ACME server for Ingresses with the annotation kubernetes.io/tls-acme=true: letsencrypt,
    /// letsencrypt-staging, or the URL of a directory. Setting it accepts the server's terms of service
    #[arg(long, value_name = "URL", value_parser = parse_server)]
    acme_server: Option<String>,
    /// Contact address of the ACME account
    #[arg(long, value_name = "ADDRESS", value_parser = parse_email)]
    #[arg(requires = SERVER)]
    acme_email: Option<String>,
    /// PEM file with the CAs that verify the ACME server's TLS certificate [default: the host's root CAs]
    #[arg(long, value_name = "FILE", requires = SERVER)]
    acme_ca_file: Option<PathBuf>,
    /// Key ID for external account binding, which some ACME servers require
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    #[arg(requires = "acme_eab_key_file")]
    acme_eab_key_id: Option<String>,
    /// File with the base64url HMAC key for external account binding
    #[arg(long, value_name = "FILE", requires_all = [SERVER, "acme_eab_key_id"])]
    acme_eab_key_file: Option<PathBuf>,
    /// YAML file with the DNS zones whose hosts are validated with DNS-01, which wildcards and Gateways need
    #[arg(long, value_name = "FILE", requires = SERVER)]
    acme_dns_file: Option<PathBuf>,
}

/// The ACME settings, with the content of their files.
pub(crate) struct AcmeConfig {
    /// The URL of the server's directory.
    pub(super) server: String,
    pub(super) email: Option<String>,
    /// `None` selects the host's root CAs.
    pub(super) roots: Option<TrustedCertificates>,
    pub(super) external_account: Option<ExternalAccountKey>,
    /// `None` if all hosts are validated with HTTP-01.
    pub(super) dns: Option<Arc<DnsSettings>>,
}

pub(crate) fn parse_server(text: &str) -> Result<String, &'static str> {
    match text.trim().to_lowercase().as_str() {
        "letsencrypt" => Ok(LetsEncrypt::Production.url().to_owned()),
        "letsencrypt-staging" => Ok(LetsEncrypt::Staging.url().to_owned()),
        _ => (text.parse().ok().filter(is_directory_url).map(String::from))
            .ok_or("must be letsencrypt, letsencrypt-staging or https://HOST/DIRECTORY"),
    }
}

fn is_directory_url(url: &url::Url) -> bool {
    url.scheme() == "https"
        && url.username().is_empty()
        && url.password().is_none()
        && url.as_str().parse::<http::Uri>().is_ok()
}

pub(crate) fn parse_email(text: &str) -> Result<String, &'static str> {
    let address = text.trim().trim_start_matches("mailto:");
    let has_parts = address.split_once('@').is_some_and(|(user, domain)| {
        !user.is_empty() && !domain.is_empty() && !domain.contains('@')
    });
    match has_parts && !address.contains([' ', ',', '<', '?']) {
        true => Ok(address.to_owned()),
        false => Err("must be one address, such as admin@example.com"),
    }
}

/// Why a file that a flag names cannot be used.
#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error("{flag} {}: {error}", path.display())]
    Unreadable { flag: &'static str, path: PathBuf, error: io::Error },
    #[error("--acme-ca-file {}: holds no PEM certificate", .0.display())]
    NoCertificate(PathBuf),
    #[error("--acme-eab-key-file {}: must hold only the key, in base64url", .0.display())]
    InvalidKey(PathBuf),
    #[error("--acme-dns-file {}: {error}", path.display())]
    InvalidZones { path: PathBuf, error: ConfigError },
}

fn read_file(flag: &'static str, path: &Path) -> Result<String, FileError> {
    text::read(path).map_err(|error| FileError::Unreadable { flag, path: path.to_owned(), error })
}

fn read_roots(path: &Path) -> Result<TrustedCertificates, FileError> {
    let pem = read_file("--acme-ca-file", path)?;
    parse_roots(&pem).ok_or_else(|| FileError::NoCertificate(path.to_owned()))
}

fn read_external_account(id: &str, path: &Path) -> Result<ExternalAccountKey, FileError> {
    let text = read_file("--acme-eab-key-file", path)?;
    let text = text.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");

    let key = URL_SAFE_NO_PAD.decode(text).ok().filter(|key| !key.is_empty());
    let key = key.ok_or_else(|| FileError::InvalidKey(path.to_owned()))?;
    Ok(ExternalAccountKey::new(id.to_owned(), &key))
}

fn read_zones(path: &Path) -> Result<Arc<DnsSettings>, FileError> {
    let text = read_file("--acme-dns-file", path)?;

    let settings = DnsSettings::parse(&text, path.parent().unwrap_or(path));
    settings.map(Arc::new).map_err(|error| FileError::InvalidZones { path: path.to_owned(), error })
}

impl AcmeOptions {
    /// Reads the files that the flags name. Returns `None` if automatic certificates are off.
    pub(crate) fn load(&self) -> Result<Option<AcmeConfig>, String> {
        self.read_files().map_err(|error| error.to_string())
    }

    /// Whether automatic certificates are on.
    pub(crate) fn has_server(&self) -> bool {
        self.acme_server.is_some()
    }

    /// Returns the settings that all masters can share. Does blocking I/O.
    pub(crate) fn settings(&self) -> anyhow::Result<AcmeSettings> {
        let ca_file = self.acme_ca_file.as_deref();
        Ok(AcmeSettings {
            server: self.acme_server.clone(),
            email: self.acme_email.clone(),
            ca_certificates: ca_file.map(|path| read_file("--acme-ca-file", path)).transpose()?,
        })
    }

    fn read_files(&self) -> Result<Option<AcmeConfig>, FileError> {
        let Some(server) = self.acme_server.clone() else { return Ok(None) };
        let binding = self.acme_eab_key_id.as_ref().zip(self.acme_eab_key_file.as_ref());
        Ok(Some(AcmeConfig {
            server,
            email: self.acme_email.clone(),
            roots: self.acme_ca_file.as_deref().map(read_roots).transpose()?,
            external_account: binding
                .map(|(id, path)| read_external_account(id, path))
                .transpose()?,
            dns: self.acme_dns_file.as_deref().map(read_zones).transpose()?,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_need_https_and_emails_are_single_addresses() {
        assert_eq!(parse_server(" https://ca.test/dir ").unwrap(), "https://ca.test/dir");
        assert_eq!(parse_server("LetsEncrypt").unwrap(), LetsEncrypt::Production.url());
        for invalid in ["", "true", "ca.test/dir", "http://ca.test/dir", "https://a:b@ca.test/"] {
            assert!(parse_server(invalid).is_err(), "{invalid}");
        }
        assert_eq!(parse_email("mailto:a@b.test").unwrap(), "a@b.test");
        for invalid in ["", "a", "@b.test", "a@b.test,c@d.test", "A <a@b.test>"] {
            assert!(parse_email(invalid).is_err(), "{invalid}");
        }
    }
}
