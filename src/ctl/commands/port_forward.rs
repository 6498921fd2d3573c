//! `ctl port-forward`: ports of this machine that lead into a pod, over SPDY.
//!
//! Why it ends with the first connection that the pod refuses: the pod may be gone for good, and
//! who started this must learn it. When only the master is gone, another one takes over.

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

use crate::client::http::object_path;
use crate::ctl::resource::pods;
use crate::ctl::resource::watcher::Losses;
use crate::ctl::session::Session;
use crate::ctl::streaming::remote_command;
use crate::object::{Status, Value, meta};
use crate::stdx::spdy::{self, Connection, Headers, Side, Stream};

const PROTOCOL: &str = "portforward.k8s.io";
/// Connections that wait to be forwarded.
const ACCEPTED_MAX: usize = 16;
/// Bytes read at once.
const READ_BYTES: usize = 32 * 1024;

/// Forward local ports to a pod
#[derive(Args, Clone, Debug)]
pub struct PortForward {
    /// The pod, or a workload or Service whose first running pod is meant, as in svc/web
    #[arg(value_name = "POD | TYPE/NAME")]
    pod: String,
    /// PORT for the same port on both sides, or :PORT for any free one here
    #[arg(required = true, value_name = "[LOCAL:]REMOTE")]
    ports: Vec<String>,
    /// Where to listen: IP addresses or localhost
    #[arg(long, value_delimiter = ',', default_value = "localhost")]
    address: Vec<String>,
}

/// A port here and the pod's that it leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Forward {
    local: u16,
    remote: u16,
}

fn port(text: &str) -> Option<u16> {
    text.parse().ok()
}

fn array<'a>(value: &'a Value, path: &[&str]) -> impl Iterator<Item = &'a Value> {
    meta::at(value, path).and_then(Value::as_array).into_iter().flatten()
}

fn number(value: &Value, name: &str) -> u16 {
    value[name].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(0)
}

/// The number of a pod's port with a name.
fn named_port(pod: &Value, name: &str) -> anyhow::Result<u16> {
    let mut ports = array(pod, &["spec", "containers"]).flat_map(|one| array(one, &["ports"]));
    let found = ports.find(|port| meta::text(port, &["name"]) == name);
    found
        .map(|port| number(port, "containerPort"))
        .with_context(|| format!("Pod '{}' does not have a named port '{name}'", meta::name(pod)))
}

/// The pod's port behind a port of a Service, and the Service's own number of it.
fn service_port(service: &Value, pod: &Value, text: &str) -> anyhow::Result<(u16, u16)> {
    let name = meta::name(service);
    let mut ports = array(service, &["spec", "ports"]);
    let found = match port(text) {
        Some(wanted) => ports
            .find(|port| number(port, "port") == wanted)
            .with_context(|| format!("Service {name} does not have a service port {wanted}"))?,
        None => ports
            .find(|port| meta::text(port, &["name"]) == text)
            .with_context(|| format!("Service '{name}' does not have a named port '{text}'"))?,
    };
    let own = number(found, "port");
    let target = match &found["targetPort"] {
        _ if meta::text(service, &["spec", "clusterIP"]) == "None" => own,
        Value::String(name) => named_port(pod, name)?,
        _ => match number(found, "targetPort") {
            0 => own,
            target => target,
        },
    };
    Ok((target, own))
}

/// Reads "5000", "8888:5000", ":5000" or "8080:http".
fn forward(text: &str, pod: &Value, service: Option<&Value>) -> anyhow::Result<Forward> {
    let (local, wanted) = text.split_once(':').unwrap_or((text, text));
    anyhow::ensure!(!wanted.is_empty(), "remote port cannot be empty");
    let (remote, own) = match (service, port(wanted)) {
        (Some(service), _) => service_port(service, pod, wanted)?,
        (None, Some(number)) => (number, number),
        (None, None) => {
            let number = named_port(pod, wanted)?;
            (number, number)
        }
    };
    anyhow::ensure!(remote > 0, "remote port must be > 0");
    let local = match local {
        "" => 0,
        same if same == wanted => own,
        other => port(other).with_context(|| format!("error parsing local port '{other}'"))?,
    };
    Ok(Forward { local, remote })
}

