//! Receivers of alerts and silences, as `ctl` stores them and the leader reads them.
//!
//! A receiver is a labelled Secret, and a silence a labelled ConfigMap, so both hold for whichever master
//! leads. No error quotes a receiver's settings, and they do not implement `Debug`.

use std::collections::BTreeMap;

use clap::ValueEnum;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use lettre::message::{Mailbox, Mailboxes};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use url::Url;

use crate::object::Value;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::Object;

/// The namespace of the receivers, and of the silences that may cover any alert.
pub(crate) const NAMESPACE: &str = SYSTEM_NAMESPACE;
/// The label of a receiver's Secret. Its value is a [`ReceiverKind`].
pub(crate) const RECEIVER_LABEL: &str = "clusterd.io/alert-receiver";
/// The start of the name of a receiver's Secret.
pub(crate) const RECEIVER_PREFIX: &str = "alert-receiver-";
/// The kind of receiver that gets no alerts.
pub(crate) const HEARTBEAT: &str = "heartbeat";

pub(crate) const SILENCE_LABEL: &str = "clusterd.io/silence";
/// The start of the name of a silence from `ctl` or the dashboard.
pub(crate) const SILENCE_PREFIX: &str = "silence-";
pub(crate) const SILENCE_KEY: &str = "silence.json";
pub(crate) const SILENCE_BYTES_MAX: usize = 2048;
/// The number of silences that are in force in one namespace.
pub(crate) const SILENCES_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReceiverKind {
    Slack,
    Discord,
    Telegram,
    Ntfy,
    Email,
    #[value(name = HEARTBEAT)]
    Heartbeat,
}

/// Why a Secret does not describe a receiver.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error("the label {RECEIVER_LABEL} names no kind of receiver")]
    UnknownKind,
    #[error("the setting {0:?} is missing")]
    Missing(&'static str),
    #[error("this kind of receiver has no setting {0:?}")]
    Unused(String),
    #[error("the setting {key:?} must be {expected}")]
    Invalid { key: &'static str, expected: &'static str },
    #[error("a password is sent only over TLS: use smtp:// or smtps://")]
    PasswordWithoutTls,
}

pub(crate) struct ReceiverSettings {
    /// The whole address, which may contain a credential.
    pub url: Url,
    /// The certificates to trust. If there are none, the system's are used.
    pub ca: Vec<CertificateDer<'static>>,
    pub transport: Transport,
}

pub(crate) enum Transport {
    Http(HttpFormat),
    Mail(Mail),
}

pub(crate) enum HttpFormat {
    Slack,
    Discord,
    Telegram { chat: String },
    Ntfy { token: Option<String> },
    Heartbeat,
}

pub(crate) struct Mail {
    pub from: Mailbox,
    pub to: Mailboxes,
    pub encryption: Encryption,
    pub login: Option<Login>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encryption {
    StartTls,
    Tls,
    None,
}

pub(crate) struct Login {
    pub username: String,
    pub password: String,
}

/// The keys of a Secret that have not been used yet.
struct Keys(BTreeMap<String, String>);

impl Keys {
    fn require(&mut self, key: &'static str) -> Result<String, SettingsError> {
        self.0.remove(key).filter(|value| !value.is_empty()).ok_or(SettingsError::Missing(key))
    }
}

fn invalid(key: &'static str, expected: &'static str) -> SettingsError {
    SettingsError::Invalid { key, expected }
}

/// Returns the name by which `ctl` knows the receiver in `secret`.
pub(crate) fn receiver_name(secret: &Secret) -> &str {
    secret.name().strip_prefix(RECEIVER_PREFIX).unwrap_or(secret.name())
}

impl ReceiverSettings {
    pub(crate) fn of(secret: &Secret) -> Result<Self, SettingsError> {
        let kind = ReceiverKind::from_str(secret.label(RECEIVER_LABEL).unwrap_or(""), false);
        let values = (secret.data.iter().flatten())
            .map(|(key, value)| (key.clone(), String::from_utf8_lossy(&value.0).trim().to_owned()));
        Self::parse(kind.map_err(|_| SettingsError::UnknownKind)?, values.collect())
    }

