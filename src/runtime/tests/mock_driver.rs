//! A CSI driver and its registrar on one Unix socket. It records calls and mounts nothing.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message;

use crate::runtime::csi::messages::*;
use crate::runtime::grpc::encode_frame;
use crate::stdx::tasks::Tasks;

pub(super) const NAME: &str = "mock.example.com";

pub(super) struct MockCsiDriver {
    name: &'static str,
    pub socket: PathBuf,
    /// The gRPC status code with which a method fails.
    pub failures: Mutex<BTreeMap<&'static str, u16>>,
    calls: Mutex<Vec<(String, Bytes)>>,
}

impl MockCsiDriver {
    /// Starts the mock CSI driver, which serves until the test's tokio runtime ends.
    pub fn start(node_dir: &Path) -> Arc<Self> {
        Self::start_as(NAME, node_dir)
    }

    pub fn start_as(name: &'static str, node_dir: &Path) -> Arc<Self> {
        let socket = node_dir.join("plugins_registry/mock.sock");
        std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let driver =
            Arc::new(Self { name, socket, failures: Mutex::default(), calls: Mutex::default() });
        let (shared, tasks) = (driver.clone(), Tasks::new());
        tasks.clone().spawn_once("mock driver", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let driver = shared.clone();
                let service = service_fn(move |request| driver.clone().respond(request));
                let server = http2::Builder::new(TokioExecutor::new());
                let connection = server.serve_connection(TokioIo::new(stream), service);
                tasks.spawn_once("mock call", async move { drop(connection.await) });
            }
        });
        driver
    }

    /// Returns the requests received so far for one gRPC method.
    pub fn requests<M: Message + Default>(&self, method: &str) -> Vec<M> {
        let calls = self.calls.lock();
        let own = calls.iter().filter(|(name, _)| name == method);
        own.map(|(_, bytes)| M::decode(bytes.clone()).unwrap()).collect()
    }

    /// The number of NodeStageVolume, NodePublishVolume, NodeUnpublishVolume and NodeUnstageVolume calls.
    pub fn csi_call_counts(&self) -> [usize; 4] {
        ["Stage", "Publish", "Unpublish", "Unstage"]
            .map(|verb| self.requests::<()>(&format!("Node{verb}Volume")).len())
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<BoxBody<Bytes, Infallible>>, hyper::Error> {
        let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
        let bytes = request.into_body().collect().await?.to_bytes().slice(5..);
        self.calls.lock().push((method.clone(), bytes));
        if let Some(code) = self.failures.lock().get(method.as_str()) {
            let head = Response::builder().header("grpc-status", *code);
            return Ok(head
                .header("grpc-message", "100%25 full")
                .body(Empty::new().boxed())
                .unwrap());
        }
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let body = Full::new(response_for_method(self.name, &method))
            .with_trailers(std::future::ready(Some(Ok(trailers))));
        Ok(Response::new(body.boxed()))
    }
}

fn response_for_method(name: &str, method: &str) -> Bytes {
    match method {
        "GetInfo" => encode_frame(&PluginInfo {
            kind: "CSIPlugin".into(),
            name: name.into(),
            endpoint: String::new(),
            supported_versions: vec!["1.0.0".into()],
        }),
        "NodeGetInfo" => encode_frame(&NodeInfo {
            node_id: "id-1".into(),
            max_volumes: 7,
            topology: Some(Topology {
                segments: [("example.com/rack".into(), "r1".into())].into(),
            }),
        }),
        "NodeGetCapabilities" => {
            let all = [STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, EXPAND_VOLUME, VOLUME_MOUNT_GROUP];
            let all = all.map(|value| Capability { rpc: Some(EnumFieldMessage { value }) });
            encode_frame(&NodeCapabilitiesResponse { capabilities: all.into() })
        }
        "NodeGetVolumeStats" => encode_frame(&VolumeStatsResponse {
            usage: vec![VolumeUsage { available: 70, total: 100, used: 30, unit: BYTES }],
        }),
        _ => encode_frame(&()),
    }
}
