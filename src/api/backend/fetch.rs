//! Fetches documents by URL, such as an OIDC issuer's keys.

use std::sync::Arc;

use base64::Engine;
use bytes::Bytes;
use http::{Request, header};
use serde_json::json;
use url::{Position, Url};

use super::tls::Settings;
use super::{
    Address, BackendError, CallError, ClientConfig, HTTPS_PORT, ServicePortRef, read_body,
};
use crate::api::body;
use crate::api::state::Api;

const REDIRECTS_MAX: usize = 5;

/// An HTTPS client that also reaches Services by their DNS names, which a master cannot resolve.
pub(crate) struct Fetcher {
    /// The trusted CAs as base64-encoded PEM. If empty, the host's CAs are trusted.
    ca_bundle: String,
    cluster_domain: String,
}

impl Fetcher {
    /// Creates a client that trusts the CAs in `ca_pem`, or the host's if that is empty.
    pub(crate) fn new(ca_pem: &str, cluster_domain: &str) -> Self {
        let ca_bundle = base64::engine::general_purpose::STANDARD.encode(ca_pem);
        Self { ca_bundle, cluster_domain: cluster_domain.to_owned() }
    }

    /// Fetches a document, following redirects. The caller sets the deadline. A bearer `token` that is
    /// not empty is sent only to the origin of `url`.
    pub(crate) async fn get(&self, api: &Api, url: &str, token: &str) -> Result<Bytes, CallError> {
        let result = self.follow_redirects(api, url, token).await;
        result.map_err(|source| CallError { method: "Get", url: url.to_owned(), source })
    }

    async fn follow_redirects(
        &self,
        api: &Api,
        url: &str,
        token: &str,
    ) -> Result<Bytes, BackendError> {
        let mut url = Url::parse(url)?;
        let origin = url.origin();

        for _ in 0..=REDIRECTS_MAX {
            if url.scheme() != "https" {
                return Err(BackendError::NotHttps(url.into()));
            }

            let mut request = Request::get(&url[Position::BeforePath..Position::AfterQuery])
                .header(header::ACCEPT, "application/json, */*")
                .header(header::USER_AGENT, "clusterd");
            if !token.is_empty() && url.origin() == origin {
                request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
            }

            let request = request.body(body::full(""))?;
            let response = api.backends.send(&self.client_config(&url), request).await?;

            let location = response.headers().get(header::LOCATION);
            let location = location.and_then(|it| url.join(it.to_str().ok()?).ok());
            match location.filter(|_| response.status().is_redirection()) {
                Some(location) => url = location,
                None => return read_body(response).await,
            }
        }

        Err(BackendError::TooManyRedirects)
    }

    fn client_config(&self, url: &Url) -> ClientConfig {
        let mut config = ClientConfig::parse(&json!({"url": url.as_str()}));
        let host = config.tls.server_name.clone();
        let short = host.strip_suffix(&format!(".{}", self.cluster_domain)).unwrap_or(&host);
        if let [name, namespace, "svc"] = short.split('.').collect::<Vec<_>>()[..] {
            config.address = Address::Service(ServicePortRef {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                port: url.port().unwrap_or(HTTPS_PORT),
            });
        }

        config.tls = Arc::new(Settings {
            server_name: host,
            ca_bundle: self.ca_bundle.clone(),
            insecure: false,
            front_proxy: false,
        });
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_names_are_resolved_in_the_cluster() {
        let service = |url: &str| {
            let config = Fetcher::new("", "cluster.local").client_config(&url.parse().unwrap());
            config.service().map(|it| format!("{}/{}:{}", it.namespace, it.name, it.port))
        };
        assert_eq!(service("https://dex.auth.svc/keys").unwrap(), "auth/dex:443");
        assert_eq!(service("https://dex.auth.svc.cluster.local:5556").unwrap(), "auth/dex:5556");
        assert_eq!(service("https://dex.auth.svc.example.com"), None);
    }
}
