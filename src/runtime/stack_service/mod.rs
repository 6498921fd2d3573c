//! Answers the stack controller's questions about this node; see [`Question`].

mod files;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use async_trait::async_trait;
use bytes::Bytes;
use k8s_openapi::api::core::v1::Pod;

use super::images::ahead;
use super::node::cached::cached_node;
use super::pod::admission::check_fit;
use super::pod::model::PodModel;
use super::volumes::copies::linked;
use super::worker::check_pod_alone;
use super::{Kubelet, SharedKubelet};
use crate::interfaces::fan_out::NodeService;
use crate::interfaces::node::{NodeBody, full_body};
use crate::model::ownership::holders::addresses_of;
use crate::model::stack::node_calls::{Answer, PublishedPort, Question};
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::reconcile::informer::CacheSync;
use crate::stdx::net::port_holds::{Listeners, LocalPort};
use crate::stdx::tasks::blocking::spawn_blocking;

pub(super) struct StackService(pub(super) SharedKubelet);

#[async_trait]
impl NodeService for StackService {
    async fn handle(&self, _path: &str, body: Bytes) -> Result<NodeBody> {
        let question = serde_json::from_slice(&body).map_err(Status::internal)?;
        let answer = Box::pin(answer(&self.0, question)).await;

        let answer = answer.map_err(|error| Status::unavailable(format!("{error:#}")))?;
        Ok(full_body(serde_json::to_vec(&answer).map_err(Status::internal)?))
    }
}

async fn answer(kubelet: &Kubelet, question: Question) -> anyhow::Result<Answer> {
    kubelet.pods.synced().await;

    Ok(match question {
        Question::Image(question) => ahead::answer(kubelet, &question).await?,
        Question::Admit { pod, replaces } => admit(kubelet, *pod, &replaces),
        Question::Files { paths, since } => {
            Answer::Digest(spawn_blocking(move || files::digest(&paths, since)).await??)
        }
        Question::Paths(paths) => {
            let storage = kubelet.volumes.storage_dir.clone();
            let is_there = move |(path, has_content): &(String, bool)| {
                *has_content || !linked::has_lost_data(&storage, path.as_ref())
            };
            let found = paths.into_iter().filter_map(files::look_at).filter(is_there);
            Answer::Paths(spawn_blocking(move || found.collect()).await?)
        }
        Question::Keep(images) => ahead::keep(kubelet, images).await.map(|()| Answer::Yes)?,
        Question::Ports(ports) => {
            let addresses = addresses_of(&cached_node(kubelet, &kubelet.options));
            spawn_blocking(move || ports_in_use(ports, addresses)).await??
        }
    })
}

/// Finds out who listens on some ports. `addresses` are those of the node. Blocks.
fn ports_in_use(
    ports: BTreeSet<PublishedPort>,
    mut addresses: BTreeSet<IpAddr>,
) -> std::io::Result<Answer> {
    addresses.insert(Ipv4Addr::LOCALHOST.into());
    let listeners = Listeners::read()?;

    let in_use = ports.into_iter().filter_map(|port| {
        let user_at = |address: &IpAddr| {
            let address = SocketAddr::new(*address, port.number);
            listeners.user_of(LocalPort { address, is_udp: port.is_udp })
        };
        let user = match &port.address {
            Some(address) => user_at(address),
            None => addresses.iter().filter_map(user_at).min(),
        };
        Some((port, user?))
    });
    Ok(Answer::PortsInUse(in_use.collect()))
}

fn admit(kubelet: &Kubelet, pod: Pod, replaces: &BTreeSet<String>) -> Answer {
    let model = PodModel::new(pod.into());
    let node = cached_node(kubelet, &kubelet.options);
    let mut others = kubelet.workers.active_pods();
    others.retain(|other| !replaces.contains(other.uid()));

    match check_pod_alone(kubelet, &model).and_then(|()| check_fit(&model.pod, &others, &node)) {
        Ok(()) => Answer::Yes,
        Err(rejection) => Answer::No(rejection.message),
    }
}
