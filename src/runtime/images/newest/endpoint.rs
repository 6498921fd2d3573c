//! Where to reach a registry and whom to trust, by the settings that Docker has for its pulls.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ipnet::IpNet;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::runtime::engine::EngineFeatures;
use crate::runtime::images::reference::Reference;
use crate::runtime::images::registry_tls::DOCKER_DIRECTORY;
use crate::stdx::net::tls::{TrustedCertificates, system_roots, unverified_client_builder};

const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_API: &str = "registry-1.docker.io";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// One address at which a registry or its mirror may answer.
#[derive(Clone)]
pub(super) struct Endpoint {
    /// The host's name, with its port and any path before `/v2/`.
    address: String,
    /// Whether Docker takes any certificate from it, or none.
    is_insecure: bool,
    is_plain: bool,
    /// Whether it is from `registry-mirrors` in Docker's configuration.
    pub is_mirror_of_docker: bool,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}://{}", if self.is_plain { "http" } else { "https" }, self.address)
    }
}

impl Endpoint {
    /// Returns the addresses that Docker would try for an image, in its order.
    pub(super) async fn all_of(image: &Reference, docker: &EngineFeatures) -> Vec<Self> {
        let secure = |address: &str| Self {
            address: address.trim_end_matches('/').to_owned(),
            is_insecure: false,
            is_plain: false,
            is_mirror_of_docker: false,
        };

        if image.registry == DOCKER_HUB {
            let mirrors = docker.hub_mirrors.iter().filter_map(|url| {
                let (scheme, address) = url.split_once("://")?;
                let mirror = secure(address);
                let is_insecure = docker.insecure_registries.contains(&mirror.address);
                let is_plain = scheme == "http";
                Some(Self { is_insecure, is_plain, is_mirror_of_docker: true, ..mirror })
            });
            return mirrors.chain([secure(DOCKER_HUB_API)]).collect();
        }

        let is_insecure = is_insecure(&image.registry, &docker.insecure_registries).await;
        vec![Self { is_insecure, ..secure(&image.registry) }]
    }

    /// Changes to plain HTTP, if Docker would try that next. Returns whether it has.
    pub(super) fn drop_tls(&mut self) -> bool {
        self.is_insecure && !std::mem::replace(&mut self.is_plain, true)
    }

    /// Whether a login or a token may travel without TLS.
    pub(super) fn allows_plain_text(&self) -> bool {
        self.is_insecure || self.is_plain
    }

    /// Reads the system's CAs, and the registry's files in Docker's `certs.d`. Blocks.
    pub(super) fn tls(&self) -> Result<ClientConfig> {
        let host = self.address.split('/').next().unwrap_or_default();
        let files = std::fs::read_dir(Path::new(DOCKER_DIRECTORY).join(host));
        let files = Vec::from_iter(files.into_iter().flatten().flatten().map(|file| file.path()));
        let with_extension = |wanted: &'static str| {
            files.iter().filter(move |file| file.extension().is_some_and(|own| own == wanted))
        };

        let builder = if self.allows_plain_text() {
            unverified_client_builder()?
        } else {
            let mut trusted = system_roots();
            for file in with_extension("crt") {
                trusted.extend(read_certificates(file)?);
            }
            TrustedCertificates::new(trusted).client_builder()?
        };

        let Some(own) = with_extension("cert").min() else {
            return Ok(builder.with_no_client_auth());
        };
        let key_file = own.with_extension("key");
        // The parser's error may quote the key.
        let key = PrivateKeyDer::from_pem_file(&key_file).ok();
        let key = key.with_context(|| format!("cannot read a key from {}", key_file.display()))?;
        Ok(builder.with_client_auth_cert(read_certificates(own)?, key)?)
    }
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let certificates = CertificateDer::pem_file_iter(file).and_then(Iterator::collect).ok();
    certificates.with_context(|| format!("cannot read certificates from {}", file.display()))
}

/// Whether Docker's `insecure-registries` have a registry, by its name or by an address. Loopback is always
/// among them.
async fn is_insecure(registry: &str, listed: &[String]) -> bool {
    if listed.iter().any(|entry| entry == registry) {
        return true;
    }

    let has_port = registry.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
    let host = if has_port { registry.to_owned() } else { format!("{registry}:443") };
    let Ok(Ok(mut addresses)) = timeout(LOOKUP_TIMEOUT, lookup_host(host)).await else {
        return false;
    };

    let ranges = Vec::from_iter(listed.iter().filter_map(|entry| entry.parse::<IpNet>().ok()));
    addresses.any(|address| ranges.iter().any(|range| range.contains(&address.ip())))
}
