//! `ctl port-forward`: forwards local ports to a pod over SPDY.
//!
//! The command fails on the first connection that the pod refuses, because the pod may be gone and the
//! user needs to know. If only the API server connection is lost, it reconnects, possibly to another
//! master.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::Context;
use bytes::{Bytes, BytesMut};
use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{Request, header};
use http_body_util::Full;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::pods;
use crate::cli::ctl::resource::watcher::WatchRetry;
use crate::cli::ctl::session::Session;
use crate::cli::ctl::streaming::remote_command;
use crate::client::http::object_path;
use crate::model::view::network::Service;
use crate::model::view::pods::Pod;
use crate::model::view::{self, NumberOrName};
use crate::object::Status;
use crate::object::well_known::PORT_FORWARD_PROTOCOL;
use crate::stdx::net::spdy::{self, Connection, Headers, Side, Stream};

/// Maximum number of accepted connections waiting to be forwarded.
const ACCEPTED_MAX: usize = 16;
/// Size of the socket read buffer.
const READ_BYTES: usize = 32 * 1024;

/// Arguments of `ctl port-forward`.
#[derive(Args, Clone, Debug)]
pub struct PortForward {
    /// Pod name, or a workload or Service such as svc/web (uses its first running pod)
    #[arg(value_name = "POD | TYPE/NAME")]
    pod: String,
    /// Ports to forward; PORT uses the same local port, and :PORT picks a free one
    #[arg(required = true, value_name = "[LOCAL:]REMOTE")]
    ports: Vec<String>,
    /// Addresses to listen on, comma-separated: IP addresses or localhost
    #[arg(long, value_delimiter = ',', default_value = "localhost")]
    address: Vec<String>,
}

/// A mapping from a local port to a pod port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PortMapping {
    local: u16,
    remote: u16,
}

fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok()
}

/// Returns 0 for a number that is not a port.
/// Looks up a named container port.
fn named_port(pod: &Pod, name: &str) -> anyhow::Result<u16> {
    let mut ports = pod.spec.containers.iter().flat_map(|container| &container.ports);
    let found = ports.find(|port| port.name == name).map(|port| port.container_port);
    found
        .with_context(|| format!("Pod '{}' does not have a named port '{name}'", pod.metadata.name))
}

/// Resolves a Service port, by name or number, to `(pod port, Service port)`.
fn service_port(service: &Service, pod: &Pod, text: &str) -> anyhow::Result<(u16, u16)> {
    let name = &service.metadata.name;
    let mut ports = service.spec.ports.iter();
    let found = match parse_port(text) {
        Some(requested) => ports
            .find(|port| port.port == requested)
            .with_context(|| format!("Service {name} does not have a service port {requested}"))?,
        None => ports
            .find(|port| port.name == text)
            .with_context(|| format!("Service '{name}' does not have a named port '{text}'"))?,
    };

    let port_number = found.port;
    let target = match &found.target_port {
        _ if service.spec.is_headless() => port_number,
        NumberOrName::Name(name) => named_port(pod, name)?,
        NumberOrName::Number(0) => port_number,
        NumberOrName::Number(target) => *target,
    };
    Ok((target, port_number))
}

/// Parses a port argument: "5000", "8888:5000", ":5000" or "8080:http".
fn parse_mapping(text: &str, pod: &Pod, service: Option<&Service>) -> anyhow::Result<PortMapping> {
    let (local, requested) = text.split_once(':').unwrap_or((text, text));
    anyhow::ensure!(!requested.is_empty(), "remote port cannot be empty");

    let (remote, port_number) = match (service, parse_port(requested)) {
        (Some(service), _) => service_port(service, pod, requested)?,
        (None, Some(number)) => (number, number),
        (None, None) => {
            let number = named_port(pod, requested)?;
            (number, number)
        }
    };
    anyhow::ensure!(remote > 0, "remote port must be > 0");

    let local = match local {
        "" => 0,
        same if same == requested => port_number,
        other => {
            parse_port(other).with_context(|| format!("error parsing local port '{other}'"))?
        }
    };
    Ok(PortMapping { local, remote })
}

impl PortForward {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let pods = pods::resolve_pod_reference(session, &self.pod).await?;
        let pod = &pods[0];
        let phase = &pod.status.phase;
        anyhow::ensure!(
            phase == "Running",
            "unable to forward port because pod is not running. Current status={phase}"
        );

        let service = match self.pod.split_once('/') {
            Some((kind, name)) if session.kind(kind).await?.qualified_name() == "service" => {
                let kind = session.kind(kind).await?;
                Some(view::read(
                    &session.get(&session.target(kind, &session.namespace, name)).await?,
                ))
            }
            _ => None,
        };
        let mappings: anyhow::Result<Vec<_>> =
            self.ports.iter().map(|text| parse_mapping(text, pod, service.as_ref())).collect();

