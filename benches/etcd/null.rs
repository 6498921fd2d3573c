//! A server that answers every call at once: what is left when the store costs nothing.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use clusterd::stdx::accept::accept;
use clusterd::stdx::streams::Streams;
use clusterd::stdx::tasks::Tasks;
use http::HeaderMap;
use http_body_util::{BodyExt, Full};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

/// An empty message as gRPC frames it.
const NOTHING: &[u8] = &[0; 5];

async fn answer(
    request: http::Request<hyper::body::Incoming>,
) -> Result<http::Response<impl hyper::body::Body<Data = Bytes, Error = Infallible>>, Infallible> {
    // The request is read, as any server must.
    let _ = request.into_body().collect().await;
    let trailers = async {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
        Some(Ok(trailers))
    };
    let body = Full::new(Bytes::from_static(NOTHING)).with_trailers(trailers);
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
        // As the endpoint does, which would beat a server with a task for each call.
        let streams = Streams::default();
        let builder = hyper::server::conn::http2::Builder::new(streams.clone());
        let running = builder.serve_connection(TokioIo::new(stream), service_fn(answer));
        let _ = streams.run(running).await;
    });
    tasks.stop_token().cancelled().await;
    Ok(())
}
