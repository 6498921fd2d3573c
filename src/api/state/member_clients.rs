//! This master's connections to the members. They exist only while users send requests.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::slots::{Permit, Slots};
use crate::api::object_store::{ObjectStore, decode};
use crate::api::storage;
use crate::client::User;
use crate::client::http::Http;
use crate::client::member;
use crate::object::federation::{self, CLUSTERS, GROUP, SECRET_NAMESPACE};
use crate::object::node_ports::CONFIG_MAP;
use crate::object::rehearsal;
use crate::object::status::{Result, Status};
use crate::stdx::budget::Tenant;
use crate::stdx::tasks::Tasks;

/// The limit of concurrent requests to one member, so that a slow member delays no other.
const REQUESTS_MAX: usize = 256;
/// The limit of watches and followed logs of one member.
const STREAMS_MAX: usize = 1024;
/// An unused client is dropped after one to two times this duration.
const IDLE_TIMEOUT: Duration = Duration::from_secs(40);
const USER_AGENT: &str = concat!("clusterd-hub-proxy/", env!("CARGO_PKG_VERSION"));

#[derive(Clone)]
pub(crate) struct MemberClient {
    pub(crate) http: Http,
    /// The revision of the Secret that `http` was made from.
    revision: u64,
    used: Instant,
    slots: Arc<Slots>,
}

impl MemberClient {
    /// Returns a permit to hold while a request runs, or a 429 if the user's share is used up.
    pub(crate) fn take_permit(&self, user: &User, is_stream: bool) -> Result<Permit> {
        self.slots.take(&Tenant::caller(&user.name, &user.groups), is_stream, 1)
    }

    fn is_idle(&self) -> bool {
        self.used.elapsed() >= IDLE_TIMEOUT && self.slots.is_idle()
    }
}

/// The clients by the name of their Cluster.
#[derive(Default)]
pub(crate) struct MemberClients(Mutex<HashMap<String, MemberClient>>);

impl MemberClients {
    /// Returns a client with the member's current credential.
    pub(crate) async fn get(
        self: &Arc<Self>,
        data: &ObjectStore,
        tasks: &Tasks,
        cluster: &str,
    ) -> Result<MemberClient> {
        let secret_name = federation::secret_name(cluster);
        let secret_key = storage::key("secrets", "", SECRET_NAMESPACE, &secret_name);
        let cluster_key = storage::key(CLUSTERS, GROUP, "", cluster);
        let mut view = data.cached();
        // The member may have just joined through another master.
        if view.get(&cluster_key).is_none() || view.get(&secret_key).is_none() {
            view = data.fresh().await?;
        }

        let settings = view.get(&storage::key("configmaps", "", "kube-system", CONFIG_MAP));
        if let Some(settings) = settings
            && rehearsal::is_marked(&decode(&settings.value)?["data"])
        {
            return Err(bad_gateway(cluster, "is out of reach, because this hub is a rehearsal"));
        }

        let missing = || Status::not_found(&federation::resource(CLUSTERS), cluster);
        let stored = view.get(&cluster_key).ok_or_else(missing)?;
        let unusable = |reason: String| {
            let text = format!("has no usable credential ({reason}): join it again");
            bad_gateway(cluster, &text)
        };
        let Some(secret) = view.get(&secret_key) else {
            if decode(&stored.value)?["spec"]["hub"] == true {
                let text = format!("cluster {cluster:?} is the hub: use its API without the proxy");
                return Err(Status::bad_request(text));
            }
            return Err(unusable(format!("Secret {SECRET_NAMESPACE}/{secret_name} is missing")));
        };

        let connect = || {
            let access = member::access(&decode(&secret.value)?).map_err(unusable)?;
            Http::new(&access, USER_AGENT, tasks.clone())
                .map_err(|error| unusable(format!("{error:#}")))
        };

        let revision = secret.mod_revision;
        let used = Instant::now();
        let mut clients = self.0.lock();
        if let Some(client) = clients.get_mut(cluster) {
            if client.revision != revision {
                client.http = connect()?;
                client.revision = revision;
            }
            client.used = used;
            return Ok(client.clone());
        }

        let slots = Arc::new(Slots::new(REQUESTS_MAX, STREAMS_MAX));
        let client = MemberClient { http: connect()?, revision, used, slots };
        clients.insert(cluster.to_owned(), client.clone());

        let this = self.clone();
        let cluster = cluster.to_owned();
        let stop = tasks.stop_token();
        tasks.spawn_once("member proxy expiry", async move {
            stop.run_until_cancelled(this.remove_when_idle(&cluster)).await;
        });
        Ok(client)
    }

    async fn remove_when_idle(&self, cluster: &str) {
        loop {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            let mut clients = self.0.lock();
            if clients.get(cluster).is_none_or(MemberClient::is_idle) {
                clients.remove(cluster);
                return;
            }
        }
    }
}

/// Not a 503 or 504, after which a client would leave this master for another.
pub(crate) fn bad_gateway(cluster: &str, reason: &str) -> Status {
    Status::failure(502, "", format!("cluster {cluster:?} {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::kubeconfig::Access;
    use crate::stdx::tasks::Tasks;

    #[tokio::test(start_paused = true)]
    async fn a_client_is_dropped_once_its_last_stream_has_ended() {
        let access = Access { server: "https://127.0.0.1:1".to_owned(), ..Access::default() };
        let client = MemberClient {
            http: Http::new(&access, "test", Tasks::new()).unwrap(),
            revision: 1,
            used: Instant::now(),
            slots: Arc::new(Slots::new(REQUESTS_MAX, STREAMS_MAX)),
        };
        let pat = User { name: "pat".to_owned(), ..User::default() };
        let streams: Vec<_> = (0..256).map(|_| client.take_permit(&pat, true).unwrap()).collect();
        assert_eq!(client.take_permit(&pat, true).unwrap_err().code, 429);
        assert!(client.take_permit(&pat, false).is_ok());
        assert!(client.take_permit(&User::default(), true).is_ok());
        let clients = MemberClients(Mutex::new([("a".to_owned(), client)].into()));
        let waited = tokio::time::timeout(IDLE_TIMEOUT * 5, clients.remove_when_idle("a")).await;
        assert!(waited.is_err());
        drop(streams);
        clients.remove_when_idle("a").await;
        assert!(clients.0.lock().is_empty());
    }
}
