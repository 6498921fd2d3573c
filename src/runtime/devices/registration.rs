//! Serves `Registration/Register` on the kubelet's device plugin socket.
//!
//! Plugins written in Go send the socket's path as `:authority`, which hyper rejects. The socket has only
//! this one method, so this module speaks just enough HTTP/2 to answer it without decoding any header.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::http2::{
    ACK, DATA, END_HEADERS, END_STREAM, FRAME_BYTES_MAX, HEADERS, PADDED, PING, PREFACE, SETTINGS,
    encode_headers, encode_http2_frame,
};
use super::messages::RegisterRequest;
use crate::runtime::grpc::{CONTENT_TYPE, PREFIX_BYTES, encode_frame};

/// Maximum bytes read from a connection: HTTP/2's initial window, which is never extended.
const CONNECTION_BYTES_MAX: u64 = 65_535;
/// Maximum characters of an error message, so that it fits into one frame when encoded.
const ERROR_CHARACTERS_MAX: usize = 1000;

/// Answers the requests on a connection with the result of `register`, until the client closes it.
pub(super) async fn serve_connection(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    register: impl Fn(RegisterRequest) -> Result<()>,
) -> Result<()> {
    let (reader, mut writer) = tokio::io::split(connection);
    let mut reader = reader.take(CONNECTION_BYTES_MAX);

    writer.write_all(&encode_http2_frame(SETTINGS, 0, 0, &[])).await?;
    let mut preface = [0; PREFACE.len()];
    reader.read_exact(&mut preface).await?;
    ensure!(preface == *PREFACE, "the client does not speak HTTP/2");

    let mut bodies = BTreeMap::<u32, Vec<u8>>::new();
    let mut head = [0; 9];
    while reader.read_exact(&mut head).await.is_ok() {
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        let kind = head[3];
        let flags = head[4];
        let stream = u32::from_be_bytes([head[5] & 0x7f, head[6], head[7], head[8]]);
        ensure!(length <= FRAME_BYTES_MAX, "the client sent a frame of {length} bytes");

        let mut payload = vec![0; length];
        reader.read_exact(&mut payload).await?;

        let reply = match kind {
            SETTINGS if flags & ACK == 0 => encode_http2_frame(SETTINGS, ACK, 0, &[]),
            PING if flags & ACK == 0 => encode_http2_frame(PING, ACK, 0, &payload),
            DATA if flags & PADDED != 0 => bail!("padded frames are not supported"),
            DATA => {
                bodies.entry(stream).or_default().extend(payload);
                if flags & END_STREAM == 0 {
                    continue;
                }

                let body = bodies.remove(&stream).unwrap_or_default();
                let request = RegisterRequest::decode(body.get(PREFIX_BYTES..).unwrap_or_default());
                encode_response(stream, request.map_err(anyhow::Error::from).and_then(&register))
            }
            _ => continue,
        };
        writer.write_all(&reply).await?;
    }
    Ok(())
}

/// Encodes the headers, the empty message and the trailers of a gRPC response.
fn encode_response(stream: u32, result: Result<()>) -> Vec<u8> {
    let head = encode_headers(&[(":status", "200"), ("content-type", CONTENT_TYPE)]);
    let mut response = encode_http2_frame(HEADERS, END_HEADERS, stream, &head);

    let trailers = match result {
        Ok(()) => {
            response.extend(encode_http2_frame(DATA, 0, stream, &encode_frame(&())));
            encode_headers(&[("grpc-status", "0")])
        }
        Err(error) => {
            let message: String = format!("{error:#}").chars().take(ERROR_CHARACTERS_MAX).collect();
            let message = utf8_percent_encode(&message, NON_ALPHANUMERIC).to_string();
            // gRPC status 3 is InvalidArgument.
            encode_headers(&[("grpc-status", "3"), ("grpc-message", &message)])
        }
    };

    response.extend(encode_http2_frame(HEADERS, END_HEADERS | END_STREAM, stream, &trailers));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_path_is_accepted_as_the_authority() {
        let (mut client, server) = tokio::io::duplex(4096);
        let request = RegisterRequest { resource_name: "a.io/b".into(), ..Default::default() };
        let headers = encode_headers(&[(":authority", "/var/lib/kubelet/kubelet.sock")]);
        let frames = [
            PREFACE.to_vec(),
            encode_http2_frame(HEADERS, END_HEADERS, 1, &headers),
            encode_http2_frame(DATA, END_STREAM, 1, &encode_frame(&request)),
        ];
        client.write_all(&frames.concat()).await.unwrap();
        client.shutdown().await.unwrap();
        let register = |received: RegisterRequest| {
            assert_eq!(received, request);
            Ok(())
        };
        serve_connection(server, register).await.unwrap();
        let mut response = Vec::new();
        client.read_to_end(&mut response).await.unwrap();
        assert!(response.ends_with(b"\x00\x0bgrpc-status\x010"), "{response:?}");
    }
}
