//! Dispatches etcd's gRPC methods by path.
//!
//! A `match` is used instead of generated services, so that all supported and unsupported methods are
//! listed in one place.

use std::sync::Arc;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use prost::Message;
use serde_json::json;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Status, Streaming};
use tower::service_fn;

use super::codec::{MESSAGE_BYTES_MAX, Prost};
use super::rpc::{LeaderRequest, SnapshotRequest};
use super::{
    EtcdServerState, VERSION, cluster, codec, concurrency, kv, lease, maintenance, status, txn,
    watch,
};

/// The gRPC metadata key with which a client asks to fail fast when there is no leader.
const REQUIRE_LEADER_HEADER: &str = "hasleader";

pub(super) async fn handle(
    etcd: &Arc<EtcdServerState>,
    request: Request<Incoming>,
) -> Response<Body> {
    let uri = request.uri().clone();
    let require_leader =
        request.headers().get(REQUIRE_LEADER_HEADER).is_some_and(|value| value == "true");
    if require_leader && etcd.leadership.borrow().leader_id.is_none() {
        return Status::unavailable(status::NO_LEADER).into_http();
    }

    match uri.path() {
        "/etcdserverpb.KV/Range" => serve_unary_call(etcd, request.into_body(), kv::range).await,
        "/etcdserverpb.KV/Put" => serve_unary_call(etcd, request.into_body(), kv::put).await,
        "/etcdserverpb.KV/DeleteRange" => {
            serve_unary_call(etcd, request.into_body(), kv::delete_range).await
        }
        "/etcdserverpb.KV/Txn" => serve_unary_call(etcd, request.into_body(), txn::txn).await,
        // Boxed, so that rarely used methods do not enlarge the future of the hot path.
        path => Box::pin(handle_streaming(etcd, path, request, require_leader)).await,
    }
}

async fn handle_streaming(
    etcd: &Arc<EtcdServerState>,
    path: &str,
    request: Request<Incoming>,
    require_leader: bool,
) -> Response<Body> {
    match path {
        "/etcdserverpb.Watch/Watch" => {
            let watch = |requests: tonic::Request<Streaming<_>>| {
                let end = etcd.wait_for_stream_close(require_leader);
                std::future::ready(
                    Ok(watch::watch(etcd.clone(), requests.into_inner(), end).into()),
                )
            };
            grpc_protobuf_handler().streaming(service_fn(watch), request).await
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            let renew = |requests: tonic::Request<Streaming<_>>| {
                let requests = requests.into_inner();
                let end = etcd.wait_for_stream_close(require_leader);
                std::future::ready(Ok(lease::keep_alive(etcd.clone(), requests, end).into()))
            };
            grpc_protobuf_handler().streaming(service_fn(renew), request).await
        }
        "/etcdserverpb.Maintenance/Snapshot" => {
            let snapshot = |_: tonic::Request<SnapshotRequest>| {
                let response = maintenance::snapshot(etcd.clone());
                async move { response.await.map(tonic::Response::new) }
            };
            grpc_protobuf_handler().server_streaming(service_fn(snapshot), request).await
        }
        "/v3electionpb.Election/Observe" => {
            let observe = |request: tonic::Request<LeaderRequest>| {
                let request = request.into_inner();
                let end = etcd.wait_for_stream_close(require_leader);
                let responses = concurrency::observe(etcd.clone(), request, end);
                std::future::ready(Ok(tonic::Response::new(responses)))
            };
            grpc_protobuf_handler().server_streaming(service_fn(observe), request).await
        }
        path => handle_other_unary_rpc(etcd, path, request.into_body()).await,
    }
}

