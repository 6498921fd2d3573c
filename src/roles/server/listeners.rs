//! The listening sockets of a master and their TLS configuration.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rustix::io::Errno;
use tokio::net::TcpListener;

use crate::api::authn::x509::Certificates;
use crate::certificates;
use crate::cluster::membership::{peers, tunnel};
use crate::config::ServerOptions;
use crate::runtime;
use crate::stdx::clock::SharedClock;
use crate::stdx::net::ip::{DualStack, Family};
use crate::stdx::net::sockets::{self, Purpose};

/// ALPN protocols of the kubelet port and of the API port.
const HTTP_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];
const API_PROTOCOLS: &[&[u8]] = &[
    b"h2",
    b"http/1.1",
    tunnel::ALPN,
    tunnel::claims::ALPN,
    crate::cluster::membership::agent::late_renewal::ALPN,
    peers::ALPN,
];

/// Returns the TLS configuration of the API port. Raft peers, recognized by ALPN, are presented the
/// member certificate; all other clients get the API serving certificate.
pub(super) fn api_tls_config(pki: &certificates::Pki) -> anyhow::Result<rustls::ServerConfig> {
    let presented = certificates::ByProtocol {
        protocol: peers::ALPN,
        certificate: pki.member(),
        otherwise: pki.serving(),
    };
    let authorities = [pki.ca(), pki.front_proxy_ca()];
    Ok(certificates::server_config(Arc::new(presented), &authorities, API_PROTOCOLS)?)
}

/// The sockets of the API and the kubelet.
pub(super) struct Ports {
    pub api: TcpListener,
    pub kubelet: Option<TcpListener>,
}

impl Ports {
    /// Opens the ports before the data directory, and so before the cluster's families are known.
    pub(super) fn open(options: &ServerOptions) -> anyhow::Result<Self> {
        let ip = options.bind_address;
        Self::open_at(options, if ip.is_unspecified() { Family::V4.unspecified() } else { ip })
    }

    /// Extends ports on all addresses to IPv6, if the cluster or this master has that family.
    pub(super) fn with_all_families(self, options: &ServerOptions) -> anyhow::Result<Self> {
        let floating = options.floating.api_vip.into_iter().flat_map(DualStack::iter);
        let mut own = options.node_ips().iter().chain(floating).chain([options.bind_address]);
        let has_ipv6 = options.cluster_cidr.get(Family::V6).is_some() || own.any(|ip| ip.is_ipv6());
        if !has_ipv6 || !options.bind_address.is_unspecified() {
            return Ok(self);
        }

        // The registry of sockets keeps the IPv4 ports open.
        drop(self);
        Self::open_at(options, Family::V6.unspecified())
    }

    fn open_at(options: &ServerOptions, ip: IpAddr) -> anyhow::Result<Self> {
        let api = listen(ip, Purpose::Api, options.https_port, "--https-port")?;
        let kubelet = match options.disable_agent || options.kubelet_port == 0 {
            true => None,
            false => Some(listen(ip, Purpose::Kubelet, options.kubelet_port, "--kubelet-port")?),
        };
        Ok(Self { api, kubelet })
    }
}

fn listen(ip: IpAddr, purpose: Purpose, port: u16, flag: &str) -> anyhow::Result<TcpListener> {
    // Nodes connect while the store loads. With the default backlog of 128, the kernel would drop most
    // attempts, and later ones would overtake them. The kernel caps the value.
    let address = SocketAddr::new(ip, port);
    sockets::listen_permanently(purpose, address, i32::MAX).map_err(|error| {
        let advice = match Errno::from_io_error(&error) {
            Some(Errno::AFNOSUPPORT) => "boot the kernel without ipv6.disable=1".to_owned(),
            _ => format!("stop the process that uses the port, or change {flag}"),
        };
        anyhow::Error::new(error).context(format!("cannot listen on {address}: {advice}"))
    })
}

/// Builds the kubelet's listener, which accepts client certificates signed by the cluster CA.
pub(super) fn kubelet_listener(
    socket: TcpListener,
    pki: &certificates::Pki,
    clock: &SharedClock,
) -> anyhow::Result<runtime::server::listener::Listener> {
    let tls = certificates::server_config(pki.kubelet_serving(), &[pki.ca()], HTTP_PROTOCOLS)?;
    let verifier = Certificates::new(pki.ca(), clock.clone()).map_err(anyhow::Error::msg)?;
    Ok(runtime::server::listener::Listener {
        socket: Arc::new(socket),
        tls: Arc::new(tls),
        certificates: Arc::new(move |presented| {
            verifier.authenticate(presented).map_err(|reason| reason.0)
        }),
    })
}
