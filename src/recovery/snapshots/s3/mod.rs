//! Snapshot storage in an S3-compatible bucket, such as Amazon S3, SeaweedFS or MinIO.
//!
//! `object_store` signs and retries the requests. A snapshot's size is not known in advance, so it is
//! sent as a multipart upload with only a few parts in memory; one that fits into a single part uses a
//! plain PUT.

mod checksum;
mod credentials;
mod location;
mod repository;
#[cfg(test)]
mod tests;
mod transport;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use anyhow::{Context as _, bail, ensure};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;
use object_store::{BackoffConfig, ObjectStoreExt, RetryConfig, StaticCredentialProvider};
use parking_lot::Mutex;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};

use self::checksum::UploadSigner;
use self::location::Location;
use self::transport::{IsTruncated, Transport};
use super::chunks::{self, Chunk, Producer};
use super::format::OpenedSnapshot;
use crate::stdx::encoding::{percent, text};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::volume_worker::job;

/// Size of each part of a multipart upload. This is S3's minimum; an upload has at most 10,000 parts.
const PART_BYTES: usize = 5 * 1024 * 1024;
/// Maximum number of pages in a list. A page has up to 1,000 objects.
const LIST_PAGES_MAX: usize = 1000;
/// Maximum number of retries of an S3 request after a server error, throttling or a broken connection.
const RETRIES_MAX: usize = 6;
/// How long an S3 request may be retried, measured from its first attempt.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Timeout for aborting incomplete uploads, which must not hold up a shutdown.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of incomplete uploads that are remembered until they can be aborted.
const INCOMPLETE_UPLOADS_MAX: usize = 16;
/// S3's error code for a missing object. `object_store` has it only in the text of a list's error.
const NO_SUCH_KEY: &str = "NoSuchKey";

#[derive(Debug, thiserror::Error)]
#[error(
    "the endpoint must not contain the bucket's name: use endpoint={endpoint}. Anything that was saved with \
     the wrong endpoint is under s3://{bucket}/{bucket}/{prefix}"
)]
struct BucketInEndpoint {
    endpoint: String,
    bucket: String,
    prefix: String,
}

/// A bucket and the key prefix of the snapshots in it.
#[derive(Clone)]
pub struct Bucket {
    location: Arc<Location>,
    /// How long the S3 server may send nothing before the request is retried.
    stall_timeout: Duration,
    /// The initial backoff before an S3 request is retried.
    first_retry_delay: Duration,
    /// The keys and IDs of the multipart uploads that failed or were cancelled.
    incomplete_uploads: Arc<Mutex<Vec<(Key, String)>>>,
}

impl fmt::Display for Bucket {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.location)
    }
}

