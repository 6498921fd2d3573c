//! The NetworkPolicy controller: publishes the addresses of the pods that policies name as peers.
//!
//! The work queue's keys are group IDs (see `model::network_policy`), and namespaces whose policies have
//! changed. A group is split into slices by address range, so a pod's change rewrites one slice of each of
//! its groups in each family. Nodes of releases without IPv6 skip the addresses that they cannot parse.
//!
//! It also publishes what the nodes need for confined namespaces: the pods that each may reach, and `hosts`.

mod hosts;
mod used_groups;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use parking_lot::{Mutex, MutexGuard};

use self::hosts::Hosts;
use self::used_groups::{Refusal, UsedGroups, groups_of_confinement};
use super::common::pods;
use crate::model::confinement::is_confined;
use crate::model::network_policy::{
    DISABLED_SLICE, GROUP_LABEL, HOSTS_GROUP, MANAGED_BY_LABEL, MANAGER, Member, PeerGroup,
    PodPeer, RECOGNIZE_PODS_SLICE, group_of_slice, members_of_slice,
};
use crate::object::status::Result;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, IndexBy, Subscription};
use crate::reconcile::{
    CachedPod, Change, Encoded, EventType, Informer, Informers, Object, ObjectKey, Queue,
};
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr, to_number};
use crate::stdx::tasks::Tasks;

/// The API's limit on the addresses of one endpoint.
const ENDPOINT_ADDRESSES_MAX: usize = 100;
/// The group ID of [`DISABLED_SLICE`].
const DISABLED_GROUP: &str = "disabled";

/// The index of slices by the ID of their group.
static BY_GROUP: IndexBy<Encoded<EndpointSlice>> =
    IndexBy(|slice| group_of_slice(slice).map(str::to_owned).into_iter().collect());

/// The members of a group's slices, by slice name.
type SliceMembers = BTreeMap<String, Vec<Member>>;

/// The NetworkPolicy controller.
pub(super) struct NetworkPolicyController {
    /// `None` with `--disable network-policy`.
    policies: Option<Informer<NetworkPolicy>>,
    pods: Informer<CachedPod>,
    namespaces: Informer<Namespace>,
    slices: Informer<Encoded<EndpointSlice>>,
    groups: Arc<Mutex<UsedGroups>>,
    /// `None` with `--disable network-policy`.
    hosts: Option<Hosts>,
}

impl NetworkPolicyController {
    pub(super) fn new(informers: &Informers, enabled: bool, tasks: &Tasks) -> Self {
        let slices = informers.of::<Encoded<EndpointSlice>>();
        slices.add_index(&BY_GROUP);
        Self {
            policies: enabled.then(|| informers.of()),
            pods: informers.of(),
            namespaces: informers.of(),
            slices,
            groups: Arc::default(),
            hosts: enabled.then(|| Hosts::new(informers, tasks)),
        }
    }

    fn desired_slices(&self, id: &str) -> SliceMembers {
        if self.policies.is_none() && id == DISABLED_GROUP {
            return SliceMembers::from([(DISABLED_SLICE.to_owned(), Vec::new())]);
        }

        if id == HOSTS_GROUP {
            return self.hosts.as_ref().map(|it| self.slices_of_hosts(it)).unwrap_or_default();
        }

        let group = self.current_groups().get(id).cloned();
        let mut slices = SliceMembers::new();
        let mut members = BTreeSet::new();
        match group {
            None => {}
            Some(PeerGroup::Port(port)) => {
                for pod in self.pods.list("") {
                    for number in port.numbers_in(pod.shared()) {
                        members.extend(members_of_pod(&pod, number));
                    }
                }
            }
            Some(PeerGroup::Pods(peer)) => {
                let namespaces = self.namespaces.list("");
                for namespace in namespaces.iter().filter(|it| selects_namespace(&peer, it)) {
                    if namespace.name() == SYSTEM_NAMESPACE && peer.needs_namespace_labels() {
                        slices.insert(peer.system_namespace_slice(), Vec::new());
                    }
                    let pods = self.pods.select(namespace.name(), &peer.pods);
                    members.extend(pods.iter().flat_map(|pod| members_of_pod(pod, 0)));
                }
            }
        }

        for member in members {
            slices.entry(slice_name(id, member)).or_default().push(member);
        }
        slices
    }

