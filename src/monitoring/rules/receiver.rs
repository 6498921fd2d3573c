//! The HTTP connection to an Alertmanager or a webhook.
//!
//! Files are read again for each delivery, so that credentials can change without a restart. A URL may
//! contain a secret, so errors never include it.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use http::HeaderValue;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use url::{Host, Url};

use crate::object::Value;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Informers, Object};
use crate::stdx::text;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Alertmanager,
    Webhook,
}

#[derive(Clone)]
pub(super) enum Address {
    Url(Url),
    File(PathBuf),
}

#[derive(Clone)]
pub(super) struct Receiver {
    pub(super) protocol: Protocol,
    pub(super) address: Address,
    pub(super) authorization_file: Option<PathBuf>,
    pub(super) ca_file: Option<PathBuf>,
}

/// The contents of a receiver's files.
#[derive(Clone, PartialEq)]
pub(super) struct Settings {
    url: Url,
    authorization: Option<HeaderValue>,
    roots: Vec<CertificateDer<'static>>,
}

pub(super) fn parse_http_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text.trim()).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| "use a URL that starts with http:// or https://".to_owned())
}

fn read(path: &Path) -> anyhow::Result<String> {
    text::read(path).with_context(|| format!("cannot read {}", path.display()))
}

fn read_authorization(path: &Path) -> anyhow::Result<HeaderValue> {
    let text = read(path)?;
    let value = HeaderValue::from_str(text.trim()).ok().filter(|_| text.trim().contains(' '));
    let mut value = value.with_context(|| {
        format!("{} must have one line such as \"Bearer TOKEN\"", path.display())
    })?;
    value.set_sensitive(true);
    Ok(value)
}

fn read_roots(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let pem = read(path)?;
    let roots: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let roots = roots.ok().filter(|roots| !roots.is_empty());
    roots.with_context(|| format!("{} must contain certificates in PEM format", path.display()))
}

impl Receiver {
    /// Returns a name for logs and series.
    pub(super) fn name(&self) -> String {
        match (&self.address, self.protocol) {
            (Address::Url(url), Protocol::Alertmanager) => url.to_string(),
            _ => "webhook".to_owned(),
        }
    }

    /// Reads the files, with blocking I/O.
    pub(super) fn read_settings(&self) -> anyhow::Result<Settings> {
        let url = match &self.address {
            Address::Url(url) => url.clone(),
            Address::File(path) => parse_http_url(&read(path)?)
                .map_err(|error| anyhow!("{}: {error}", path.display()))?,
        };
        Ok(Settings {
            url,
            authorization: self
                .authorization_file
                .as_deref()
                .map(read_authorization)
                .transpose()?,
            roots: self.ca_file.as_deref().map(read_roots).transpose()?.unwrap_or_default(),
        })
    }

    /// Returns a connection with the current settings, which is `previous` if they have not changed.
    pub(super) async fn connect(
        &self,
        informers: &Informers,
        previous: Option<Connection>,
    ) -> anyhow::Result<Connection> {
        let receiver = self.clone();
        let settings = tokio::task::spawn_blocking(move || receiver.read_settings()).await??;
        let addresses = resolve_service(settings.url.domain().unwrap_or(""), informers).await?;
        match previous {
            Some(old) if old.settings == settings && old.addresses == addresses => Ok(old),
            _ => tokio::task::spawn_blocking(move || Connection::new(settings, addresses)).await?,
        }
    }
}

/// Resolves `SERVICE.NAMESPACE.svc` and `POD.SERVICE.NAMESPACE.svc`, which the host's resolver does not
/// know. Returns nothing for other names. A port of 0 stands for the URL's.
async fn resolve_service(host: &str, informers: &Informers) -> anyhow::Result<Vec<SocketAddr>> {
    let name = host.trim_end_matches('.').trim_end_matches(".cluster.local");
    let (hostname, service, namespace) = match name.split('.').collect::<Vec<_>>()[..] {
        [service, namespace, "svc"] => (None, service, namespace),
        [hostname, service, namespace, "svc"] => (Some(hostname), service, namespace),
        _ => return Ok(Vec::new()),
    };
    let (services, slices) = (informers.of::<Service>(), informers.of::<EndpointSlice>());
    tokio::join!(services.synced(), slices.synced());
    let object = services.get(namespace, service);
    let object = object.with_context(|| format!("there is no Service {namespace}/{service}"))?;
    let cluster_ip = object.spec.as_ref().and_then(|spec| spec.cluster_ip.as_ref()?.parse().ok());
    let slices = slices.list(namespace);
    let endpoints = (slices.iter())
        .filter(|slice| slice.label("kubernetes.io/service-name") == Some(service))
        .flat_map(|slice| slice.endpoints.iter().flatten())
        .filter(|endpoint| endpoint.conditions.as_ref().is_none_or(|is| is.ready != Some(false)))
        .filter(|endpoint| hostname.is_none() || endpoint.hostname.as_deref() == hostname);
    let ips: Vec<IpAddr> = match cluster_ip {
        Some(ip) if hostname.is_none() => vec![ip],
        _ => endpoints.filter_map(|endpoint| endpoint.addresses.first()?.parse().ok()).collect(),
    };
    ensure!(!ips.is_empty(), "{name} has no ready endpoint");
    Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, 0)).collect())
}

pub(super) struct Connection {
    settings: Settings,
    addresses: Vec<SocketAddr>,
    client: reqwest::Client,
}

impl Connection {
    fn new(settings: Settings, addresses: Vec<SocketAddr>) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(settings.roots.iter().cloned());
        if settings.roots.is_empty() && settings.url.scheme() == "https" {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let tls =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_root_certificates(roots)
                .with_no_client_auth();
        let mut builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent(concat!("clusterd/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .redirect(reqwest::redirect::Policy::none())
            .timeout(REQUEST_TIMEOUT);
        builder = match settings.url.host() {
            Some(Host::Domain(name)) if !addresses.is_empty() => {
                builder.resolve_to_addrs(name, &addresses).no_proxy()
            }
            Some(Host::Domain("localhost")) => builder.no_proxy(),
            Some(Host::Ipv4(ip)) if ip.is_loopback() => builder.no_proxy(),
            Some(Host::Ipv6(ip)) if ip.is_loopback() => builder.no_proxy(),
            _ => builder,
        };
        Ok(Self { client: builder.build()?, settings, addresses })
    }

    /// Posts JSON, and returns the status of the response.
    pub(super) async fn post(&self, body: &Value) -> anyhow::Result<http::StatusCode> {
        let mut request = self.client.post(self.settings.url.clone());
        if let Some(authorization) = &self.settings.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
        Ok(request.send().await.map_err(reqwest::Error::without_url)?.status())
    }
}
