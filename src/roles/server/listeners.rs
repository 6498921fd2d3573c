//! The listening sockets of a master and their TLS configuration.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use tokio::net::TcpListener;

use crate::api::authn::x509::Certificates;
use crate::api::pki;
use crate::config::Server;
use crate::membership::{peers, tunnel};
use crate::runtime;
use crate::stdx::clock::SharedClock;

/// What is spoken on the kubelet's port, and on the API's.
const HTTP: &[&[u8]] = &[b"h2", b"http/1.1"];
const PORT_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1", tunnel::ALPN, peers::ALPN];

/// The API's port: masters see a certificate that names a master, everybody else the server's.
pub(super) fn tls(pki: &pki::Pki) -> anyhow::Result<rustls::ServerConfig> {
    let shown = pki::ByProtocol {
        protocol: peers::ALPN,
        certificate: pki.member(),
        otherwise: pki.serving(),
    };
    let authorities = [pki.ca(), pki.front_proxy_ca()];
    Ok(pki::server_config(Arc::new(shown), &authorities, PORT_PROTOCOLS)?)
}

pub(super) async fn listen(options: &Server, port: u16, flag: &str) -> anyhow::Result<TcpListener> {
    let address = SocketAddr::new(options.bind_address, port);
    TcpListener::bind(address).await.with_context(|| {
        format!("cannot listen on {address}: stop what uses the port, or choose {flag}")
    })
}

/// The kubelet's port believes the cluster's authority, as the API's does.
pub(super) fn kubelet_listener(
    socket: TcpListener,
    pki: &pki::Pki,
    clock: &SharedClock,
) -> anyhow::Result<runtime::listener::Listener> {
    let tls = pki::server_config(pki.kubelet_serving(), &[pki.ca()], HTTP)?;
    let judge = Certificates::new(pki.ca(), clock.clone()).map_err(anyhow::Error::msg)?;
    Ok(runtime::listener::Listener {
        socket: Arc::new(socket),
        tls: Arc::new(tls),
        certificates: Arc::new(move |shown| judge.authenticate(shown).map_err(|why| why.0)),
    })
}
