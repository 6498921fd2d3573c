//! A bucket that speaks S3: Amazon's, MinIO, Ceph and their kin.
//!
//! Why presigned URLs: the client crate only signs and reads, so each request is a plain one of
//! hyper's. Why pieces: a snapshot has no known length, and no more than a few pieces of it are in
//! memory; what fits into one is sent as it is. A failed upload leaves nothing but what the bucket's
//! own rule for unfinished uploads removes.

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

use super::chunks::{self, Piece};
use super::http_client::Web;
use super::storage::Produce;
use crate::api::query::Query;

/// Bytes of a piece; S3 takes no smaller ones, and 10,000 of them.
const PIECE_BYTES: usize = 5 * 1024 * 1024;
/// How long a signature is good for: an exchange takes no longer.
const SIGNED_FOR: Duration = Duration::from_secs(15 * 60);
/// Largest answer that is not a snapshot.
const ANSWER_BYTES_MAX: usize = 8 * 1024 * 1024;
const REGION: &str = "us-east-1";

/// A bucket and the prefix of our names in it.
#[derive(Clone)]
pub struct Bucket {
    bucket: rusty_s3::Bucket,
    prefix: String,
    /// A file with credentials, instead of the environment's.
    credentials: Option<String>,
    web: Web,
}

impl fmt::Display for Bucket {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "s3://{}/{}", self.bucket.name(), self.prefix.trim_end_matches('/'))
    }
}

fn variable(names: &[&str]) -> Option<String> {
    names.iter().filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
}

/// What an ini file like ~/.aws/credentials says in its section "default".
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
    /// Reads `s3://BUCKET/PREFIX?endpoint=URL&region=NAME&credentials=FILE&ca=FILE`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        const SHAPE: &str = "a bucket looks like s3://NAME/PREFIX?endpoint=https://HOST:PORT";
        let (rest, query) = text.split_once('?').unwrap_or((text, ""));
        let rest = rest.strip_prefix("s3://").context(SHAPE)?;
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        ensure!(!name.is_empty(), SHAPE);
        let query = Query::parse(query);
        for name in query.names() {
            let known = ["endpoint", "region", "credentials", "ca"].contains(&name);
            ensure!(known, "unknown parameter {name:?} of a bucket; {SHAPE}");
        }
        let given = |name: &str| Some(query.get(name).to_owned()).filter(|text| !text.is_empty());
        let region = given("region").or_else(|| variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]));
        let region = region.unwrap_or_else(|| REGION.to_owned());
        let endpoint =
            given("endpoint").or_else(|| variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]));
        // Only Amazon's own names are sure to resolve with the bucket in front.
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
        let web = Web::new(given("ca").map(Into::into));
        Ok(Self { bucket, prefix, credentials: given("credentials"), web })
    }

    /// Read anew for each use: they may be exchanged while a master runs.
    fn credentials(&self) -> anyhow::Result<Credentials> {
        let file = self.credentials.clone();
        let Some(file) = file.or_else(|| variable(&["AWS_SHARED_CREDENTIALS_FILE"])) else {
            return Credentials::from_env().context(
                "no credentials for the bucket: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, \
                 or name a file with ?credentials=FILE",
            );
        };
        let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {file}"))?;
        read_credentials(&text).with_context(|| {
            format!("{file} names no aws_access_key_id and aws_secret_access_key for [default]")
        })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Sends a signed request; anything but success becomes an error in the bucket's words.
    async fn ask<'a>(
        &self,
        method: Method,
        action: impl S3Action<'a> + Send,
        body: impl Into<Bytes>,
    ) -> anyhow::Result<Response<Incoming>> {
        self.send(method, action.sign(SIGNED_FOR).as_str(), body.into()).await
    }

    async fn send(
        &self,
        method: Method,
        url: &str,
        body: Bytes,
    ) -> anyhow::Result<Response<Incoming>> {
        let answer = self.web.send(method, url, body).await?;
        let code = answer.status();
        if code.is_success() {
            return Ok(answer);
        }
        let text = text(answer).await.unwrap_or_default();
        let part = |name: &str| {
            let (_, rest) = text.split_once(&format!("<{name}>"))?;
            Some(rest.split_once('<')?.0.to_owned())
        };
        let (what, why) = (part("Code"), part("Message"));
        bail!("{self}: {code} {} {}", what.unwrap_or_default(), why.unwrap_or_default())
    }

    /// Names and sizes of what lies under the prefix.
    pub async fn list(&self) -> anyhow::Result<Vec<(String, u64)>> {
        let credentials = self.credentials()?;
        let (mut found, mut next) = (Vec::new(), None::<String>);
        loop {
            let mut action = self.bucket.list_objects_v2(Some(&credentials));
            action.with_prefix(self.prefix.clone());
            if let Some(token) = next.take() {
                action.with_continuation_token(token);
            }
            let text = text(self.ask(Method::GET, action, "").await?).await?;
            let page = ListObjectsV2::parse_response(&text)
                .map_err(|error| anyhow::anyhow!("{self} answers strangely: {error}"))?;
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

    /// Deletes an object.
    pub async fn delete(&self, name: &str) -> anyhow::Result<()> {
        let (credentials, key) = (self.credentials()?, self.key(name));
        let action = self.bucket.delete_object(Some(&credentials), &key);
        self.ask(Method::DELETE, action, "").await.map(drop)
    }

    /// Opens an object; to be read where blocking is allowed.
    pub async fn open(&self, name: &str) -> anyhow::Result<Box<dyn Read + Send>> {
        let (credentials, key) = (self.credentials()?, self.key(name));
        let action = self.bucket.get_object(Some(&credentials), &key);
        Ok(Box::new(reader(self.ask(Method::GET, action, "").await?)))
    }

    /// Keeps what `produce` writes.
    pub async fn save(&self, name: &str, produce: Produce) -> anyhow::Result<()> {
        let (credentials, key) = (self.credentials()?, self.key(name));
        let mut pieces = chunks::beside(produce, PIECE_BYTES);
        let first = pieces.recv().await.context("nothing was written")??;
        let Some(second) = pieces.recv().await else {
            let action = self.bucket.put_object(Some(&credentials), &key);
            return self.ask(Method::PUT, action, first).await.map(drop);
        };
        // The crate's own action asks with `uploads=1`; not every server takes a value there.
        let url = sign(
            &Timestamp::now(),
            rusty_s3::Method::Post,
            self.bucket.object_url(&key)?,
            credentials.key(),
            credentials.secret(),
            credentials.token(),
            self.bucket.region(),
            SIGNED_FOR.as_secs(),
            std::iter::once(("uploads", "")),
            std::iter::empty(),
        );
        let answer = self.send(Method::POST, url.as_str(), Bytes::new()).await?;
        let answer = text(answer).await?;
        let upload = CreateMultipartUpload::parse_response(&answer)
            .map_err(|error| anyhow::anyhow!("{self} answers strangely: {error}"))?;
        let upload = Upload { bucket: self, credentials, key, id: upload.upload_id().to_owned() };
        let done = upload.run([Ok(first), second], pieces).await;
        if done.is_err() {
            upload.abort().await;
        }
        done
    }
}

/// An upload in pieces.
struct Upload<'a> {
    bucket: &'a Bucket,
    credentials: Credentials,
    key: String,
    id: String,
}

