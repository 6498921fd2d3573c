//! exec, attach and port-forward as clients see them: through the API server, to a real engine.
//!
//! The containers are the sample's, with the host's programs mounted: that gives a shell without a
//! registry. Where no engine answers the tests say so and pass.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterd::client::SharedClient;
use clusterd::client::node::{NodeBody, NodeStreams, SharedNodeStreams};
use clusterd::object::status::{Result, Status};
use clusterd::object::{Value, meta};
use clusterd::reconcile::Informers;
use clusterd::runtime::engine::Engine;
use clusterd::runtime::engine::docker::DockerEngine;
use clusterd::runtime::engine::fake::FakeNetwork;
use clusterd::runtime::images::embedded;
use clusterd::runtime::{Node, NodeConfig, labels};
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::spdy::{self, Connection, Headers, Side, Stream};
use clusterd::stdx::tasks::Tasks;
use http::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{AttachParams, TerminalSize};
use parking_lot::RwLock;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::support::api::Server;

const DOCKER: &str = "unix:///var/run/docker.sock";
/// How long anything may take before it counts as never.
const PATIENCE: Duration = Duration::from_secs(90);
/// Between two looks at what nobody announces.
const PAUSE: Duration = Duration::from_millis(20);
/// Far more than all buffers on the way hold together.
const LARGE: usize = 64 << 20;

/// The one node, when it is there.
#[derive(Default)]
struct Late(RwLock<Option<SharedNodeStreams>>);

#[async_trait]
impl NodeStreams for Late {
    async fn call(&self, node: &str, request: Request<NodeBody>) -> Result<Response<NodeBody>> {
        let streams = self.0.read().clone();
        streams.ok_or_else(|| Status::unavailable("no node"))?.call(node, request).await
    }
}

/// An API server with a node on a real engine.
struct House {
    server: Server,
    engine: Arc<DockerEngine>,
    node: Tasks,
    name: String,
    _dir: tempfile::TempDir,
}

impl House {
    /// `None` where no engine answers.
    async fn new(test: &str) -> Option<Self> {
        if let Ok(filter) = std::env::var("RUST_LOG") {
            tracing_subscriber::fmt().with_env_filter(filter).try_init().ok();
        }
        let engine = crate::support::docker(DOCKER).await?;
        embedded::provide_sample(engine.as_ref(), embedded::SAMPLE_IMAGES[0].0).await.unwrap();
        let late = Arc::new(Late::default());
        let server = Server::with_nodes(late.clone(), Tasks::new()).await;
        let name = format!("streams-{test}-{}", std::process::id());
        let dir = tempfile::tempdir().unwrap();
        let config = NodeConfig {
            name: name.clone(),
            ip: "127.0.0.1".parse().unwrap(),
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
        let reads = Informers::new(client.clone(), &node);
        let built = Node::build(config, client, &reads, engine.clone(), network, clock, &node);
        let built = built.unwrap();
        *late.0.write() = Some(built.streams());
        built.start();
        Some(Self { server, engine, node, name, _dir: dir })
    }

    fn pods(&self) -> kube::Api<Pod> {
        kube::Api::namespaced(self.server.client("admin"), "default")
    }

    /// Runs a pod with the host's programs, and more in its container.
    async fn pod(&self, name: &str, command: &[&str], more: Value) {
        let folders = ["bin", "lib", "lib64", "usr"];
        let folders = folders.iter().filter(|name| std::path::Path::new("/").join(name).exists());
        let (volumes, mounts): (Vec<Value>, Vec<Value>) = folders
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
        let made = self.server.post("/api/v1/namespaces/default/pods", pod).await;
        assert_eq!(made.code, 201, "{}", made.text);
        let path = format!("/api/v1/namespaces/default/pods/{name}");
        until("the pod runs", async || {
            let pod = self.server.get(&path).await.value;
            meta::text(&pod, &["status", "phase"]) == "Running"
        })
        .await;
    }

    /// Takes away what the test made.
    async fn end(self) {
        let list = self.server.get("/api/v1/namespaces/default/pods").await.value;
        for pod in list["items"].as_array().unwrap() {
            let path = format!("/api/v1/namespaces/default/pods/{}", meta::name(pod));
            self.server.delete(&path, Value::Null).await;
        }
        until("no container is left", async || {
            self.engine.list(labels::NODE, &self.name).await.unwrap().is_empty()
        })
        .await;
        self.node.shutdown().await;
        self.server.stop().await;
    }

    /// Upgrades a request to SPDY with one of `protocols`, or gives the refusal.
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
        let answer = self.server.send("admin", request).await;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            let answer = super::support::api::read(answer).await;
            return Err((answer.code, answer.text));
        }
        assert!(
            protocols.contains(answer.headers()["x-stream-protocol-version"].to_str().unwrap())
        );
        Ok(TokioIo::new(hyper::upgrade::on(answer).await.unwrap()))
    }
}

