//! The table of etcd's methods.
//!
//! Why a table and no generated services: it is the whole API at a glance, and what is refused stands
//! beside what is served.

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
    Etcd, VERSION, cluster, codec, concurrency, kv, lease, maintenance, status, txn, watch,
};

/// The header with which a client wants to be refused where nobody leads.
const WANTS_LEADER: &str = "hasleader";

pub(super) async fn answer(etcd: &Arc<Etcd>, request: Request<Incoming>) -> Response<Body> {
    let uri = request.uri().clone();
    let wants_leader = request.headers().get(WANTS_LEADER).is_some_and(|wants| wants == "true");
    if wants_leader && etcd.leadership.borrow().leader_id.is_none() {
        return Status::unavailable(status::NO_LEADER).into_http();
    }
    match uri.path() {
        "/etcdserverpb.KV/Range" => unary(etcd, request.into_body(), kv::range).await,
        "/etcdserverpb.KV/Put" => unary(etcd, request.into_body(), kv::put).await,
        "/etcdserverpb.KV/DeleteRange" => unary(etcd, request.into_body(), kv::delete_range).await,
        "/etcdserverpb.KV/Txn" => unary(etcd, request.into_body(), txn::txn).await,
        // Boxed, so that a put's future does not hold room for what is seldom asked.
        path => Box::pin(streams(etcd, path, request, wants_leader)).await,
    }
}

async fn streams(
    etcd: &Arc<Etcd>,
    path: &str,
    request: Request<Incoming>,
    wants_leader: bool,
) -> Response<Body> {
    match path {
        "/etcdserverpb.Watch/Watch" => {
            let watch = |requests: tonic::Request<Streaming<_>>| {
                let end = etcd.end(wants_leader);
                std::future::ready(
                    Ok(watch::watch(etcd.clone(), requests.into_inner(), end).into()),
                )
            };
            grpc().streaming(service_fn(watch), request).await
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            let renew = |requests: tonic::Request<Streaming<_>>| {
                let (requests, end) = (requests.into_inner(), etcd.end(wants_leader));
                std::future::ready(Ok(lease::keep_alive(etcd.clone(), requests, end).into()))
            };
            grpc().streaming(service_fn(renew), request).await
        }
        "/etcdserverpb.Maintenance/Snapshot" => {
            let snapshot = |_: tonic::Request<SnapshotRequest>| {
                let answer = maintenance::snapshot(etcd.clone());
                async move { answer.await.map(tonic::Response::new) }
            };
            grpc().server_streaming(service_fn(snapshot), request).await
        }
        "/v3electionpb.Election/Observe" => {
            let observe = |request: tonic::Request<LeaderRequest>| {
                let (request, end) = (request.into_inner(), etcd.end(wants_leader));
                let answers = concurrency::observe(etcd.clone(), request, end);
                std::future::ready(Ok(tonic::Response::new(answers)))
            };
            grpc().server_streaming(service_fn(observe), request).await
        }
        path => seldom(etcd, path, request.into_body()).await,
    }
}

async fn seldom(etcd: &Arc<Etcd>, path: &str, body: Incoming) -> Response<Body> {
    match path {
        "/etcdserverpb.KV/Compact" => unary(etcd, body, kv::compact).await,
        "/etcdserverpb.Lease/LeaseGrant" => unary(etcd, body, lease::grant).await,
        "/etcdserverpb.Lease/LeaseRevoke" => unary(etcd, body, lease::revoke).await,
        "/etcdserverpb.Lease/LeaseTimeToLive" => unary(etcd, body, lease::time_to_live).await,
        "/etcdserverpb.Lease/LeaseLeases" => unary(etcd, body, lease::leases).await,
        // Names from before 3.3.
        "/etcdserverpb.KV/LeaseRevoke" => unary(etcd, body, lease::revoke).await,
        "/etcdserverpb.Cluster/MemberList" => unary(etcd, body, cluster::members).await,
        "/etcdserverpb.Maintenance/MoveLeader" => unary(etcd, body, cluster::move_leader).await,
        "/etcdserverpb.Maintenance/Status" => unary(etcd, body, maintenance::status).await,
        "/etcdserverpb.Maintenance/Hash" => unary(etcd, body, maintenance::hash).await,
        "/etcdserverpb.Maintenance/HashKV" => unary(etcd, body, maintenance::hash_kv).await,
        "/etcdserverpb.Maintenance/Alarm" => unary(etcd, body, maintenance::alarm).await,
        "/etcdserverpb.Maintenance/Defragment" => unary(etcd, body, maintenance::defragment).await,
        "/v3lockpb.Lock/Lock" => unary(etcd, body, concurrency::lock).await,
        "/v3lockpb.Lock/Unlock" => unary(etcd, body, concurrency::unlock).await,
        "/v3electionpb.Election/Campaign" => unary(etcd, body, concurrency::campaign).await,
        "/v3electionpb.Election/Proclaim" => unary(etcd, body, concurrency::proclaim).await,
        "/v3electionpb.Election/Leader" => unary(etcd, body, concurrency::leader).await,
        "/v3electionpb.Election/Resign" => unary(etcd, body, concurrency::resign).await,
        "/grpc.health.v1.Health/Check" => unary(etcd, body, maintenance::health).await,
        // What an etcd without users says: clients that were given a user's name then go on without.
        "/etcdserverpb.Auth/Authenticate" => {
            Status::failed_precondition(status::AUTH_OFF).into_http()
        }
        path if path.starts_with("/etcdserverpb.Cluster/") => {
            refuse("members are changed by `clusterd member`, not through this endpoint")
        }
        path if path.starts_with("/etcdserverpb.Auth/") => {
            refuse("there are no users and roles here: certificates and addresses decide")
        }
        "/health" => {
            let healthy = healthy(etcd).await;
            let mut reply = plain(&json!({"health": healthy.to_string(), "reason": ""}));
            if !healthy {
                *reply.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            }
            reply
        }
        "/version" => plain(&json!({"etcdserver": VERSION, "etcdcluster": VERSION})),
        path => refuse(&format!("unknown method {path}")),
    }
}

fn refuse(why: &str) -> Response<Body> {
    Status::unimplemented(format!("clusterd's etcd endpoint: {why}")).into_http()
}

fn grpc<Q, A>() -> Grpc<Prost<A, Q>>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
{
    Grpc::new(Prost::default()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// One message in, one out. By hand, for these are the calls that come by the ten thousand.
async fn unary<Q, A, F>(
    etcd: &Arc<Etcd>,
    body: Incoming,
    work: fn(Arc<Etcd>, Q) -> F,
) -> Response<Body>
where
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<A, Status>> + Send,
{
    let answer = async { work(etcd.clone(), codec::only_message(body).await?).await };
    answer.await.map_or_else(Status::into_http, |answer| codec::only_answer(&answer))
}

/// For probes that know etcd's plain HTTP.
fn plain(value: &serde_json::Value) -> Response<Body> {
    let body = http_body_util::Full::new(bytes::Bytes::from(value.to_string()));
    let mut response = Response::new(Body::new(body));
    let kind = http::HeaderValue::from_static("application/json");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}

async fn healthy(etcd: &Etcd) -> bool {
    etcd.store.linearizable_view(super::SPACE).await.is_ok()
}
