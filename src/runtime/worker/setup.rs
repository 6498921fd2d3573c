//! A pod's setup: volumes and tokens, the sandbox, its network, the files of its name service.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::plan;
use super::{RETRY, Ready};
use crate::client::{Target, WriteOptions};
use crate::object::{Gvr, meta, time};
use crate::reconcile::{EventType, Object};
use crate::runtime::csi::kubelet_dir;
use crate::runtime::engine::{Container, EngineError, State};
use crate::runtime::images::embedded;
use crate::runtime::pod::env::Snapshot;
use crate::runtime::pod::model::Model;
use crate::runtime::pod::{config_cache, container_spec, etc_files};
use crate::runtime::volumes::{self, Tokens, Volumes};
use crate::runtime::{Host, SharedHost, labels};

/// Everything that a pod's environment and volumes are made of, as it is now.
pub(super) async fn snapshot(
    host: &Host,
    model: &Model,
    addresses: &[IpAddr],
) -> Result<Snapshot, String> {
    let wanted = config_cache::wanted(model);
    let found = host.sources.read(model.pod.namespace(), &wanted).await?;
    Ok(Snapshot {
        config_maps: found.config_maps,
        secrets: found.secrets,
        services: Vec::new(),
        node: host.facts(),
        addresses: addresses.to_vec(),
    })
}

/// Volumes, sandbox and network of a pod; everything that is there already is kept.
pub(super) async fn setup(
    host: &SharedHost,
    model: &Model,
    attempt: u32,
    existing: Option<Container>,
    stop: &CancellationToken,
) -> Result<Ready, String> {
    let pod_dir = host.config.pod_dir(model.pod.uid());
    // First, so that a pod that waits for storage holds no sandbox and no address.
    let managed = volumes::manager::prepare(host, model, stop).await?;
    let mounts = async {
        let prepared = prepare_volumes(host, model, &[]).await;
        prepared.inspect_err(|error| {
            host.pod_event(model, EventType::Warning, "FailedMount", error.clone());
        })
    };
    let sandbox = async {
        let made = provide_sandbox(host, model, attempt, existing, stop).await;
        made.inspect_err(|error| {
            // Nobody misses the sandbox of a pod that ends.
            if !stop.is_cancelled() {
                let message = format!("Failed to create pod sandbox: {error}");
                host.pod_event(model, EventType::Warning, "FailedCreatePodSandBox", message);
            }
        })
    };
    let (mounts, sandbox) = tokio::join!(mounts, sandbox);
    let (mut volumes, renew) = mounts?;
    volumes.extend(managed);
    let (sandbox, addresses) = sandbox?;
    let text = |error: std::io::Error| format!("cannot write the pod's files: {error}");
    write_files(host, model, &pod_dir, &addresses).await.map_err(text)?;
    Ok(Ready { sandbox, addresses, volumes, renew })
}

async fn provide_sandbox(
    host: &Host,
    model: &Model,
    attempt: u32,
    existing: Option<Container>,
    stop: &CancellationToken,
) -> Result<(Container, Vec<IpAddr>), String> {
    let (container, is_new) = match existing {
        Some(running) if plan::runs(Some(&running)) => (running, false),
        dead => {
            // Ended, or made by a process that was killed before it could start it.
            if let Some(dead) = dead {
                host.engine.remove(&dead.id).await.map_err(|error| error.to_string())?;
            }
            let turn = tokio::select! {
                turn = host.turns.sandbox() => turn,
                () = stop.cancelled() => return Err("the pod ends already".to_owned()),
            };
            let made = turn.spend(make_sandbox(host, model, attempt)).await;
            (made.map_err(|error| error.to_string())?, true)
        }
    };
    if model.host_network() {
        return Ok((container, Vec::new()));
    }
    let State::Running { pid, .. } = container.state else {
        return Err("the sandbox ended at once".to_owned());
    };
    let netns = PathBuf::from(format!("/proc/{pid}/ns/net"));
    match host.network.attach(&model.reference(), &netns, &model.host_ports()).await {
        Ok(addresses) => Ok((container, addresses.ips)),
        Err(error) => {
            // A new sandbox without a network is of no use; the next attempt starts afresh. In one that
            // was there containers may run, and their network may well work.
            if is_new {
                host.engine.remove(&container.id).await.ok();
            }
            Err(format!("failed to set up pod network: {error:#}"))
        }
    }
}