async fn until(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    while !done().await {
        assert!(tokio::time::Instant::now() < deadline, "never: {what}");
        tokio::time::sleep(PAUSE).await;
    }
}

async fn text(stream: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    stream.unwrap().read_to_end(&mut bytes).await.unwrap();
    String::from_utf8(bytes).unwrap()
}

/// Reads until `wanted` was printed.
async fn see(stream: &mut (impl AsyncRead + Unpin), wanted: &str) {
    let mut seen = Vec::new();
    while !String::from_utf8_lossy(&seen).contains(wanted) {
        let read = tokio::time::timeout(PATIENCE, stream.read_buf(&mut seen)).await;
        assert!(read.unwrap().unwrap() > 0, "never printed: {wanted}");
    }
}

async fn all(receiver: &mut mpsc::Receiver<Bytes>) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(piece) = receiver.recv().await {
        bytes.extend_from_slice(&piece);
    }
    bytes
}

fn headers(pairs: &[(&str, &str)]) -> Headers {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_over_a_websocket_read_print_and_end() {
    let Some(house) = House::new("ws").await else { return };
    house.pod("p", &["/bin/sleep", "1000"], json!({})).await;
    let pods = house.pods();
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
    // A terminal has the size that its client says, and tells its process when that changes.
    let script = "trap 'stty size; exit' WINCH; echo ready; while :; do sleep 0.05; done";
    let wanted = AttachParams::interactive_tty();
    let mut process = pods.exec("p", ["/bin/sh", "-c", script], &wanted).await.unwrap();
    let mut sizes = process.terminal_size().unwrap();
    let mut stdout = process.stdout().unwrap();
    see(&mut stdout, "ready").await;
    futures::SinkExt::send(&mut sizes, TerminalSize { width: 91, height: 37 }).await.unwrap();
    assert!(text(Some(stdout)).await.contains("37 91"));
    house.end().await;
}

/// Streams of a process, by their type.
async fn open(connection: &mut Connection, kind: &str) -> Stream {
    connection.open(headers(&[("streamtype", kind)])).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_over_spdy_take_and_give_more_than_any_buffer() {
    let Some(house) = House::new("spdy").await else { return };
    house.pod("p", &["/bin/sleep", "1000"], json!({})).await;
    let refused = house.spdy("p/exec?command=true&stdout=true", "v9.channel.k8s.io").await;
    let (code, why) = refused.err().unwrap();
    assert_eq!(code, 403);
    assert!(why.starts_with("unable to upgrade: unable to negotiate protocol"), "{why}");
    let script = "command=/bin/sh&command=-c&command=cat;exit+3";
    let path = format!("p/exec?{script}&stdin=true&stdout=true&stderr=true");
    let upgraded = house.spdy(&path, "v4.channel.k8s.io, v3.channel.k8s.io").await.unwrap();
    let (reader, writer) = tokio::io::split(upgraded);
    let talk = async |mut connection: Connection| {
        let mut result = open(&mut connection, "error").await;
        let mut stdin = open(&mut connection, "stdin").await;
        let mut stdout = open(&mut connection, "stdout").await;
        let _stderr = open(&mut connection, "stderr").await;
        let send = async {
            let piece = Bytes::from((0..=255).cycle().take(1 << 20).collect::<Vec<u8>>());
            for _ in 0..LARGE / piece.len() {
                stdin.sender.send(piece.clone()).await.unwrap();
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
        (count, all(&mut result.receiver).await)
    };
    let (count, result) = spdy::run(reader, writer, Side::Client, talk).await.unwrap();
    assert_eq!(count, LARGE);
    let result: Value = serde_json::from_slice(&result).unwrap();
    assert_eq!(result["details"]["causes"][0]["message"], "3");
    house.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_share_a_process_and_one_that_leaves_ends_nothing() {
    let Some(house) = House::new("attach").await else { return };
    // It prints all the time, which shows a client that it is joined.
    let script = "(while :; do echo tick; sleep 0.05; done) & \
                  while read line; do echo \"got $line\"; done";
    house.pod("p", &["/bin/sh", "-c", script], json!({"stdin": true})).await;
    let pods = house.pods();
    let mut first = pods.attach("p", &AttachParams::default()).await.unwrap();
    let mut watched = first.stdout().unwrap();
    see(&mut watched, "tick").await;
    for word in ["one", "two"] {
        let wanted = AttachParams::default().stdin(true);
        let mut second = pods.attach("p", &wanted).await.unwrap();
        let mut own = second.stdout().unwrap();
        see(&mut own, "tick").await;
        second.stdin().unwrap().write_all(format!("{word}\n").as_bytes()).await.unwrap();
        see(&mut own, &format!("got {word}")).await;
        see(&mut watched, &format!("got {word}")).await;
        second.abort();
    }
    house.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_goes_away_takes_the_input_along() {
    let Some(house) = House::new("gone").await else { return };
    house.pod("p", &["/bin/sleep", "1000"], json!({})).await;
    let pods = house.pods();
    let (wanted, read) = (AttachParams::default().stdin(true), AttachParams::default());
    let script = "echo ready; cat; echo over > /dev/shm/over; sleep 1000";
    let mut process = pods.exec("p", ["/bin/sh", "-c", script], &wanted).await.unwrap();
    see(&mut process.stdout().unwrap(), "ready").await;
    process.abort();
    drop(process);
    until("the command reads the end of its input", async || {
        let mut look = pods.exec("p", ["/bin/cat", "/dev/shm/over"], &read).await.unwrap();
        let (out, _) = tokio::join!(text(look.stdout()), text(look.stderr()));
        out == "over\n"
    })
    .await;
    // A terminal hangs up, or its shell would wait for ever.
    let wanted = AttachParams::interactive_tty();
    let script = ["/bin/sh", "-c", "echo ready; exec sleep 777"];
    let mut process = pods.exec("p", script, &wanted).await.unwrap();
    see(&mut process.stdout().unwrap(), "ready").await;
    process.abort();
    drop(process);
    until("the command hears that its terminal has hung up", async || {
        let script = ["/bin/sh", "-c", "cat /proc/[0-9]*/cmdline"];
        let mut look = pods.exec("p", script, &read).await.unwrap();
        let (out, _) = tokio::join!(text(look.stdout()), text(look.stderr()));
        !out.is_empty() && !out.contains("777")
    })
    .await;
    house.end().await;
}

const ANSWER: &str = "HTTP/1.1 200 OK";

#[tokio::test(flavor = "multi_thread")]
async fn ports_are_forwarded_by_every_protocol() {
    let Some(house) = House::new("forward").await else { return };
    house.pod("p", &[], json!({})).await;
    let ask = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    // The form that names its ports up front.
    let pods = house.pods();
    let mut answer = String::new();
    until("the sample listens", async || {
        let mut forwarder = pods.portforward("p", &[8080]).await.unwrap();
        let mut stream = forwarder.take_stream(8080).unwrap();
        stream.write_all(ask).await.ok();
        answer.clear();
        stream.read_to_string(&mut answer).await.ok();
        !answer.is_empty()
    })
    .await;
    assert!(answer.starts_with(ANSWER), "{answer}");
    let mut forwarder = pods.portforward("p", &[1]).await.unwrap();
    let error = forwarder.take_error(1).unwrap().await.unwrap();
    assert!(error.contains("dial tcp4 127.0.0.1:1: connect: connection refused"), "{error}");
    // Pairs of streams.
    let upgraded = house.spdy("p/portforward", "portforward.k8s.io").await.unwrap();
    let (reader, writer) = tokio::io::split(upgraded);
    let talk = async |mut connection: Connection| {
        let mut answers = Vec::new();
        for (request, port) in [("0", "8080"), ("1", "1"), ("2", "8080")] {
            let of =
                |kind| headers(&[("streamtype", kind), ("port", port), ("requestid", request)]);
            let mut errors = connection.open(of("error")).await.unwrap();
            errors.sender.finish();
            let mut data = connection.open(of("data")).await.unwrap();
            data.sender.send(Bytes::from_static(ask)).await.ok();
            let answer = all(&mut data.receiver).await;
            drop(data);
            let error = all(&mut errors.receiver).await;
            answers.push([answer, error].map(|bytes| String::from_utf8(bytes).unwrap()));
        }
        answers
    };
    let answers = spdy::run(reader, writer, Side::Client, talk).await.unwrap();
    for [answer, error] in [&answers[0], &answers[2]] {
        assert!(answer.starts_with(ANSWER) && error.is_empty(), "{answers:?}");
    }
    assert!(answers[1][0].is_empty());
    assert!(answers[1][1].starts_with("error forwarding port 1 to pod "), "{answers:?}");
    house.end().await;
}