    pub(crate) fn parse(
        kind: ReceiverKind,
        values: BTreeMap<String, String>,
    ) -> Result<Self, SettingsError> {
        let mut keys = Keys(values);
        let mut url = parse_url(&keys.require("url")?)?;
        if kind != ReceiverKind::Email && !matches!(url.scheme(), "http" | "https") {
            return Err(invalid("url", "a URL that starts with https:// or http://"));
        }

        let transport = match kind {
            ReceiverKind::Slack => Transport::Http(HttpFormat::Slack),
            ReceiverKind::Discord => Transport::Http(HttpFormat::Discord),
            ReceiverKind::Heartbeat => Transport::Http(HttpFormat::Heartbeat),
            ReceiverKind::Ntfy if url.path() == "/" => {
                return Err(invalid("url", "a URL that ends with the topic"));
            }
            ReceiverKind::Ntfy => {
                Transport::Http(HttpFormat::Ntfy { token: keys.0.remove("token") })
            }
            ReceiverKind::Telegram => {
                let base = url.path().trim_end_matches('/');
                let path = format!("{base}/bot{}/sendMessage", keys.require("token")?);
                url.set_path(&path);
                Transport::Http(HttpFormat::Telegram { chat: keys.require("chat")? })
            }
            ReceiverKind::Email => Transport::Mail(Mail::parse(&url, &mut keys)?),
        };

        let ca = keys.0.remove("ca.crt").as_deref().map(parse_certificates).transpose()?;
        match keys.0.into_keys().next() {
            Some(key) => Err(SettingsError::Unused(key)),
            None => Ok(Self { url, ca: ca.unwrap_or_default(), transport }),
        }
    }

    pub(crate) fn is_heartbeat(&self) -> bool {
        matches!(self.transport, Transport::Http(HttpFormat::Heartbeat))
    }
}

pub(crate) fn parse_url(text: &str) -> Result<Url, SettingsError> {
    let wrong_port = invalid("url", "a URL whose port is between 1 and 65535");
    match Url::parse(text) {
        Ok(url) if url.port() == Some(0) => Err(wrong_port),
        Err(url::ParseError::InvalidPort) => Err(wrong_port),
        Ok(url) if url.has_host() => Ok(url),
        _ => Err(invalid("url", "a URL with a scheme and a host")),
    }
}

fn parse_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, SettingsError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or(invalid("ca.crt", "certificates in PEM"))
}

/// Returns whether a URL has only a scheme, a host and a port, and therefore no credential.
pub(crate) fn is_bare(url: &Url) -> bool {
    !url.authority().contains('@') && matches!(&url[url::Position::BeforePath..], "" | "/")
}

impl Mail {
    fn parse(url: &Url, keys: &mut Keys) -> Result<Self, SettingsError> {
        let encryption = match url.scheme() {
            "smtp" if is_bare(url) => Encryption::StartTls,
            "smtps" if is_bare(url) => Encryption::Tls,
            "smtp+insecure" if is_bare(url) => Encryption::None,
            _ => {
                return Err(invalid(
                    "url",
                    "smtp://, smtps:// or smtp+insecure:// and HOST[:PORT]",
                ));
            }
        };

        let mut login = None;
        if keys.0.contains_key("username") || keys.0.contains_key("password") {
            if encryption == Encryption::None {
                return Err(SettingsError::PasswordWithoutTls);
            }
            let username = keys.require("username")?;
            login = Some(Login { username, password: keys.require("password")? });
        }

        Ok(Self {
            from: keys.require("from")?.parse().map_err(|_| invalid("from", "a mail address"))?,
            to: keys
                .require("to")?
                .parse()
                .map_err(|_| invalid("to", "a list of mail addresses"))?,
            encryption,
            login,
        })
    }
}

/// One receiver's part of the response to `ctl alerts test`.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct TestResult {
    pub receiver: String,
    pub delivered: bool,
    pub answer: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ReceiverState {
    Working,
    Failing,
    Invalid,
    /// This leader has sent nothing to the receiver since its Secret was last changed.
    Untried,
}

/// How the last delivery to a receiver went.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct ReceiverStatus {
    pub receiver: String,
    pub state: ReceiverState,
    /// Why the receiver fails or is invalid. Otherwise it is empty.
    pub reason: String,
}

/// A silence that a client wants to add. It has a duration, because the client's clock may be wrong.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SilenceRequest {
    pub matchers: BTreeMap<String, String>,
    pub seconds: u64,
    #[serde(default)]
    pub comment: String,
}

/// The leader's answer to a [`SilenceRequest`].
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum SilenceReview {
    Accepted(PreparedSilence),
    /// The reason, as the user reads it.
    Refused(String),
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PreparedSilence {
    /// The ConfigMap for the client to create.
    pub object: Value,
    pub ends_at: Timestamp,
    /// The number of current alerts that the silence covers.
    pub covered: usize,
    /// The number of current alerts that have its labels, but come from an administrator's rules.
    pub uncovered: usize,
}

/// Holds back the messages about some alerts for a time.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Silence {
    /// The labels that an alert must all have.
    pub matchers: BTreeMap<String, String>,
    pub ends_at: Timestamp,
    #[serde(default)]
    pub comment: String,
}

impl Silence {
    /// Returns `None` if the ConfigMap holds no valid silence.
    pub(crate) fn of(object: &ConfigMap) -> Option<Self> {
        let text = object.data.as_ref()?.get(SILENCE_KEY);
        serde_json::from_str(text.filter(|text| text.len() <= SILENCE_BYTES_MAX)?).ok()
    }

    pub(crate) fn selector() -> String {
        format!("{SILENCE_LABEL}=true")
    }
}
