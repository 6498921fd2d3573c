//! The flags of remote write, which servers and agents share.

use std::path::PathBuf;

use clap::Args;
use url::Url;

use crate::delivery::telemetry::{Destination, parse_url};
use crate::observability::monitoring::promql;
use crate::observability::monitoring::size::parse_size;
use crate::observability::monitoring::storage::Matcher;

/// A parsed series selector. It is a type of its own because clap reads `Vec<Vec<_>>` as groups of values.
#[derive(Clone, Debug)]
pub(crate) struct SeriesSelector(pub Vec<Matcher>);

/// The remote write flags.
#[derive(Args, Clone, Debug)]
pub(crate) struct RemoteWriteOptions {
    /// URL to which this node sends its metrics with Prometheus remote write
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    pub remote_write_url: Option<Url>,
    /// File with headers for remote write, such as Authorization, one `Name: value` per line
    #[arg(long, value_name = "FILE", requires = "remote_write_url")]
    pub remote_write_headers_file: Option<PathBuf>,
    /// CA certificates of the remote write receiver [default: the system's]
    #[arg(long, value_name = "FILE", requires = "remote_write_url")]
    pub remote_write_ca_file: Option<PathBuf>,
    /// PEM file with a client certificate and its key for remote write
    #[arg(long, value_name = "FILE", requires = "remote_write_url")]
    pub remote_write_cert_file: Option<PathBuf>,
    /// Labels that remote write adds to series that lack them, such as cluster=prod
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
    #[arg(requires = "remote_write_url")]
    pub remote_write_labels: Vec<(String, String)>,
    /// Send only the series that match this PromQL selector (repeatable) [default: all]
    #[arg(long, value_name = "SELECTOR", value_parser = parse_selector, requires = "remote_write_url")]
    pub remote_write_match: Vec<SeriesSelector>,
    /// Disk space for samples that the remote write receiver has not accepted yet
    #[arg(long, value_name = "SIZE", default_value = "1Gi", value_parser = parse_size)]
    #[arg(requires = "remote_write_url")]
    pub remote_write_buffer_size: u64,
}

impl RemoteWriteOptions {
    pub(super) fn destination(&self) -> Option<Destination> {
        Some(Destination {
            url: self.remote_write_url.clone()?,
            headers_file: self.remote_write_headers_file.clone(),
            ca_file: self.remote_write_ca_file.clone(),
            certificate_file: self.remote_write_cert_file.clone(),
        })
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.trim().split_once('=').unwrap_or_default();
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && !name.starts_with("__")
        && name.chars().all(|one| one.is_ascii_alphanumeric() || one == '_');
    match is_valid && !value.is_empty() {
        true => Ok((name.to_owned(), value.to_owned())),
        false => Err("use a form like cluster=prod, with letters, digits and _ in the name".into()),
    }
}

fn parse_selector(text: &str) -> Result<SeriesSelector, String> {
    promql::parse_selector(text).map(SeriesSelector).map_err(|error| error.to_string())
}