        let mut upgraded = open_spdy_connection(session, pod).await?;
        let (accepted, mut connections) = mpsc::channel(ACCEPTED_MAX);
        let mut listening = FuturesUnordered::new();
        for mapping in mappings? {
            for listener in self.listen(mapping).await? {
                listening.push(accept_local_connections(listener, mapping, accepted.clone()));
            }
        }

        loop {
            let (reader, writer) = tokio::io::split(upgraded);
            let end = tokio::select! {
                end = spdy::run(reader, writer, Side::Client, |connection| {
                    forward_connections(connection, &mut connections)
                }) => end,
                Some(end) = listening.next() => return end.map(|()| 0),
                _ = tokio::signal::ctrl_c() => return Ok(0),
            };
            if let Some(Err(error)) = end {
                notice!("{error:#}");
                anyhow::bail!("lost connection to pod")
            }

            let mut retry = WatchRetry::default();
            let mut last_error = Status::unavailable("lost connection to pod");
            upgraded = loop {
                retry.wait(last_error).await.context("lost connection to pod")?;
                match open_spdy_connection(session, pod).await {
                    Ok(connection) => break connection,
                    Err(error) => {
                        last_error = error.downcast().context("lost connection to pod")?
                    }
                }
            };
            notice!("Reconnected to the pod after the connection was lost");
        }
    }

    /// Listens on each `--address`. For localhost, binding either IPv4 or IPv6 is sufficient.
    async fn listen(&self, mapping: PortMapping) -> anyhow::Result<Vec<TcpListener>> {
        let mut listeners = Vec::new();
        for address in &self.address {
            let both = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
            let addresses = match address.parse() {
                Ok(address) => vec![address],
                Err(_) if address == "localhost" => both.to_vec(),
                Err(_) => anyhow::bail!("{address} is not a valid IP"),
            };

            let mut bound = Vec::new();
            let mut local = mapping.local;
            let mut failed = None;
            for address in addresses {
                match TcpListener::bind(SocketAddr::new(address, local)).await {
                    Ok(listener) => {
                        let local_address = listener.local_addr()?;
                        // Use the same ephemeral port for both address families.
                        local = local_address.port();
                        announce(&format!(
                            "Forwarding from {local_address} -> {}\n",
                            mapping.remote
                        ));
                        bound.push(listener);
                    }
                    Err(error) => failed = Some(error),
                }
            }

            if let Some(error) = failed.filter(|_| bound.is_empty()) {
                anyhow::bail!("unable to listen on port {}: {error}", mapping.local);
            }
            listeners.append(&mut bound);
        }
        Ok(listeners)
    }
}

async fn open_spdy_connection(session: &Session, pod: &Pod) -> anyhow::Result<TokioIo<Upgraded>> {
    let kind = session.kind("pods").await?;
    let target =
        session.target(kind, &pod.metadata.namespace, &pod.metadata.name).sub("portforward");
    let request = Request::post(object_path(&target)?)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "SPDY/3.1")
        .header("x-stream-protocol-version", PORT_FORWARD_PROTOCOL)
        .body(Full::<Bytes>::default())?;

    let response = remote_command::ensure_upgraded(session.http.send(request).await?).await?;
    Ok(TokioIo::new(hyper::upgrade::on(response).await.context("upgrading the connection")?))
}

type Accepted = mpsc::Sender<(TcpStream, PortMapping)>;

async fn accept_local_connections(
    listener: TcpListener,
    mapping: PortMapping,
    to: Accepted,
) -> anyhow::Result<()> {
    let local = listener.local_addr()?.port();
    loop {
        let (socket, _) = listener.accept().await?;
        announce(&format!("Handling connection for {local}\n"));
        if to.send((socket, mapping)).await.is_err() {
            return Ok(());
        }
    }
}

/// Opens an error stream and a data stream for each local connection. Returns the first error that the
/// pod reports.
async fn forward_connections(
    mut connection: Connection,
    connections: &mut mpsc::Receiver<(TcpStream, PortMapping)>,
) -> anyhow::Result<()> {
    let mut running = FuturesUnordered::new();
    let mut request = 0_u64;
    loop {
        let (socket, mapping) = tokio::select! {
            next = connections.recv() => match next {
                Some(next) => next,
                None => return Ok(()),
            },
            // The server never opens SPDY streams, so this branch fires only when the connection closes.
            _ = connection.next() => return Ok(()),
            Some(end) = running.next() => {
                let end: anyhow::Result<()> = end;
                end?;
                continue;
            }
        };

        let headers = |kind: &str| -> Headers {
            let id = request.to_string();
            [("streamtype", kind), ("port", &mapping.remote.to_string()), ("requestid", &id)]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .to_vec()
        };
        let mut errors = connection.open(headers("error")).await?;
        errors.sender.finish();
        let data = connection.open(headers("data")).await?;
        running.push(copy_streams(socket, mapping, data, errors));
        request += 1;
    }
}

