//! Serves the connections that other masters open, and delivers their Raft messages to the store.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;

use async_trait::async_trait;

use super::handshake::{ClusterMismatch, Hello, HelloResponse};
use super::{ALPN, Peers, RETRY, wire};
use crate::api::server::Protocol;
use crate::certificates::member;
use crate::client::User;
use crate::cluster::membership::addresses;
use crate::interfaces::node::Connection;
use crate::object::oldest_release::TooOld;
use crate::stdx::tasks::retry::Retry;
use crate::store::Store;

/// The error of an inbound handshake.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the peer was removed from the cluster")]
    Removed,
    #[error(transparent)]
    ClusterMismatch(#[from] ClusterMismatch),
    #[error(transparent)]
    TooOld(#[from] TooOld),
    #[error("{0}")]
    Rejected(String),
}

impl HandshakeError {
    fn log(&self, master: &str, from: SocketAddr) {
        match self {
            Self::Io(error) => tracing::debug!(%from, master, %error, "peer handshake failed"),
            // A removed master learns of its removal from this rejected handshake.
            Self::Removed => tracing::info!(%from, master, "rejected a removed master"),
            Self::TooOld(refusal) => refusal.warn(master),
            error => tracing::warn!(%from, master, %error, "rejected peer connection"),
        }
    }
}

impl Peers {
    /// Writes a peer's announced address to the store, with retries. If all masters' addresses have
    /// changed, the leader may be unable to reach that peer until a master connected to both has stored
    /// the address.
    async fn store_peer_url(&self, store: &Store, id: u64, url: &str) {
        let mut leadership = store.leadership();
        let mut retry = Retry::new(RETRY);

        // Writing the peer's URL to the store needs a Raft leader, so wait for one.
        while leadership.wait_for(|now| now.leader_id.is_some()).await.is_ok() {
            match addresses::store_peer_url(store, id, url).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::debug!(master = %self.member_display_name(id), %error, "failed to store the peer's address");
                }
            }
            retry.sleep().await;
        }
    }
}

#[async_trait]
impl Protocol for Peers {
    fn name(&self) -> &'static [u8] {
        ALPN
    }

    async fn serve(&self, user: User, mut stream: Connection, from: SocketAddr) {
        let Some(id) = member::of_user(&user) else {
            return tracing::warn!(%from, user = %user.name, "rejected peer connection without a member certificate");
        };
        let Some((store, _)) = self.started.get() else { return };

        let handshake = async {
            let hello = wire::read(&mut stream, &AtomicBool::default()).await?;
            let hello = serde_json::from_slice::<Hello>(&hello);
            let response = self.respond_to_hello(id, hello.as_ref());
            wire::write(&mut stream, &serde_json::to_vec(&response)?).await?;

            match response {
                HelloResponse::Hello(_) => Ok(hello?.record),
                HelloResponse::Removed => Err(HandshakeError::Removed),
                HelloResponse::ClusterMismatch { cluster: own, .. } => {
                    Err(ClusterMismatch { theirs: hello?.cluster, own }.into())
                }
                HelloResponse::Rejected(reason) => {
                    if let Ok(hello) = &hello {
                        hello.check_release()?;
                    }
                    Err(HandshakeError::Rejected(reason))
                }
            }
        };
        let record = match handshake.await {
            Ok(record) => record,
            Err(error) => return error.log(&self.member_display_name(id), from),
        };

        if let Some(link) = self.links.read().get(&id) {
            link.inbound_connected.notify_waiters();
        }
        store.report_member_connected(id);

        let deliver = |message: &[u8]| {
            store.deliver(id, message).or_else(|error| match error {
                crate::store::Error::Closed => Err(std::io::Error::other(error)),
                // Drop the invalid message but keep the connection.
                error => {
                    tracing::warn!(master = %self.member_display_name(id), %error, "dropped invalid Raft message");
                    Ok(())
                }
            })
        };

        let stop = self.tasks.stop_token();
        let mut known = self.book.watch();
        // Retry storing the peer's URL only while it is connected: afterwards the URL may be outdated.
        let store_url = async {
            self.store_peer_url(store, id, &record.url).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = store_url => {}
            end = wire::receive_frames(stream, deliver) => {
                tracing::debug!(master = %self.member_display_name(id), result = ?end, "inbound peer connection closed");
            }
            // Disconnect a removed peer. It will reconnect and learn of its removal in the handshake.
            _ = known.wait_for(|all| all.get(&id).is_some_and(|one| one.removed)) => {}
            () = stop.cancelled() => {}
        }
    }
}
