//! Ends the long requests, such as watches, of a dashboard session that has ended, and of a user whose grant
//! has been revoked or replaced, or has expired.
//!
//! Each such request is authenticated and authorized again every two seconds. If that is refused, the
//! client's connection is cut below HTTP. That ends watches, terminals, port forwards, proxied connections
//! and log streams alike, and no handler has to take part. Other requests go on, as in Kubernetes, whose
//! clients keep a watch open for longer than their short-lived tokens last.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use http::StatusCode;
use http::request::Parts;
use http_body_util::BodyExt as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::service::ServiceRoute;
use super::{Peer, effective_user, identity, request_attributes};
use crate::api::authorize::authorize;
use crate::api::body::Reply;
use crate::api::query::Query;
use crate::api::router::Route;
use crate::api::state::Api;
use crate::object::status::Result;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Cuts one connection. It lives as long as the connection's stream.
#[derive(Default)]
pub(in crate::api) struct Switch {
    is_cut: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
    /// The request that has taken over the connection, as `exec` does.
    upgraded: OnceLock<Arc<OpenRequest>>,
}

impl Switch {
    fn cut(&self) {
        self.is_cut.store(true, Ordering::SeqCst);
        self.reader.wake();
        self.writer.wake();
    }

    fn check(&self, waker: &AtomicWaker, context: &Context<'_>) -> io::Result<()> {
        waker.register(context.waker());
        match self.is_cut.load(Ordering::SeqCst) {
            true => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the access has ended")),
            false => Ok(()),
        }
    }
}

/// A client's stream, which fails once its [`Switch`] is cut.
pub(in crate::api) struct SwitchedStream<S> {
    pub(in crate::api) stream: S,
    pub(in crate::api) switch: Arc<Switch>,
}

impl<S: AsyncRead + Unpin> AsyncRead for SwitchedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.switch.check(&self.switch.reader, context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SwitchedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.switch.check(&self.switch.writer, context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.switch.check(&self.switch.writer, context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.switch.check(&self.switch.writer, context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// A request that is being served on a connection. Its checks end when this is dropped.
pub(in crate::api) struct OpenRequest(pub(in crate::api) Weak<Switch>);

impl OpenRequest {
    /// Keeps the checks going until the reply's body, or the upgraded connection, has ended.
    pub(in crate::api) fn last_for(self: Arc<Self>, reply: Reply) -> Reply {
        let is_checked = Arc::weak_count(&self) > 0;
        match self.0.upgrade() {
            _ if !is_checked => reply,
            Some(switch) if reply.status() == StatusCode::SWITCHING_PROTOCOLS => {
                switch.upgraded.get_or_init(|| self);
                reply
            }
            _ => reply.map(|body| {
                let keep_request = move |error| {
                    let _request = &self;
                    error
                };
                body.map_err(keep_request).boxed_unsync()
            }),
        }
    }
}

/// Starts the checks of a long request, if it has a session or the user who has authenticated is a grantee.
pub(super) fn watch(api: &Arc<Api>, peer: &Peer, parts: &Parts, route: &Arc<Route>, user: &str) {
    if !identity::is_grantee(user) && identity::session_token(&parts.headers).is_none() {
        return;
    }
    let Some(request) = parts.extensions.get::<Arc<OpenRequest>>() else { return };

    let mut parts = parts.clone();
    parts.extensions.clear();
    let check = Check { api: api.clone(), peer: peer.clone(), parts, route: route.clone() };
    let request = Arc::downgrade(request);

    let stop = api.tasks.stop_token();
    api.tasks.spawn_once("check of an open request", async move {
        stop.run_until_cancelled(check.repeat(request)).await;
    });
}

struct Check {
    api: Arc<Api>,
    peer: Peer,
    parts: Parts,
    route: Arc<Route>,
}

impl Check {
    async fn repeat(self, request: Weak<OpenRequest>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(switch) = request.upgrade().and_then(|open| open.0.upgrade()) else { return };

            if self.run().await.is_err_and(|status| matches!(status.code, 401 | 403)) {
                let path = self.parts.uri.path();
                tracing::info!(
                    path,
                    "closing a connection, because its grant or session has ended"
                );
                return switch.cut();
            }
        }
    }

    async fn run(&self) -> Result<()> {
        let Self { api, peer, parts, route } = self;
        let path = parts.uri.path();
        let query = Query::parse(parts.uri.query().unwrap_or(""));
        let user = effective_user(api, peer, parts, route, &query, None).await?.user;

        // A service decides for itself what each caller sees.
        if ServiceRoute::find(api, path).is_some() {
            return Ok(());
        }
        authorize(api, &request_attributes(Arc::new(user), route, &query, path)).await
    }
}
