//! A client wrapper that simulates an unreachable API server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_trait::async_trait;

use crate::client::{
    Client, DeleteOptions, List, ListOptions, PatchKind, SharedClient, Target, Watch, WriteOptions,
};
use crate::object::status::Result;
use crate::object::{Status, Value};

/// A client that fails every request with 503 while it is offline.
pub struct FlakyClient {
    server: SharedClient,
    offline: AtomicBool,
    failed_lists: AtomicUsize,
    issued_tokens: AtomicUsize,
}

impl FlakyClient {
    /// Wraps `server`. The client starts online.
    pub fn new(server: SharedClient) -> Arc<Self> {
        Arc::new(Self {
            server,
            offline: AtomicBool::new(false),
            failed_lists: AtomicUsize::new(0),
            issued_tokens: AtomicUsize::new(0),
        })
    }

    /// Takes the client offline or back online. Established watches are not affected.
    pub fn set_offline(&self, offline: bool) {
        self.offline.store(offline, Ordering::SeqCst);
    }

    /// Returns the number of list requests that failed while offline.
    pub fn refused_lists(&self) -> usize {
        self.failed_lists.load(Ordering::SeqCst)
    }

    /// Returns the number of service account tokens that were requested while online.
    #[cfg(test)]
    pub(crate) fn issued_tokens(&self) -> usize {
        self.issued_tokens.load(Ordering::SeqCst)
    }

    fn client_if_online(&self) -> Result<&SharedClient> {
        match self.offline.load(Ordering::SeqCst) {
            true => Err(Status::unavailable("simulated network outage")),
            false => Ok(&self.server),
        }
    }
}

#[async_trait]
impl Client for FlakyClient {
    async fn get(&self, target: &Target) -> Result<Value> {
        self.client_if_online()?.get(target).await
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        let connected = self.client_if_online().inspect_err(|_| {
            self.failed_lists.fetch_add(1, Ordering::SeqCst);
        });
        connected?.list(target, options).await
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        self.client_if_online()?.watch(target, options).await
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        let server = self.client_if_online()?;
        if target.subresource == "token" {
            // The fake server does not issue tokens.
            self.issued_tokens.fetch_add(1, Ordering::SeqCst);
            let status = serde_json::json!({"token": "fake-token",
                "expirationTimestamp": "2999-01-01T00:00:00Z"});
            return Ok(serde_json::json!({"status": status}));
        }
        server.create(target, body, options).await
    }

    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        self.client_if_online()?.update(target, body, options).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value> {
        self.client_if_online()?.patch(target, kind, body, options).await
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value> {
        self.client_if_online()?.delete(target, options).await
    }

    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        list_options: &ListOptions,
    ) -> Result<()> {
        self.client_if_online()?.delete_collection(target, options, list_options).await
    }
}
