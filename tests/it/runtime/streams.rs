//! End-to-end tests of exec, attach and port-forward, through the API server to a real Docker engine.
//!
//! The containers use the sample image with the host's binaries mounted, which provides a shell without a
//! registry. The tests are skipped if Docker is unreachable.

use std::sync::Arc;
use std::time::Duration;

use crate::fake_network::FakeNetwork;
use async_trait::async_trait;
use bytes::Bytes;
use clusterd::client::SharedClient;
use clusterd::interfaces::node::{NodeBody, NodeStreams, SharedNodeStreams};
use clusterd::object::status::{Result, Status};
use clusterd::object::{Value, meta};
use clusterd::reconcile::Informers;
use clusterd::runtime::engine::ContainerEngine;
use clusterd::runtime::engine::docker::DockerEngine;
use clusterd::runtime::images::embedded;
use clusterd::runtime::kubelet::{Dependencies, Settings};
use clusterd::runtime::{Node, NodeConfig, labels};
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::net::spdy::{self, Connection, Headers, Side, Stream};
use clusterd::stdx::tasks::Tasks;
use futures::{SinkExt, StreamExt};
use http::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{AttachParams, TerminalSize};
use parking_lot::RwLock;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};

use crate::support::api::Server;

const DOCKER: &str = "unix:///var/run/docker.sock";
/// Timeout of each wait.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Much more than the total size of all buffers between client and process.
const LARGE: usize = 64 << 20;

/// Forwards to the kubelet, which is created after the API server.
#[derive(Default)]
struct DeferredNode(RwLock<Option<SharedNodeStreams>>);

#[async_trait]
impl NodeStreams for DeferredNode {
    async fn call(&self, node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        let streams = self.0.read().clone();
        streams.ok_or_else(|| Status::unavailable("no node"))?.call(node, request).await
    }
}

/// An API server and a kubelet on a real Docker engine.
struct Fixture {
    server: Server,
    engine: Arc<DockerEngine>,
    node: Tasks,
    name: String,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Returns `None` if Docker is unreachable.
    async fn new(test: &str) -> Option<Self> {
        if let Ok(filter) = std::env::var("RUST_LOG") {
            tracing_subscriber::fmt().with_env_filter(filter).try_init().ok();
        }
        let engine = crate::support::docker(DOCKER).await?;
        embedded::load_sample_image(engine.as_ref(), embedded::SAMPLE_IMAGES[0].0).await.unwrap();
        let deferred = Arc::new(DeferredNode::default());
        let server = Server::with_nodes(deferred.clone(), Tasks::new()).await;
        let name = format!("streams-{test}-{}", std::process::id());
        let dir = tempfile::tempdir().unwrap();
        let config = NodeConfig {
            name: name.clone(),
            ips: "127.0.0.1".parse().unwrap(),
            data_dir: dir.path().to_owned(),
            cluster_dns: None,
            cluster_domain: "cluster.local".into(),
            labels: Default::default(),
            annotations: Default::default(),
            taints: Vec::new(),
            port: 10250,
            version: "v1.36.2+clusterd".into(),
        };
        let client: SharedClient = Arc::new(server.local("node"));
        let network = Arc::new(FakeNetwork::default());
        let node = Tasks::new();
        let clock = SystemClock::shared();
        let informers = Informers::new(client.clone(), &node);
        let dependencies = Dependencies {
            client,
            informers: &informers,
            engine: engine.clone(),
            network,
            clock,
            tasks: &node,
        };
        let built = Node::new(Settings::new(config), dependencies).unwrap();
        *deferred.0.write() = Some(built.streams());
        built.start();
        Some(Self { server, engine, node, name, _dir: dir })
    }

    fn pods(&self) -> kube::Api<Pod> {
        kube::Api::namespaced(self.server.client("admin"), "default")
    }

