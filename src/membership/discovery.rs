//! Where the cluster's masters are, as the EndpointSlice `default/kubernetes` says it.
//!
//! Why that object: the masters keep it complete for the Service `kubernetes`, and every node reads
//! EndpointSlices anyway. Who is here follows: the agents' clients, the tunnels of all nodes, and the
//! administrator's kubeconfig.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::watch;

use crate::client::SharedClient;
use crate::reconcile::{Informer, Object};
use crate::stdx::tasks::{RESTART, Tasks};

/// The slice's namespace and name.
pub const SLICE: (&str, &str) = ("default", "kubernetes");

/// The masters' URLs, sorted; empty until they are known.
pub type Known = watch::Receiver<Vec<String>>;

/// A copy of the slice alone, for a master; nodes read all slices anyway.
pub fn slice(client: SharedClient, tasks: &Tasks) -> Informer<EndpointSlice> {
    let (namespace, name) = SLICE;
    Informer::start(tasks, client, namespace, "", &format!("metadata.name={name}"))
}

/// Follows the slice among those of `slices`; the master `own` is left out.
pub fn follow(slices: Informer<EndpointSlice>, own: &str, tasks: &Tasks) -> Known {
    let (tell, known) = watch::channel(Vec::new());
    let (tell, own) = (Arc::new(tell), own.to_owned());
    tasks.spawn("API servers", RESTART, move |stop| {
        let (slices, tell, own) = (slices.clone(), tell.clone(), own.clone());
        async move {
            let _subscription = slices.subscribe(move |notice| {
                let Some(slice) = notice.new else { return };
                if (slice.namespace(), slice.name()) != SLICE {
                    return;
                }
                let mut urls = urls(slice);
                // That there is no master at all helps nobody to find one.
                if !urls.is_empty() {
                    urls.retain(|url| *url != own);
                    tell.send_if_modified(|known| {
                        let is_news = *known != urls;
                        *known = urls;
                        is_news
                    });
                }
            });
            stop.cancelled().await;
            Ok(())
        }
    });
    known
}

fn urls(slice: &EndpointSlice) -> Vec<String> {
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

    fn slice(name: &str, revision: u64, addresses: &[(&str, bool)]) -> bytes::Bytes {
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
    async fn the_slice_says_who_is_there_and_an_empty_one_says_nothing() {
        let tasks = Tasks::new();
        let slices = Informer::detached();
        slices.upsert(slice("kubernetes", 1, &[("10.0.0.2", true), ("10.0.0.1", true)]));
        let mut known = follow(slices.clone(), "", &tasks);
        let mut others = follow(slices.clone(), "https://10.0.0.3:7443", &tasks);
        others.wait_for(|others| others.len() == 2).await.unwrap();
        let all = known.wait_for(|known| !known.is_empty()).await.unwrap().clone();
        assert_eq!(all, ["https://10.0.0.1:7443", "https://10.0.0.2:7443"]);
        slices.upsert(slice("web", 2, &[("10.42.0.7", true)]));
        slices.upsert(slice("kubernetes", 3, &[]));
        slices.upsert(slice("kubernetes", 4, &[("10.0.0.1", false), ("10.0.0.3", true)]));
        let now = known.wait_for(|known| *known != all).await.unwrap().clone();
        assert_eq!(now, ["https://10.0.0.3:7443"]);
        others.wait_for(Vec::is_empty).await.unwrap();
        tasks.shutdown().await;
    }
}