    fn slices_of_hosts(&self, hosts: &Hosts) -> SliceMembers {
        let mut slices = SliceMembers::new();
        if hosts.must_recognize_pods() {
            slices.insert(RECOGNIZE_PODS_SLICE.to_owned(), Vec::new());
        } else if !self.namespaces.list("").iter().any(|it| is_confined(&it.metadata)) {
            return slices;
        }

        for member in hosts.members() {
            slices.entry(slice_name(HOSTS_GROUP, member)).or_default().push(member);
        }
        slices
    }

    /// Must be called after [`Self::watch_policies`], which forgets the groups.
    fn watch_confinement(&self, queue: &Queue<ObjectKey>) -> Subscription {
        let groups = self.groups.clone();
        let queue = queue.clone();
        self.namespaces.subscribe(move |event| {
            let Some(namespace) = event.newest() else { return };
            let ids = |namespace: Option<&Arc<Namespace>>| -> Vec<String> {
                namespace.into_iter().flat_map(|it| groups_of_confinement(it).into_keys()).collect()
            };

            if ids(event.old) != ids(event.new) {
                groups.lock().mark_changed(namespace.name());
                queue.add(ObjectKey::new(namespace.name(), ""));
                queue.add(ObjectKey::new("", HOSTS_GROUP));
            }
        })
    }

    fn watch_policies(&self, queue: &Queue<ObjectKey>) -> Option<Subscription> {
        let groups = self.groups.clone();
        let queue = queue.clone();
        // A new subscription counts all policies again.
        *groups.lock() = UsedGroups::new(queue.clone());

        Some(self.policies.as_ref()?.subscribe(move |event| {
            let Some(policy) = event.newest() else { return };
            groups.lock().mark_changed(policy.namespace());
            queue.add(ObjectKey::new(policy.namespace(), ""));
        }))
    }

    /// Returns the groups after counting the policies that have changed. Otherwise a group whose policy is
    /// not counted yet would lose its slices.
    fn current_groups(&self) -> MutexGuard<'_, UsedGroups> {
        let mut groups = self.groups.lock();
        if let Some(policies) = &self.policies {
            groups.recount(policies, &self.namespaces);
        }

        groups
    }

    fn report_refusals(&self, namespace: &str, pass: &Pass) {
        let refusals = self.current_groups().take_refusals(namespace);
        for Refusal { policy, reason } in refusals {
            let message = format!("The policy isolates its pods but allows nothing: {reason}");
            pass.event(&*policy, EventType::Warning, "PolicyTooLarge", message);
        }
    }

    fn watch_pods(&self, queue: &Queue<ObjectKey>) -> Subscription {
        let groups = self.groups.clone();
        let queue = queue.clone();
        self.pods.subscribe_to_changes(move |event| {
            let groups = groups.lock();
            let is_unchanged = |(old, new): (&Arc<CachedPod>, &Arc<CachedPod>)| {
                old.uid() == new.uid()
                    && old.metadata.labels == new.metadata.labels
                    && peer_addresses(old) == peer_addresses(new)
            };
            if groups.is_empty() || event.old.zip(event.new).is_some_and(is_unchanged) {
                return;
            }

            for pod in event.old_and_new().filter(|pod| peer_addresses(pod).is_some()) {
                for (id, _) in groups.iter().filter(|(_, group)| may_contain(group, pod)) {
                    queue.add_batched(ObjectKey::new("", id.as_str()));
                }
            }
        })
    }

    fn watch_namespaces(&self, queue: &Queue<ObjectKey>) -> Subscription {
        let groups = self.groups.clone();
        let queue = queue.clone();
        self.namespaces.subscribe(move |event| {
            for (id, group) in groups.lock().iter() {
                let PeerGroup::Pods(peer) = group else { continue };
                let is_selected = |namespace: &Arc<Namespace>| selects_namespace(peer, namespace);
                if event.old.is_some_and(is_selected) != event.new.is_some_and(is_selected) {
                    queue.add(ObjectKey::new("", id.as_str()));
                }
            }
        })
    }
}

