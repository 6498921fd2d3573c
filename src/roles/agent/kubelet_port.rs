//! The kubelet port of an agent, and its serving certificate.
//!
//! Masters reach an agent through its tunnel, so this port is only for metrics collectors and never
//! delays startup. If the port is in use, the agent runs without it. Until the cluster has signed a
//! serving certificate, the agent uses a self-signed one, as upstream's kubelet does by default.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::api::authn::x509::Certificates;
use crate::certificates;
use crate::cluster::membership::agent::serving_certificate::{Owner, ServingCertificate};
use crate::runtime::server::listener::Listener;
use crate::stdx::net::sockets::{self, Purpose};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::{Policy, Tasks};

const BACKLOG: i32 = 128;
const RETRY: Policy =
    Policy::Restart(Backoff::new(Duration::from_secs(2), Duration::from_secs(600)));

/// Opens the kubelet port and keeps its serving certificate current. Returns `None` if `port` is 0 or
/// cannot be opened.
pub(super) async fn try_open_listener(
    port: u16,
    owner: Owner,
    directory: &Path,
    tasks: &Tasks,
) -> Option<Listener> {
    if port == 0 {
        return None;
    }

    let warn = |error: &anyhow::Error| {
        tracing::warn!(
            "cannot open kubelet port {port}, so collectors cannot scrape this node directly; \
             choose another --kubelet-port if it is in use: {error:#}"
        );
    };
    listen(port, owner, directory, tasks).await.inspect_err(warn).ok()
}

async fn listen(
    port: u16,
    owner: Owner,
    directory: &Path,
    tasks: &Tasks,
) -> anyhow::Result<Listener> {
    let ip = sockets::any_address(owner.ips.families());
    let socket = sockets::listen_permanently(Purpose::Kubelet, (ip, port).into(), BACKLOG)?;

    let mut roots = rustls::RootCertStore::empty();
    for authority in CertificateDer::pem_slice_iter(owner.ca_pem.as_bytes()) {
        roots.add(authority?)?;
    }
    let clients =
        Certificates::with_roots(roots, owner.clock.clone()).map_err(anyhow::Error::msg)?;

    let serving = Arc::new(ServingCertificate::load(owner, directory)?);
    let tls = certificates::server_config(serving.current.clone(), &[], &[b"h2", b"http/1.1"])?;
    tasks.spawn_loop("kubelet serving certificate", RETRY, move || serving.clone().renew());

    Ok(Listener {
        socket: Arc::new(socket),
        tls: Arc::new(tls),
        certificates: Arc::new(move |chain| clients.authenticate(chain).map_err(|reason| reason.0)),
    })
}
