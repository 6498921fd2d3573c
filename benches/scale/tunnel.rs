//! A simulated node's tunnel to one master. The node has no samples, logs or containers to serve.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{Request, Response, StatusCode};
use tokio::task::spawn_local;

use crate::client::{Access, back_off, read_all};
use crate::scan;
use crate::tally::Tally;

const ALPN: &[u8] = b"clusterd-node/1";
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
    tally: &Tally,
    failures: &mut u32,
) -> Result<()> {
    let mut connection = h2::server::handshake(access.connect(master).await?).await?;
    *failures = 0;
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
