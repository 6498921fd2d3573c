//! Answers the request of one HTTP/2 stream.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::header::{CONNECTION, CONTENT_LENGTH, DATE, TRAILER};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body::{Body, Frame};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimePrinter;

use crate::ingress::proxy::client_body::ClientBody;
use crate::ingress::proxy::connection::Client;
use crate::ingress::proxy::headers::{connection_option, is_hop_by_hop, list_items, remove_where};
use crate::ingress::proxy::request;
use crate::ingress::proxy::response::ResponseBody;

/// Forwards a request and sends its response. A client that resets the stream cancels both.
pub(super) async fn answer(
    client: Arc<Client>,
    request: Request<RecvStream>,
    mut sender: SendResponse<Bytes>,
) {
    // The acceptor has counted the request so far. From here on, its record does.
    client.waiting_requests.fetch_sub(1, Ordering::Relaxed);

    let response = {
        let (head, body) = request.into_parts();
        let body = ClientBody::http2(body, &head.headers);
        let mut handling = pin!(request::handle(client, head, body));
        poll_fn(|context| match handling.as_mut().poll(context) {
            Poll::Ready(response) => Poll::Ready(response.ok()),
            Poll::Pending => sender.poll_reset(context).map(|_| None),
        })
        .await
    };
    let Some((mut head, mut body)) = response.map(Response::into_parts) else { return };

    let is_empty = body.is_end_stream();
    complete_headers(&mut head.headers, body.size_hint().exact().filter(|_| !is_empty));
    let sent = match sender.send_response(Response::from_parts(head, ()), is_empty) {
        Ok(stream) if !is_empty => send_body(&mut body, stream).await,
        sent => sent.map(drop),
    };

    // This has no effect on a stream that the client has reset.
    if sent.is_err() {
        sender.send_reset(Reason::INTERNAL_ERROR);
    }
}

/// Adds the date and the length if they are missing, and removes what HTTP/2 forbids but a filter may set.
fn complete_headers(headers: &mut HeaderMap, length: Option<u64>) {
    if headers.keys().any(is_forbidden) {
        let items = headers.get_all(CONNECTION).iter().flat_map(|it| list_items(it.as_bytes()));
        let options: Vec<HeaderName> = items.filter_map(connection_option).collect();
        remove_where(headers, |name| is_forbidden(name) || options.contains(name));
    }

    // Comparing a few names is cheaper than hashing one.
    if !headers.keys().any(|name| name == DATE)
        && let Some(date) = current_date()
    {
        headers.insert(DATE, date);
    }
    if let Some(length) = length
        && !headers.keys().any(|name| name == CONTENT_LENGTH)
    {
        headers.insert(CONTENT_LENGTH, length.into());
    }
}

/// RFC 9113, 8.2.2.
fn is_forbidden(name: &HeaderName) -> bool {
    is_hop_by_hop(name) && name != TRAILER
}

fn current_date() -> Option<HeaderValue> {
    let text = DateTimePrinter::new().timestamp_to_rfc9110_string(&Timestamp::now()).ok()?;
    text.try_into().ok()
}

async fn send_body(
    body: &mut ResponseBody,
    mut stream: SendStream<Bytes>,
) -> Result<(), h2::Error> {
    while let Some(frame) = poll_fn(|context| poll_frame(body, &mut stream, context)).await? {
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(frame) => return stream.send_trailers(frame.into_trailers().unwrap_or_default()),
        };

        // Waiting only serves to hold back the backend, which has nothing more to send. The stream counts
        // towards the connection's limit until h2 has sent its data.
        if body.is_end_stream() {
            return stream.send_data(data, true);
        }

        if !data.is_empty() {
            stream.reserve_capacity(1);
            poll_fn(|context| poll_window(&mut stream, context)).await?;
            stream.send_data(data, false)?;
        }
    }

    stream.send_data(Bytes::new(), true)
}

/// Returns the body's next frame. Fails if the backend does, or if the client resets the stream first.
fn poll_frame(
    body: &mut ResponseBody,
    stream: &mut SendStream<Bytes>,
    context: &mut Context<'_>,
) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
    Poll::Ready(match Pin::new(body).poll_frame(context) {
        Poll::Ready(frame) => frame.transpose().map_err(|_| Reason::INTERNAL_ERROR.into()),
        Poll::Pending => Err(ready!(stream.poll_reset(context))?.into()),
    })
}

/// Waits until the client's window and the stream's buffer have room.
fn poll_window(
    stream: &mut SendStream<Bytes>,
    context: &mut Context<'_>,
) -> Poll<Result<(), h2::Error>> {
    while stream.capacity() == 0 {
        ready!(stream.poll_capacity(context)).ok_or(Reason::CANCEL)??;
    }
    Poll::Ready(Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_gets_a_date_and_a_length_and_loses_connection_headers() {
        let mut headers = HeaderMap::new();
        for name in ["connection", "keep-alive", "x-hop", "trailer"] {
            headers.insert(name, HeaderValue::from_static("x-hop"));
        }
        complete_headers(&mut headers, Some(7));

        assert_eq!(Vec::from_iter(headers.keys()), [TRAILER, DATE, CONTENT_LENGTH]);
        assert_eq!(headers[CONTENT_LENGTH], "7");
        assert!(headers[DATE].as_bytes().ends_with(b" GMT"));
    }
}