fn selects_namespace(peer: &PodPeer, namespace: &Namespace) -> bool {
    peer.selects_namespace(namespace.name(), namespace.metadata.labels.as_ref())
}

/// Returns whether a pod may be in a group, without looking up its namespace.
fn may_contain(group: &PeerGroup, pod: &CachedPod) -> bool {
    match group {
        PeerGroup::Port(port) => !port.numbers_in(pod.shared()).is_empty(),
        PeerGroup::Pods(peer) => {
            (peer.needs_namespace_labels() || peer.selects_namespace(pod.namespace(), None))
                && peer.pods.matches_labels(pod.metadata.labels.as_ref())
        }
    }
}

/// Returns the addresses that identify a pod's traffic. A finished pod's address may be reused, and a
/// `hostNetwork` pod shares its address with the node.
fn peer_addresses(pod: &CachedPod) -> Option<DualStack<IpAddr>> {
    if pods::is_terminal(pod) || pod.shared().spec.as_ref()?.host_network == Some(true) {
        return None;
    }
    DualStack::first_of_each(pod.status.addresses.iter().copied())
}

fn members_of_pod(pod: &CachedPod, port: u16) -> impl Iterator<Item = Member> + use<> {
    peer_addresses(pod).into_iter().flat_map(DualStack::iter).map(move |address| (address, port))
}

/// Returns the name of a member's slice. With pod CIDRs of the default size, a slice covers 16 nodes.
fn slice_name(id: &str, (address, port): Member) -> String {
    let prefix_length = match address.family() {
        // A node that knew only some of the hosts would take the others for the world outside.
        _ if id == HOSTS_GROUP => 0,
        Family::V4 => 20,
        Family::V6 => 60,
    };

    let range = to_number(IpCidr::new(address, prefix_length).base());
    let digits = address.family().bytes() * 2;
    format!("network-policy-{id}-{range:0digits$x}-{port}")
}

/// Builds a slice from members that all have the same family and port.
fn build_slice(id: &str, name: &str, members: &[Member]) -> EndpointSlice {
    let endpoints = members.chunks(ENDPOINT_ADDRESSES_MAX).map(|chunk| Endpoint {
        addresses: chunk.iter().map(|(address, _)| address.to_string()).collect(),
        ..Endpoint::default()
    });
    let port = members.first().map(|(_, port)| i32::from(*port)).filter(|port| *port != 0);
    let family = members.first().map_or(Family::V4, |(address, _)| address.family());

    let mut slice = EndpointSlice {
        address_type: family.name().to_owned(),
        endpoints: Some(endpoints.collect()),
        ports: port.map(|_| vec![EndpointPort { port, ..EndpointPort::default() }]),
        ..EndpointSlice::default()
    };

    let labels = [(MANAGED_BY_LABEL, MANAGER), (GROUP_LABEL, id)];
    slice.metadata.labels = Some(labels.map(|(key, value)| (key.into(), value.into())).into());
    slice.metadata.namespace = Some(SYSTEM_NAMESPACE.to_owned());
    slice.metadata.name = Some(name.to_owned());
    slice
}

