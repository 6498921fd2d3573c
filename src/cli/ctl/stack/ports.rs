//! Finds the port of a service whose route names none: in the file, or else by asking the service's node.
//!
//! Among several ports, none is guessed. The wrong one could be an administration page.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::Instant;

use crate::cli::ctl::stack::objects::{POLL_INTERVAL, Stack};
use crate::cli::ctl::stack::{SERVICE_LABEL, label};
use crate::cli::ctl::view::pod::Pod;
use crate::cli::ctl::{diagnosis, output, view};
use crate::client::http::with_query;
use crate::compose::names::label_value;
use crate::compose::routes::Routes;
use crate::compose::routes::ports::{FIRST_EPHEMERAL, for_http};
use crate::model::finding;
use crate::object::{Value, meta};

/// Returns the TCP ports on which a pod accepts connections, or `None` if the cluster cannot tell.
pub(in crate::cli::ctl::stack) async fn open_in(
    stack: &Stack<'_>,
    pod: &Value,
) -> Option<BTreeSet<u16>> {
    let query = [("namespace", stack.namespace), ("name", meta::name(pod))];
    let path = with_query(format!("{}/ports", finding::PATH), &query);

    let response = diagnosis::get(stack.session, &path).await;
    let body = response.inspect_err(|error| tracing::debug!(%error, "failed to list open ports"));
    serde_json::from_slice::<Option<BTreeSet<u16>>>(&body.ok()?).ok()?
}

/// Returns a running pod of a service. It is a ready one, if there is any.
pub(in crate::cli::ctl::stack) fn running_pod<'a>(
    objects: &'a [Value],
    service: &str,
) -> Option<&'a Value> {
    let own_label = label_value(service);
    let running = objects.iter().filter(|object| {
        object["status"]["phase"] == "Running"
            && label(object, SERVICE_LABEL) == own_label
            && !meta::is_deleting(object)
    });
    running.max_by_key(|pod| view::read::<Pod>(pod).is_ready())
}

impl Routes {
    /// Gives each route that has no port the port on which its service listens now. Waits up to `patience`
    /// for each service to open a port, and fails if the port is still unclear then.
    pub(crate) async fn find_ports(&mut self, stack: &Stack<'_>, patience: Duration) -> Result<()> {
        for service in self.services_without_port() {
            let deadline = Instant::now() + patience;
            let open = loop {
                let open = lasting_ports(stack, &service).await?;
                let may_open_more = open.as_ref().is_some_and(|open| for_http(open).is_empty());
                if !may_open_more || Instant::now() >= deadline {
                    break open;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            };

            let Some(port) = open.as_ref().and_then(|open| self.choose_port(&service, open)) else {
                bail!(
                    "{service} runs, but has no route yet, because {}; name the port with --host \
                     {service}:PORT=HOST, or with `x-clusterd: {{port: PORT}}` in the file",
                    describe(open.as_ref())
                );
            };
            output::print(&format!("{service}: listens on port {port}\n"))?;
            self.set_found_port(&service, port);
        }
        Ok(())
    }

    /// Like [`Self::find_ports`], for the services that already run. It leaves the others for later.
    pub(crate) async fn find_ports_of_running_services(&mut self, stack: &Stack<'_>) -> Result<()> {
        for service in self.services_without_port() {
            let open = lasting_ports(stack, &service).await?;
            if let Some(port) = open.and_then(|open| self.choose_port(&service, &open)) {
                self.set_found_port(&service, port);
            }
        }
        Ok(())
    }
}

/// Returns the open ports of a service that its next run will have too. A service that does not run yet has
/// none.
async fn lasting_ports(stack: &Stack<'_>, service: &str) -> Result<Option<BTreeSet<u16>>> {
    let pods = stack.list(&["pods"]).await?;
    let Some(pod) = running_pod(&pods, service) else { return Ok(Some(BTreeSet::new())) };

    let open = open_in(stack, pod).await;
    Ok(open.map(|open| open.range(..FIRST_EPHEMERAL).copied().collect()))
}

fn describe(open: Option<&BTreeSet<u16>>) -> String {
    match open {
        None => "the cluster cannot tell on which port it listens".to_owned(),
        Some(open) if open.is_empty() => "it listens on no port, or only on 127.0.0.1".to_owned(),
        Some(open) => format!("it listens on {}", joined(open)),
    }
}

/// Returns a list such as `80, 443`.
pub(in crate::cli::ctl::stack) fn joined(ports: &BTreeSet<u16>) -> String {
    Vec::from_iter(ports.iter().map(u16::to_string)).join(", ")
}