async fn copy_streams(
    mut socket: TcpStream,
    mapping: PortMapping,
    data: Stream,
    mut errors: Stream,
) -> anyhow::Result<()> {
    let Stream { mut receiver, mut sender, .. } = data;
    let (mut reader, mut writer) = socket.split();

    let upload = async {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(READ_BYTES);
            match reader.read_buf(&mut buffer).await {
                Ok(read) if read > 0 => sender.send(buffer.split().freeze()).await?,
                _ => break,
            }
        }
        sender.finish();
        std::future::pending::<std::io::Result<()>>().await
    };

    let download = async {
        while let Some(bytes) = receiver.recv().await {
            if writer.write_all(&bytes).await.is_err() {
                break;
            }
        }
        writer.shutdown().await.ok();
    };

    tokio::select! {
        _ = upload => {}
        () = download => {}
    }

    // An aborted download leaves an unread data stream, which would block the whole SPDY connection.
    // Reset the data stream before reading the error stream.
    drop(receiver);
    sender.reset();

    let mut text = Vec::new();
    while let Some(bytes) = errors.receiver.recv().await {
        text.extend_from_slice(&bytes);
    }
    anyhow::ensure!(
        text.is_empty(),
        "an error occurred forwarding {} -> {}: {}",
        mapping.local,
        mapping.remote,
        String::from_utf8_lossy(&text)
    );
    Ok(())
}

/// Prints a line. Forwarding goes on if nobody reads it, as after `| head -1`.
fn announce(line: &str) {
    crate::cli::ctl::output::print(line).ok();
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Upper bound on the duration of a test.
    const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

    #[test]
    fn ports_are_found_by_number_and_name() {
        let ports = json!([{"name": "http", "containerPort": 8080}]);
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"ports": ports}]}});
        let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [
            {"name": "web", "port": 80, "targetPort": "http"}, {"port": 81, "targetPort": 9}]}});
        let pairs = |text: &str, service: Option<&serde_json::Value>| {
            parse_mapping(text, &view::read(&pod), service.map(view::read).as_ref())
                .map(|found| (found.local, found.remote))
                .map_err(|error| error.to_string())
        };
        assert_eq!(pairs("5000", None), Ok((5000, 5000)));
        assert_eq!(pairs(":5000", None), Ok((0, 5000)));
        assert_eq!(pairs("1:http", None), Ok((1, 8080)));
        assert_eq!(pairs("web", Some(&service)), Ok((80, 8080)));
        assert_eq!(pairs("1:81", Some(&service)), Ok((1, 9)));
        assert_eq!(pairs("x", None).unwrap_err(), "Pod 'p' does not have a named port 'x'");
        let missing = "Service s does not have a service port 82";
        assert_eq!(pairs("82", Some(&service)).unwrap_err(), missing);
    }

    #[tokio::test]
    async fn aborted_download_resets_only_its_stream() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut user = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        let client = |mut connection: Connection| async move {
            let mut errors = connection.open(Headers::new()).await.unwrap();
            errors.sender.finish();
            let data = connection.open(Headers::new()).await.unwrap();
            copy_streams(socket, PortMapping { local: 1, remote: 1 }, data, errors).await
        };
        let pod = |mut connection: Connection| async move {
            let mut errors = connection.next().await.unwrap();
            let mut data = connection.next().await.unwrap();
            // The local client has half-closed its connection.
            assert!(data.receiver.recv().await.is_none());
            while data.sender.send(vec![0; READ_BYTES].into()).await.is_ok() {}
            errors.sender.finish();
        };
        let user = async move {
            user.shutdown().await.unwrap();
            user.read_u8().await.unwrap();
        };
        let (near, far) = tokio::io::duplex(READ_BYTES);
        let ((reader, writer), (from, to)) = (tokio::io::split(near), tokio::io::split(far));
        let all = async {
            tokio::join!(
                spdy::run(reader, writer, Side::Client, client),
                spdy::run(from, to, Side::Server, pod),
                user,
            )
        };
        let (result, ..) =
            tokio::time::timeout(TEST_TIMEOUT, all).await.expect("the pod's stream is reset");
        result.unwrap().unwrap();
    }
}
