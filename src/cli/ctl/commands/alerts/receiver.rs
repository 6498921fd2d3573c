//! `ctl alerts receiver` and `ctl alerts test`. No credential is taken from an argument, or printed.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand, ValueEnum};
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use crate::cli::ctl::output::{self, ColumnWidths, notice};
use crate::cli::ctl::prometheus::{self, printable};
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, ListOptions, Target, WriteOptions};
use crate::model::alerting::{
    NAMESPACE, RECEIVER_LABEL, RECEIVER_PREFIX, ReceiverKind, ReceiverSettings, ReceiverState,
    ReceiverStatus, TestResult, is_bare, parse_url, receiver_name,
};
use crate::object::selector::is_dns_label;
use crate::reconcile::Object;
use crate::stdx::encoding::text;
use crate::stdx::tasks::blocking::spawn_blocking;

const TELEGRAM_API: &str = "https://api.telegram.org";
const HOW_TO_ADD: &str = "clusterd ctl alerts receiver set --help";
const EXAMPLES: &str = "Examples (a FILE may be - for standard input):
  clusterd ctl alerts receiver set slack --url-file FILE
  clusterd ctl alerts receiver set discord --url-file FILE
  clusterd ctl alerts receiver set telegram --token-file FILE --chat -1001234567890
  clusterd ctl alerts receiver set ntfy --url-file FILE
  clusterd ctl alerts receiver set heartbeat --url-file FILE
  clusterd ctl alerts receiver set email --server smtp://mail.example.com \\
    --from cluster@example.com --to me@example.com --username cluster --password-file FILE";

#[derive(Clone, Debug, Subcommand)]
pub(super) enum ReceiverCommand {
    /// Add a receiver, or replace the one with this name
    #[command(after_help = EXAMPLES)]
    Set(Box<Set>),
    /// List the receivers, and whether they work
    #[command(alias = "list")]
    Ls,
    /// Remove a receiver
    #[command(alias = "remove")]
    Rm {
        /// Name of the receiver
        name: String,
    },
}

#[derive(Args, Clone, Debug)]
pub(super) struct Set {
    /// Kind of receiver. A heartbeat gets no alerts, but a call every minute while rules are evaluated
    kind: ReceiverKind,
    /// Name of the receiver [default: its kind]
    #[arg(long)]
    name: Option<String>,
    /// File with the URL of the webhook, the ntfy topic or the heartbeat
    #[arg(long, value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// File with the token of the Telegram bot, or an access token for ntfy
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// ID of the Telegram chat, or @CHANNEL
    #[arg(long, value_name = "ID", allow_negative_numbers = true)]
    chat: Option<String>,
    /// Mail server as smtp://HOST[:PORT] (STARTTLS), smtps:// (TLS) or smtp+insecure://, or your own
    /// Telegram Bot API server
    #[arg(long, value_name = "URL", conflicts_with = "url_file")]
    server: Option<String>,
    /// Sender of the mail
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// Recipients of the mail, separated by commas
    #[arg(long, value_name = "ADDRESSES")]
    to: Option<String>,
    /// User at the mail server
    #[arg(long, value_name = "NAME")]
    username: Option<String>,
    /// File with that user's password
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// CA certificates of the receiver [default: the leader's system certificates]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

impl ReceiverCommand {
    pub(super) async fn run(&self, session: &Session) -> anyhow::Result<()> {
        ensure!(
            !session.namespace_is_explicit || session.namespace == NAMESPACE,
            "a receiver gets the alerts of the whole cluster: leave out --namespace"
        );

        match self {
            Self::Set(set) => set.run(session).await,
            Self::Ls => list(session).await,
            Self::Rm { name } => {
                let all = secrets(session).await?;
                let secret = all.iter().find(|secret| receiver_name(secret) == name);
                let secret = secret.with_context(|| format!("there is no receiver {name:?}"))?;

                let target = Target::object(&Secret::gvr(), NAMESPACE, secret.name());
                session.http.delete(&target, &DeleteOptions::default()).await?;
                output::print(&format!("receiver {name} removed\n"))
            }
        }
    }
}

impl Set {
    async fn run(&self, session: &Session) -> anyhow::Result<()> {
        let kind = self.kind.to_possible_value().unwrap_or_default();
        let name = self.name.as_deref().unwrap_or(kind.get_name());
        ensure!(is_dns_label(name), "--name may have only lower-case letters, digits and hyphens");

        let flags = self.clone();
        let values = spawn_blocking(move || flags.read_values()).await??;
        if let Err(error) = ReceiverSettings::parse(self.kind, values.clone()) {
            anyhow::bail!("{error}; see the examples in: {HOW_TO_ADD}");
        }

        let secret_name = format!("{RECEIVER_PREFIX}{name}");
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": secret_name, "labels": {RECEIVER_LABEL: kind.get_name()}},
            "stringData": values,
        });

        let options = WriteOptions::default();
        if secrets(session).await?.iter().any(|old| old.name() == secret_name) {
            let target = Target::object(&Secret::gvr(), NAMESPACE, &secret_name);
            session.http.update(&target, secret, &options).await?;
            output::print(&format!("receiver {name} replaced\n"))?;
        } else {
            session.http.create(&Target::all(&Secret::gvr(), NAMESPACE), secret, &options).await?;
            output::print(&format!("receiver {name} added\n"))?;
        }

