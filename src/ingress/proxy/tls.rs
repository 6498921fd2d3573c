//! TLS towards clients, with the certificate chosen by SNI.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use rustls::ServerConfig;
use rustls::crypto::ring::{Ticketer, default_provider};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::transport::{ALPN_HTTP1, ALPN_HTTP2};
use crate::ingress::table::{Listener, Router};

/// The TLS configuration of all listeners, which is created for the first handshake.
#[derive(Default)]
pub(super) struct ServerConfigs {
    /// It presents the default certificate.
    template: OnceLock<Result<ServerConfig, anyhow::Error>>,
}

impl ServerConfigs {
    /// Returns the configuration for a connection to `local_ip` on the port of `listener`.
    pub(super) fn for_connection(
        &self,
        router: &Arc<Router>,
        listener: Listener,
        local_ip: IpAddr,
    ) -> io::Result<ServerConfig> {
        let template = self.template.get_or_init(template).as_ref();
        let mut config = template.map_err(|error| io::Error::other(error.to_string()))?.clone();

        let default = config.cert_resolver.clone();
        config.cert_resolver =
            Arc::new(CertificateResolver { router: router.clone(), listener, local_ip, default });
        Ok(config)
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
