//! Reports Docker's default addresses for published ports in the Node.

use std::time::Duration;

use tokio::sync::watch;

use super::config::NetworkConfig;
use super::host_files::read_or_empty;
use super::own_addresses::keep_annotation;
use crate::model::default_addresses::{ANNOTATION, DefaultAddresses};
use crate::reconcile::Informers;
use crate::stdx::tasks::{RESTART, Tasks};

/// Docker's API does not show these settings.
const DAEMON_FILE: &str = "/etc/docker/daemon.json";
const INTERVAL: Duration = Duration::from_secs(10);

fn read() -> DefaultAddresses {
    // Docker does not start with a file that it cannot parse.
    let settings = serde_json::from_str(&read_or_empty(DAEMON_FILE)).unwrap_or_default();
    DefaultAddresses::of_daemon(&settings)
}

pub(super) fn start_reports(config: &NetworkConfig, informers: &Informers, tasks: &Tasks) {
    // The kubelet has the same informer.
    let node = informers.selected("", &format!("metadata.name={}", config.node_name));
    let client = config.client.clone();

    tasks.spawn_loop("Docker settings reports", RESTART, move || {
        let (sender, addresses) = watch::channel(read());
        let reports =
            keep_annotation(node.clone(), client.clone(), ANNOTATION, addresses, |addresses, _| {
                addresses.to_annotation()
            });

        async move {
            let mut reports = std::pin::pin!(reports);
            loop {
                match tokio::time::timeout(INTERVAL, &mut reports).await {
                    Ok(result) => return result,
                    Err(_) => _ = sender.send_replace(read()),
                }
            }
        }
    });
}
