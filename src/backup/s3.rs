//! Snapshot storage in an S3-compatible bucket, such as Amazon S3, MinIO or Ceph.
//!
//! The S3 crate only signs URLs and parses responses, so requests are sent with hyper to presigned URLs.
//! A snapshot's size is not known in advance, so it is sent as a multipart upload with only a few parts
//! in memory; one that fits into a single part uses a plain PUT. A failed upload leaves at most an
//! incomplete multipart upload, which the bucket's lifecycle rule can remove.

use std::fmt;
use std::io::{self, Read};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use http::{Method, Response};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use jiff::Timestamp;
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2, S3Action};
use rusty_s3::signing::sign;
use rusty_s3::{Credentials, UrlStyle};
use tokio::sync::mpsc;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::chunks::{self, Chunk};
use super::http_client::HttpClient;
use super::storage::{OpenedSnapshot, Producer};
use crate::api::query::Query;

/// Size of each part of a multipart upload. This is S3's minimum; an upload has at most 10,000 parts.
const CHUNK_BYTES: usize = 5 * 1024 * 1024;
/// Validity of a presigned URL, longer than any single request takes.
const SIGNATURE_TTL: Duration = Duration::from_secs(15 * 60);
/// Maximum size of an S3 response body, except for snapshot downloads.
const RESPONSE_BYTES_MAX: usize = 8 * 1024 * 1024;
const REGION: &str = "us-east-1";

/// A bucket and the key prefix of the snapshots in it.
#[derive(Clone)]
pub struct Bucket {
    bucket: rusty_s3::Bucket,
    prefix: String,
    /// The path of an S3 credentials file, which takes precedence over environment variables.
    credentials: Option<String>,
    http: HttpClient,
}

impl fmt::Display for Bucket {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "s3://{}/{}", self.bucket.name(), self.prefix.trim_end_matches('/'))
    }
}

fn env_var(names: &[&str]) -> Option<String> {
    names.iter().filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
}

/// Parses the `[default]` section of an INI file such as ~/.aws/credentials.
fn read_credentials(text: &str) -> Option<Credentials> {
    let mut default = true;
    let (mut key, mut secret, mut token) = (None, None, None);
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            default = line == "[default]";
        }
        let Some((name, value)) = line.split_once('=').filter(|_| default) else { continue };
        let value = Some(value.trim().to_owned());
        match name.trim() {
            "aws_access_key_id" => key = value,
            "aws_secret_access_key" => secret = value,
            "aws_session_token" => token = value,
            _ => {}
        }
    }
    let (key, secret) = (key?, secret?);
    Some(match token {
        Some(token) => Credentials::new_with_token(key, secret, token),
        None => Credentials::new(key, secret),
    })
}

