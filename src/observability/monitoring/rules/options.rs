//! The servers' flags for rules and alert delivery.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use url::Url;

use super::definition::{ALL_DEFAULT_ALERTS, default_alert_names};
use super::receiver::{Address, Protocol, Receiver};
use crate::delivery::telemetry::parse_url;
use crate::observability::monitoring::promql::parse_duration;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);

/// `Default` must equal the flags' defaults.
#[derive(Args, Clone, Debug)]
pub(crate) struct RuleOptions {
    /// Alertmanagers that all get every alert, such as http://alertmanager.monitoring.svc:9093
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = parse_url)]
    pub alertmanager_url: Vec<Url>,

    /// File with HTTP headers for the Alertmanagers, one a line, such as "Authorization: Bearer TOKEN"
    #[arg(long, value_name = "FILE", requires = "alertmanager_url")]
    pub alertmanager_headers_file: Option<PathBuf>,

    /// Webhook that gets firing and resolved alerts in the format of Alertmanager's webhooks
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    pub alert_webhook_url: Option<Url>,

    /// File with the URL of the webhook, for a URL that contains a secret
    #[arg(long, value_name = "FILE", conflicts_with = "alert_webhook_url")]
    pub alert_webhook_url_file: Option<PathBuf>,

    /// File with HTTP headers for the webhook, one a line
    #[arg(long, value_name = "FILE")]
    pub alert_webhook_headers_file: Option<PathBuf>,

    /// CA certificates of the Alertmanagers and the webhook [default: the system's]
    #[arg(long, value_name = "FILE")]
    pub alert_ca_file: Option<PathBuf>,

    /// Labels added to the alerts that are sent, such as cluster=production
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
    pub alert_external_labels: Vec<(String, String)>,

    /// Address of the cluster's API in links from alerts to the dashboard, such as https://example.com:6443
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    pub alert_external_url: Option<Url>,

    /// Add the line of a container's log that shows the cause to chat messages and mails
    #[arg(long)]
    pub alert_log_lines: bool,

    /// Time between evaluations of a rule group that sets no interval
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_interval)]
    pub rule_evaluation_interval: Duration,

    /// Built-in alerts to turn off, by name, or "all"
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = parse_default_alert)]
    pub disable_default_alerts: Vec<String>,

    /// Whether the receivers in Secrets are ignored, because they are those of the original cluster.
    #[arg(skip)]
    pub is_rehearsal: bool,
}

impl Default for RuleOptions {
    fn default() -> Self {
        Self {
            alertmanager_url: Vec::new(),
            alertmanager_headers_file: None,
            alert_webhook_url: None,
            alert_webhook_url_file: None,
            alert_webhook_headers_file: None,
            alert_ca_file: None,
            alert_external_labels: Vec::new(),
            alert_external_url: None,
            alert_log_lines: false,
            rule_evaluation_interval: DEFAULT_INTERVAL,
            disable_default_alerts: Vec::new(),
            is_rehearsal: false,
        }
    }
}

impl RuleOptions {
    /// Checks the files that the flags name, with blocking I/O.
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        let has_webhook = self.alert_webhook_url.is_some() || self.alert_webhook_url_file.is_some();
        anyhow::ensure!(
            has_webhook || self.alert_webhook_headers_file.is_none(),
            "--alert-webhook-headers-file needs --alert-webhook-url or --alert-webhook-url-file"
        );
        self.receivers().iter().try_for_each(Receiver::validate)
    }

    pub(super) fn receivers(&self) -> Vec<Receiver> {
        let receiver = |protocol, address, headers_file| Receiver {
            protocol,
            address,
            headers_file,
            ca_file: self.alert_ca_file.clone(),
        };

        let alertmanagers = self.alertmanager_endpoints().map(|url| {
            let headers = self.alertmanager_headers_file.clone();
            receiver(Protocol::Alertmanager, Address::Url(url), headers)
        });

        let webhook = (self.alert_webhook_url.clone().map(Address::Url))
            .or_else(|| self.alert_webhook_url_file.clone().map(Address::File));
        let headers = self.alert_webhook_headers_file.clone();
        alertmanagers.chain(webhook.map(|url| receiver(Protocol::Webhook, url, headers))).collect()
    }

    /// Returns the URLs to which alerts are posted. A flag may already end with the API's path.
    pub(super) fn alertmanager_endpoints(&self) -> impl Iterator<Item = Url> {
        const PATH: &str = "/api/v2/alerts";
        self.alertmanager_url.iter().map(|base| {
            let mut url = base.clone();
            let prefix = base.path().trim_end_matches('/');
            url.set_path(&format!("{}{PATH}", prefix.trim_end_matches(PATH)));
            url
        })
    }

    /// Returns `--alert-external-url` without a final slash, or "".
    pub(super) fn external_url(&self) -> &str {
        self.alert_external_url.as_ref().map_or("", |url| url.as_str().trim_end_matches('/'))
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let pair = text.trim().split_once('=').filter(|pair| !pair.0.is_empty() && !pair.1.is_empty());
    let (name, value) = pair.ok_or("use a form like cluster=production")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    match parse_duration(text).map_err(|error| error.to_string())? {
        ..1000 => Err("the shortest interval is 1s".to_owned()),
        millis => Ok(Duration::from_millis(millis.unsigned_abs())),
    }
}

fn parse_default_alert(text: &str) -> Result<String, String> {
    let name = text.trim().to_owned();
    let known = default_alert_names();
    match name == ALL_DEFAULT_ALERTS || known.contains(&name) {
        true => Ok(name),
        false => Err(format!("use \"all\" or some of {}", known.join(", "))),
    }
}
