//! A minimal etcd client: tonic over one HTTP/2 connection, using the endpoint's message types.
//!
//! Existing etcd client crates would add another prost version and a second copy of the messages.

use std::net::SocketAddr;
use std::task::{Context, Poll};

use clusterd::etcd::Prost;
use clusterd::stdx::tasks::Tasks;
use futures::Stream;
use http::uri::PathAndQuery;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::{Request, Status, Streaming};

/// A gRPC connection to the endpoint.
#[derive(Clone)]
pub struct Client {
    grpc: Grpc<Channel>,
    /// Whether to send the `hasleader` metadata, which fails requests when there is no leader.
    pub require_leader: bool,
}

#[derive(Clone)]
struct Channel(SendRequest<Body>);

impl tower::Service<http::Request<Body>> for Channel {
    type Response = http::Response<hyper::body::Incoming>;
    type Error = hyper::Error;
    type Future = futures::future::BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

/// Returns the path of a method such as `KV/Put`. The package defaults to `etcdserverpb`.
fn path(method: &str) -> PathAndQuery {
    let package = if method.contains('.') { "" } else { "etcdserverpb." };
    format!("/{package}{method}").parse().unwrap()
}

impl Client {
    pub async fn connect(address: SocketAddr, tasks: &Tasks) -> Self {
        let tcp = tokio::net::TcpStream::connect(address).await.unwrap();
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(tcp)).await.unwrap();
        tasks.spawn_once("etcd client", async move {
            let _ = connection.await;
        });
        let origin = format!("http://{address}").parse().unwrap();
        Self { grpc: Grpc::with_origin(Channel(sender), origin), require_leader: false }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self.require_leader {
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        }
        request
    }

    /// Makes a unary call.
    pub async fn call<Q, A>(&self, method: &str, request: Q) -> Result<A, Status>
    where
        Q: Message + Default + 'static,
        A: Message + Default + 'static,
    {
        let mut grpc = self.grpc.clone();
        grpc.ready().await.unwrap();
        let codec = Prost::<Q, A>::default();
        Ok(grpc.unary(self.request(request), path(method), codec).await?.into_inner())
    }

    /// Makes a streaming call.
    pub async fn stream<Q, A>(
        &self,
        method: &str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>, Status>
    where
        Q: Message + Default + 'static,
        A: Message + Default + 'static,
    {
        let mut grpc = self.grpc.clone();
        grpc.ready().await.unwrap();
        let codec = Prost::<Q, A>::default();
        Ok(grpc.streaming(self.request(requests), path(method), codec).await?.into_inner())
    }
}