#[async_trait]
impl Controller for NetworkPolicyController {
    fn name(&self) -> &'static str {
        "network-policy"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        let mut caches: Vec<Arc<dyn CacheSync>> = vec![
            Arc::new(self.pods.clone()),
            Arc::new(self.namespaces.clone()),
            Arc::new(self.slices.clone()),
        ];
        if let Some(policies) = &self.policies {
            caches.push(Arc::new(policies.clone()));
        }
        caches.extend(self.hosts.iter().flat_map(Hosts::reads));
        caches
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let slice_queue = queue.clone();
        let slices = self.slices.subscribe(move |event| {
            for id in event.old_and_new().filter_map(|slice| group_of_slice(&**slice)) {
                slice_queue.add_batched(ObjectKey::new("", id));
            }
        });

        let mut all = vec![slices, self.watch_pods(queue), self.watch_namespaces(queue)];
        all.extend(self.watch_policies(queue));
        all.push(self.watch_confinement(queue));
        all.extend(self.hosts.iter().flat_map(|hosts| hosts.watch(queue)));
        all
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let slices = self.slices.list(SYSTEM_NAMESPACE);
        let mut ids: BTreeSet<String> =
            self.current_groups().iter().map(|(id, _)| id.clone()).collect();
        ids.extend(slices.iter().filter_map(|slice| group_of_slice(&**slice)).map(str::to_owned));
        ids.extend(self.policies.is_none().then(|| DISABLED_GROUP.to_owned()));
        ids.insert(HOSTS_GROUP.to_owned());
        ids.into_iter().map(|id| ObjectKey::new("", id)).collect()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        if !key.namespace.is_empty() {
            self.report_refusals(&key.namespace, pass);
            return Ok(Action::Await);
        }

        let id = key.name.as_str();
        let desired = self.desired_slices(id);
        pass.record_objects(desired.values().map(Vec::len).sum());

        let mut obsolete = self.slices.by_index(&BY_GROUP, id);
        obsolete.retain(|slice| !desired.contains_key(slice.name()));
        let mut changes: Vec<_> = obsolete.iter().map(|slice| Change::delete(&**slice)).collect();

        for (name, members) in &desired {
            let mut slice = build_slice(id, name, members);
            match self.slices.get(SYSTEM_NAMESPACE, name) {
                None => changes.push(Change::create(&slice)),
                Some(old)
                    if group_of_slice(&*old) == Some(id)
                        && old.decode().is_some_and(|old| members_of_slice(&old) == *members) => {}
                Some(old) => {
                    slice.metadata.resource_version.clone_from(&old.metadata.resource_version);
                    changes.push(Change::update(&slice));
                }
            }
        }

        for result in pass.apply_each(changes).await {
            result?;
        }
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::core::v1::Node;
    use k8s_openapi::api::networking::v1::Ingress;
    use serde_json::json;

    use super::*;
    use crate::client::fake::FakeServer;
    use crate::client::{DeleteOptions, Target};
    use crate::model::{confinement, host_addresses};
    use crate::reconcile::{Executor, Recorder, driver};
    use crate::stdx::clock::SystemClock;

    fn start(server: &FakeServer, enabled: bool) -> Tasks {
        let tasks = Tasks::new();
        let informers = Informers::new(server.client(), &tasks);
        let recorder = Recorder::new(server.client(), SystemClock::shared(), &tasks, "test", "");
        let controller = Arc::new(NetworkPolicyController::new(&informers, enabled, &tasks));
        driver::start(&tasks, controller, Executor::new(server.client(), informers, recorder));
        tasks
    }

    fn put_pod(server: &FakeServer, name: &str, address: &str, phase: &str, host_network: bool) {
        let pod = json!({"metadata": {"namespace": "a", "name": name},
            "spec": {"containers": [], "hostNetwork": host_network},
            "status": {"phase": phase, "podIP": address}});
        server.put(&CachedPod::gvr(), pod);
    }

