//! `ctl dashboard`: prints a one-time link that signs in to the dashboard as the current user.

mod publish;

use std::net::{IpAddr, SocketAddr};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use http::Request;
use http_body_util::Full;
use serde::Deserialize;

use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::session::Session;
use crate::client::http::with_query;
use crate::model::view;
use crate::model::view::network::EndpointSlice;

const MASTERS_PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Link {
    code: String,
    expires: String,
    /// The host name of `ctl dashboard publish`, once it has its certificate.
    published_host: Option<String>,
}

/// Arguments of `ctl dashboard`.
#[derive(Args, Clone, Debug)]
pub struct Dashboard {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Clone, Debug, Subcommand)]
enum Action {
    /// Serve the dashboard under a host name, with a certificate that browsers trust
    #[command(after_help = "Example:\n  clusterd ctl dashboard publish dashboard.example.com")]
    Publish(publish::Publish),
}

impl Dashboard {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        if let Some(Action::Publish(publish)) = &self.action {
            return publish.run(session).await;
        }

        let request = Request::post("/ui/auth/links").body(Full::default())?;
        let body = match session.http.call(request).await {
            Err(status) if status.is_not_found() => {
                anyhow::bail!("the server has no dashboard: it runs with `--disable dashboard`")
            }
            other => other?,
        };
        let link = serde_json::from_slice(&body).context("reading the login link")?;
        let link: Link = view::read(&link);

        let is_scoped = session.namespace_is_explicit || session.namespace != "default";
        let namespace = if is_scoped { session.namespace.as_str() } else { "" };
        let path = with_query("/ui/".to_owned(), &[("namespace", namespace)]);
        // Browsers do not send the fragment, so the code appears in no log.
        let path = format!("{path}#login={}", link.code);

        let server = session.http.servers().all().into_iter().next().context("no server")?;
        if let Some(host) = &link.published_host {
            output::print(&format!("https://{host}{path}\n"))?;
            notice!("The link works once, until {}.", link.expires);
            notice!("If {host} is down, open {}{path}", server.url);
            return Ok(0);
        }

        output::print(&format!("{}{path}\n", server.url))?;
        notice!("The link works once, until {}.", link.expires);

        if server.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
            && let Some(address) = advertised_addresses(session).await.first()
        {
            notice!("On another machine, open https://{address}{path}");
        }
        Ok(0)
    }
}

/// Returns the addresses that the masters advertise to other hosts, if the user may read them.
pub(super) async fn advertised_addresses(session: &Session) -> Vec<SocketAddr> {
    let slice = session.json(MASTERS_PATH, "application/json").await.unwrap_or_default();
    let slice: EndpointSlice = view::read(&slice);
    let port = slice.ports.first().and_then(|port| port.port);

    let addresses = slice.endpoints.iter().filter_map(|endpoint| {
        let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
        Some(SocketAddr::new(ip, port?))
    });
    addresses.filter(|address| !address.ip().is_loopback()).collect()
}
