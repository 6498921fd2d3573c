//! Discovers the masters from the EndpointSlice `default/kubernetes`.
//!
//! The masters maintain that slice for the `kubernetes` Service, and every node watches EndpointSlices
//! anyway. The result drives the agents' clients, the tunnels of all nodes and the administrator's
//! kubeconfig.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::watch;

use crate::client::SharedClient;
use crate::reconcile::{Informer, Object};
use crate::stdx::tasks::{RESTART, Tasks};

/// The namespace and name of the EndpointSlice that lists the masters.
pub const SLICE: (&str, &str) = ("default", "kubernetes");

/// The masters' URLs, sorted; empty until they are known.
pub type MasterUrls = watch::Receiver<Vec<String>>;

/// Starts an informer for only the EndpointSlice `default/kubernetes`. Masters use it; nodes already
/// watch all EndpointSlices.
pub fn kubernetes_slice_informer(client: SharedClient, tasks: &Tasks) -> Informer<EndpointSlice> {
    let (namespace, name) = SLICE;
    Informer::start(tasks, client, namespace, "", &format!("metadata.name={name}"))
}

/// Publishes the masters' URLs whenever the EndpointSlice changes, omitting the caller's URL `own`.
pub fn watch_masters(slices: Informer<EndpointSlice>, own: &str, tasks: &Tasks) -> MasterUrls {
    let (sender, known) = watch::channel(Vec::new());
    let sender = Arc::new(sender);
    let own = own.to_owned();
    tasks.spawn("API servers", RESTART, move |stop| {
        let slices = slices.clone();
        let sender = sender.clone();
        let own = own.clone();
        async move {
            let _subscription = slices.subscribe(move |event| {
                let Some(slice) = event.new else { return };
                if (slice.namespace(), slice.name()) != SLICE {
                    return;
                }

                let mut urls = master_urls_from_slice(slice);
                // Ignore an empty EndpointSlice: the previous list of masters is more useful than none.
                if !urls.is_empty() {
                    urls.retain(|url| *url != own);
                    sender.send_if_modified(|known| {
                        let changed = *known != urls;
                        *known = urls;
                        changed
                    });
                }
            });

            stop.cancelled().await;
            Ok(())
        }
    });
    known
}

fn master_urls_from_slice(slice: &EndpointSlice) -> Vec<String> {
    let ports = slice.ports.as_deref().unwrap_or_default();
    let https = ports.iter().find(|port| port.name.as_deref() == Some("https"));
    let port = https.and_then(|port| u16::try_from(port.port?).ok()).unwrap_or(6443);

    let endpoints = slice.endpoints.iter().flatten().filter(|endpoint| {
        endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false)
    });
    let addresses = endpoints.flat_map(|endpoint| &endpoint.addresses);
    let addresses = addresses.filter_map(|text| text.parse::<IpAddr>().ok());

    let mut urls: Vec<String> =
        addresses.map(|ip| format!("https://{}", SocketAddr::new(ip, port))).collect();
    urls.sort();
    urls.dedup();
    urls
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::reflector::Sink;
    use serde_json::json;

    fn sample_endpoint_slice(
        name: &str,
        revision: u64,
        addresses: &[(&str, bool)],
    ) -> bytes::Bytes {
        let endpoint =
            |(ip, ready): &(&str, bool)| json!({"addresses": [ip], "conditions": {"ready": ready}});
        let endpoints: Vec<_> = addresses.iter().map(endpoint).collect();
        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "namespace": "default",
                "resourceVersion": revision.to_string()},
            "addressType": "IPv4", "endpoints": endpoints,
            "ports": [{"name": "https", "port": 7443}]});
        slice.to_string().into()
    }

    #[tokio::test]
    async fn ready_endpoints_are_published_and_an_empty_slice_is_ignored() {
        let tasks = Tasks::new();
        let slices = Informer::detached();
        slices.upsert(sample_endpoint_slice(
            "kubernetes",
            1,
            &[("10.0.0.2", true), ("10.0.0.1", true)],
        ));
        let mut known = watch_masters(slices.clone(), "", &tasks);
        let mut others = watch_masters(slices.clone(), "https://10.0.0.3:7443", &tasks);
        others.wait_for(|others| others.len() == 2).await.unwrap();
        let all = known.wait_for(|known| !known.is_empty()).await.unwrap().clone();
        assert_eq!(all, ["https://10.0.0.1:7443", "https://10.0.0.2:7443"]);
        slices.upsert(sample_endpoint_slice("web", 2, &[("10.42.0.7", true)]));
        slices.upsert(sample_endpoint_slice("kubernetes", 3, &[]));
        slices.upsert(sample_endpoint_slice(
            "kubernetes",
            4,
            &[("10.0.0.1", false), ("10.0.0.3", true)],
        ));
        let now = known.wait_for(|known| *known != all).await.unwrap().clone();
        assert_eq!(now, ["https://10.0.0.3:7443"]);
        others.wait_for(Vec::is_empty).await.unwrap();
        tasks.shutdown().await;
    }
}
