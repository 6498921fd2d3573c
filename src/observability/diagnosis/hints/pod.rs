//! Hints about a pod's DNS, roles, policies and Services. Each rule gives its first match.

use std::collections::BTreeSet;

use crate::model::finding::Finding;
use crate::model::view::access::RoleReference;
use crate::model::view::network::{Endpoint, PolicySpec};
use crate::model::view::pods::PodVolume;
use crate::object::Value;
use crate::object::selector::Selector;
use crate::object::well_known::RBAC_V1;
use crate::object::well_known::label::SERVICE_NAME;
use crate::observability::diagnosis::inventory::{Inventory, Item, Kind};
use crate::observability::diagnosis::path::facts::POLICY;
use crate::observability::diagnosis::path::list;
use crate::observability::diagnosis::settings::unmounted_volumes;

pub(super) const ROLE: Kind = Kind::namespaced(RBAC_V1, "Role", "roles");
pub(super) const CLUSTER_ROLE: Kind = Kind::cluster(RBAC_V1, "ClusterRole", "clusterroles");
pub(super) const BINDING: Kind = Kind::namespaced(RBAC_V1, "RoleBinding", "rolebindings");
pub(super) const CLUSTER_BINDING: Kind =
    Kind::cluster(RBAC_V1, "ClusterRoleBinding", "clusterrolebindings");
const POLICIES_MAX: usize = 100;
const PEERS_MAX: usize = 20;

pub(super) fn dns(pod: &Item) -> Option<Finding> {
    let is_on_host = pod.spec.host_network;
    let setting = match pod.spec.dns_policy.as_str() {
        "Default" => "dnsPolicy: Default",
        "ClusterFirst" if is_on_host => "hostNetwork",
        _ => return None,
    };

    let policy = if is_on_host { "ClusterFirstWithHostNet" } else { "ClusterFirst" };
    let summary = format!("With {setting}, the pod uses the host's DNS, not the cluster's.");
    let advice = format!("If it needs the names of Services, set dnsPolicy: {policy}.");
    Some(Finding::risk("NoClusterDns", summary).advice(advice))
}

pub(super) fn host_path(local: &Inventory, pod: &Item) -> Option<Finding> {
    let node = &pod.spec.node_name;
    if node.is_empty() {
        return None;
    }

    let spec = &pod.pod().spec;
    let volume = spec
        .volumes
        .iter()
        .find(|volume| volume.host_path.is_some() || claims_host_path(local, pod, volume))?;
    // The pods of a DaemonSet have a node affinity.
    let may_move = local.all(Kind::NODE).len() > 1
        && spec.node_selector.is_empty()
        && spec.affinity.node_affinity.is_none();

    let summary = format!("Volume {} has only the files of node {node}.", volume.name);
    let finding = Finding::risk("HostPathPerNode", summary)
        .advice("It is a hostPath. If the files are on another node, select that node.");
    may_move.then_some(finding)
}

/// Whether a pod's volume leads to a hostPath PersistentVolume that is tied to no node.
fn claims_host_path(local: &Inventory, pod: &Item, volume: &PodVolume) -> bool {
    let Some(name) = volume.claim_name() else { return false };
    let claim = local.get(Kind::CLAIM, &pod.metadata.namespace, name).found();
    let bound = claim
        .and_then(|claim| local.get(Kind::VOLUME, "", &claim.claim().spec.volume_name).found());

    let spec = bound.map(|bound| &bound.volume().spec);
    spec.is_some_and(|spec| spec.host_path.is_some() && spec.node_affinity.is_none())
}

pub(super) fn unmounted_volume(pod: &Item) -> Option<Finding> {
    let name = &unmounted_volumes(pod).next()?.name;

    let finding = Finding::risk("VolumeNotMounted", format!("No container mounts volume {name}."));
    Some(finding.advice("Add it to the volumeMounts of the container that needs it."))
}

/// Returns the accounts of the pod's namespace that a binding names.
pub(super) fn accounts<'a>(binding: &'a Item, pod: &Item) -> Vec<&'a str> {
    let subjects = binding.binding().subjects.iter().filter(|subject| {
        let namespace = subject.namespace.as_ref().unwrap_or(&binding.metadata.namespace);
        subject.kind == "ServiceAccount" && *namespace == pod.metadata.namespace
    });
    subjects.map(|subject| subject.name.as_str()).collect()
}