    /// Waits for an hour of simulated time. Returns the number of writes, and each slice's addresses.
    async fn settle(server: &FakeServer) -> (usize, Vec<String>) {
        tokio::time::sleep(Duration::from_secs(3600)).await;
        let addresses = |slice| {
            let members = members_of_slice(&EndpointSlice::from_value(slice).unwrap());
            members.iter().map(|(address, _)| address.to_string()).collect::<Vec<_>>().join(" ")
        };
        let slices = server.all(&EndpointSlice::gvr());
        (server.take_log().len(), slices.into_iter().map(addresses).collect())
    }

    #[tokio::test(start_paused = true)]
    async fn a_shared_group_is_written_once_per_change() {
        let server = FakeServer::new(SystemClock::shared());
        for name in ["a", SYSTEM_NAMESPACE] {
            server.put(&Namespace::gvr(), json!({"metadata": {"name": name}}));
        }
        put_pod(&server, "near", "10.42.0.2", "Running", false);
        put_pod(&server, "far", "10.42.200.2", "Pending", false);
        put_pod(&server, "host", "192.168.0.1", "Running", true);
        let tasks = start(&server, true);
        assert_eq!(settle(&server).await, (0, vec![]), "without a policy");
        for name in ["one", "two"] {
            let policy = json!({"metadata": {"namespace": "a", "name": name}, "spec": {
                "policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": {}}]}]}});
            server.put(&NetworkPolicy::gvr(), policy);
        }
        assert_eq!(settle(&server).await, (2, vec!["10.42.0.2".into(), "10.42.200.2".into()]));
        put_pod(&server, "far", "10.42.200.2", "Succeeded", false);
        assert_eq!(settle(&server).await, (1, vec!["10.42.0.2".into()]));
        let first = Target::object(&NetworkPolicy::gvr(), "a", "one");
        server.client().delete(&first, &DeleteOptions::default()).await.unwrap();
        server.take_log();
        assert_eq!(settle(&server).await, (0, vec!["10.42.0.2".into()]), "still in use");
        tasks.shutdown().await;

        let tasks = start(&server, false);
        assert_eq!(settle(&server).await, (2, vec![String::new()]));
        assert_eq!(server.all(&EndpointSlice::gvr())[0]["metadata"]["name"], DISABLED_SLICE);
        tasks.shutdown().await;
        let tasks = start(&server, true);
        assert_eq!(settle(&server).await, (2, vec!["10.42.0.2".into()]));
        tasks.shutdown().await;
    }

    fn put_node(server: &FakeServer, number: u8, others: &str) {
        let addresses = json!([{"type": "InternalIP", "address": format!("192.0.2.{number}")}]);
        let annotations = json!({host_addresses::ANNOTATION: others});
        let node = json!({"status": {"addresses": addresses},
            "metadata": {"name": number.to_string(), "annotations": annotations},
            "spec": {"podCIDRs": [format!("10.42.{number}.0/24")]}});
        server.put(&Node::gvr(), node);
    }

    #[tokio::test(start_paused = true)]
    async fn a_confined_namespace_gets_its_pods_and_the_hosts_published() {
        let server = FakeServer::new(SystemClock::shared());
        server.put(&Namespace::gvr(), json!({"metadata": {"name": "a"}}));
        put_pod(&server, "web", "10.42.1.2", "Running", false);
        put_node(&server, 1, "198.51.100.1,127.0.0.2");
        let api = json!({"metadata": {"namespace": "default", "name": "kubernetes"},
            "addressType": "IPv4", "ports": [{"port": 6443}],
            "endpoints": [{"addresses": ["192.0.2.9"]}]});
        server.put(&EndpointSlice::gvr(), api);

        let tasks = start(&server, true);
        assert_eq!(settle(&server).await.0, 0, "nothing is confined");

        let confined = json!({"metadata": {"name": "a", "labels": {confinement::LABEL: "true"}}});
        server.put(&Namespace::gvr(), confined);
        let hosts = "10.42.1.1 192.0.2.1 192.0.2.9 198.51.100.1";
        assert_eq!(settle(&server).await.1, ["192.0.2.9", "10.42.1.2", hosts, "192.0.2.9"]);

        put_node(&server, 1, "");
        assert_eq!(settle(&server).await.0, 1, "an address is gone");

        server.put(&Namespace::gvr(), json!({"metadata": {"name": "a"}}));
        assert_eq!(settle(&server).await.1, ["192.0.2.9"]);
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn pods_are_recognized_only_if_an_allow_list_needs_it() {
        let server = FakeServer::new(SystemClock::shared());
        let tasks = start(&server, true);

        for (nodes, annotation, expected) in [
            (1, "allowlist-source-range", false),
            (2, "allowlist-source-range", true),
            (2, "proxy-body-size", false),
        ] {
            put_node(&server, nodes, "");
            let site = json!({"namespace": "a", "name": "site", "annotations": {annotation: "0"}});
            server.put(&Ingress::gvr(), json!({"metadata": site}));

            let slices = settle(&server).await.1;
            assert_eq!(slices.len(), if expected { 2 } else { 0 }, "{nodes} {annotation}");
        }
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn each_family_has_its_own_slices() {
        let server = FakeServer::new(SystemClock::shared());
        server.put(&Namespace::gvr(), json!({"metadata": {"name": "a"}}));
        put_pod(&server, "single", "10.42.0.2", "Running", false);

        let addresses = json!([{"ip": "10.42.0.3"}, {"ip": "fd00:42:0:11::3"}]);
        let pod = json!({"metadata": {"namespace": "a", "name": "dual"}, "spec": {"containers": []},
            "status": {"phase": "Running", "podIP": "10.42.0.3", "podIPs": addresses}});
        server.put(&CachedPod::gvr(), pod);

        let policy = json!({"metadata": {"namespace": "a", "name": "p"}, "spec": {
            "policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": {}}]}]}});
        server.put(&NetworkPolicy::gvr(), policy);

        let tasks = start(&server, true);
        assert_eq!(settle(&server).await.1, ["10.42.0.2 10.42.0.3", "fd00:42:0:11::3"]);
        assert_eq!(settle(&server).await.0, 0, "at rest");

        let slices = server.all(&EndpointSlice::gvr());
        assert!(slices[0]["metadata"]["name"].as_str().unwrap().ends_with("-0a2a0000-0"));
        assert_eq!(slices[0]["addressType"], "IPv4");
        assert_eq!(slices[1]["addressType"], "IPv6");
        tasks.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_stored_policy_with_too_many_peers_gets_an_event_and_no_slices() {
        let server = FakeServer::new(SystemClock::shared());
        server.put(&Namespace::gvr(), json!({"metadata": {"name": "a"}}));
        put_pod(&server, "web", "10.42.0.2", "Running", false);

        for (name, count) in [("big", 1000), ("small", 1)] {
            let peers = (0..count).map(|number| {
                let term = json!({"key": format!("k{number}"), "operator": "DoesNotExist"});
                json!({"namespaceSelector": {}, "podSelector": {"matchExpressions": [term]}})
            });
            let policy = json!({"metadata": {"namespace": "a", "name": name}, "spec": {
                "policyTypes": ["Ingress"], "ingress": [{"from": Vec::from_iter(peers)}]}});
            server.put(&NetworkPolicy::gvr(), policy);
        }
        let tasks = start(&server, true);

        assert_eq!(settle(&server).await.1, ["10.42.0.2"]);
        let events = server.all(&k8s_openapi::api::core::v1::Event::gvr());
        assert_eq!(events.len(), 1);
        assert_eq!(events[0]["reason"], "PolicyTooLarge");
        assert_eq!(events[0]["involvedObject"]["name"], "big");
        assert_eq!(settle(&server).await.0, 0, "at rest");
        tasks.shutdown().await;
    }
}
