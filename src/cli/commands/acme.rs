//! `clusterd acme`: turns automatic certificates on or off for the whole cluster.
//!
//! The masters do the work (see [`crate::config::cluster_settings::acme`]), so the command may be
//! interrupted.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};

use super::shared_settings::{repeat_until_done, send, wait_for_masters};
use crate::cli::ctl::GlobalFlags;
use crate::client::http::Http;
use crate::config::cluster_settings::acme::{Command, PATH};
use crate::ingress::acme::{AcmeSettings, parse_email, parse_server};
use crate::stdx::encoding::text;

const USER_AGENT: &str = concat!("clusterd-acme/", env!("CARGO_PKG_VERSION"));

/// The arguments of `clusterd acme`.
#[derive(Args, Debug)]
pub(crate) struct AcmeCommand {
    #[command(flatten)]
    global: GlobalFlags,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Have all masters get and renew certificates for sites. This accepts the CA's terms of service
    Enable {
        /// letsencrypt, letsencrypt-staging, or the URL of an ACME directory [default: the server in use, or
        /// else letsencrypt]
        #[arg(long, value_name = "URL", value_parser = parse_server)]
        server: Option<String>,
        /// Contact address of the account at the CA [default: the address in use, or else none]
        #[arg(long, value_name = "ADDRESS", value_parser = parse_email)]
        email: Option<String>,
        /// PEM file with the CAs that verify a private server's TLS certificate [default: the hosts' root
        /// CAs]
        #[arg(long, value_name = "FILE")]
        ca_file: Option<PathBuf>,
    },
    /// Withdraw the settings of `enable`. Sites keep their certificates, which are no longer renewed
    Disable,
}

/// Runs the subcommand and returns the exit code.
pub(crate) async fn run(command: AcmeCommand) -> anyhow::Result<i32> {
    let client = command.global.client(USER_AGENT)?;
    match command.action {
        Action::Enable { server, email, ca_file } => {
            let ca_certificates = ca_file.as_deref().map(read_ca_file).transpose()?;
            enable(&client, AcmeSettings { server, email, ca_certificates }).await?;
        }
        Action::Disable => disable(&client).await?,
    }
    Ok(0)
}

fn read_ca_file(path: &Path) -> anyhow::Result<String> {
    text::read(path).with_context(|| format!("cannot read --ca-file {}", path.display()))
}

async fn enable(client: &Http, given: AcmeSettings) -> anyhow::Result<()> {
    let settings = given.completed_with(send(client, PATH, &Command::Running).await?);
    settings.check_email()?;

    eprintln!("Testing {}", settings.server.as_deref().unwrap_or_default());
    let terms: Option<String> = send(client, PATH, &Command::Share { settings }).await?;
    let link = terms.map_or_else(|| ".".to_owned(), |url| format!(": {url}"));
    eprintln!("This accepts the CA's terms of service{link}");

    wait_for_masters(async || send(client, PATH, &Command::Progress).await).await?;
    eprintln!(
        "Certificates are on. A site gets one once its name leads to this cluster and port 80 is open."
    );
    Ok(())
}

async fn disable(client: &Http) -> anyhow::Result<()> {
    let withdrawal = Command::Share { settings: AcmeSettings::default() };
    send::<Option<String>>(client, PATH, &withdrawal).await?;
    wait_for_masters(async || send(client, PATH, &Command::Progress).await).await?;

    let running: AcmeSettings =
        repeat_until_done(async || send(client, PATH, &Command::Running).await).await?;
    ensure!(
        running.server.is_none(),
        "certificates are still on, because the master's own configuration has acme-server: remove that \
         setting on every master, and run `clusterd reload` there"
    );

    eprintln!(
        "Certificates are off. Sites keep the ones that they have, which are no longer renewed."
    );
    Ok(())
}
