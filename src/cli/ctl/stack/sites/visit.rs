//! Requests a site as a visitor would, at one of the addresses of its name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use http::header::{COOKIE, LOCATION, SET_COOKIE, USER_AGENT};
use http::{HeaderMap, StatusCode};
use url::Url;

use crate::object::ingress::SITE_CHECK_HEADER;
use crate::stdx::ids;
use crate::stdx::net::connector;
use crate::stdx::net::tls::TrustedCertificates;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// An application that has just started may be slow to give its first page.
const VISIT_TIMEOUT: Duration = Duration::from_secs(15);
/// Browsers follow at least so many redirects.
const REDIRECTS_MAX: usize = 16;

/// What a visitor gets at one address.
#[derive(Debug, PartialEq)]
pub(super) enum Visit {
    Site,
    /// The text says what is wrong, and what to do.
    Failure(String),
    /// The text says why this machine cannot tell.
    Unknown(String),
}

/// What tells the stack's sites from those of other servers.
pub(super) struct Visitor<'a> {
    /// The addresses that the cluster knows as its own. A node of release 0.4.0 sends no ID.
    pub own_addresses: &'a BTreeSet<IpAddr>,
    /// The IDs of the stack's routes.
    pub site_ids: BTreeSet<String>,
    /// The host names of the stack. A redirect to any other name ends a visit.
    pub hosts: BTreeSet<&'a str>,
}

impl Visitor<'_> {
    pub(super) async fn visit(&self, url: &Url, address: IpAddr) -> Visit {
        match tokio::time::timeout(VISIT_TIMEOUT, self.follow(url, address)).await {
            Ok(Ok(visit)) => visit,
            Ok(Err(error)) => explain(&error, address),
            Err(_elapsed) => Visit::Unknown(format!(
                "{address} gave no answer within {} seconds.",
                VISIT_TIMEOUT.as_secs()
            )),
        }
    }

    async fn follow(&self, start: &Url, address: IpAddr) -> Result<Visit> {
        let tls = TrustedCertificates::of_system().client_builder()?.with_no_client_auth();
        // A proxy would choose the address itself.
        let client = connector::http_client(start.as_str(), tls)
            .no_proxy()
            .resolve(start.host_str().unwrap_or_default(), SocketAddr::new(address, 0))
            .connect_timeout(CONNECT_TIMEOUT)
            .build()?;
        let get = |url: Url| {
            client.get(url).header(SITE_CHECK_HEADER, "1").header(USER_AGENT, "clusterd").send()
        };

        let mut response = get(start.clone()).await?;
        if !self.own_addresses.contains(&address) && !self.has_own_id(response.headers()) {
            // A CDN may have answered from its cache, which has no entry for a new query.
            let mut uncached = start.clone();
            uncached.set_query(Some(&format!("{SITE_CHECK_HEADER}={}", ids::suffix(10))));
            let again = get(uncached).await?;
            if !self.has_own_id(again.headers()) {
                return Ok(of_other_server(again.status(), address));
            }
        }

        // A redirect that sets a cookie may lead to the same URL, and still end there.
        let mut cookies = BTreeMap::new();
        for _ in 0..REDIRECTS_MAX {
            let Some(next) = self.next_url(&response) else {
                return Ok(of_last_page(response.status()));
            };
            keep_cookies(response.headers(), &mut cookies);

            let mut request = client.get(next).header(USER_AGENT, "clusterd");
            if !cookies.is_empty() {
                let pairs = Vec::from_iter(cookies.values().map(String::as_str));
                request = request.header(COOKIE, pairs.join("; "));
            }
            response = request.send().await?;
        }

        Ok(Visit::Failure(format!(
            "At {address}, {} redirects without end. If a CDN is in front, have it ask this server \
             over HTTPS, or set ingress-trusted-proxies to its ranges. Otherwise correct the \
             application's own URL.",
            response.url()
        )))
    }

    fn has_own_id(&self, headers: &HeaderMap) -> bool {
        let id = headers.get(SITE_CHECK_HEADER).and_then(|value| value.to_str().ok());
        id.is_some_and(|id| self.site_ids.contains(id))
    }

    /// Returns the target of a redirect that stays within the stack's sites.
    fn next_url(&self, response: &reqwest::Response) -> Option<Url> {
        let location = response.headers().get(LOCATION)?.to_str().ok()?;
        let next = response.url().join(location).ok()?;
        (response.status().is_redirection() && self.hosts.contains(next.host_str()?))
            .then_some(next)
    }
}

