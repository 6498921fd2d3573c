//! A bucket as the place of a new volume backup repository.

use std::io;

use async_trait::async_trait;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, PutPayload};

use super::Bucket;
use crate::volume_worker::creation::RepositoryFiles;

fn io_error(error: anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}

#[async_trait]
impl RepositoryFiles for Bucket {
    async fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let client = self.client().await.map_err(io_error)?;
        let key = self.object_key(name).map_err(io_error)?;

        match async { client.get(&key).await?.bytes().await }.await {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(io_error(self.request_error("download from", &error))),
        }
    }

    async fn create(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        // Older servers ignore the condition below.
        if self.read(name).await?.is_some() {
            return Ok(());
        }

        let client = self.client().await.map_err(io_error)?;
        let key = self.object_key(name).map_err(io_error)?;
        let payload = PutPayload::from(bytes.to_vec());
        let conditional = client.put_opts(&key, payload.clone(), PutMode::Create.into()).await;
        if conditional.is_ok() || self.read(name).await?.is_some() {
            return Ok(());
        }

        // Others refuse it.
        let result = client.put(&key, payload).await;
        result.map(drop).map_err(|error| io_error(self.request_error("upload to", &error)))
    }

    async fn has_files_in(&self, directory: &str) -> io::Result<bool> {
        let client = self.client().await.map_err(io_error)?;
        let prefix = format!("{}{directory}/", self.location.prefix);
        let options = PaginatedListOptions { max_keys: Some(1), ..PaginatedListOptions::default() };

        let page = client.list_paginated(Some(&prefix), options).await;
        let page = page.map_err(|error| io_error(self.request_error("list", &error)))?;
        Ok(!page.result.objects.is_empty())
    }
}