pub(super) fn binding(cluster: &Inventory, pod: &Item) -> Option<Finding> {
    let namespace = pod.metadata.namespace.as_str();
    let account = pod.pod().spec.service_account_name.as_str();

    // Other namespaces often have an account of the same name, with bindings of its own.
    let mut all = cluster.all(BINDING).iter().chain(cluster.all(CLUSTER_BINDING));
    let lacks_binding = account != "default" && !all.any(|it| accounts(it, pod).contains(&account));
    let cluster_wide = cluster
        .all(CLUSTER_BINDING)
        .iter()
        .filter(|it| lacks_binding || accounts(it, pod).contains(&account));

    cluster.list(BINDING, namespace)?.iter().chain(cluster_wide).find_map(|binding| {
        let namespaces: Vec<&str> = binding
            .binding()
            .subjects
            .iter()
            .filter(|subject| subject.kind == "ServiceAccount" && subject.name == account)
            .map(|subject| subject.namespace.as_deref().unwrap_or(""))
            .collect();
        let first = namespaces.first()?;

        let RoleReference { kind, name } = &binding.binding().role_ref;
        let role = match kind.as_str() {
            "Role" => cluster.get(ROLE, namespace, name),
            _ => cluster.get(CLUSTER_ROLE, "", name),
        };

        let finding = if !namespaces.contains(&namespace) && !namespaces.contains(&"") {
            let summary = format!("It binds the account {account} of {first}, not of {namespace}.");
            Finding::risk("AccountInOtherNamespace", summary)
                .advice("If it is meant for this pod, correct the subject's namespace.")
        } else if role.is_absent() {
            let summary = format!("It binds the account {account} to the missing {kind} {name}.");
            Finding::risk("RoleNotFound", summary)
                .advice("Create the role, or create the binding again with another roleRef.")
        } else {
            return None;
        };
        Some(finding.about(binding.subject()))
    })
}

/// Whether `selector` certainly matches none of the candidates. An absent selector, or candidates that the
/// caller may not list, prove nothing.
fn matches_none(selector: &Value, candidates: Option<&[Item]>) -> bool {
    let Ok(parsed) = Selector::from_label_selector(selector) else { return false };
    let Some(candidates) = candidates else { return false };

    selector.is_object()
        && !candidates.iter().any(|it| parsed.matches_labels(Some(&it.metadata.labels)))
}

pub(super) fn policy(local: &Inventory, cluster: &Inventory, pod: &Item) -> Option<Finding> {
    let namespace = &pod.metadata.namespace;
    let pods = local.list(Kind::POD, namespace);
    let namespaces = cluster.list(Kind::NAMESPACE, "");

    local.list(POLICY, namespace)?.iter().take(POLICIES_MAX).find_map(|policy| {
        let PolicySpec { pod_selector: selector, ingress, egress, .. } = &policy.policy().spec;
        let clients = ingress.iter().flat_map(|rule| &rule.from);
        let servers = egress.iter().flat_map(|rule| &rule.to);

        let summary = if matches_none(selector, pods) {
            "Its podSelector matches no pod."
        } else if matches_none(selector, Some(std::slice::from_ref(pod))) {
            return None;
        } else {
            clients.chain(servers).take(PEERS_MAX).find_map(|peer| {
                match &peer.namespace_selector {
                    Value::Null => matches_none(&peer.pod_selector, pods)
                        .then_some("A peer's podSelector matches no pod of this namespace."),
                    selector => matches_none(selector, namespaces)
                        .then_some("A peer's namespaceSelector matches no namespace."),
                }
            })?
        };

        let finding = Finding::risk("PolicyMatchesNothing", summary)
            .advice("Compare the selector with the labels of what it should match.");
        Some(finding.about(policy.subject()))
    })
}

fn may_match(selector: &Value, item: Option<&Item>) -> bool {
    !matches_none(selector, item.map(std::slice::from_ref))
}

fn may_isolate(policy: &Item, pod: Option<&Item>, direction: &str) -> bool {
    let spec = &policy.policy().spec;
    spec.policy_types.iter().any(|isolated| isolated == direction)
        && may_match(&spec.pod_selector, pod)
}

