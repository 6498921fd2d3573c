//! Sends one message in a service's format, so that its text causes no mention, markup or link preview.
//!
//! No connection is kept, because messages are rare. Neither answers nor errors contain a credential.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use http::header::CONTENT_TYPE;
use lettre::message::SinglePart;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::{SMTP_PORT, SUBMISSION_PORT, SUBMISSIONS_PORT};
use lettre::{AsyncSmtpTransport, AsyncTransport, Tokio1Executor};
use serde_json::json;
use tokio::time::{Instant, timeout_at};
use url::Url;

use super::message::Message;
use crate::model::alerting::{Encryption, HttpFormat, Login, Mail, ReceiverSettings, Transport};
use crate::observability::monitoring::rules::answer::{Answer, redact};
use crate::observability::monitoring::rules::receiver::resolve_service;
use crate::reconcile::Informers;
use crate::stdx::ids;
use crate::stdx::net::connector;
use crate::stdx::net::tls::TrustedCertificates;
use crate::stdx::tasks::blocking::spawn_blocking;

/// A mail is given up this long before the deadline, so that its own advice is the error.
const MAIL_MARGIN: Duration = Duration::from_secs(1);
/// The time for connecting to one address of a mail server, which may have several.
const MAIL_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const DISCORD_SUPPRESS_EMBEDS: u32 = 1 << 2;

/// Takes messages to the receivers. Only tests have another one than [`Network`].
#[async_trait]
pub(in crate::observability::monitoring::rules) trait Courier:
    Send + Sync
{
    /// Returns the receiver's answer. If an HTTP service refuses the message, the error is an [`Answer`].
    async fn send(
        &self,
        settings: &ReceiverSettings,
        message: &Message,
        deadline: Instant,
    ) -> anyhow::Result<String>;
}

/// Sends by HTTP and SMTP. The informers resolve the names of Services.
pub(in crate::observability::monitoring::rules) struct Network(pub Informers);

#[async_trait]
impl Courier for Network {
    async fn send(
        &self,
        settings: &ReceiverSettings,
        message: &Message,
        deadline: Instant,
    ) -> anyhow::Result<String> {
        let exchange = async {
            let url = &settings.url;
            let addresses = resolve_service(url.domain().unwrap_or(""), &self.0).await?;
            let format = match &settings.transport {
                Transport::Http(format) => format,
                Transport::Mail(mail) => {
                    return send_mail(settings, mail, message, &addresses, deadline).await;
                }
            };

            let client = http_client(settings, &addresses).await?;
            let answer = Answer::fetch(request(&client, url.clone(), format, message), url).await?;
            if settings.is_heartbeat() { answer.accepted_as_ping() } else { answer.accepted() }
        };
        timeout_at(deadline, exchange).await.context("the receiver does not answer")?
    }
}

pub(super) async fn http_client(
    settings: &ReceiverSettings,
    addresses: &[SocketAddr],
) -> anyhow::Result<reqwest::Client> {
    let url = &settings.url;
    let trusted = if settings.ca.is_empty() && url.scheme() == "https" {
        spawn_blocking(TrustedCertificates::of_system).await?
    } else {
        TrustedCertificates::new(settings.ca.clone())
    };

    let tls = trusted.client_builder()?.with_no_client_auth();
    let mut builder = connector::http_client(url.as_str(), tls);
    if let Some(name) = url.domain().filter(|_| !addresses.is_empty()) {
        builder = builder.resolve_to_addrs(name, addresses).no_proxy();
    }
    Ok(builder.user_agent(concat!("clusterd/", env!("CARGO_PKG_VERSION"))).build()?)
}