async fn make_sandbox(host: &Host, model: &Model, attempt: u32) -> Result<Container, EngineError> {
    let spec = container_spec::sandbox(host, model, attempt, embedded::PAUSE_IMAGE);
    let id = match host.engine.create(&spec).await {
        Err(EngineError::NotFound(_)) => {
            // Someone removed the image; we carry it.
            embedded::provide_pause(host.engine.as_ref()).await?;
            host.engine.create(&spec).await?
        }
        Err(EngineError::Conflict(_)) => {
            // Left half made by a process that was killed.
            remove_named(host, model, labels::SANDBOX_NAME, attempt).await?;
            host.engine.create(&spec).await?
        }
        other => other?,
    };
    host.engine.start(&id).await?;
    host.engine.inspect(&id).await
}

pub(super) async fn remove_named(
    host: &Host,
    model: &Model,
    container: &str,
    attempt: u32,
) -> Result<(), EngineError> {
    for found in host.engine.list(labels::POD_UID, model.pod.uid()).await? {
        let named = found.labels.get(labels::CONTAINER).is_some_and(|name| name == container);
        if named && plan::attempt_of(&found) == attempt {
            host.engine.remove(&found.id).await?;
        }
    }
    Ok(())
}

async fn write_files(
    host: &Host,
    model: &Model,
    pod_dir: &Path,
    addresses: &[IpAddr],
) -> std::io::Result<()> {
    let domain = &host.config.cluster_domain;
    tokio::fs::create_dir_all(pod_dir).await?;
    let own_hosts = match model.host_network() {
        true => tokio::fs::read_to_string("/etc/hosts").await.unwrap_or_default(),
        false => String::new(),
    };
    let hosts = etc_files::hosts(model, domain, addresses, &own_hosts);
    // In place: containers that run already have this very file mounted.
    tokio::fs::write(pod_dir.join("etc-hosts"), hosts).await?;
    let resolver = tokio::fs::read_to_string("/etc/resolv.conf").await.unwrap_or_default();
    let resolver = etc_files::resolv_conf(model, host.config.cluster_dns, domain, &resolver);
    tokio::fs::write(pod_dir.join("resolv.conf"), resolver).await
}

async fn prepare_volumes(
    host: &Host,
    model: &Model,
    addresses: &[IpAddr],
) -> Result<(Volumes, Option<Timestamp>), String> {
    let pod_dir = host.config.pod_dir(model.pod.uid());
    let snapshot = snapshot(host, model, addresses).await?;
    let (tokens, renew) = tokens(host, model).await?;
    let (model, node_dir) = (model.clone(), host.config.data_dir.clone());
    let prepare = move || {
        kubelet_dir::provide(&node_dir, &model).map_err(|error| format!("{error:#}"))?;
        volumes::prepare(&pod_dir, &model, &snapshot, &tokens).map_err(|error| error.to_string())
    };
    let prepared = tokio::task::spawn_blocking(prepare).await.map_err(|error| error.to_string())?;
    Ok((prepared?, renew))
}

/// Volumes again, because something that they show has changed.
pub(super) async fn refresh(
    host: SharedHost,
    model: Arc<Model>,
    addresses: Vec<IpAddr>,
) -> Result<Option<Timestamp>, String> {
    prepare_volumes(&host, &model, &addresses).await.map(|(_, renew)| renew)
}