pub(super) fn egress(local: &Inventory, pod: &Item) -> Option<Finding> {
    let mut policies = local.list(POLICY, &pod.metadata.namespace)?.iter().take(POLICIES_MAX);
    let policy = policies.find(|it| may_isolate(it, Some(pod), "Egress"))?.subject();

    let finding = Finding::risk("EgressLimited", format!("The {policy} governs the pod's egress."))
        .advice("Check that a rule allows the server, with its targetPort.");
    Some(finding.command(policy.command("describe")))
}

/// Finds the policies that keep `client` from a Service. `server` is a pod of it, if one is known.
pub(super) fn admission(
    cluster: &Inventory,
    client: &Item,
    service: &Item,
    server: Option<&Item>,
) -> Option<Finding> {
    let all =
        cluster.list(POLICY, &service.metadata.namespace).filter(|it| it.len() <= POLICIES_MAX)?;
    let policies: Vec<&Item> = all.iter().filter(|it| may_isolate(it, server, "Ingress")).collect();
    let labels = &service.service().spec.selector;
    if labels.is_empty() {
        return None;
    }

    let isolating = policies.iter().find(|policy| {
        let selector = Selector::from_label_selector(&policy.policy().spec.pod_selector);
        server.is_some() || selector.is_ok_and(|selector| selector.matches_labels(Some(labels)))
    })?;

    let namespace = &client.metadata.namespace;
    let is_admitted =
        policies.iter().flat_map(|policy| &policy.policy().spec.ingress).any(|rule| {
            let peers = &rule.from;
            peers.is_empty()
                || peers.len() > PEERS_MAX
                || peers.iter().any(|peer| {
                    let is_in_scope = match &peer.namespace_selector {
                        Value::Null => {
                            peer.ip_block.is_some() || *namespace == service.metadata.namespace
                        }
                        selector => {
                            may_match(selector, cluster.get(Kind::NAMESPACE, "", namespace).found())
                        }
                    };
                    is_in_scope && may_match(&peer.pod_selector, Some(client))
                })
        });

    let summary =
        format!("The pod names the {}, whose policies do not admit it.", service.subject());
    let finding = Finding::risk("ClientNotAdmitted", summary)
        .evidence(format!("The policies: {}.", list(policies.iter().map(|it| &it.metadata.name))))
        .advice("Add a peer with the pod's labels. Another namespace needs a namespaceSelector.")
        .command(isolating.subject().command("describe"));
    (!is_admitted).then_some(finding)
}

pub(super) fn local_traffic(local: &Inventory, cluster: &Inventory, pod: &Item) -> Option<Finding> {
    let namespace = &pod.metadata.namespace;
    let slices = local.list(Kind::ENDPOINT_SLICE, namespace)?;

    cluster.list(Kind::SERVICE, namespace)?.iter().find_map(|service| {
        let spec = &service.service().spec;
        let fields = [
            ("internalTrafficPolicy", &spec.internal_traffic_policy),
            ("externalTrafficPolicy", &spec.external_traffic_policy),
        ];
        let (field, _) = fields.into_iter().find(|(_, policy)| *policy == "Local")?;

        let endpoints: Vec<&Endpoint> = slices
            .iter()
            .filter(|it| it.metadata.labels.get(SERVICE_NAME) == Some(&service.metadata.name))
            .flat_map(|slice| &slice.endpoint_slice().endpoints)
            .collect();
        if !endpoints.iter().any(|endpoint| endpoint.target_ref.name == pod.metadata.name) {
            return None;
        }

        let served: BTreeSet<&str> =
            endpoints.iter().filter_map(|endpoint| endpoint.node_name.as_deref()).collect();
        let mut nodes = local.all(Kind::NODE).iter().map(|it| it.metadata.name.as_str());
        let node = nodes.find(|it| !served.contains(it))?;

        let summary = format!("Its {field} is Local, and node {node} has none of its pods.");
        let finding = Finding::risk("NodeWithoutLocalPod", summary)
            .advice("Such a node drops that traffic. If it gets any, set the policy to Cluster.");
        Some(finding.about(service.subject()))
    })
}
