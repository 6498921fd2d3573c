//! Chooses the address and the trust settings of a grantee's kubeconfig, and prints that file. It names a
//! loopback address only if `--server` does.

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use http_body_util::Full;
use rustix::fs::{FileType, Mode};

use super::addresses::{external_urls, is_local, is_private};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::client::servers::Server;
use crate::object::grants::{API_NAME, Trust};

/// How a grantee reaches and verifies the cluster.
pub(super) struct Destination {
    pub urls: Vec<String>,
    pub trust: Trust,
    /// The server of the first URL.
    server: Server,
}

impl Destination {
    /// Finds the address and the trust settings with which a grantee reaches the API. `given` is the value of
    /// `--server`.
    pub(super) async fn find(
        global: &GlobalFlags,
        session: &Session,
        given: Option<&str>,
    ) -> Result<Self> {
        ensure!(
            !global.addresses_member(),
            "a grant cannot be made through the hub: use the member's own kubeconfig, without --cluster"
        );

        let urls = match given {
            Some(url) => vec![url.to_owned()],
            None => external_urls(session).await,
        };
        let first = urls.first().context(
            "found no address of the cluster that other machines can reach: pass --server \
             https://HOST:PORT",
        )?;
        let server = Server::parse(first, None)?;

        let access = global.load_cluster_access()?;
        let authority = &access.authority;
        let trust = Trust {
            certificate_authority_data: (!authority.is_empty()).then(|| STANDARD.encode(authority)),
            tls_server_name: name_to_verify(&access, &server.host).await,
        };
        Ok(Self { urls, trust, server })
    }

    pub(super) fn url(&self) -> &str {
        &self.server.url
    }

    /// Says what must be true of the network for the kubeconfig to work on another machine.
    pub(super) fn advise_on_network(&self) {
        let Server { host, port, .. } = &self.server;
        if is_local(host) {
            return;
        }

        notice!(
            "TCP port {port} of {host} must be open to the machine that uses the kubeconfig, also in your \
             provider's firewall. This command opens nothing."
        );
        if is_private(host) {
            notice!(
                "{host} is a private address. For a machine outside its network, repeat the command with \
                 --server https://PUBLIC_ADDRESS:{port}"
            );
        }
    }
}

pub(super) fn print(kubeconfig: &str) -> Result<()> {
    // Not every filesystem has modes.
    make_output_private().ok();
    output::print_data(kubeconfig)
}

/// Returns the name that the grantee must verify, unless the API's certificate is valid for `host`.
///
/// A master behind NAT does not know its public address, so its certificate lacks that address. Only the
/// granter's own server is asked, because the public address may be closed to this host.
async fn name_to_verify(access: &Access, host: &str) -> Option<String> {
    if access.tls_server_name.is_some() {
        return access.tls_server_name.clone();
    }

    let needs_other_name =
        !is_valid_for(access, host).await && is_valid_for(access, API_NAME).await;
    needs_other_name.then(|| API_NAME.to_owned())
}

/// Whether the certificate of the granter's server is valid for `name`. No credential is sent.
async fn is_valid_for(access: &Access, name: &str) -> bool {
    let anonymous = Access {
        server: access.server.clone(),
        authority: access.authority.clone(),
        tls_server_name: Some(name.to_owned()),
        ..Access::default()
    };

    let exchange = async {
        let http = Http::for_command(&anonymous, None, "clusterd-ctl", None)?;
        anyhow::Ok(http.send(Request::get("/version").body(Full::default())?).await?)
    };
    exchange.await.is_ok()
}

/// Makes standard output readable only by its owner, if it is a regular file. The file that a shell creates
/// for `>` is usually readable by every user.
fn make_output_private() -> rustix::io::Result<()> {
    let stdout = std::io::stdout();

    if FileType::from_raw_mode(rustix::fs::fstat(&stdout)?.st_mode) == FileType::RegularFile {
        rustix::fs::fchmod(&stdout, Mode::RUSR | Mode::WUSR)?;
    }
    Ok(())
}
