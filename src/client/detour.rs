//! A client that can be sent another way while its usual one does not answer.
//!
//! Nothing stays behind on the old way. A watch ends, so that its caller resumes it. A request
//! fails and is not repeated, because a write may have been executed.

use std::sync::Arc;

use async_trait::async_trait;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{
    Client, DeleteOptions, List, ListOptions, PatchKind, SharedClient, Target, Watch, WriteOptions,
};
use crate::object::Value;
use crate::object::status::{Result, Status};

/// The switch for any number of clients of one user. Clones refer to the same switch.
#[derive(Clone, Default)]
pub(crate) struct Detour(Arc<Mutex<Setting>>);

#[derive(Clone, Default)]
struct Setting {
    other: Option<SharedClient>,
    changed: CancellationToken,
}

impl Detour {
    /// Sends all requests to `other`, or with `None`, their usual way again.
    pub(crate) fn set(&self, other: Option<SharedClient>) {
        let new = Setting { other, changed: CancellationToken::new() };
        let old = std::mem::replace(&mut *self.0.lock(), new);
        old.changed.cancel();
    }

    pub(crate) fn around(&self, usual: SharedClient) -> SharedClient {
        Arc::new(SwitchedClient { usual, detour: self.clone() })
    }
}

struct SwitchedClient {
    usual: SharedClient,
    detour: Detour,
}

impl SwitchedClient {
    fn way(&self) -> Way {
        let Setting { other, changed } = self.detour.0.lock().clone();
        Way { client: other.unwrap_or_else(|| self.usual.clone()), changed }
    }
}

struct Way {
    client: SharedClient,
    changed: CancellationToken,
}

impl Way {
    async fn run<T>(&self, request: BoxFuture<'_, Result<T>>) -> Result<T> {
        self.changed.run_until_cancelled(request).await.unwrap_or_else(|| {
            Err(Status::timeout(
                "switched to another master: the request may or may not have been executed",
            ))
        })
    }
}

#[async_trait]
impl Client for SwitchedClient {
    async fn get(&self, target: &Target) -> Result<Value> {
        let way = self.way();
        way.run(way.client.get(target)).await
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        let way = self.way();
        way.run(way.client.list(target, options)).await
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        let way = self.way();
        let events = way.run(way.client.watch(target, options)).await?;

        // Each event polls the token. With one of its own, a watch shares no lock with the others.
        Ok(events.take_until(way.changed.child_token().cancelled_owned()).boxed())
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        let way = self.way();
        way.run(way.client.create(target, body, options)).await
    }

    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        let way = self.way();
        way.run(way.client.update(target, body, options)).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value> {
        let way = self.way();
        way.run(way.client.patch(target, kind, body, options)).await
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value> {
        let way = self.way();
        way.run(way.client.delete(target, options)).await
    }

    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        list_options: &ListOptions,
    ) -> Result<()> {
        let way = self.way();
        way.run(way.client.delete_collection(target, options, list_options)).await
    }

    async fn get_with_parameters(
        &self,
        target: &Target,
        parameters: &[(&str, &str)],
    ) -> Result<Value> {
        let way = self.way();
        way.run(way.client.get_with_parameters(target, parameters)).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::fake::FakeServer;
    use crate::object::Gvr;
    use crate::stdx::clock::SystemClock;

    #[tokio::test]
    async fn a_switch_ends_watches_and_redirects_requests() {
        let usual = FakeServer::new(SystemClock::shared());
        let other = FakeServer::new(SystemClock::shared());
        let detour = Detour::default();
        let client = detour.around(usual.client());
        let nodes = Target::all(&Gvr::new("", "v1", "nodes"), "");

        let mut watch = client.watch(&nodes, &ListOptions::default()).await.unwrap();
        detour.set(Some(other.client()));
        assert!(watch.next().await.is_none());

        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
        client.create(&nodes, node, &WriteOptions::default()).await.unwrap();
        assert_eq!(other.all(&nodes.gvr).len(), 1);

        detour.set(None);
        assert!(client.list(&nodes, &ListOptions::default()).await.unwrap().items.is_empty());
    }
}
