//! TLS towards clients, with the certificate chosen by SNI, and towards backends.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};

use rustls::crypto::ring::{Ticketer, default_provider};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};

use crate::ingress::table::{Listener, Router};
use crate::stdx::tls::unverified_client_config;

pub(super) const ALPN_HTTP2: &[u8] = b"h2";
pub(super) const ALPN_HTTP1: &[u8] = b"http/1.1";

/// The TLS configuration of all listeners, which is created for the first handshake.
#[derive(Default)]
pub(super) struct ServerConfigs {
    /// It presents the default certificate.
    template: OnceLock<Result<ServerConfig, String>>,
}

impl ServerConfigs {
    /// Returns the configuration for a connection to `local_ip` on the port of `listener`.
    pub(super) fn for_connection(
        &self,
        router: &Arc<Router>,
        listener: Listener,
        local_ip: IpAddr,
    ) -> io::Result<Arc<ServerConfig>> {
        let template = self.template.get_or_init(|| template().map_err(|error| error.to_string()));
        let mut config = template.clone().map_err(io::Error::other)?;
        let default = config.cert_resolver.clone();
        config.cert_resolver =
            Arc::new(CertificateResolver { router: router.clone(), listener, local_ip, default });
        Ok(Arc::new(config))
    }
}

fn template() -> anyhow::Result<ServerConfig> {
    let provider = Arc::new(default_provider());
    let key = rcgen::KeyPair::generate()?;
    let mut parameters = rcgen::CertificateParams::new(["ingress.invalid".to_owned()])?;
    let name = "clusterd ingress default certificate";
    parameters.distinguished_name.push(rcgen::DnType::CommonName, name);
    let chain = vec![parameters.self_signed(&key)?.der().clone()];
    let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
    let default = SingleCertAndKey::from(CertifiedKey::from_der(chain, key, &provider)?);
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(default));
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec(), ALPN_HTTP1.to_vec(), b"http/1.0".to_vec()];
    config.ticketer = Ticketer::new()?;
    Ok(config)
}

struct CertificateResolver {
    router: Arc<Router>,
    listener: Listener,
    local_ip: IpAddr,
    default: Arc<dyn ResolvesServerCert>,
}

impl fmt::Debug for CertificateResolver {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("CertificateResolver").field(&self.listener).finish()
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let table = self.router.table();
        let listener = table.listener(self.local_ip, self.listener);
        let name = hello.server_name().map(|name| name.trim_end_matches('.'));
        table.certificate(listener, name).or_else(|| self.default.resolve(hello))
    }
}

/// Returns the configuration for backends. Their certificates are not verified, as in ingress-nginx.
pub(super) fn backend_config(is_http2: bool) -> io::Result<Arc<ClientConfig>> {
    type LazyConfig = LazyLock<Result<Arc<ClientConfig>, rustls::Error>>;
    fn with_protocol(protocol: &[u8]) -> Result<Arc<ClientConfig>, rustls::Error> {
        let mut config = unverified_client_config()?;
        config.alpn_protocols = vec![protocol.to_vec()];
        Ok(Arc::new(config))
    }
    static HTTP1: LazyConfig = LazyLock::new(|| with_protocol(ALPN_HTTP1));
    static HTTP2: LazyConfig = LazyLock::new(|| with_protocol(ALPN_HTTP2));
    (if is_http2 { &*HTTP2 } else { &*HTTP1 }).clone().map_err(io::Error::other)
}