impl PortForward {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let pods = pods::meant(session, &self.pod).await?;
        let pod = &pods[0];
        let phase = meta::text(pod, &["status", "phase"]);
        anyhow::ensure!(
            phase == "Running",
            "unable to forward port because pod is not running. Current status={phase}"
        );
        let service = match self.pod.split_once('/') {
            Some((kind, name)) if session.kind(kind).await?.label() == "service" => {
                let kind = session.kind(kind).await?;
                Some(session.get(&session.target(kind, &session.namespace, name)).await?)
            }
            _ => None,
        };
        let forwards: anyhow::Result<Vec<_>> =
            self.ports.iter().map(|text| forward(text, pod, service.as_ref())).collect();
        let mut upgraded = open(session, pod).await?;
        let (accepted, mut connections) = mpsc::channel(ACCEPTED_MAX);
        let mut listening = FuturesUnordered::new();
        for forward in forwards? {
            for listener in self.listen(forward).await? {
                listening.push(accept(listener, forward, accepted.clone()));
            }
        }
        loop {
            let (reader, writer) = tokio::io::split(upgraded);
            let end = tokio::select! {
                end = spdy::run(reader, writer, Side::Client, |connection| {
                    carry(connection, &mut connections)
                }) => end,
                Some(end) = listening.next() => return end.map(|()| 0),
                _ = tokio::signal::ctrl_c() => return Ok(0),
            };
            if let Some(Err(error)) = end {
                eprintln!("{error:#}");
                anyhow::bail!("lost connection to pod")
            }
            let mut losses = Losses::default();
            let mut lost = Status::unavailable("lost connection to pod");
            upgraded = loop {
                losses.pause(lost).await.context("lost connection to pod")?;
                match open(session, pod).await {
                    Ok(made) => break made,
                    Err(error) => lost = error.downcast().context("lost connection to pod")?,
                }
            };
            eprintln!("The connection to the pod was lost and made anew");
        }
    }

    /// Listens on each address; of localhost's two families one is enough.
    async fn listen(&self, forward: Forward) -> anyhow::Result<Vec<TcpListener>> {
        let mut listeners = Vec::new();
        for address in &self.address {
            let both = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
            let addresses = match address.parse() {
                Ok(address) => vec![address],
                Err(_) if address == "localhost" => both.to_vec(),
                Err(_) => anyhow::bail!("{address} is not a valid IP"),
            };
            let (mut bound, mut local) = (Vec::new(), forward.local);
            let mut failed = None;
            for address in addresses {
                match TcpListener::bind(SocketAddr::new(address, local)).await {
                    Ok(listener) => {
                        let own = listener.local_addr()?;
                        // Both families get the same free port.
                        local = own.port();
                        println!("Forwarding from {own} -> {}", forward.remote);
                        bound.push(listener);
                    }
                    Err(error) => failed = Some(error),
                }
            }
            if let Some(error) = failed.filter(|_| bound.is_empty()) {
                anyhow::bail!("unable to listen on port {}: {error}", forward.local);
            }
            listeners.append(&mut bound);
        }
        Ok(listeners)
    }
}

async fn open(session: &Session, pod: &Value) -> anyhow::Result<TokioIo<Upgraded>> {
    let kind = session.kind("pods").await?;
    let target = session.target(kind, meta::namespace(pod), meta::name(pod)).sub("portforward");
    let request = Request::post(object_path(&target)?)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "SPDY/3.1")
        .header("x-stream-protocol-version", PROTOCOL)
        .body(Full::<Bytes>::default())?;
    let answer = remote_command::switched(session.http.send(request).await?).await?;
    Ok(TokioIo::new(hyper::upgrade::on(answer).await.context("upgrading the connection")?))
}