/// New tokens for all projected volumes, and when they have to be renewed.
async fn tokens(host: &Host, model: &Model) -> Result<(Tokens, Option<Timestamp>), String> {
    let mut tokens = Tokens::new();
    let mut renew: Option<Timestamp> = None;
    for volume in model.spec().volumes.iter().flatten() {
        let sources = volume.projected.iter().flat_map(|all| all.sources.iter().flatten());
        for source in sources.filter_map(|source| source.service_account_token.as_ref()) {
            let (token, due) = token(host, model, source).await?;
            renew = Some(renew.map_or(due, |known| known.min(due)));
            tokens.insert((volume.name.clone(), source.path.clone()), token);
        }
    }
    Ok((tokens, renew))
}

async fn token(
    host: &Host,
    model: &Model,
    source: &k8s_openapi::api::core::v1::ServiceAccountTokenProjection,
) -> Result<(String, Timestamp), String> {
    let account = model.spec().service_account_name.as_deref().filter(|name| !name.is_empty());
    let account = account.unwrap_or("default");
    let pod = &model.pod;
    let audiences: Vec<&str> =
        source.audience.as_deref().filter(|text| !text.is_empty()).into_iter().collect();
    let body = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {
            "audiences": audiences,
            "expirationSeconds": source.expiration_seconds.unwrap_or(3600),
            "boundObjectRef": {
                "apiVersion": "v1", "kind": "Pod", "name": pod.name(), "uid": pod.uid(),
            },
        },
    });
    let accounts = Gvr::new("", "v1", "serviceaccounts");
    let target = Target::object(&accounts, pod.namespace(), account).sub("token");
    let answer = host.client.create(&target, body, &WriteOptions::default()).await;
    let answer = answer.map_err(|status| format!("failed to fetch token: {status}"))?;
    let token = meta::text(&answer, &["status", "token"]).to_owned();
    let now = host.clock.now();
    let expires = time::parse(meta::text(&answer, &["status", "expirationTimestamp"]));
    let lifetime =
        expires.map_or(RETRY, |expires| expires.duration_since(now).try_into().unwrap_or(RETRY));
    // At four fifths of its life, and daily, as upstream.
    let due = lifetime.mul_f64(0.8).min(Duration::from_secs(24 * 3600)).max(RETRY);
    Ok((token, now + due))
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;

    use super::*;
    use crate::client::node::{PodAddresses, PodNetwork, PodRef, PortMapping};
    use crate::runtime::pod::model::tests::model;
    use crate::runtime::tests::Rig;
    use crate::stdx::tasks::Tasks;

    /// A network that takes no pod.
    struct Closed;

    #[async_trait]
    impl PodNetwork for Closed {
        async fn attach(
            &self,
            _pod: &PodRef,
            _netns: &Path,
            _ports: &[PortMapping],
        ) -> anyhow::Result<PodAddresses> {
            anyhow::bail!("the node has no pod range yet")
        }

        async fn detach(&self, _uid: &str) -> anyhow::Result<()> {
            Ok(())
        }

        async fn list(&self) -> Vec<String> {
            Vec::new()
        }
    }

    #[tokio::test]
    async fn a_network_that_is_not_there_yet_ends_no_sandbox_that_runs() {
        let (rig, tasks) = (Rig::new(), Tasks::new());
        let mut host = Arc::into_inner(rig.host(&tasks)).unwrap();
        let model = model(json!({"containers": [{"name": "main"}]}));
        let stop = CancellationToken::new();
        let (sandbox, _) = provide_sandbox(&host, &model, 0, None, &stop).await.unwrap();
        host.network = Arc::new(Closed);
        for (attempt, existing) in [(0, Some(sandbox.clone())), (1, None)] {
            let error = provide_sandbox(&host, &model, attempt, existing, &stop).await.unwrap_err();
            assert!(error.contains("no pod range"), "{error}");
            let left = host.engine.list(labels::POD_UID, model.pod.uid()).await.unwrap();
            assert_eq!(left, std::slice::from_ref(&sandbox), "after attempt {attempt}");
        }
        tasks.shutdown().await;
    }
}
