//! Opens a connection to an endpoint.

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Attempt, Target, has_endpoint, legacy_tls};
use crate::ingress::proxy::failure::{Failure, TlsCause};
use crate::ingress::proxy::transport::{ALPN_HTTP1, ALPN_HTTP2, Transport};
use crate::stdx::connector::{self, dial_with_mark};
use crate::stdx::tls::unverified_client_config;

/// How often a pending connect checks that its endpoint still exists. A deleted pod answers no packet.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long other endpoints are preferred after a connect failed, or timed out.
const AVOID_AFTER_ERROR: Duration = Duration::from_secs(1);
const AVOID_AFTER_TIMEOUT: Duration = Duration::from_secs(30);
/// Failed handshakes are logged as warnings at most this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    Tcp(io::Error),
    #[error("TLS: {0}")]
    Tls(io::Error),
}

pub(super) async fn connect(
    attempt: &Attempt<'_>,
    deadline: Instant,
) -> Result<Transport, Failure> {
    let address = attempt.target.address;
    let mark = match attempt.pool.guard.as_ref().filter(|_| attempt.target.chosen_by.is_some()) {
        Some(guard) => guard.admit(attempt.namespace, address).await?,
        None => None,
    };

    let started = Instant::now();
    let removed = async {
        loop {
            sleep(REMOVAL_CHECK_INTERVAL).await;
            if attempt.backend.is_some_and(|backend| !has_endpoint(backend, address)) {
                return;
            }
        }
    };

    tokio::select! {
        biased;
        result = open(&attempt.target, mark, attempt.is_http2) => result.map_err(|error| {
            tracing::debug!(endpoint = %address, %error, "failed to connect to an ingress backend");
            // An unreachable host is reported only after seconds, which costs as much as a timeout.
            let was_slow = started.elapsed() > AVOID_AFTER_ERROR;
            let duration = if was_slow { AVOID_AFTER_TIMEOUT } else { AVOID_AFTER_ERROR };
            attempt.pool.mark_failed(&attempt.target, duration);

            match error {
                OpenError::Tcp(_) => Failure::Connect,
                OpenError::Tls(error) => report_handshake_failure(attempt, &error),
            }
        }),
        () = removed => Err(Failure::Connect),
        () = sleep_until(deadline) => {
            if !attempt.timeouts.is_past_deadline() {
                attempt.pool.mark_failed(&attempt.target, AVOID_AFTER_TIMEOUT);
            }
            Err(Failure::ConnectTimeout)
        }
    }
}

fn report_handshake_failure(attempt: &Attempt<'_>, error: &io::Error) -> Failure {
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
    let failure = Failure::Tls(TlsCause::of(error));

    let mut last = LAST_WARNING.lock();
    if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
        *last = Some(Instant::now());
        let service = attempt.backend.map(|backend| backend.service.to_string());
        tracing::warn!(service, endpoint = %attempt.target.address, %error, "{failure}");
    }

    failure
}

async fn open(target: &Target, mark: Option<u32>, is_http2: bool) -> Result<Transport, OpenError> {
    let socket = dial_with_mark(target.address, mark).await.map_err(OpenError::Tcp)?;
    if !target.uses_tls {
        return Ok(Transport::Plain(socket));
    }

    let config = tls_config(is_http2).map_err(OpenError::Tls)?;
    match start_tls(target, socket, config).await {
        Ok(transport) => Ok(transport),
        // Some servers close the connection without an alert if they like none of the algorithms.
        Err(error)
            if matches!(TlsCause::of(&error), TlsCause::NoCommonAlgorithm | TlsCause::Closed) =>
        {
            open_with_legacy_tls(target, mark, is_http2).await.map_err(|_| OpenError::Tls(error))
        }
        Err(error) => Err(OpenError::Tls(error)),
    }
}

async fn open_with_legacy_tls(
    target: &Target,
    mark: Option<u32>,
    is_http2: bool,
) -> io::Result<Transport> {
    let socket = dial_with_mark(target.address, mark).await?;
    start_tls(target, socket, legacy_tls::config(is_http2)?).await
}

async fn start_tls(
    target: &Target,
    socket: TcpStream,
    config: Arc<ClientConfig>,
) -> io::Result<Transport> {
    let name = target.server_name.clone().and_then(|name| ServerName::try_from(name).ok());
    let name = name.unwrap_or_else(|| target.address.ip().into());

    let stream = connector::start_tls(config, name, socket).await?;
    Ok(Transport::Tls(Box::new(stream.into())))
}

/// Returns the configuration for backends. Their certificates are not verified, as in ingress-nginx.
fn tls_config(is_http2: bool) -> io::Result<Arc<ClientConfig>> {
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