impl Upload<'_> {
    async fn run(
        &self,
        first: [Piece; 2],
        mut pieces: mpsc::Receiver<Piece>,
    ) -> anyhow::Result<()> {
        let (to, credentials) = (self.bucket, Some(&self.credentials));
        let mut tags = Vec::new();
        let mut first = first.into_iter();
        loop {
            let piece = match first.next() {
                Some(piece) => Some(piece),
                None => pieces.recv().await,
            };
            let Some(piece) = piece.transpose()? else { break };
            let number = u16::try_from(tags.len() + 1)?;
            let action = to.bucket.upload_part(credentials, &self.key, number, &self.id);
            let answer = to.ask(Method::PUT, action, piece).await?;
            let tag = answer.headers().get(http::header::ETAG);
            let tag = tag.and_then(|tag| tag.to_str().ok()).context("a piece got no ETag")?;
            tags.push(tag.to_owned());
        }
        let tags = || tags.iter().map(String::as_str);
        let multipart =
            || to.bucket.complete_multipart_upload(credentials, &self.key, &self.id, tags());
        let answer = to.ask(Method::POST, multipart(), multipart().body()).await?;
        // S3 begins with 200 before it knows.
        let text = text(answer).await?;
        ensure!(!text.contains("<Error>"), "{to} could not put the pieces together");
        Ok(())
    }

    async fn abort(&self) {
        let (to, credentials) = (self.bucket, Some(&self.credentials));
        let action = to.bucket.abort_multipart_upload(credentials, &self.key, &self.id);
        if let Err(error) = to.ask(Method::DELETE, action, "").await {
            tracing::warn!("an unfinished upload is left: {error:#}");
        }
    }
}

async fn text(answer: Response<Incoming>) -> anyhow::Result<String> {
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
    let body = body.map_err(|error| anyhow::anyhow!("the answer broke off: {error}"))?;
    Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
}

/// An answer's body, for those who may block.
pub fn reader(answer: Response<Incoming>) -> impl Read + Send {
    let body = answer.into_body().into_data_stream().map_err(io::Error::other);
    SyncIoBridge::new(StreamReader::new(Box::pin(body)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_named_by_a_url_whose_parameters_are_known() {
        let parse = Bucket::parse;
        let ours = parse("s3://keep/a/b/?endpoint=http://127.0.0.1:9000&region=here").unwrap();
        assert_eq!(ours.to_string(), "s3://keep/a/b");
        assert_eq!(ours.bucket.base_url().as_str(), "http://127.0.0.1:9000/keep/");
        assert_eq!((ours.bucket.region(), &*ours.key("x")), ("here", "a/b/x"));
        for wrong in ["s3:/keep", "s3://", "s3://keep?secret=1", "s3://keep?endpoint=ftp://x"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn credentials_are_those_of_the_default_section() {
        let text = "[other]\naws_access_key_id = no\n[default]\naws_access_key_id = id\n\
                    aws_secret_access_key=secret\n[more]\naws_secret_access_key=no\n";
        let found = read_credentials(text).unwrap();
        assert_eq!((found.key(), found.secret(), found.token()), ("id", "secret", None));
        assert!(read_credentials("[default]\naws_access_key_id = id\n").is_none());
    }
}
