//! Serves the connections that other masters open, and delivers their Raft messages to the store.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;

use async_trait::async_trait;

use super::handshake::{Foreign, Greeting, Welcome};
use super::{ALPN, Peers, RETRY, wire};
use crate::api::pki::member;
use crate::api::server::Protocol;
use crate::client::User;
use crate::client::node::Connection;
use crate::membership::addresses;
use crate::store::Store;

impl Peers {
    /// Sees to it that the store knows the address that a master has told this one. When all have
    /// moved, the one that leads may look for it in vain, and only who reaches both can help.
    async fn pass_on(&self, store: &Store, id: u64, url: &str) {
        let mut leadership = store.leadership();
        let mut failures = 0;
        // Without a leader there is nobody to ask.
        while leadership.wait_for(|now| now.leader_id.is_some()).await.is_ok() {
            match addresses::pass_on(store, id, url).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::debug!(master = %self.name(id), "its address is not written: {error}");
                }
            }
            failures += 1;
            tokio::time::sleep(RETRY.delay(failures)).await;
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
            return tracing::warn!(%from, user = %user.name, "refused: it is no master");
        };
        let Some((store, _)) = self.started.get() else { return };
        let greeted = async {
            let greeting = wire::read(&mut stream, &AtomicBool::default()).await?;
            let greeting = serde_json::from_slice::<Greeting>(&greeting);
            let welcome = self.welcome(id, greeting.as_ref());
            wire::write(&mut stream, &serde_json::to_vec(&welcome)?).await?;
            match welcome {
                Welcome::Greeting(_) => Ok(greeting?.record),
                Welcome::Removed => Err(std::io::Error::other("it was removed from the cluster")),
                Welcome::Foreign { cluster: own, .. } => {
                    Err(std::io::Error::other(Foreign { theirs: greeting?.cluster, own }))
                }
                Welcome::Refused(why) => Err(std::io::Error::other(why)),
            }
        };
        let record = match greeted.await {
            Ok(record) => record,
            Err(error) => {
                return tracing::warn!(%from, master = %self.name(id), "refused: {error}");
            }
        };
        if let Some(link) = self.links.read().get(&id) {
            link.has_called.notify_waiters();
        }
        let deliver = |message: &[u8]| {
            store.deliver(id, message).or_else(|error| match error {
                crate::store::Error::Closed => Err(std::io::Error::other(error)),
                // One message of a wrong kind; the next may be good.
                error => {
                    tracing::warn!(master = %self.name(id), "a message is refused: {error}");
                    Ok(())
                }
            })
        };
        let stop = self.tasks.stop_token();
        let mut known = self.book.watch();
        // Only while it is connected: once it has moved on, what it said is no longer true.
        let told = async {
            self.pass_on(store, id, &record.url).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = told => {}
            end = wire::listen(stream, deliver) => {
                tracing::debug!(master = %self.name(id), "hears no more: {end:?}");
            }
            // It calls again, and is told.
            _ = known.wait_for(|all| all.get(&id).is_some_and(|one| one.removed)) => {}
            () = stop.cancelled() => {}
        }
    }
}
