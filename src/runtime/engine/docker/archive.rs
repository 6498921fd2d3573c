//! Copies files out of a container and into it, as `docker cp` does. The container need not run.
//!
//! An archive has a connection of its own, which the caller's task polls. bollard's task would hand over each
//! 32 KiB by itself, and the caller would then send each to its client by itself.

use std::io;
use std::time::Duration;

use bollard::Docker;
use bollard::query_parameters::ContainerArchiveInfoOptions;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use http::{Method, Request, header};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::client::conn::http1;

use super::convert::to_engine_error;
use super::hijack::{connect, response_error, unreachable_error};
use super::{IMAGE_TIMEOUT, REQUEST_TIMEOUT};
use crate::runtime::engine::{ArchiveStream, EngineError, PathKind, Result};
use crate::stdx::encoding::percent;

/// The bits of Go's `os.FileMode`, in which Docker reports the type of a file.
const DIRECTORY: u32 = 1 << 31;
const SYMLINK: u32 = 1 << 27;

pub(super) async fn path_kind(client: &Docker, id: &str, path: &str) -> Result<PathKind> {
    let options = ContainerArchiveInfoOptions { path: path.to_owned() };
    let found = client.get_container_archive_info(id, Some(options)).await;

    match found.map_err(to_engine_error) {
        Ok(file) if file.file_mode & SYMLINK != 0 => Ok(PathKind::Link(file.link_target)),
        Ok(file) if file.file_mode & DIRECTORY != 0 => Ok(PathKind::Directory),
        Ok(_) => Ok(PathKind::File),
        Err(EngineError::NotFound(_)) => Ok(PathKind::Missing),
        Err(error) => Err(error),
    }
}

/// A path in a container, as Docker's API names it.
pub(super) struct Location<'a> {
    socket: &'a str,
    uri: String,
}

impl<'a> Location<'a> {
    pub(super) fn new(socket: &'a str, client: &Docker, id: &str, path: &str) -> Self {
        let version = client.client_version();
        let [id, path] = [id, path].map(percent::encode);
        Self { socket, uri: format!("/v{version}/containers/{id}/archive?path={path}") }
    }

    pub(super) async fn export(self) -> Result<ArchiveStream> {
        self.send(Method::GET, UnsyncBoxBody::default(), REQUEST_TIMEOUT).await
    }

    pub(super) async fn import(mut self, archive: ArchiveStream) -> Result<()> {
        // Otherwise a file in the archive would delete a directory of that name, with all that is in it.
        self.uri.push_str("&noOverwriteDirNonDir=true");

        let body = StreamBody::new(archive.map_ok(Frame::data)).boxed_unsync();
        self.send(Method::PUT, body, IMAGE_TIMEOUT).await.map(drop)
    }

    /// Returns the body of a successful response, whose head must arrive within `timeout`.
    async fn send(
        self,
        method: Method,
        body: UnsyncBoxBody<Bytes, io::Error>,
        timeout: Duration,
    ) -> Result<ArchiveStream> {
        let request = Request::builder()
            .method(method)
            .uri(self.uri)
            .header(header::HOST, "localhost")
            .header(header::CONTENT_TYPE, "application/x-tar")
            .body(body)
            .map_err(unreachable_error)?;

        let stream = connect(self.socket).await?;
        let (mut sender, connection) = http1::handshake(stream).await.map_err(unreachable_error)?;
        // The response or its body reports a failure of the connection.
        let mut connection = connection.map(drop).fuse();

        let mut answer = std::pin::pin!(async move {
            let response = sender.send_request(request).await.map_err(unreachable_error)?;
            if !response.status().is_success() {
                return Err(response_error(response).await);
            }
            Ok(response.into_body())
        });
        let answer = std::future::poll_fn(|context| {
            let _ = connection.poll_unpin(context);
            answer.as_mut().poll(context)
        });
        let late = |_| unreachable_error("request to the Docker engine timed out");
        let body = tokio::time::timeout(timeout, answer).await.map_err(late)??;

        let mut chunks = body.into_data_stream().map_err(io::Error::other);
        let chunks = stream::poll_fn(move |context| {
            let _ = connection.poll_unpin(context);
            chunks.poll_next_unpin(context)
        });
        Ok(chunks.boxed())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;

    const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n";

    /// Answers the request that ends with `end`. Returns the result of `work`, and the request.
    async fn with_docker<T>(
        end: &str,
        response: &str,
        work: impl AsyncFnOnce(Location<'_>) -> T,
    ) -> (T, String) {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();

        let serving = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(end.as_bytes()) {
                request.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8(request).unwrap()
        };

        let location = Location { socket: socket.to_str().unwrap(), uri: "/?path=a".to_owned() };
        tokio::join!(work(location), serving)
    }

    async fn export(response: &str) -> Result<io::Result<Vec<Bytes>>> {
        let read = async |location: Location<'_>| Ok(location.export().await?.try_collect().await);
        with_docker("\r\n\r\n", response, read).await.0
    }

    #[tokio::test]
    async fn an_export_is_whole_or_fails() {
        let whole = export(&format!("{CHUNKED}1\r\nb\r\n0\r\n\r\n")).await;
        assert_eq!(whole.unwrap().unwrap().concat(), b"ab");
        assert!(export(CHUNKED).await.unwrap().is_err());

        let missing = export("HTTP/1.1 404 No\r\ncontent-length: 4\r\n\r\ngone").await;
        assert!(matches!(missing, Err(EngineError::NotFound(text)) if text == "gone"));
        assert!(matches!(export("").await, Err(EngineError::Unreachable(_))));
    }

    #[tokio::test]
    async fn an_import_sends_the_archive_and_protects_directories() {
        let archive = stream::iter([Ok(Bytes::from("tar"))]).boxed();
        let import = async |location: Location<'_>| location.import(archive).await;
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
        let (imported, request) = with_docker("tar\r\n0\r\n\r\n", response, import).await;

        imported.unwrap();
        assert!(request.starts_with("PUT /?path=a&noOverwriteDirNonDir=true "), "{request}");
    }
}