    /// Runs a pod with the host's binaries mounted; `more` holds additional container fields.
    async fn pod(&self, name: &str, command: &[&str], more: Value) {
        let dirs = ["bin", "lib", "lib64", "usr"];
        let dirs = dirs.iter().filter(|name| std::path::Path::new("/").join(name).exists());
        let (volumes, mounts): (Vec<Value>, Vec<Value>) = dirs
            .map(|name| {
                let path = format!("/{name}");
                let mount = json!({"name": name, "mountPath": path, "readOnly": true});
                (json!({"name": name, "hostPath": {"path": path}}), mount)
            })
            .unzip();
        let mut container = json!({"name": "main", "image": "clusterd/sample:v1",
            "volumeMounts": mounts, "command": command});
        for (name, value) in more.as_object().into_iter().flatten() {
            container[name] = value.clone();
        }
        if command.is_empty() {
            container.as_object_mut().unwrap().remove("command");
        }
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "nodeName": self.name, "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
            "containers": [container], "volumes": volumes}});
        let created = self.server.post("/api/v1/namespaces/default/pods", pod).await;
        assert_eq!(created.code, 201, "{}", created.text);
        let path = format!("/api/v1/namespaces/default/pods/{name}");
        wait_until("the pod runs", async || {
            let pod = self.server.get(&path).await.value;
            meta::text(&pod, &["status", "phase"]) == "Running"
        })
        .await;
    }

    /// Deletes the test's pods and shuts down.
    async fn shutdown(self) {
        let list = self.server.get("/api/v1/namespaces/default/pods").await.value;
        for pod in list["items"].as_array().unwrap() {
            let path = format!("/api/v1/namespaces/default/pods/{}", meta::name(pod));
            self.server.delete(&path, Value::Null).await;
        }
        wait_until("no container is left", async || {
            self.engine.list(labels::NODE, &self.name).await.unwrap().is_empty()
        })
        .await;
        self.node.shutdown().await;
        self.server.stop().await;
    }

    /// Upgrades a request to SPDY with one of `protocols`, or returns the error response.
    async fn spdy(
        &self,
        path: &str,
        protocols: &str,
    ) -> std::result::Result<TokioIo<hyper::upgrade::Upgraded>, (StatusCode, String)> {
        let request = Request::post(format!("/api/v1/namespaces/default/pods/{path}"))
            .header("connection", "Upgrade")
            .header("upgrade", "SPDY/3.1")
            .header("x-stream-protocol-version", protocols);
        let request = request.body(Vec::new()).unwrap();
        let response = self.server.send("admin", request).await;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let response = crate::support::api::read(response).await;
            return Err((response.code, response.text));
        }
        assert!(
            protocols.contains(response.headers()["x-stream-protocol-version"].to_str().unwrap())
        );
        Ok(TokioIo::new(hyper::upgrade::on(response).await.unwrap()))
    }
}

async fn wait_until(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !done().await {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn text(stream: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    stream.unwrap().read_to_end(&mut bytes).await.unwrap();
    String::from_utf8(bytes).unwrap()
}

/// Reads until the output contains `wanted`.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), wanted: &str) {
    let mut output = Vec::new();
    while !String::from_utf8_lossy(&output).contains(wanted) {
        let read = tokio::time::timeout(TIMEOUT, stream.read_buf(&mut output)).await;
        assert!(read.unwrap().unwrap() > 0, "output ended without {wanted}");
    }
}

async fn read_all(receiver: &mut mpsc::Receiver<Bytes>) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(chunk) = receiver.recv().await {
        bytes.extend_from_slice(&chunk);
    }
    bytes
}