pub(super) fn request(
    client: &reqwest::Client,
    mut url: Url,
    format: &HttpFormat,
    message: &Message,
) -> reqwest::RequestBuilder {
    let text = format!("{}\n\n{}", message.title, message.body);
    let body = match format {
        // Slack's mentions and named links are in angle brackets.
        HttpFormat::Slack => json!({
            "text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
            "mrkdwn": false,
            "unfurl_links": false,
            "unfurl_media": false,
        }),
        HttpFormat::Discord => {
            // Without this, Discord reports success for a message that it then fails to save.
            url.query_pairs_mut().append_pair("wait", "true");
            // Only a code block has no markup. A backtick cannot be escaped there, so it gets a look-alike.
            json!({
                "content": format!("```\n{}\n```", text.replace('`', "\u{2cb}")),
                "allowed_mentions": {"parse": []},
                "flags": DISCORD_SUPPRESS_EMBEDS,
            })
        }
        // Telegram finds mentions and commands even in plain text, but not in a preformatted block.
        HttpFormat::Telegram { chat } => json!({
            "chat_id": chat,
            "text": text,
            "entities": [{"type": "pre", "offset": 0, "length": text.encode_utf16().count()}],
            "link_preview_options": {"is_disabled": true},
        }),
        HttpFormat::Ntfy { token } => {
            let mut request = client.post(url).header("x-title", &message.title);
            if message.is_critical {
                request = request.header("x-priority", "high");
            }
            if let Some(token) = token {
                request = request.bearer_auth(token);
            }
            return request.body(message.body.clone());
        }
        HttpFormat::Heartbeat => return client.get(url),
    };
    client.post(url).header(CONTENT_TYPE, "application/json").body(body.to_string())
}

async fn mail_tls(settings: &ReceiverSettings, host: &str) -> anyhow::Result<TlsParameters> {
    let mut builder = TlsParameters::builder(host.to_owned());
    for certificate in &settings.ca {
        let root = Certificate::from_der(certificate.to_vec())?;
        builder = builder.certificate_store(CertificateStore::None).add_root_certificate(root);
    }
    Ok(spawn_blocking(move || builder.build_rustls()).await??)
}

pub(super) fn letter(mail: &Mail, message: &Message) -> anyhow::Result<lettre::Message> {
    let mut builder = lettre::Message::builder()
        .from(mail.from.clone())
        .subject(&message.title)
        .message_id(Some(format!("<{}@{}>", ids::uid(), mail.from.email.domain())));
    for recipient in mail.to.iter() {
        builder = builder.to(recipient.clone());
    }
    Ok(builder.singlepart(SinglePart::plain(message.body.clone()))?)
}

/// Whether the mail server could not be reached. Only the last address's error is known, and on a host
/// without IPv6, that is often an unreachable network.
fn is_unanswered(error: &lettre::transport::smtp::Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref());
    let kind = cause.map(std::io::Error::kind);
    matches!(
        kind,
        Some(ErrorKind::TimedOut | ErrorKind::NetworkUnreachable | ErrorKind::HostUnreachable)
    )
}

async fn send_mail(
    settings: &ReceiverSettings,
    mail: &Mail,
    message: &Message,
    addresses: &[SocketAddr],
    deadline: Instant,
) -> anyhow::Result<String> {
    let host = settings.url.host_str().unwrap_or("").trim_matches(['[', ']']);
    let (tls, default_port) = match mail.encryption {
        Encryption::StartTls => (Tls::Required(mail_tls(settings, host).await?), SUBMISSION_PORT),
        Encryption::Tls => (Tls::Wrapper(mail_tls(settings, host).await?), SUBMISSIONS_PORT),
        Encryption::None => (Tls::None, SMTP_PORT),
    };

    let server = addresses.first().map_or_else(|| host.to_owned(), |first| first.ip().to_string());
    let port = settings.url.port().unwrap_or(default_port);
    let mut builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(server)
        .port(port)
        .timeout(Some(MAIL_CONNECT_TIMEOUT))
        .hello_name(ClientId::Domain(mail.from.email.domain().to_owned()))
        .tls(tls);
    if let Some(Login { username, password }) = &mail.login {
        builder = builder.credentials(Credentials::new(username.clone(), password.clone()));
    }

    let password = mail.login.as_ref().map_or("", |login| &login.password);
    let letter = letter(mail, message)?;
    let transport = builder.build::<Tokio1Executor>();
    let reply = match timeout_at(deadline - MAIL_MARGIN, transport.send(letter)).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(error)) if !is_unanswered(&error) => bail!(redact(&error.to_string(), password)),
        _ => bail!(
            "{host} does not answer on port {port}. Many hosting providers block outgoing mail \
             ports: ask yours to open this one, or use another port of the mail service, if it \
             has one"
        ),
    };
    Ok(redact(&format!("{} {}", reply.code(), reply.first_line().unwrap_or("")), password))
}
