//! Prints a container's log as raw bytes, splitting it only at newlines.

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full, Limited};

use crate::cli::ctl::output;
use crate::cli::ctl::session::Session;
use crate::client::http::status_from_response;

/// Maximum size of an error response body.
const ERROR_BODY_BYTES_MAX: usize = 1024 * 1024;

/// The request path and line prefix of one container's log.
pub(crate) struct ContainerLogSource {
    pub path: String,
    pub prefix: String,
}

pub(crate) async fn print_stream(
    session: &Session,
    stream: &ContainerLogSource,
) -> anyhow::Result<()> {
    let mut print = |lines: &[u8]| output::bytes(&prefix_each_line(&stream.prefix, lines));
    read_lines(session, &stream.path, &mut print).await
}

/// Passes a log to `take` in whole lines. Only the last line may lack its newline.
pub(crate) async fn read_lines(
    session: &Session,
    path: &str,
    take: &mut (dyn FnMut(&[u8]) -> anyhow::Result<()> + Send),
) -> anyhow::Result<()> {
    let request = Request::builder().uri(path).body(Full::<Bytes>::default())?;
    let response = session.http.send(request).await?;
    if !response.status().is_success() {
        let code = response.status().as_u16();
        let body = Limited::new(response.into_body(), ERROR_BODY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| anyhow::anyhow!(error))?.to_bytes();
        return Err(status_from_response(code, &body).into());
    }

    let mut body = response.into_body();
    let mut buffer = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame?;
        let Some(data) = frame.data_ref() else { continue };
        buffer.extend_from_slice(data);

        // Print only complete lines, so that concurrent streams do not interleave within a line.
        let Some(end) = buffer.iter().rposition(|byte| *byte == b'\n') else { continue };
        let lines: Vec<u8> = buffer.drain(..=end).collect();
        take(&lines)?;
    }

    if !buffer.is_empty() {
        take(&buffer)?;
    }
    Ok(())
}

fn prefix_each_line(prefix: &str, lines: &[u8]) -> Vec<u8> {
    if prefix.is_empty() {
        return lines.to_vec();
    }
    let lines = lines.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| [prefix.as_bytes(), line].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_gets_its_prefix() {
        assert_eq!(prefix_each_line("[a] ", b"1\n2\n"), b"[a] 1\n[a] 2\n");
        assert_eq!(prefix_each_line("", b"1\n2"), b"1\n2");
    }
}