fn headers(pairs: &[(&str, &str)]) -> Headers {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn websocket_exec_handles_stdio_exit_codes_and_resizes() {
    let Some(fixture) = Fixture::new("ws").await else { return };
    fixture.pod("p", &["/bin/sleep", "1000"], json!({})).await;
    let pods = fixture.pods();
    let script = "cat; echo oops >&2; exit 7";
    let wanted = AttachParams::default().stdin(true);
    let mut process = pods.exec("p", ["/bin/sh", "-c", script], &wanted).await.unwrap();
    let (stdout, stderr) = (process.stdout(), process.stderr());
    let mut stdin = process.stdin().unwrap();
    stdin.write_all(b"typed").await.unwrap();
    stdin.shutdown().await.unwrap();
    drop(stdin);
    assert_eq!(tokio::join!(text(stdout), text(stderr)), ("typed".into(), "oops\n".into()));
    let status = process.take_status().unwrap().await.unwrap();
    assert_eq!(status.reason.as_deref(), Some("NonZeroExitCode"));
    assert_eq!(status.details.unwrap().causes.unwrap()[0].message.as_deref(), Some("7"));
    // A resize sets the TTY's size and sends SIGWINCH to the process.
    let script = "trap 'stty size; exit' WINCH; echo ready; while :; do sleep 0.05; done";
    let wanted = AttachParams::interactive_tty();
    let mut process = pods.exec("p", ["/bin/sh", "-c", script], &wanted).await.unwrap();
    let mut sizes = process.terminal_size().unwrap();
    let mut stdout = process.stdout().unwrap();
    read_until(&mut stdout, "ready").await;
    futures::SinkExt::send(&mut sizes, TerminalSize { width: 91, height: 37 }).await.unwrap();
    assert!(text(Some(stdout)).await.contains("37 91"));
    fixture.shutdown().await;
}

/// Opens a SPDY stream of this type.
async fn open(connection: &mut Connection, kind: &str) -> Stream {
    connection.open(headers(&[("streamtype", kind)])).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn spdy_exec_streams_more_data_than_its_buffers_hold() {
    let Some(fixture) = Fixture::new("spdy").await else { return };
    fixture.pod("p", &["/bin/sleep", "1000"], json!({})).await;
    let refused = fixture.spdy("p/exec?command=true&stdout=true", "v9.channel.k8s.io").await;
    let (code, message) = refused.err().unwrap();
    assert_eq!(code, 403);
    assert!(message.starts_with("unable to upgrade: unable to negotiate protocol"), "{message}");
    let script = "command=/bin/sh&command=-c&command=cat;exit+3";
    let path = format!("p/exec?{script}&stdin=true&stdout=true&stderr=true");
    let upgraded = fixture.spdy(&path, "v4.channel.k8s.io, v3.channel.k8s.io").await.unwrap();
    let (reader, writer) = tokio::io::split(upgraded);
    let session = async |mut connection: Connection| {
        let mut result = open(&mut connection, "error").await;
        let mut stdin = open(&mut connection, "stdin").await;
        let mut stdout = open(&mut connection, "stdout").await;
        let _stderr = open(&mut connection, "stderr").await;
        let send = async {
            let chunk = Bytes::from((0..=255).cycle().take(1 << 20).collect::<Vec<u8>>());
            for _ in 0..LARGE / chunk.len() {
                stdin.sender.send(chunk.clone()).await.unwrap();
            }
            stdin.sender.finish();
        };
        let receive = async {
            let (mut count, mut next) = (0, 0_u8);
            while let Some(bytes) = stdout.receiver.recv().await {
                count += bytes.len();
                for byte in bytes {
                    assert_eq!(byte, next);
                    next = next.wrapping_add(1);
                }
            }
            count
        };
        let ((), count) = tokio::join!(send, receive);
        (count, read_all(&mut result.receiver).await)
    };
    let (count, result) = spdy::run(reader, writer, Side::Client, session).await.unwrap();
    assert_eq!(count, LARGE);
    let result: Value = serde_json::from_slice(&result).unwrap();
    assert_eq!(result["details"]["causes"][0]["message"], "3");
    fixture.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn attach_is_shared_and_a_disconnect_does_not_stop_the_process() {
    let Some(fixture) = Fixture::new("attach").await else { return };
    // The continuous output shows a client that it is attached.
    let script = "(while :; do echo tick; sleep 0.05; done) & \
                  while read line; do echo \"got $line\"; done";
    fixture.pod("p", &["/bin/sh", "-c", script], json!({"stdin": true})).await;
    let pods = fixture.pods();
    let mut first = pods.attach("p", &AttachParams::default()).await.unwrap();
    let mut watched = first.stdout().unwrap();
    read_until(&mut watched, "tick").await;
    for word in ["one", "two"] {
        let wanted = AttachParams::default().stdin(true);
        let mut second = pods.attach("p", &wanted).await.unwrap();
        let mut own = second.stdout().unwrap();
        read_until(&mut own, "tick").await;
        second.stdin().unwrap().write_all(format!("{word}\n").as_bytes()).await.unwrap();
        read_until(&mut own, &format!("got {word}")).await;
        read_until(&mut watched, &format!("got {word}")).await;
        second.abort();
    }
    fixture.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn attach_fails_if_the_container_exits_just_before_it() {
    let Some(fixture) = Fixture::new("exited").await else { return };
    fixture.pod("p", &["/bin/sleep", "1000"], json!({})).await;
    let pod = fixture.server.get("/api/v1/namespaces/default/pods/p").await.value;
    let status = &pod["status"]["containerStatuses"][0];
    let id = meta::text(status, &["containerID"]).strip_prefix("docker://").unwrap();

    // The kubelet refuses a container that it knows to have exited, so this asks the engine itself.
    fixture.engine.stop(id, Duration::ZERO).await.unwrap();
    let mut session = fixture.engine.attach(id, false, false).await.unwrap();
    let end = tokio::time::timeout(TIMEOUT, session.output.next()).await.expect("the attach hangs");

    assert_eq!(end.unwrap().unwrap_err().to_string(), "the container has exited");
    assert!(session.output.next().await.is_none());
    fixture.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_disconnect_closes_stdin_or_hangs_up_the_tty() {
    let Some(fixture) = Fixture::new("gone").await else { return };
    fixture.pod("p", &["/bin/sleep", "1000"], json!({})).await;
    let pods = fixture.pods();
    let (wanted, read) = (AttachParams::default().stdin(true), AttachParams::default());
    let script = "echo ready; cat; echo over > /dev/shm/over; sleep 1000";
    let mut process = pods.exec("p", ["/bin/sh", "-c", script], &wanted).await.unwrap();
    read_until(&mut process.stdout().unwrap(), "ready").await;
    process.abort();
    drop(process);
    wait_until("the command reads the end of its input", async || {
        let mut check = pods.exec("p", ["/bin/cat", "/dev/shm/over"], &read).await.unwrap();
        let (out, _) = tokio::join!(text(check.stdout()), text(check.stderr()));
        out == "over\n"
    })
    .await;
    // A TTY must get SIGHUP, or its shell would wait forever.
    let wanted = AttachParams::interactive_tty();
    let script = ["/bin/sh", "-c", "echo ready; exec sleep 777"];
    let mut process = pods.exec("p", script, &wanted).await.unwrap();
    read_until(&mut process.stdout().unwrap(), "ready").await;
    process.abort();
    drop(process);
    wait_until("the command exits on SIGHUP", async || {
        let script = ["/bin/sh", "-c", "cat /proc/[0-9]*/cmdline"];
        let mut check = pods.exec("p", script, &read).await.unwrap();
        let (out, _) = tokio::join!(text(check.stdout()), text(check.stderr()));
        !out.is_empty() && !out.contains("777")
    })
    .await;
    fixture.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn input_that_precedes_a_close_reaches_the_process() {
    let Some(fixture) = Fixture::new("close").await else { return };
    fixture.pod("p", &["/bin/sleep", "1000"], json!({})).await;

    // The command starts to read late, and its output has no reader by then.
    let script = "sleep+1;tee+/dev/shm/file";
    let query = format!("stdin=true&stdout=true&command=/bin/sh&command=-c&command={script}");
    let request = Request::get(format!("/api/v1/namespaces/default/pods/p/exec?{query}"))
        .header("connection", "Upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==")
        .header("sec-websocket-protocol", "v4.channel.k8s.io");
    let response = fixture.server.send("admin", request.body(Vec::new()).unwrap()).await;
    let stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    let mut socket = WebSocketStream::from_raw_socket(stream, Role::Client, None).await;

    // The first byte of a message is its channel, and 0 is stdin.
    for _ in 0..3 {
        socket.send(Message::binary(vec![0; 1 + 1_000_000])).await.unwrap();
    }
    socket.close(None).await.unwrap();
    while let Some(Ok(_)) = socket.next().await {}

    wait_until("the file is complete", async || {
        let count = ["/bin/sh", "-c", "wc -c < /dev/shm/file"];
        let mut check = fixture.pods().exec("p", count, &AttachParams::default()).await.unwrap();
        let (out, _) = tokio::join!(text(check.stdout()), text(check.stderr()));
        out.trim() == "3000000"
    })
    .await;
    fixture.shutdown().await;
}

const OK_RESPONSE: &str = "HTTP/1.1 200 OK";

#[tokio::test(flavor = "multi_thread")]
async fn ports_are_forwarded_by_every_protocol() {
    let Some(fixture) = Fixture::new("forward").await else { return };
    fixture.pod("p", &[], json!({})).await;
    let http_request = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    // The WebSocket channel protocol.
    let pods = fixture.pods();
    let mut response = String::new();
    wait_until("the sample listens", async || {
        let mut forwarder = pods.portforward("p", &[8080]).await.unwrap();
        let mut stream = forwarder.take_stream(8080).unwrap();
        stream.write_all(http_request).await.ok();
        response.clear();
        stream.read_to_string(&mut response).await.ok();
        !response.is_empty()
    })
    .await;
    assert!(response.starts_with(OK_RESPONSE), "{response}");
    let mut forwarder = pods.portforward("p", &[1]).await.unwrap();
    let error = forwarder.take_error(1).unwrap().await.unwrap();
    assert!(error.contains("dial tcp4 127.0.0.1:1: connect: connection refused"), "{error}");
    // The SPDY protocol.
    let upgraded = fixture.spdy("p/portforward", "portforward.k8s.io").await.unwrap();
    let (reader, writer) = tokio::io::split(upgraded);
    let session = async |mut connection: Connection| {
        let mut responses = Vec::new();
        for (request, port) in [("0", "8080"), ("1", "1"), ("2", "8080")] {
            let of =
                |kind| headers(&[("streamtype", kind), ("port", port), ("requestid", request)]);
            let mut errors = connection.open(of("error")).await.unwrap();
            errors.sender.finish();
            let mut data = connection.open(of("data")).await.unwrap();
            data.sender.send(Bytes::from_static(http_request)).await.ok();
            let response = read_all(&mut data.receiver).await;
            drop(data);
            let error = read_all(&mut errors.receiver).await;
            responses.push([response, error].map(|bytes| String::from_utf8(bytes).unwrap()));
        }
        responses
    };
    let responses = spdy::run(reader, writer, Side::Client, session).await.unwrap();
    for [response, error] in [&responses[0], &responses[2]] {
        assert!(response.starts_with(OK_RESPONSE) && error.is_empty(), "{responses:?}");
    }
    assert!(responses[1][0].is_empty());
    assert!(responses[1][1].starts_with("error forwarding port 1 to pod "), "{responses:?}");
    fixture.shutdown().await;
}