/// Adds a parameter to an `s3://` URL that has one already. Addresses and paths stay readable.
pub(crate) fn with_parameter(url: &str, name: &str, value: &str) -> String {
    let value = percent::encode(value).replace("%2F", "/").replace("%3A", ":");
    format!("{url}&{name}={value}")
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

fn copy_of(credentials: &AwsCredential) -> AwsCredential {
    AwsCredential {
        key_id: credentials.key_id.clone(),
        secret_key: credentials.secret_key.clone(),
        token: credentials.token.clone(),
    }
}

impl Bucket {
    /// Parses `s3://BUCKET/PREFIX?endpoint=URL&region=NAME&credentials=FILE&ca=FILE`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        Ok(Self {
            location: Arc::new(Location::parse(text, env_var)?),
            stall_timeout: Duration::from_secs(30),
            first_retry_delay: Duration::from_millis(200),
            incomplete_uploads: Arc::default(),
        })
    }

    /// Returns the URL from which any host can parse this bucket, without its credentials and its CAs.
    pub(crate) fn portable_url(&self) -> String {
        self.location.portable_url()
    }

    /// Reads the credentials, for a volume backup repository in this bucket. Does blocking I/O.
    pub(crate) fn for_volumes(&self) -> anyhow::Result<job::Bucket> {
        let Location { region, credentials_file, ca_file, .. } = &*self.location;
        let credentials = credentials::load(credentials_file.as_deref(), env_var)?;
        let ca_pem = ca_file.as_ref().map(|file| {
            text::read(file).with_context(|| format!("cannot read {}", file.display()))
        });

        Ok(job::Bucket {
            url: self.location.path_style_url_with_prefix(),
            region: region.clone(),
            key_id: credentials.key_id,
            secret_key: credentials.secret_key,
            session_token: credentials.token,
            ca_pem: ca_pem.transpose()?,
        })
    }

    /// Creates a client for one operation, because the credentials may be rotated while a master runs.
    async fn client(&self) -> anyhow::Result<AmazonS3> {
        let this = self.clone();
        spawn_blocking(move || this.build_client()).await?
    }

    fn build_client(&self) -> anyhow::Result<AmazonS3> {
        let Location { name, url, region, credentials_file, ca_file, .. } = &*self.location;
        let credentials = credentials::load(credentials_file.as_deref(), env_var)?;
        let signer =
            UploadSigner { credentials: Arc::new(copy_of(&credentials)), region: region.clone() };
        let transport = Transport::new(url, ca_file.as_deref(), self.stall_timeout, signer)?;

        let backoff =
            BackoffConfig { init_backoff: self.first_retry_delay, ..BackoffConfig::default() };
        let retry = RetryConfig { backoff, max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT };
        let builder = AmazonS3Builder::new()
            // Without a provider, `object_store` would ask the cloud's instance metadata service.
            .with_credentials(Arc::new(StaticCredentialProvider::new(credentials)))
            .with_http_connector(transport)
            .with_retry(retry)
            .with_region(region)
            .with_bucket_name(name)
            // With this option, `object_store` does not append the bucket name to the endpoint.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(url)
            // Some S3-compatible servers lack the bulk DeleteObjects operation.
            .with_config(AmazonS3ConfigKey::DisableBulkDelete, "true");
        Ok(builder.build()?)
    }

    fn object_key(&self, name: &str) -> anyhow::Result<Key> {
        Ok(Key::parse(format!("{}{name}", self.location.prefix))?)
    }

    /// Reports a failed S3 request by its root cause only, because the wrapping errors repeat it.
    fn request_error(&self, action: &str, error: &object_store::Error) -> anyhow::Error {
        let cause = anyhow::Chain::new(error).last().map(ToString::to_string).unwrap_or_default();
        let cause = cause.trim_start_matches("Server returned non-2xx status code: ");
        anyhow::anyhow!("cannot {action} {self} at {}: {}", self.location.url, cause.trim_end())
    }

    /// A server that finds the bucket's name in the host takes the path of a list request for an object's
    /// key.
    fn list_error(&self, error: &object_store::Error) -> anyhow::Error {
        let error = self.request_error("list", error);
        match self.location.endpoint_without_bucket() {
            Some(endpoint) if error.to_string().contains(NO_SUCH_KEY) => BucketInEndpoint {
                endpoint,
                bucket: self.location.name.clone(),
                prefix: self.location.prefix.clone(),
            }
            .into(),
            _ => error,
        }
    }

    /// Fails if the server would store objects under a wrong prefix. Other errors do not count, because the
    /// credentials may only be allowed to write.
    async fn check_endpoint(&self) -> anyhow::Result<()> {
        if self.location.endpoint_without_bucket().is_none() {
            return Ok(());
        }

        match self.list().await {
            Err(error) if error.is::<BucketInEndpoint>() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the names and sizes of the objects directly under the prefix.
    pub async fn list(&self) -> anyhow::Result<Vec<(String, u64)>> {
        let client = self.client().await?;
        let prefix = &self.location.prefix;
        let mut found = Vec::new();
        let mut page_token = None;
        let mut tokens = HashSet::new();
        for _ in 0..LIST_PAGES_MAX {
            let options = PaginatedListOptions {
                page_token: page_token.take(),
                delimiter: Some("/".into()),
                ..PaginatedListOptions::default()
            };
            let filter = Some(prefix.as_str()).filter(|prefix| !prefix.is_empty());
            let page = client.list_paginated(filter, options).await;
            let page = page.map_err(|error| self.list_error(&error))?;

            found.extend(page.result.objects.iter().filter_map(|object| {
                let key: &str = object.location.as_ref();
                Some((key.strip_prefix(prefix.as_str())?.to_owned(), object.size))
            }));
            if !matches!(page.result.extensions.get(), Some(IsTruncated(true))) {
                return Ok(found);
            }

            let next = page.page_token.unwrap_or_default();
            ensure!(
                !next.is_empty() && tokens.insert(next.clone()),
                "cannot list {self}: the server truncated the list without a new continuation token"
            );
            page_token = Some(next);
        }
        bail!("cannot list {self}: it has too many objects; use a prefix only for snapshots")
    }

    /// Whether the bucket would keep this version of an object if it were deleted.
    pub async fn is_versioned(&self, name: &str) -> anyhow::Result<bool> {
        let found = self.client().await?.head(&self.object_key(name)?).await;
        let found = found.map_err(|error| self.request_error("download from", &error))?;
        Ok(found.version.is_some_and(|version| version != "null"))
    }

    /// Deletes an object from the bucket.
    pub async fn delete(&self, name: &str) -> anyhow::Result<()> {
        let client = self.client().await?;
        let key = self.object_key(name)?;
        client.delete(&key).await.map_err(|error| self.request_error("delete from", &error))
    }

    /// Starts downloading an object. The returned reader does blocking I/O, and resumes the download after
    /// an interruption.
    pub async fn open(&self, name: &str) -> anyhow::Result<OpenedSnapshot> {
        let client = self.client().await?;
        let key = self.object_key(name)?;
        let this = self.clone();
        let describe = move |error| this.request_error("download from", &error);

        let object = client.get(&key).await.map_err(&describe)?;
        let size = Some(object.meta.size);
        let body = object.into_stream().map_err(move |error| io::Error::other(describe(error)));
        Ok(OpenedSnapshot { reader: Box::new(SyncIoBridge::new(StreamReader::new(body))), size })
    }

    /// Uploads the snapshot that `produce` writes as the object `name`. A caller that drops the future
    /// should then call [`Self::abort_incomplete_uploads`].
    pub async fn save(&self, name: &str, produce: Producer) -> anyhow::Result<()> {
        self.check_endpoint().await?;
        let client = self.client().await?;
        let key = self.object_key(name)?;
        let mut chunks = chunks::spawn_producer(produce, PART_BYTES);
        let first = chunks.recv().await.context("the snapshot writer produced no output")??;

        let result = match chunks.recv().await.transpose()? {
            None => {
                let result = client.put(&key, first.into()).await;
                result.map(drop).map_err(|error| self.request_error("upload to", &error))
            }
            Some(second) => {
                let parts = stream::iter([Ok(first), Ok(second)]);
                self.upload_parts(&client, &key, parts.chain(ReceiverStream::new(chunks))).await
            }
        };

        self.abort_incomplete_uploads().await;
        result
    }

    async fn upload_parts(
        &self,
        client: &AmazonS3,
        key: &Key,
        mut chunks: impl Stream<Item = Chunk> + Unpin,
    ) -> anyhow::Result<()> {
        let describe = |error: object_store::Error| self.request_error("upload to", &error);
        let id = client.create_multipart(key).await.map_err(describe)?;
        let mut guard = UploadGuard { bucket: self, upload: Some((key.clone(), id.clone())) };

        let mut parts = Vec::new();
        while let Some(chunk) = chunks.next().await {
            let part = client.put_part(key, &id, parts.len(), chunk?.into()).await;
            parts.push(part.map_err(describe)?);
        }

        client.complete_multipart(key, &id, parts).await.map_err(describe)?;
        guard.upload = None;
        Ok(())
    }

    /// Deletes the parts of failed and cancelled uploads. If that fails, the next call tries again.
    pub(super) async fn abort_incomplete_uploads(&self) {
        let abort = async {
            let uploads = self.incomplete_uploads.lock().clone();
            for (key, id) in uploads {
                match self.client().await?.abort_multipart(&key, &id).await {
                    Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(self.request_error("abort an upload to", &error)),
                }
                self.incomplete_uploads.lock().retain(|(_, other)| *other != id);
            }
            anyhow::Ok(())
        };

        let result = tokio::time::timeout(ABORT_TIMEOUT, abort).await;
        if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::warn!(bucket = %self, "failed to abort an incomplete upload: {error:#}");
        }
    }
}

/// Records a multipart upload as incomplete when it is dropped.
struct UploadGuard<'a> {
    bucket: &'a Bucket,
    /// The upload's key and ID, or `None` once it is complete.
    upload: Option<(Key, String)>,
}

impl Drop for UploadGuard<'_> {
    fn drop(&mut self) {
        let mut uploads = self.bucket.incomplete_uploads.lock();
        uploads.extend(self.upload.take());
        if uploads.len() > INCOMPLETE_UPLOADS_MAX {
            uploads.remove(0);
        }
    }
}
