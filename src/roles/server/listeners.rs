//! The listening sockets of a master and their TLS configuration.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use tokio::net::TcpListener;

use crate::api::authn::x509::Certificates;
use crate::api::pki;
use crate::config::ServerOptions;
use crate::membership::{peers, tunnel};
use crate::runtime;
use crate::stdx::clock::SharedClock;
use crate::stdx::sockets::{self, Purpose};

/// ALPN protocols of the kubelet port and of the API port.
const HTTP_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];
const API_PROTOCOLS: &[&[u8]] =
    &[b"h2", b"http/1.1", tunnel::SESSIONS_ALPN, tunnel::ALPN, peers::ALPN];

/// Returns the TLS configuration of the API port. Raft peers, recognized by ALPN, are presented the
/// member certificate; all other clients get the API serving certificate.
pub(super) fn api_tls_config(pki: &pki::Pki) -> anyhow::Result<rustls::ServerConfig> {
    let presented = pki::ByProtocol {
        protocol: peers::ALPN,
        certificate: pki.member(),
        otherwise: pki.serving(),
    };
    let authorities = [pki.ca(), pki.front_proxy_ca()];
    Ok(pki::server_config(Arc::new(presented), &authorities, API_PROTOCOLS)?)
}

pub(super) fn listen(
    options: &ServerOptions,
    purpose: Purpose,
    port: u16,
    flag: &str,
) -> anyhow::Result<TcpListener> {
    // Nodes connect while the store loads. With the default backlog of 128, the kernel would drop most
    // attempts, and later ones would overtake them. The kernel caps the value.
    let address = SocketAddr::new(options.bind_address, port);
    sockets::listen_permanently(purpose, address, i32::MAX).with_context(|| {
        format!("cannot listen on {address}: stop the process that uses the port, or change {flag}")
    })
}

/// Builds the kubelet's listener, which accepts client certificates signed by the cluster CA.
pub(super) fn kubelet_listener(
    socket: TcpListener,
    pki: &pki::Pki,
    clock: &SharedClock,
) -> anyhow::Result<runtime::server::listener::Listener> {
    let tls = pki::server_config(pki.kubelet_serving(), &[pki.ca()], HTTP_PROTOCOLS)?;
    let verifier = Certificates::new(pki.ca(), clock.clone()).map_err(anyhow::Error::msg)?;
    Ok(runtime::server::listener::Listener {
        socket: Arc::new(socket),
        tls: Arc::new(tls),
        certificates: Arc::new(move |presented| {
            verifier.authenticate(presented).map_err(|reason| reason.0)
        }),
    })
}