impl Bucket {
    /// Parses `s3://BUCKET/PREFIX?endpoint=URL&region=NAME&credentials=FILE&ca=FILE`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        const EXPECTED_FORMAT: &str = "expected s3://NAME/PREFIX?endpoint=https://HOST:PORT";
        let (rest, query) = text.split_once('?').unwrap_or((text, ""));
        let rest = rest.strip_prefix("s3://").context(EXPECTED_FORMAT)?;
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        ensure!(!name.is_empty(), EXPECTED_FORMAT);
        let query = Query::parse(query);
        for name in query.names() {
            let known = ["endpoint", "region", "credentials", "ca"].contains(&name);
            ensure!(known, "unknown bucket URL parameter {name:?}; {EXPECTED_FORMAT}");
        }
        let given = |name: &str| Some(query.get(name).to_owned()).filter(|text| !text.is_empty());
        let region = given("region").or_else(|| env_var(&["AWS_REGION", "AWS_DEFAULT_REGION"]));
        let region = region.unwrap_or_else(|| REGION.to_owned());
        let endpoint =
            given("endpoint").or_else(|| env_var(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]));
        // Virtual-hosted-style names are only guaranteed to resolve for Amazon's endpoints.
        let (url, style) = match endpoint {
            Some(url) => (url, UrlStyle::Path),
            None => (format!("https://s3.{region}.amazonaws.com"), UrlStyle::VirtualHost),
        };
        let endpoint = url.parse().with_context(|| format!("endpoint {url:?}"))?;
        let bucket = rusty_s3::Bucket::new(endpoint, style, name.to_owned(), region)
            .map_err(|error| anyhow::anyhow!("endpoint {url:?}: {error:?}"))?;
        let mut prefix = prefix.trim_matches('/').to_owned();
        if !prefix.is_empty() {
            prefix.push('/');
        }
        let http = HttpClient::new(given("ca").map(Into::into));
        Ok(Self { bucket, prefix, credentials: given("credentials"), http })
    }

    /// Reads the credentials on every use, because they may be rotated while a master runs.
    fn credentials(&self) -> anyhow::Result<Credentials> {
        let file = self.credentials.clone();
        let Some(file) = file.or_else(|| env_var(&["AWS_SHARED_CREDENTIALS_FILE"])) else {
            return Credentials::from_env().context(
                "no credentials for the bucket: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, \
                 or specify a file with ?credentials=FILE",
            );
        };
        let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {file}"))?;
        read_credentials(&text).with_context(|| {
            format!("{file} has no aws_access_key_id and aws_secret_access_key in [default]")
        })
    }

    fn object_key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Sends a signed request. A non-success status becomes an error with S3's code and message.
    async fn send_signed_request<'a>(
        &self,
        method: Method,
        action: impl S3Action<'a> + Send,
        body: impl Into<Bytes>,
    ) -> anyhow::Result<Response<Incoming>> {
        self.send(method, action.sign(SIGNATURE_TTL).as_str(), body.into()).await
    }

    async fn send(
        &self,
        method: Method,
        url: &str,
        body: Bytes,
    ) -> anyhow::Result<Response<Incoming>> {
        let response = self.http.send(method, url, body).await?;
        let code = response.status();
        if code.is_success() {
            return Ok(response);
        }
        let text = read_body_text(response).await.unwrap_or_default();
        let part = |name: &str| {
            let (_, rest) = text.split_once(&format!("<{name}>"))?;
            Some(rest.split_once('<')?.0.to_owned())
        };
        let (what, reason) = (part("Code"), part("Message"));
        bail!("{self}: {code} {} {}", what.unwrap_or_default(), reason.unwrap_or_default())
    }

    /// Returns the names and sizes of the objects under the prefix.
    pub async fn list(&self) -> anyhow::Result<Vec<(String, u64)>> {
        let credentials = self.credentials()?;
        let (mut found, mut next) = (Vec::new(), None::<String>);
        loop {
            let mut action = self.bucket.list_objects_v2(Some(&credentials));
            action.with_prefix(self.prefix.clone());
            if let Some(token) = next.take() {
                action.with_continuation_token(token);
            }
            let text =
                read_body_text(self.send_signed_request(Method::GET, action, "").await?).await?;
            let page = ListObjectsV2::parse_response(&text)
                .map_err(|error| anyhow::anyhow!("invalid response from {self}: {error}"))?;
            found.extend(page.contents.into_iter().filter_map(|object| {
                let name = object.key.strip_prefix(&self.prefix)?;
                Some((name.to_owned(), object.size))
            }));
            next = page.next_continuation_token;
            if next.is_none() {
                return Ok(found);
            }
        }
    }

    /// Deletes an object from the bucket.
    pub async fn delete(&self, name: &str) -> anyhow::Result<()> {
        let (credentials, key) = (self.credentials()?, self.object_key(name));
        let action = self.bucket.delete_object(Some(&credentials), &key);
        self.send_signed_request(Method::DELETE, action, "").await.map(drop)
    }

    /// Starts downloading an S3 object. The returned reader does blocking I/O.
    pub async fn open(&self, name: &str) -> anyhow::Result<OpenedSnapshot> {
        let (credentials, key) = (self.credentials()?, self.object_key(name));
        let action = self.bucket.get_object(Some(&credentials), &key);
        let response = self.send_signed_request(Method::GET, action, "").await?;
        let size = http_body::Body::size_hint(response.body()).exact();
        Ok(OpenedSnapshot { reader: Box::new(blocking_body_reader(response)), size })
    }

    /// Uploads the snapshot that `produce` writes as the S3 object `name`.
    pub async fn save(&self, name: &str, produce: Producer) -> anyhow::Result<()> {
        let (credentials, key) = (self.credentials()?, self.object_key(name));
        let mut chunks = chunks::spawn_producer(produce, CHUNK_BYTES);
        let first = chunks.recv().await.context("the snapshot writer produced no output")??;
        let Some(second) = chunks.recv().await else {
            let action = self.bucket.put_object(Some(&credentials), &key);
            return self.send_signed_request(Method::PUT, action, first).await.map(drop);
        };
        // Sign the CreateMultipartUpload URL here, because the S3 crate sends `uploads=1` and some
        // servers reject a value for that parameter.
        let url = sign(
            &Timestamp::now(),
            rusty_s3::Method::Post,
            self.bucket.object_url(&key)?,
            credentials.key(),
            credentials.secret(),
            credentials.token(),
            self.bucket.region(),
            SIGNATURE_TTL.as_secs(),
            std::iter::once(("uploads", "")),
            std::iter::empty(),
        );
        let response = self.send(Method::POST, url.as_str(), Bytes::new()).await?;
        let response = read_body_text(response).await?;
        let upload = CreateMultipartUpload::parse_response(&response)
            .map_err(|error| anyhow::anyhow!("invalid response from {self}: {error}"))?;
        let upload =
            MultipartUpload { bucket: self, credentials, key, id: upload.upload_id().to_owned() };
        let done = upload.run([Ok(first), second], chunks).await;
        if done.is_err() {
            upload.abort().await;
        }
        done
    }
}

