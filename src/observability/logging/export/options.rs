//! The flags of the log export, which servers and agents share.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use url::Url;

use super::elasticsearch;
use crate::delivery::telemetry::{Destination, parse_url};

/// The value of `--log-export-protocol`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Protocol {
    /// The bulk API of Elasticsearch and OpenSearch
    Elasticsearch,
    /// OTLP over HTTP, in protobuf
    Otlp,
}

/// The log export flags.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ExportOptions {
    /// URL to which this node sends its logs
    #[arg(long, value_name = "URL", value_parser = parse_url, requires = "log_export_protocol")]
    pub log_export_url: Option<Url>,
    /// Protocol of --log-export-url
    #[arg(long, value_name = "PROTOCOL", value_enum, requires = "log_export_url")]
    pub log_export_protocol: Option<Protocol>,
    /// Elasticsearch index or data stream; %Y, %m and %d are the entry's date in UTC [default:
    /// clusterd-logs-%Y.%m.%d]
    #[arg(long, value_name = "NAME", value_parser = elasticsearch::parse_index)]
    #[arg(requires = "log_export_url")]
    pub log_export_index: Option<String>,
    /// File with headers for the log export, such as Authorization, one `Name: value` per line
    #[arg(long, value_name = "FILE", requires = "log_export_url")]
    pub log_export_headers_file: Option<PathBuf>,
    /// CA certificates of the log receiver [default: the system's]
    #[arg(long, value_name = "FILE", requires = "log_export_url")]
    pub log_export_ca_file: Option<PathBuf>,
    /// PEM file with a client certificate and its key for the log export
    #[arg(long, value_name = "FILE", requires = "log_export_url")]
    pub log_export_cert_file: Option<PathBuf>,
    /// Labels or resource attributes to add to exported entries, such as cluster=prod
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
    #[arg(requires = "log_export_url")]
    pub log_export_labels: Vec<(String, String)>,
}

impl ExportOptions {
    pub(super) fn destination(&self) -> Option<Destination> {
        Some(Destination {
            url: self.log_export_url.clone()?,
            headers_file: self.log_export_headers_file.clone(),
            ca_file: self.log_export_ca_file.clone(),
            certificate_file: self.log_export_cert_file.clone(),
        })
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.trim().split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("use a form like cluster=prod".to_owned()),
    }
}
