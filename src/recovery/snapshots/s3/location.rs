//! Parses `s3://` URLs.

use std::fmt;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use url::Url;

use crate::api::query::Query;

const EXPECTED_FORMAT: &str = "expected s3://NAME/PREFIX?endpoint=https://HOST:PORT";
const DEFAULT_REGION: &str = "us-east-1";

/// A bucket, the key prefix of the snapshots in it, and how to reach it.
pub(super) struct Location {
    pub(super) name: String,
    /// The key prefix, which is empty or ends with a slash.
    pub(super) prefix: String,
    pub(super) region: String,
    /// The URL of the bucket, including its name and without a trailing slash.
    pub(super) url: String,
    /// The server as it was given, unless it is Amazon's.
    endpoint: Option<String>,
    /// A credentials file, which takes precedence over environment variables.
    pub(super) credentials_file: Option<PathBuf>,
    /// A PEM file with CA certificates to trust instead of the system's.
    pub(super) ca_file: Option<PathBuf>,
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "s3://{}/{}", self.name, self.prefix.trim_end_matches('/'))
    }
}

impl Location {
    /// Parses `s3://BUCKET/PREFIX?endpoint=URL&region=NAME&credentials=FILE&ca=FILE`. `env` looks up the
    /// environment variables that provide the defaults.
    pub(super) fn parse(text: &str, env: impl Fn(&str) -> Option<String>) -> anyhow::Result<Self> {
        let (rest, query) = text.split_once('?').unwrap_or((text, ""));
        let rest = rest.strip_prefix("s3://").context(EXPECTED_FORMAT)?;
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        ensure!(is_plain_name(name), "invalid bucket name; {EXPECTED_FORMAT}");

        let query = Query::parse(query);
        for name in query.names() {
            let known = ["endpoint", "region", "credentials", "ca"].contains(&name);
            ensure!(known, "unknown bucket URL parameter {name:?}; {EXPECTED_FORMAT}");
        }

        let given = |name: &str| Some(query.get(name).to_owned()).filter(|text| !text.is_empty());
        let setting = |name: &str, variables: &[&str]| {
            given(name).or_else(|| variables.iter().find_map(|variable| env(variable)))
        };

        let region = setting("region", &["AWS_REGION", "AWS_DEFAULT_REGION"]);
        let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
        ensure!(
            is_plain_name(&region),
            "invalid region {region:?}; expected a name like eu-west-1"
        );

        let endpoint = setting("endpoint", &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let url = match &endpoint {
            Some(endpoint) => path_style_url(endpoint, name)?,
            None => amazon_url(name, &region),
        };
        ensure!(Url::parse(&url).is_ok() && url.parse::<http::Uri>().is_ok(), "invalid URL {url}");

        let mut prefix = prefix.trim_matches('/').to_owned();
        object_store::path::Path::parse(&prefix).context("invalid key prefix")?;
        if !prefix.is_empty() {
            prefix.push('/');
        }

        let credentials_file = setting("credentials", &["AWS_SHARED_CREDENTIALS_FILE"]);
        let credentials_file = credentials_file.map(PathBuf::from);
        let ca_file = given("ca").map(PathBuf::from);
        Ok(Self { name: name.to_owned(), prefix, region, url, endpoint, credentials_file, ca_file })
    }

    /// Returns an `s3://` URL that depends on no environment variable, and names no file.
    pub(super) fn portable_url(&self) -> String {
        let url = format!("{self}?region={}", self.region);
        match &self.endpoint {
            Some(endpoint) => super::with_parameter(&url, "endpoint", endpoint),
            None => url,
        }
    }

    /// Returns the server's own address if the endpoint looks like that of the bucket, as providers' consoles
    /// show it. Only the server can tell: a bucket may have the same name as its host.
    pub(super) fn endpoint_without_bucket(&self) -> Option<String> {
        let endpoint = self.url.strip_suffix(&format!("/{}", self.name))?;
        let (scheme, host) = endpoint.split_once("://")?;
        Some(format!("{scheme}://{}", host.strip_prefix(&format!("{}.", self.name))?))
    }

    /// Returns `SCHEME://HOST/BUCKET/PREFIX`, the only form that restic takes.
    pub(super) fn path_style_url_with_prefix(&self) -> String {
        let Self { name, url, prefix, .. } = self;
        let host = url.strip_prefix(&format!("https://{name}.")).filter(|it| !it.contains('/'));
        let url = match host {
            Some(host) => format!("https://{host}/{name}/{prefix}"),
            None => format!("{url}/{prefix}"),
        };

        url.trim_end_matches('/').to_owned()
    }
}

/// Returns whether a bucket or region name can be put into URLs and headers without escaping. Ceph
/// separates a tenant from the name with a colon.
fn is_plain_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte))
}