/// An S3 multipart upload in progress.
struct MultipartUpload<'a> {
    bucket: &'a Bucket,
    credentials: Credentials,
    key: String,
    id: String,
}

impl MultipartUpload<'_> {
    async fn run(
        &self,
        first: [Chunk; 2],
        mut chunks: mpsc::Receiver<Chunk>,
    ) -> anyhow::Result<()> {
        let (to, credentials) = (self.bucket, Some(&self.credentials));
        let mut tags = Vec::new();
        let mut first = first.into_iter();
        loop {
            let chunk = match first.next() {
                Some(chunk) => Some(chunk),
                None => chunks.recv().await,
            };
            let Some(chunk) = chunk.transpose()? else { break };
            let number = u16::try_from(tags.len() + 1)?;
            let action = to.bucket.upload_part(credentials, &self.key, number, &self.id);
            let response = to.send_signed_request(Method::PUT, action, chunk).await?;
            let tag = response.headers().get(http::header::ETAG);
            let tag = tag
                .and_then(|tag| tag.to_str().ok())
                .context("the response to an upload part has no ETag")?;
            tags.push(tag.to_owned());
        }
        let tags = || tags.iter().map(String::as_str);
        let multipart =
            || to.bucket.complete_multipart_upload(credentials, &self.key, &self.id, tags());
        let response =
            to.send_signed_request(Method::POST, multipart(), multipart().body()).await?;
        // S3 may report an error in the body of a 200 response.
        let text = read_body_text(response).await?;
        ensure!(!text.contains("<Error>"), "{to} failed to complete the multipart upload");
        Ok(())
    }

    async fn abort(&self) {
        let (to, credentials) = (self.bucket, Some(&self.credentials));
        let action = to.bucket.abort_multipart_upload(credentials, &self.key, &self.id);
        if let Err(error) = to.send_signed_request(Method::DELETE, action, "").await {
            tracing::warn!("failed to abort the multipart upload: {error:#}");
        }
    }
}

async fn read_body_text(response: Response<Incoming>) -> anyhow::Result<String> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| anyhow::anyhow!("failed to read the response: {error}"))?;
    Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
}

/// Returns a blocking reader for a response body.
pub fn blocking_body_reader(response: Response<Incoming>) -> impl Read + Send {
    let body = response.into_body().into_data_stream().map_err(io::Error::other);
    SyncIoBridge::new(StreamReader::new(Box::pin(body)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_urls_are_parsed_and_invalid_ones_rejected() {
        let parse = Bucket::parse;
        let bucket = parse("s3://keep/a/b/?endpoint=http://127.0.0.1:9000&region=here").unwrap();
        assert_eq!(bucket.to_string(), "s3://keep/a/b");
        assert_eq!(bucket.bucket.base_url().as_str(), "http://127.0.0.1:9000/keep/");
        assert_eq!((bucket.bucket.region(), &*bucket.object_key("x")), ("here", "a/b/x"));
        for invalid in ["s3:/keep", "s3://", "s3://keep?secret=1", "s3://keep?endpoint=ftp://x"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn credentials_are_read_from_the_default_section() {
        let text = "[other]\naws_access_key_id = no\n[default]\naws_access_key_id = id\n\
                    aws_secret_access_key=secret\n[more]\naws_secret_access_key=no\n";
        let found = read_credentials(text).unwrap();
        assert_eq!((found.key(), found.secret(), found.token()), ("id", "secret", None));
        assert!(read_credentials("[default]\naws_access_key_id = id\n").is_none());
    }
}
