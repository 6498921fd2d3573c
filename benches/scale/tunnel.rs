//! A simulated node's tunnel to one master. The node has no samples, logs or containers to serve.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{Request, Response, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadHalf};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::spawn_local;

use crate::client::{Access, back_off, read_all};
use crate::scan;
use crate::tally::Tally;

/// The protocol of `membership::tunnel::sessions`, and the kinds of its records.
const ALPN: &[u8] = b"clusterd-node/2";
const OPEN: u8 = 0;
const DATA: u8 = 1;
const CLOSE: u8 = 2;
const PING: u8 = 3;
const PONG: u8 = 4;
const SESSION_BUFFER_BYTES: usize = 32 * 1024;
/// `monitoring`'s encoding of no series: the version, and a count of zero.
const NO_SERIES: &[u8] = &[1, 0];

pub async fn maintain(mut access: Access, master: SocketAddr, tally: Rc<Tally>) {
    Arc::make_mut(&mut access.tls).alpn_protocols = vec![ALPN.to_vec()];
    let mut failures = 0;
    loop {
        if let Err(error) = serve(&access, master, &tally, &mut failures).await {
            tally.fail("tunnel", 0, || format!("{error:#}"));
        }
        failures += 1;
        back_off(failures, 200, 3000).await;
    }
}

async fn serve(
    access: &Access,
    master: SocketAddr,
    tally: &Rc<Tally>,
    failures: &mut u32,
) -> Result<()> {
    let stream = access.connect(master).await?;
    *failures = 0;
    serve_sessions(stream, tally).await
}

fn record(kind: u8, id: u32, payload: &[u8]) -> Vec<u8> {
    [&[kind][..], &id.to_be_bytes(), &(payload.len() as u16).to_be_bytes(), payload].concat()
}

async fn serve_sessions(stream: impl AsyncRead + AsyncWrite, tally: &Rc<Tally>) -> Result<()> {
    let ((mut reader, mut writer), (sender, mut unsent)) =
        (tokio::io::split(stream), unbounded_channel::<Vec<u8>>());
    let send = async {
        while let Some(mut records) = unsent.recv().await {
            tokio::task::yield_now().await;
            records.extend(std::iter::from_fn(|| unsent.try_recv().ok()).flatten());
            writer.write_all(&records).await?;
            writer.flush().await?;
        }
        Ok(())
    };
    let receive = async {
        let mut sessions = HashMap::new();
        while let Ok(kind) = reader.read_u8().await {
            let id = reader.read_u32().await?;
            let mut payload = vec![0; reader.read_u16().await?.into()];
            reader.read_exact(&mut payload).await?;
            match (kind, sessions.get_mut(&id)) {
                (OPEN, _) => {
                    let (near, far) = tokio::io::duplex(SESSION_BUFFER_BYTES);
                    let (output, input) = tokio::io::split(near);
                    sessions.insert(id, input);
                    spawn_local(serve_http2(far, tally.clone()));
                    spawn_local(forward(id, output, sender.clone()));
                }
                // The session may have ended on this side.
                (DATA, Some(input)) => input.write_all(&payload).await.unwrap_or_default(),
                (CLOSE, Some(input)) => {
                    input.shutdown().await?;
                    sessions.remove(&id);
                }
                (PING, _) => sender.send(record(PONG, 0, &[]))?,
                _ => {}
            }
        }
        Ok(())
    };
    tokio::select! {
        end = send => end,
        end = receive => end,
    }
}

/// Sends what a session writes. The master closes the session.
async fn forward(
    id: u32,
    mut output: ReadHalf<DuplexStream>,
    sender: UnboundedSender<Vec<u8>>,
) -> Result<()> {
    let mut buffer = [0; 1024];
    while let length @ 1.. = output.read(&mut buffer).await? {
        sender.send(record(DATA, id, &buffer[..length]))?;
    }
    Ok(())
}

async fn serve_http2(stream: impl AsyncRead + AsyncWrite + Unpin, tally: Rc<Tally>) -> Result<()> {
    let mut connection = h2::server::handshake(stream).await?;
    while let Some((request, response)) = connection.accept().await.transpose()? {
        tally.tunnel_requests.add(1);
        spawn_local(answer(request, response));
    }
    Ok(())
}

async fn answer(request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> Result<()> {
    let wants_samples = request.uri().path().ends_with("/monitoring/samples");
    let query = read_all(request.into_body()).await?;
    if !wants_samples {
        respond.send_response(Response::builder().status(StatusCode::NOT_FOUND).body(())?, true)?;
        return Ok(());
    }
    let selections = std::iter::repeat_n(NO_SERIES, scan::count(&query, r#""matchers":"#));
    let (warnings, mut body): (&[u8], _) = (b"[]", Vec::new());
    for part in std::iter::once(warnings).chain(selections) {
        body.extend_from_slice(&(part.len() as u64).to_le_bytes());
        body.extend_from_slice(part);
    }
    Ok(respond.send_response(Response::new(()), false)?.send_data(body.into(), true)?)
}
