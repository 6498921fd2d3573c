//! The HTTP connection to an Alertmanager or a webhook.
//!
//! The URL and the headers are read again for each delivery, and the CA certificates after a failure. A URL
//! may contain a secret, so errors never include it.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use url::Url;

use super::answer::Answer;
use crate::delivery::telemetry::{Destination, read_file, read_headers};
use crate::object::Value;
use crate::object::well_known::label;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Informers, Object};
use crate::stdx::tasks::blocking::spawn_blocking;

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
    pub(super) headers_file: Option<PathBuf>,
    pub(super) ca_file: Option<PathBuf>,
}

/// The contents of a receiver's files.
#[derive(PartialEq)]
struct Settings {
    url: Url,
    headers: HeaderMap,
}

impl Receiver {
    /// Returns a name for logs and series.
    pub(super) fn name(&self) -> String {
        match (&self.address, self.protocol) {
            (Address::Url(url), Protocol::Alertmanager) => url.to_string(),
            _ => "webhook".to_owned(),
        }
    }

    /// Checks the files, with blocking I/O.
    pub(super) fn validate(&self) -> anyhow::Result<()> {
        self.new_connection(self.read_settings()?, Vec::new()).map(drop)
    }

    fn read_settings(&self) -> anyhow::Result<Settings> {
        let url = match &self.address {
            Address::Url(url) => url.clone(),
            Address::File(path) => {
                let url = Url::parse(read_file(path)?.trim()).ok();
                url.filter(|url| matches!(url.scheme(), "http" | "https")).with_context(|| {
                    format!(
                        "{} must have a URL that starts with http:// or https://",
                        path.display()
                    )
                })?
            }
        };

        let mut headers =
            self.headers_file.as_deref().map(read_headers).transpose()?.unwrap_or_default();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(Settings { url, headers })
    }

    fn new_connection(
        &self,
        settings: Settings,
        addresses: Vec<SocketAddr>,
    ) -> anyhow::Result<Connection> {
        let destination = Destination {
            url: settings.url.clone(),
            headers_file: None,
            ca_file: self.ca_file.clone(),
            certificate_file: None,
        };

        let mut builder = destination.client_builder()?.timeout(REQUEST_TIMEOUT);
        if let Some(name) = settings.url.domain().filter(|_| !addresses.is_empty()) {
            builder = builder.resolve_to_addrs(name, &addresses).no_proxy();
        }
        Ok(Connection { client: builder.build()?, settings, addresses })
    }

    /// Returns a connection with the current settings, which is `previous` if they have not changed.
    pub(super) async fn connect(
        &self,
        informers: &Informers,
        previous: Option<Connection>,
    ) -> anyhow::Result<Connection> {
        let receiver = self.clone();
        let settings = spawn_blocking(move || receiver.read_settings()).await??;
        let addresses = resolve_service(settings.url.domain().unwrap_or(""), informers).await?;

        let receiver = self.clone();
        match previous {
            Some(old) if old.settings == settings && old.addresses == addresses => Ok(old),
            _ => spawn_blocking(move || receiver.new_connection(settings, addresses)).await?,
        }
    }
}

/// Resolves `SERVICE.NAMESPACE.svc` and `POD.SERVICE.NAMESPACE.svc`, which the host's resolver does not
/// know. Returns nothing for other names. A port of 0 stands for the URL's.
pub(super) async fn resolve_service(
    host: &str,
    informers: &Informers,
) -> anyhow::Result<Vec<SocketAddr>> {
    let name = host.trim_end_matches('.').trim_end_matches(".cluster.local");
    let (hostname, service, namespace) = match name.split('.').collect::<Vec<_>>()[..] {
        [service, namespace, "svc"] => (None, service, namespace),
        [hostname, service, namespace, "svc"] => (Some(hostname), service, namespace),
        _ => return Ok(Vec::new()),
    };

    let services = informers.of::<Service>();
    let slices = informers.of::<EndpointSlice>();
    tokio::join!(services.synced(), slices.synced());
    let object = services.get(namespace, service);
    let object = object.with_context(|| format!("there is no Service {namespace}/{service}"))?;
    let cluster_ip = object.spec.as_ref().and_then(|spec| spec.cluster_ip.as_ref()?.parse().ok());

    let slices = slices.list(namespace);
    let endpoints = (slices.iter())
        .filter(|slice| slice.label(label::SERVICE_NAME) == Some(service))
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
    /// Posts JSON.
    pub(super) async fn post(&self, body: &Value) -> anyhow::Result<Answer> {
        let request =
            self.client.post(self.settings.url.clone()).headers(self.settings.headers.clone());
        Answer::fetch(request.body(body.to_string()), &self.settings.url).await
    }
}