/// Returns the URL of a bucket on a server other than Amazon's, where subdomains may not resolve.
fn path_style_url(endpoint: &str, bucket: &str) -> anyhow::Result<String> {
    let url = Url::parse(endpoint).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
    let url = url.context("invalid endpoint; expected https://HOST:PORT or http://HOST:PORT")?;
    ensure!(
        url.username().is_empty() && url.password().is_none(),
        "the endpoint must not contain credentials: use ?credentials=FILE"
    );
    Ok(url.join(&format!("./{bucket}"))?.into())
}

/// Returns the URL of an Amazon bucket. Amazon's wildcard certificate covers a single DNS label, so any
/// other bucket name goes into the path.
fn amazon_url(bucket: &str, region: &str) -> String {
    let is_label = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    match bucket.bytes().all(is_label) {
        true => format!("https://{bucket}.s3.{region}.{domain}"),
        false => format!("https://s3.{region}.{domain}/{bucket}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restic_gets_the_bucket_in_the_path() {
        for (text, expected) in [
            ("s3://b/p/q?region=eu-west-1", "https://s3.eu-west-1.amazonaws.com/b/p/q"),
            ("s3://b?endpoint=https://b.example:9000", "https://b.example:9000/b"),
        ] {
            let location = Location::parse(text, |_| None).unwrap();
            assert_eq!(location.path_style_url_with_prefix(), expected);
        }
    }

    fn parse(text: &str) -> anyhow::Result<Location> {
        Location::parse(text, |_| None)
    }

    #[test]
    fn bucket_urls_are_parsed_and_invalid_ones_rejected() {
        let found = parse("s3://keep/a/b/?endpoint=http://127.0.0.1:9000&region=here").unwrap();
        assert_eq!(found.to_string(), "s3://keep/a/b");
        assert_eq!(found.url, "http://127.0.0.1:9000/keep");
        assert_eq!((&*found.region, &*found.prefix), ("here", "a/b/"));
        for invalid in [
            "s3:/keep",
            "s3://",
            "s3://two words",
            "s3://id:secret@keep",
            "s3://keep/a/../b",
            "s3://keep?secret=1",
            "s3://keep?region=a%0Ab",
            "s3://keep?endpoint=ftp://x",
            "s3://keep?endpoint=minio:9000",
            "s3://keep?endpoint=https://id:secret@minio",
        ] {
            let error = format!("{:#}", parse(invalid).err().expect(invalid));
            assert!(!error.contains("id:secret"), "{error}");
        }
    }

    #[test]
    fn amazon_bucket_names_with_dots_go_into_the_path() {
        let url = |text| parse(text).unwrap().url;
        assert_eq!(url("s3://keep"), "https://keep.s3.us-east-1.amazonaws.com");
        assert_eq!(url("s3://a.b?region=eu-west-1"), "https://s3.eu-west-1.amazonaws.com/a.b");
    }

    #[test]
    fn parameters_override_the_environment() {
        let env = |name: &str| match name {
            "AWS_DEFAULT_REGION" => Some("north".to_owned()),
            "AWS_ENDPOINT_URL" => Some("https://minio/base/".to_owned()),
            "AWS_SHARED_CREDENTIALS_FILE" => Some("/shared".to_owned()),
            _ => None,
        };
        let found = Location::parse("s3://keep", env).unwrap();
        assert_eq!((&*found.url, &*found.region), ("https://minio/base/keep", "north"));
        assert_eq!(found.credentials_file, Some("/shared".into()));
        let found = Location::parse("s3://keep?region=south&credentials=/own", env).unwrap();
        assert_eq!((&*found.region, found.credentials_file), ("south", Some("/own".into())));
    }

    #[test]
    fn an_endpoint_that_begins_with_the_bucket_is_suspect() {
        let corrected = |text| parse(text).unwrap().endpoint_without_bucket();
        assert_eq!(
            corrected("s3://keep/a?endpoint=http://keep.s3.test:9000").unwrap(),
            "http://s3.test:9000"
        );
        assert_eq!(corrected("s3://keep?endpoint=http://keeper.test"), None);
        assert_eq!(corrected("s3://keep"), None);
    }
}