async fn handle_other_unary_rpc(
    etcd: &Arc<EtcdServerState>,
    path: &str,
    body: Incoming,
) -> Response<Body> {
    match path {
        "/etcdserverpb.KV/Compact" => serve_unary_call(etcd, body, kv::compact).await,
        "/etcdserverpb.Lease/LeaseGrant" => serve_unary_call(etcd, body, lease::grant).await,
        "/etcdserverpb.Lease/LeaseRevoke" => serve_unary_call(etcd, body, lease::revoke).await,
        "/etcdserverpb.Lease/LeaseTimeToLive" => {
            serve_unary_call(etcd, body, lease::time_to_live).await
        }
        "/etcdserverpb.Lease/LeaseLeases" => serve_unary_call(etcd, body, lease::list_leases).await,
        // Before etcd 3.3, LeaseRevoke was served under this path.
        "/etcdserverpb.KV/LeaseRevoke" => serve_unary_call(etcd, body, lease::revoke).await,
        "/etcdserverpb.Cluster/MemberList" => {
            serve_unary_call(etcd, body, cluster::list_members).await
        }
        "/etcdserverpb.Maintenance/MoveLeader" => {
            serve_unary_call(etcd, body, cluster::move_leader).await
        }
        "/etcdserverpb.Maintenance/Status" => {
            serve_unary_call(etcd, body, maintenance::status).await
        }
        "/etcdserverpb.Maintenance/Hash" => serve_unary_call(etcd, body, maintenance::hash).await,
        "/etcdserverpb.Maintenance/HashKV" => {
            serve_unary_call(etcd, body, maintenance::hash_kv).await
        }
        "/etcdserverpb.Maintenance/Alarm" => serve_unary_call(etcd, body, maintenance::alarm).await,
        "/etcdserverpb.Maintenance/Defragment" => {
            serve_unary_call(etcd, body, maintenance::defragment).await
        }
        "/v3lockpb.Lock/Lock" => serve_unary_call(etcd, body, concurrency::lock).await,
        "/v3lockpb.Lock/Unlock" => serve_unary_call(etcd, body, concurrency::unlock).await,
        "/v3electionpb.Election/Campaign" => {
            serve_unary_call(etcd, body, concurrency::campaign).await
        }
        "/v3electionpb.Election/Proclaim" => {
            serve_unary_call(etcd, body, concurrency::proclaim).await
        }
        "/v3electionpb.Election/Leader" => serve_unary_call(etcd, body, concurrency::leader).await,
        "/v3electionpb.Election/Resign" => serve_unary_call(etcd, body, concurrency::resign).await,
        "/grpc.health.v1.Health/Check" => {
            serve_unary_call(etcd, body, maintenance::grpc_health_check).await
        }
        // etcd's error when authentication is disabled. Clients then continue without credentials.
        "/etcdserverpb.Auth/Authenticate" => {
            Status::failed_precondition(status::AUTH_OFF).into_http()
        }
        path if path.starts_with("/etcdserverpb.Cluster/") => {
            unsupported_rpc_response("membership changes are not supported; use `clusterd member`")
        }
        path if path.starts_with("/etcdserverpb.Auth/") => {
            unsupported_rpc_response("users and roles are not supported; use client certificates")
        }
        "/health" => {
            let healthy = healthy(etcd).await;
            let mut reply = json_response(&json!({"health": healthy.to_string(), "reason": ""}));
            if !healthy {
                *reply.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            }
            reply
        }
        "/version" => json_response(&json!({"etcdserver": VERSION, "etcdcluster": VERSION})),
        path => unsupported_rpc_response(&format!("unknown method {path}")),
    }
}

fn unsupported_rpc_response(reason: &str) -> Response<Body> {
    Status::unimplemented(format!("clusterd's etcd endpoint: {reason}")).into_http()
}

fn grpc_protobuf_handler<Q, A>() -> Grpc<Prost<A, Q>>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
{
    Grpc::new(Prost::default()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Serves a unary call. Bypasses tonic because this is the hot path.
async fn serve_unary_call<Q, A, F>(
    etcd: &Arc<EtcdServerState>,
    body: Incoming,
    handler: fn(Arc<EtcdServerState>, Q) -> F,
) -> Response<Body>
where
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<A, Status>> + Send,
{
    let response = async { handler(etcd.clone(), codec::decode_unary(body).await?).await };
    response.await.map_or_else(Status::into_http, |response| codec::encode_unary(&response))
}

/// Builds a JSON response for etcd's plain HTTP endpoints.
fn json_response(value: &serde_json::Value) -> Response<Body> {
    let body = http_body_util::Full::new(bytes::Bytes::from(value.to_string()));
    let mut response = Response::new(Body::new(body));
    let kind = http::HeaderValue::from_static("application/json");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}

async fn healthy(etcd: &EtcdServerState) -> bool {
    etcd.store.linearizable_view(super::KEYSPACE).await.is_ok()
}