        notice!("Try it with: clusterd ctl alerts test");
        Ok(())
    }

    /// Returns the keys of the Secret, with blocking I/O.
    fn read_values(self) -> anyhow::Result<BTreeMap<String, String>> {
        ensure!(
            self.server.as_ref().is_none_or(|url| parse_url(url).is_ok_and(|url| is_bare(&url))),
            "--server takes only SCHEME://HOST[:PORT] with a port from 1 to 65535, such as \
             smtp://mail.example.com:587; \
             credentials belong in --url-file, --token-file or --password-file"
        );

        let has_url = self.server.is_some() || self.url_file.is_some();
        let flag = if self.kind == ReceiverKind::Email { "--server" } else { "--url-file" };
        ensure!(has_url || self.kind == ReceiverKind::Telegram, "this receiver needs {flag}");

        let default_url = (self.kind == ReceiverKind::Telegram).then(|| TELEGRAM_API.to_owned());
        let values = [
            ("url", read_file("--url-file", self.url_file)?.or(self.server).or(default_url)),
            ("token", read_file("--token-file", self.token_file)?),
            ("password", read_file("--password-file", self.password_file)?),
            ("ca.crt", read_file("--ca-file", self.ca_file)?),
            ("chat", self.chat),
            ("from", self.from),
            ("to", self.to),
            ("username", self.username),
        ];
        Ok(values.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect())
    }
}

/// Reads the file that a flag names, or standard input for `-`. Errors leave out the path, which may be a
/// credential that was given by mistake.
fn read_file(flag: &str, path: Option<PathBuf>) -> anyhow::Result<Option<String>> {
    let Some(path) = path else { return Ok(None) };
    let content = if path == Path::new("-") {
        if std::io::stdin().is_terminal() {
            notice!("Paste the content of {flag}, and then press Enter and Ctrl-D.");
        }
        text::read_utf8_or_utf16(std::io::stdin())
    } else {
        text::read(path)
    };

    let content = content.with_context(|| {
        format!("cannot read {flag}, which takes a file or - for standard input")
    })?;
    ensure!(!content.trim().is_empty(), "{flag} is empty");
    Ok(Some(content.trim().to_owned()))
}

async fn secrets(session: &Session) -> anyhow::Result<Vec<Secret>> {
    let options = ListOptions { label_selector: RECEIVER_LABEL.to_owned(), ..Default::default() };
    let list = session.http.list(&Target::all(&Secret::gvr(), NAMESPACE), &options).await?;
    list.items.iter().map(|item| Ok(serde_json::from_slice(item)?)).collect()
}

async fn list(session: &Session) -> anyhow::Result<()> {
    let all = secrets(session).await?;
    if all.is_empty() {
        notice!("There are no receivers, apart from any in the servers' flags. See: {HOW_TO_ADD}");
        return Ok(());
    }

    let statuses = statuses(session).await.unwrap_or_else(|error| {
        notice!("Warning: cannot tell whether the receivers work: {error:#}");
        Vec::new()
    });

    let mut rows = vec![["NAME", "KIND", "HOST", "STATE"].map(str::to_owned).to_vec()];
    for secret in &all {
        let name = receiver_name(secret);
        let kind = secret.label(RECEIVER_LABEL).unwrap_or("");
        let url = ReceiverSettings::of(secret).ok().map(|settings| settings.url);
        let host = url.as_ref().and_then(|url| url.host_str()).unwrap_or("<none>");

        let status = statuses.iter().find(|status| status.receiver == name);
        let state = status.map_or_else(|| "unknown".to_owned(), describe);
        rows.push(vec![name.to_owned(), kind.to_owned(), host.to_owned(), state]);
    }
    output::print(&ColumnWidths::default().lines(&rows))
}

async fn statuses(session: &Session) -> anyhow::Result<Vec<ReceiverStatus>> {
    let mut response = prometheus::request(session, "alerts/receivers", &[]).await?;
    Ok(serde_json::from_value(response["data"].take())?)
}

fn describe(status: &ReceiverStatus) -> String {
    match status.state {
        ReceiverState::Working => "working".to_owned(),
        ReceiverState::Untried => "untried".to_owned(),
        ReceiverState::Failing => format!("failing: {}", printable(&status.reason)),
        ReceiverState::Invalid => format!("invalid: {}", printable(&status.reason)),
    }
}

/// Has the leader send a test message, and prints the answers. Fails unless all receivers accept it.
pub(super) async fn test(session: &Session) -> anyhow::Result<()> {
    let mut response = prometheus::request(session, "alerts/test", &[]).await?;
    let results: Vec<TestResult> = serde_json::from_value(response["data"].take())?;
    ensure!(!results.is_empty(), "there are no receivers; see: {HOW_TO_ADD}");

    let mut rows = vec![["RECEIVER", "RESULT", "ANSWER"].map(str::to_owned).to_vec()];
    for TestResult { receiver, delivered, answer } in &results {
        let outcome = if *delivered { "delivered" } else { "failed" };
        rows.push(vec![receiver.clone(), outcome.to_owned(), printable(answer)]);
    }
    output::print(&ColumnWidths::default().lines(&rows))?;

    ensure!(results.iter().all(|result| result.delivered), "not every receiver got the message");
    Ok(())
}
