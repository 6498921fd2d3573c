//! Serves the pod resources API, from which monitoring agents learn which container has which device.

mod headers;
pub(crate) mod messages;

use std::convert::Infallible;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1 as core;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost::Message;
use tokio::net::UnixStream;

use self::messages::{
    Allocatable, ClaimDevice, ClaimDevices, ContainerResources, GetRequest, GetResponse, PodList,
    PodResources, ResourceDevices,
};
use super::dra::{ClaimedDevice, container_claims};
use super::messages::CdiDevice;
use super::plugin::listen;
use crate::reconcile::Object;
use crate::reconcile::informer::CacheSync;
use crate::runtime::grpc::{CONTENT_TYPE, PREFIX_BYTES, encode_frame};
use crate::runtime::{Kubelet, SharedKubelet};

/// The subdirectory of the kubelet's root that holds the socket.
const DIRECTORY: &str = "pod-resources";
const CONNECTIONS_MAX: usize = 64;
const CALLS_PER_CONNECTION_MAX: u32 = 16;
const REQUEST_BYTES_MAX: usize = 4096;

#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error("pod {name} in namespace {namespace} not found")]
    NotFound { name: String, namespace: String },
    #[error("the request is invalid")]
    InvalidRequest,
    #[error("only the methods of v1.PodResourcesLister are served")]
    UnknownMethod,
    #[error("the node has not listed its pods yet")]
    NotReady,
}

impl CallError {
    fn grpc_status(&self) -> u16 {
        match self {
            // Unknown, as upstream.
            Self::NotFound { .. } => 2,
            Self::InvalidRequest => 3,
            Self::UnknownMethod => 12,
            Self::NotReady => 14,
        }
    }
}

pub(super) async fn serve(kubelet: SharedKubelet) -> Result<()> {
    let dir = kubelet.config.data_dir.join(DIRECTORY);
    let listener = listen(&dir).with_context(|| format!("cannot listen in {}", dir.display()))?;

    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.push(serve_connection(kubelet.clone(), accepted?.0));
            }
            Some(result) = connections.next() => {
                tracing::debug!(?result, "a connection to the pod resources API ended");
            }
        }
    }
}

async fn serve_connection(kubelet: SharedKubelet, connection: UnixStream) -> Result<()> {
    let (from_client, to_client) = connection.into_split();
    let (from_rewriter, to_server) = tokio::io::duplex(REQUEST_BYTES_MAX);

    let service = hyper::service::service_fn(move |request| respond(kubelet.clone(), request));
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(CALLS_PER_CONNECTION_MAX)
        .serve_connection(TokioIo::new(tokio::io::join(from_rewriter, to_client)), service);

    tokio::select! {
        result = headers::rewrite(from_client, to_server) => result,
        result = server => Ok(result?),
    }
}

async fn respond(
    kubelet: SharedKubelet,
    request: Request<Incoming>,
) -> Result<Response<BoxBody<Bytes, Infallible>>, http::Error> {
    let response = Response::builder().header("content-type", CONTENT_TYPE);
    match call(&kubelet, request).await {
        Ok(message) => {
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
            let body = Full::new(message).with_trailers(std::future::ready(Some(Ok(trailers))));
            response.body(body.boxed())
        }
        Err(error) => {
            let message = utf8_percent_encode(&error.to_string(), NON_ALPHANUMERIC).to_string();
            let response = response.header("grpc-status", error.grpc_status());
            response.header("grpc-message", message).body(Empty::new().boxed())
        }
    }
}

async fn call(kubelet: &Kubelet, request: Request<Incoming>) -> Result<Bytes, CallError> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, REQUEST_BYTES_MAX).collect().await;
    let body = body.map_err(|_| CallError::InvalidRequest)?.to_bytes();

    match head.uri.path() {
        headers::GET_ALLOCATABLE => Ok(encode_frame(&allocatable(kubelet))),
        headers::LIST | headers::GET if !kubelet.pods.progress().synced => Err(CallError::NotReady),
        headers::LIST => {
            let active = kubelet.workers.active_pods();
            let pods = active.iter().map(|pod| pod_resources(kubelet, pod)).collect();
            Ok(encode_frame(&PodList { pods }))
        }
        headers::GET => {
            let request = GetRequest::decode(body.get(PREFIX_BYTES..).unwrap_or_default());
            let GetRequest { name, namespace } = request.map_err(|_| CallError::InvalidRequest)?;
            let pod = kubelet.pods.get(&namespace, &name);
            let pod = pod.ok_or(CallError::NotFound { name, namespace })?;
            Ok(encode_frame(&GetResponse { pod: Some(pod_resources(kubelet, &pod)) }))
        }
        _ => Err(CallError::UnknownMethod),
    }
}

/// As upstream, each device has an entry of its own.
fn device(resource: &str, id: &str) -> ResourceDevices {
    ResourceDevices { resource: resource.to_owned(), ids: vec![id.to_owned()] }
}

/// Returns the healthy devices, whether or not a container has them.
fn allocatable(kubelet: &Kubelet) -> Allocatable {
    let state = kubelet.devices.state.lock();

    let mut devices = Vec::new();
    for (name, resource) in state.resources.iter().filter(|(_, known)| known.plugin.is_some()) {
        let healthy = resource.devices.iter().filter(|(_, is_healthy)| **is_healthy);
        devices.extend(healthy.map(|(id, _)| device(name, id)));
    }
    Allocatable { devices }
}

/// Lists the sidecars and the ordinary containers. Other init containers have passed their devices on.
fn pod_resources(kubelet: &Kubelet, pod: &core::Pod) -> PodResources {
    let init = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    let sidecars = init.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let ordinary = pod.spec.iter().flat_map(|spec| &spec.containers);

    let state = kubelet.devices.state.lock();
    let mut containers = Vec::new();
    for container in sidecars.chain(ordinary) {
        let allocations = state.allocations.iter();
        let own = allocations.filter(|one| one.pod == pod.uid() && one.container == container.name);
        let devices = own.flat_map(|one| one.ids.iter().map(|id| device(&one.resource, id)));
        containers.push(ContainerResources {
            name: container.name.clone(),
            devices: devices.collect(),
            claims: claims_of(kubelet, pod, container),
        });
    }

    PodResources { name: pod.name().to_owned(), namespace: pod.namespace().to_owned(), containers }
}

/// Lists each claim and device once, although a container may refer to several requests of a claim.
fn claims_of(kubelet: &Kubelet, pod: &core::Pod, container: &core::Container) -> Vec<ClaimDevices> {
    let mut claims = Vec::<ClaimDevices>::new();
    for used in container_claims(&kubelet.devices.claims, pod, container).unwrap_or_default() {
        let mut devices: Vec<_> = used.devices.into_iter().map(claim_device).collect();

        if let Some(known) = claims.iter_mut().find(|known| known.name == used.claim) {
            devices.retain(|device| !known.devices.contains(device));
            known.devices.append(&mut devices);
        } else {
            let namespace = pod.namespace().to_owned();
            claims.push(ClaimDevices { name: used.claim, namespace, devices });
        }
    }
    claims
}

fn claim_device(ClaimedDevice { driver, device }: ClaimedDevice) -> ClaimDevice {
    ClaimDevice {
        cdi_devices: device.cdi_names.into_iter().map(|name| CdiDevice { name }).collect(),
        driver,
        pool: device.pool,
        name: device.name,
        share_id: device.share_id,
    }
}
