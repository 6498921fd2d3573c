//! A way to a server that a test can cut.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_trait::async_trait;

use crate::client::{
    Client, DeleteOptions, List, ListOptions, PatchKind, SharedClient, Target, Watch, WriteOptions,
};
use crate::object::status::Result;
use crate::object::{Status, Value};

/// A client that fails as one does whose server is away, for as long as it is cut.
pub struct Cable {
    server: SharedClient,
    is_cut: AtomicBool,
    lists: AtomicUsize,
}

impl Cable {
    /// Leads to `server`.
    pub fn to(server: SharedClient) -> Arc<Self> {
        Arc::new(Self { server, is_cut: AtomicBool::new(false), lists: AtomicUsize::new(0) })
    }

    /// Cuts it or mends it; watches that stand go on.
    pub fn cut(&self, cut: bool) {
        self.is_cut.store(cut, Ordering::SeqCst);
    }

    /// How many lists were asked for while it was cut.
    pub fn refused_lists(&self) -> usize {
        self.lists.load(Ordering::SeqCst)
    }

    fn end(&self) -> Result<&SharedClient> {
        match self.is_cut.load(Ordering::SeqCst) {
            true => Err(Status::unavailable("the cable is cut")),
            false => Ok(&self.server),
        }
    }
}

#[async_trait]
impl Client for Cable {
    async fn get(&self, target: &Target) -> Result<Value> {
        self.end()?.get(target).await
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        let end = self.end().inspect_err(|_| {
            self.lists.fetch_add(1, Ordering::SeqCst);
        });
        end?.list(target, options).await
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        self.end()?.watch(target, options).await
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        let server = self.end()?;
        if target.subresource == "token" {
            // The server in memory makes none.
            return Ok(serde_json::json!({"status": {"token": "made by the far end"}}));
        }
        server.create(target, body, options).await
    }

    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        self.end()?.update(target, body, options).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value> {
        self.end()?.patch(target, kind, body, options).await
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value> {
        self.end()?.delete(target, options).await
    }

    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        which: &ListOptions,
    ) -> Result<()> {
        self.end()?.delete_collection(target, options, which).await
    }
}