type Accepted = mpsc::Sender<(TcpStream, Forward)>;

async fn accept(listener: TcpListener, forward: Forward, to: Accepted) -> anyhow::Result<()> {
    let local = listener.local_addr()?.port();
    loop {
        let (socket, _) = listener.accept().await?;
        println!("Handling connection for {local}");
        if to.send((socket, forward)).await.is_err() {
            return Ok(());
        }
    }
}

/// Gives each connection a pair of streams; ends with the first error that the pod's side tells.
async fn carry(
    mut connection: Connection,
    connections: &mut mpsc::Receiver<(TcpStream, Forward)>,
) -> anyhow::Result<()> {
    let mut running = FuturesUnordered::new();
    let mut request = 0_u64;
    loop {
        let (socket, forward) = tokio::select! {
            next = connections.recv() => match next {
                Some(next) => next,
                None => return Ok(()),
            },
            // A server opens no streams: this is the end.
            _ = connection.next() => return Ok(()),
            Some(end) = running.next() => {
                let end: anyhow::Result<()> = end;
                end?;
                continue;
            }
        };
        let headers = |kind: &str| -> Headers {
            let id = request.to_string();
            [("streamtype", kind), ("port", &forward.remote.to_string()), ("requestid", &id)]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .to_vec()
        };
        let mut errors = connection.open(headers("error")).await?;
        errors.sender.finish();
        let data = connection.open(headers("data")).await?;
        running.push(join(socket, forward, data, errors));
        request += 1;
    }
}

async fn join(
    mut socket: TcpStream,
    forward: Forward,
    data: Stream,
    mut errors: Stream,
) -> anyhow::Result<()> {
    let Stream { mut receiver, mut sender, .. } = data;
    let (mut reader, mut writer) = socket.split();
    let up = async {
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
    let down = async {
        while let Some(bytes) = receiver.recv().await {
            if writer.write_all(&bytes).await.is_err() {
                break;
            }
        }
        writer.shutdown().await.ok();
    };
    tokio::select! {
        _ = up => {}
        () = down => {}
    }
    // Who broke off a download leaves a stream that nobody reads: it would stop the whole connection,
    // the pod's errors too. So the pod is told before its errors are waited for.
    drop(receiver);
    sender.reset();
    let mut text = Vec::new();
    while let Some(bytes) = errors.receiver.recv().await {
        text.extend_from_slice(&bytes);
    }
    anyhow::ensure!(
        text.is_empty(),
        "an error occurred forwarding {} -> {}: {}",
        forward.local,
        forward.remote,
        String::from_utf8_lossy(&text)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// How long anything may take before it counts as never.
    const PATIENCE: std::time::Duration = std::time::Duration::from_secs(60);

    #[test]
    fn ports_are_found_by_number_and_name() {
        let ports = json!([{"name": "http", "containerPort": 8080}]);
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"ports": ports}]}});
        let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [
            {"name": "web", "port": 80, "targetPort": "http"}, {"port": 81, "targetPort": 9}]}});
        let pairs = |text: &str, service: Option<&Value>| {
            forward(text, &pod, service)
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
    async fn a_download_that_is_broken_off_stops_the_pod_and_nothing_else() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut user = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        let client = |mut connection: Connection| async move {
            let mut errors = connection.open(Headers::new()).await.unwrap();
            errors.sender.finish();
            let data = connection.open(Headers::new()).await.unwrap();
            join(socket, Forward { local: 1, remote: 1 }, data, errors).await
        };
        let pod = |mut connection: Connection| async move {
            let mut errors = connection.next().await.unwrap();
            let mut data = connection.next().await.unwrap();
            // The user has asked, and has no more to say.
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
        let (joined, ..) = tokio::time::timeout(PATIENCE, all).await.expect("the pod is stopped");
        joined.unwrap().unwrap();
    }
}