/// Adds the cookies of a response, as `NAME=VALUE` by their names.
fn keep_cookies(headers: &HeaderMap, cookies: &mut BTreeMap<String, String>) {
    for value in headers.get_all(SET_COOKIE).iter().filter_map(|value| value.to_str().ok()) {
        let pair = value.split(';').next().unwrap_or_default();
        let name = pair.split('=').next().unwrap_or_default();
        cookies.insert(name.to_owned(), pair.to_owned());
    }
}

fn of_last_page(status: StatusCode) -> Visit {
    if !status.is_server_error() {
        return Visit::Site;
    }
    Visit::Failure(format!(
        "It answers {status}. `clusterd ctl stack logs` shows the services' logs."
    ))
}

fn of_other_server(status: StatusCode, address: IpAddr) -> Visit {
    // A CDN answers like this if it admits only browsers, or only users who have signed in.
    if matches!(status.as_u16(), 401 | 403 | 429) {
        return Visit::Unknown(format!("{address} is not this cluster, and answers {status}."));
    }

    Visit::Failure(format!(
        "The name leads to {address}, where another server answers. Change or remove that DNS \
         record, or have that server forward to this cluster."
    ))
}

fn explain(error: &anyhow::Error, address: IpAddr) -> Visit {
    let kind =
        error.chain().find_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    if matches!(kind, Some(io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable)) {
        return Visit::Unknown(format!("This machine has no route to {address}."));
    }

    let cause = error.root_cause();
    let ports = match address {
        IpAddr::V4(_) => "ports 80 and 443",
        IpAddr::V6(_) => "ports 80 and 443 over both IPv4 and IPv6",
    };
    Visit::Failure(format!(
        "A request from here to {address} failed: {cause}. If that is this server, check that the \
         firewall admits {ports}. Otherwise change or remove that DNS record."
    ))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Visits a server, whose `answer` makes the status and the headers from the text of a request.
    async fn visit(answer: fn(&str) -> &'static str) -> Visit {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://shop.test:{}/", listener.local_addr().unwrap().port());
        let url = url.parse().unwrap();
        let serve = async {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 2048];
                let length = stream.read(&mut request).await.unwrap();
                let head = answer(str::from_utf8(&request[..length]).unwrap());
                let response = format!("HTTP/1.1 {head}\r\nconnection: close\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };

        let visitor = Visitor {
            own_addresses: &BTreeSet::new(),
            site_ids: ["7".to_owned()].into(),
            hosts: ["shop.test"].into(),
        };
        tokio::select! {
            visit = visitor.visit(&url, Ipv4Addr::LOCALHOST.into()) => visit,
            never = serve => never,
        }
    }

    fn fails_with(visit: &Visit, words: &str) -> bool {
        matches!(visit, Visit::Failure(text) if text.contains(words))
    }

    #[tokio::test]
    async fn only_the_stacks_own_route_counts_as_the_site() {
        assert_eq!(visit(|_| "401 No\r\nclusterd-site: 7").await, Visit::Site);
        assert!(fails_with(&visit(|_| "200 OK").await, "another server"));
        assert!(fails_with(&visit(|_| "200 OK\r\nclusterd-site: 8").await, "another server"));
        assert!(matches!(visit(|_| "403 No").await, Visit::Unknown(_)));

        let cache = |request: &str| match request.contains("/?") {
            true => "200 OK\r\nclusterd-site: 7",
            false => "200 OK",
        };
        assert_eq!(visit(cache).await, Visit::Site);
    }

    #[tokio::test]
    async fn a_redirect_loop_fails_but_a_cookie_check_does_not() {
        let endless = visit(|_| "308 Moved\r\nclusterd-site: 7\r\nlocation: /").await;
        assert!(fails_with(&endless, "without end"));

        let check = |request: &str| match request.contains("cookie: a=b") {
            true => "200 OK",
            false => "302 Found\r\nclusterd-site: 7\r\nlocation: /\r\nset-cookie: a=b; Path=/",
        };
        assert_eq!(visit(check).await, Visit::Site);
    }
}
