//! Prints a container's log as raw bytes, splitting it only at newlines.

use bytes::{Bytes, BytesMut};
use futures::stream::{BoxStream, Stream};
use futures::{StreamExt, TryStreamExt};
use http::Request;
use http_body_util::{BodyExt, Full, Limited};

use crate::cli::ctl::output;
use crate::cli::ctl::session::Session;
use crate::client::http::status_from_response;

/// Maximum size of an error response body.
const ERROR_BODY_BYTES_MAX: usize = 1024 * 1024;

/// A log in chunks of one or more whole lines. Only the last line may lack its newline.
pub(crate) type Lines = BoxStream<'static, anyhow::Result<Bytes>>;

/// The request path and line prefix of one container's log.
pub(crate) struct ContainerLogSource {
    pub path: String,
    pub prefix: String,
}

pub(crate) async fn print_stream(
    session: &Session,
    stream: &ContainerLogSource,
) -> anyhow::Result<()> {
    let mut log = open_log(session, &stream.path).await?;
    while let Some(lines) = log.try_next().await? {
        output::bytes(&prefix_each_line(&stream.prefix, lines))?;
    }
    Ok(())
}

/// Requests a log. A refusal is returned as a `Status`.
pub(crate) async fn open_log(session: &Session, path: &str) -> anyhow::Result<Lines> {
    let request = Request::builder().uri(path).body(Full::<Bytes>::default())?;
    let (head, body) = session.http.send(request).await?.into_parts();
    if !head.status.is_success() {
        let body = Limited::new(body, ERROR_BODY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| anyhow::anyhow!(error))?.to_bytes();
        return Err(status_from_response(head.status.as_u16(), &body).into());
    }

    // The client counts the streams of an HTTP/2 connection by an extension of their responses.
    let chunks = body.into_data_stream().map_err(move |error| {
        let _counted = &head;
        anyhow::Error::from(error)
    });
    Ok(whole_lines(chunks))
}

/// Holds back the start of a line until it ends, so that concurrent logs do not interleave within a line.
fn whole_lines(chunks: impl Stream<Item = anyhow::Result<Bytes>> + Send + 'static) -> Lines {
    let state = (chunks.boxed().fuse(), BytesMut::new());
    let lines = futures::stream::try_unfold(state, |(mut chunks, mut unread)| async move {
        let mut end = None;
        while end.is_none()
            && let Some(chunk) = chunks.try_next().await?
        {
            end = memchr::memrchr(b'\n', &chunk).map(|last| unread.len() + last + 1);
            unread.extend_from_slice(&chunk);
        }

        let lines = unread.split_to(end.unwrap_or(unread.len())).freeze();
        anyhow::Ok((!lines.is_empty()).then_some((lines, (chunks, unread))))
    });
    lines.boxed()
}

/// Returns each line with its newline. It is several times as fast as `split_inclusive` on long lines.
pub(crate) fn split_lines(mut lines: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let end = memchr::memchr(b'\n', lines).map_or(lines.len(), |newline| newline + 1);
        lines.split_off(..end).filter(|line| !line.is_empty())
    })
}

fn prefix_each_line(prefix: &str, lines: Bytes) -> Bytes {
    if prefix.is_empty() {
        return lines;
    }

    let mut text = Vec::with_capacity(2 * lines.len());
    for line in split_lines(&lines) {
        text.extend_from_slice(prefix.as_bytes());
        text.extend_from_slice(line);
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_gets_its_prefix() {
        assert_eq!(prefix_each_line("[a] ", "1\n\n2".into()), "[a] 1\n[a] \n[a] 2");
        assert_eq!(prefix_each_line("", "1\n2".into()), "1\n2");
    }

    #[tokio::test]
    async fn a_chunk_ends_with_a_line_or_with_the_log() {
        let chunks = ["a", "", "b\nc\nd", "\n", "e"].map(|chunk| Ok(Bytes::from(chunk)));
        let lines: Vec<Bytes> =
            whole_lines(futures::stream::iter(chunks)).try_collect().await.unwrap();
        assert_eq!(lines, ["ab\nc\n", "d\n", "e"]);
    }
}
