//! A gRPC server that responds to every call immediately, to measure the cost of the transport alone.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use clusterd::stdx::net::accept::accept;
use clusterd::stdx::net::http2::InlineExecutor;
use clusterd::stdx::tasks::Tasks;
use http::HeaderMap;
use http_body_util::{BodyExt, Full};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

/// An empty gRPC message with its prefix.
const EMPTY_MESSAGE: &[u8] = &[0; 5];

async fn respond(
    request: http::Request<hyper::body::Incoming>,
) -> Result<http::Response<impl hyper::body::Body<Data = Bytes, Error = Infallible>>, Infallible> {
    // Read the request, as a real server must.
    let _ = request.into_body().collect().await;
    let trailers = async {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
        Some(Ok(trailers))
    };
    let body = Full::new(Bytes::from_static(EMPTY_MESSAGE)).with_trailers(trailers);
    let mut response = http::Response::new(body);
    let kind = http::HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    Ok(response)
}

/// Serves until the process ends.
pub async fn serve(address: SocketAddr) -> anyhow::Result<()> {
    let tasks = Tasks::new();
    let socket = tokio::net::TcpListener::bind(address).await?;
    accept("null server", socket, &tasks, |stream, _| async move {
        // Use the same stream executor as the real endpoint, which is faster than a task per call.
        let streams = InlineExecutor::default();
        let builder = hyper::server::conn::http2::Builder::new(streams.clone());
        let running = builder.serve_connection(TokioIo::new(stream), service_fn(respond));
        let _ = streams.run(running).await;
    });
    tasks.stop_token().cancelled().await;
    Ok(())
}
