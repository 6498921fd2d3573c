//! Compares the host or the request that a logged error names with the cluster's objects.
//!
//! A summary repeats a logged name only if an object has that name. Summaries go into alerts, and a program
//! that misreads a URL logs a part of its password as the host.

use super::Scene;
use super::container::Container;
use super::pod::{BINDING, CLUSTER_BINDING, CLUSTER_ROLE, ROLE, accounts};
use crate::model::finding::{Finding, Subject};
use crate::model::view::access::RoleReference;
use crate::object::annotations::STACK_LABEL;
use crate::observability::diagnosis::inventory::{Inventory, Item, Kind};
use crate::observability::diagnosis::path::list;
use crate::observability::diagnosis::workloads;

/// What resolvers write before the name that they have not found.
const BEFORE_HOST: &[&str] = &[
    "bad address ",
    "can't find ",
    "can't resolve ",
    "resolve host: ",
    "failed to resolve ",
    "enotfound ",
    "eai_again ",
    "translate host name ",
    "in upstream ",
    "unknownhostexception: ",
    "getaddrinfo for ",
    "server host ",
    "connecting to ",
    "lookup ",
];
/// Words that follow such a phrase in messages that name no host.
const NOT_HOSTS: &[&str] = &[
    "address", "database", "error", "failed", "for", "host", "hostname", "name", "of", "server",
    "the",
];
/// The words in a namespace's name that mark one of several copies of an application.
const ENVIRONMENTS: &[&str] = &[
    "prod",
    "production",
    "live",
    "staging",
    "stage",
    "dev",
    "development",
    "test",
    "testing",
    "qa",
    "uat",
    "preview",
];

fn name_after<'a>(line: &'a str, phrase: &str) -> Option<&'a str> {
    let (_, rest) = line.split_once(phrase)?;
    let mut words =
        rest.split(|letter: char| !letter.is_ascii_alphanumeric() && !".-_".contains(letter));
    words.find(|word| !word.is_empty())
}

/// Returns the name that a resolver has not found, if its message has one.
pub(super) fn logged_host(line: &str) -> Option<&str> {
    let hosts = BEFORE_HOST.iter().filter_map(|phrase| name_after(line, phrase));
    hosts
        .map(|host| host.trim_end_matches('.'))
        .find(|host| !host.is_empty() && !NOT_HOSTS.contains(host))
}

/// Whether a host is not meant to be in the cluster's DNS.
pub(super) fn is_external(scene: &Scene, pod: &Item, host: &str) -> bool {
    let cluster = &scene.cluster;
    let has_foreign_parent = host.split('.').nth(1).is_some_and(|parent| {
        parent != pod.metadata.namespace
            && cluster.get(Kind::NAMESPACE, "", parent).found().is_none()
            && cluster.get(Kind::SERVICE, &pod.metadata.namespace, parent).found().is_none()
    });
    has_foreign_parent && !host.contains(".svc") && !host.contains(&scene.network.domain)
}

/// Returns the namespace in which a resolver looks for a host's Service.
fn namespace_in<'a>(scene: &Scene, pod: &'a Item, host: &'a str) -> &'a str {
    let named = host.split('.').nth(1);
    let known =
        named.filter(|label| scene.cluster.get(Kind::NAMESPACE, "", label).found().is_some());
    known.unwrap_or(&pod.metadata.namespace)
}

/// Whether the Service that a host names does not exist.
pub(super) fn is_unknown(scene: &Scene, pod: &Item, host: &str) -> bool {
    let name = host.split('.').next().unwrap_or(host);
    let is_of_pod = scene.local.get(Kind::POD, &pod.metadata.namespace, name).found().is_some();

    // The name of a pod is in DNS below its Service, but only while the pod is ready.
    !(is_of_pod && host.contains('.'))
        && scene.cluster.get(Kind::SERVICE, namespace_in(scene, pod, host), name).is_absent()
}

/// Returns the Service of another namespace that the workload `client` probably means by a name that its own
/// namespace lacks.
///
/// That is the only Service with this name, and one that is shared. A Service of another environment or stack
/// is never offered, because whoever follows the advice would connect staging to the production database.
pub(in crate::observability::diagnosis) fn meant_elsewhere<'a>(
    local: &Inventory,
    cluster: &'a Inventory,
    client: &Subject,
    name: &str,
) -> Option<&'a Item> {
    let own = &client.namespace;
    let mut named =
        cluster.all(Kind::SERVICE).iter().filter(|service| service.metadata.name == name);
    let service = named.next()?;
    if named.next().is_some() || workloads::named(local, own, name).is_some() {
        return None;
    }

    let there = &service.metadata.namespace;
    let has_twin = cluster.get(Kind::SERVICE, there, &client.name).found();
    let is_of_other_application = service.metadata.labels.contains_key(STACK_LABEL)
        || has_twin.is_some_and(|twin| twin.metadata.name != name)
        || environment(there).is_some_and(|other| environment(own) != Some(other));
    (!is_of_other_application).then_some(service)
}

fn environment(namespace: &str) -> Option<&str> {
    namespace.split('-').find(|word| ENVIRONMENTS.contains(word))
}

/// Says in a hint about a failed lookup what was meant, if the form of the name tells that.
pub(super) fn explain_host(
    hint: Finding,
    scene: &Scene,
    container: &Container<'_>,
    line: &str,
) -> Finding {
    let Scene { local, cluster, network, .. } = scene;
    let pod = container.pod;
    let Some(host) = logged_host(line) else { return hint };
    if is_external(scene, pod, host) {
        return hint.advice(format!(
            "If {host} is outside the cluster, check its spelling, and that the node resolves it."
        ));
    }

    let own = pod.metadata.namespace.as_str();
    let name = host.split('.').next().unwrap_or(host);
    let namespace = namespace_in(scene, pod, host);

    let lookup = cluster.get(Kind::SERVICE, namespace, name);
    let full_name =
        |service: &Item| format!("{name}.{}.svc.{}", service.metadata.namespace, network.domain);
    let looks_up = |what: &str| Finding {
        summary: format!("Container {} looks up {what}.", container.name),
        ..hint.clone()
    };

    if let Some(service) = lookup.found() {
        hint.clone()
            .advice(format!("Compare it with the Service's full name: {}.", full_name(service)))
    } else if !lookup.is_absent()
        || (host.contains(".svc") && !host.contains(&format!(".{namespace}.")))
    {
        // The caller may not see the Service, or not even its namespace.
        hint.clone()
    } else if let Some(workload) = workloads::named(local, namespace, name) {
        let subject = workload.subject();
        let finding = looks_up(&format!("{name}, but the {subject} has no Service of that name"))
            .advice(format!("The {subject} is in DNS only through a Service for its pods."));
        match workload.kind {
            Kind::DEPLOYMENT => finding.command(workloads::expose_command(workload)),
            _ => finding,
        }
    } else if local.get(Kind::POD, own, name).found().is_some() {
        looks_up(&format!("the pod {name}, which is not in DNS by that name")).advice(format!(
            "{name} is a pod. It is in DNS only as HOSTNAME.SUBDOMAIN, if it has both fields \
             and a headless Service named SUBDOMAIN."
        ))
    } else if let Some(service) =
        meant_elsewhere(local, cluster, &workloads::owner_of(local, pod), name)
    {
        looks_up(&format!(
            "{name}, a Service in {}, not in {namespace}",
            service.metadata.namespace
        ))
        .advice(format!("If that one is meant, write {}.", full_name(service)))
    } else {
        let neighbours = cluster.list(Kind::SERVICE, namespace).unwrap_or_default();
        looks_up(&format!("a name that is no Service in the namespace {namespace}"))
            .evidence(format!("Services there: {}.", list(neighbours.iter().map(|service| &service.metadata.name))))
            .advice(format!(
                "No Service {name} exists in the namespace {namespace}. Correct the name, or create \
                 the Service. A Service of another namespace is NAME.NAMESPACE."
            ))
    }
}

/// Adds where a refused request went, and where the pod's account has roles.
pub(super) fn add_bindings(hint: Finding, cluster: &Inventory, pod: &Item, line: &str) -> Finding {
    let scope = match name_after(line, "in the namespace ") {
        Some(namespace) => format!("The request needs a binding in the namespace {namespace}."),
        None if line.contains("cluster scope") => "The request needs a ClusterRoleBinding.".into(),
        None => String::new(),
    };

    let account = pod.pod().spec.service_account_name.as_str();
    let all = cluster.all(BINDING).iter().chain(cluster.all(CLUSTER_BINDING));
    let own = all.clone().filter(|it| accounts(it, pod).contains(&account));
    let roles = list(own.clone().map(|it| {
        let place = if it.kind == BINDING { it.metadata.namespace.as_str() } else { "the cluster" };
        let role = &it.binding().role_ref;
        format!("{} {} in {place}", role.kind, role.name)
    }));

    let sees_all = [BINDING, CLUSTER_BINDING].iter().all(|it| cluster.list(*it, "").is_some());
    let limit = if sees_all { "" } else { ", as far as you may list them" };
    let mut hint = hint
        .evidence(scope)
        .evidence(format!("Bindings of its account {account}{limit}: {roles}."));
    hint =
        own.filter_map(|it| closest_rule(cluster, it, line)).take(2).fold(hint, Finding::evidence);

    let others: Vec<&str> =
        all.flat_map(|it| accounts(it, pod)).filter(|it| *it != account).collect();
    if !others.is_empty() {
        hint = hint.evidence(format!("Other accounts here with bindings: {}.", list(others)));
    }
    if account != "default" {
        return hint;
    }
    hint.advice(
        "Set serviceAccountName to an account that is bound to a role with this permission. \
         The pod uses default, which all pods without one share.",
    )
}

/// Quotes the rule for the refused resource, which shows a wrong verb, group, plural or subresource.
fn closest_rule(cluster: &Inventory, binding: &Item, line: &str) -> Option<String> {
    let stem =
        name_after(line.split_once(" cannot ")?.1, " resource ")?.trim_end_matches(['e', 's']);
    let RoleReference { kind, name } = &binding.binding().role_ref;
    let role = match kind.as_str() {
        "Role" => cluster.get(ROLE, &binding.metadata.namespace, name).found()?,
        _ => cluster.get(CLUSTER_ROLE, "", name).found()?,
    };

    let rule = role.role().rules.iter().find(|rule| {
        rule.resources.iter().any(|resource| resource.to_lowercase().starts_with(stem))
    })?;
    Some(format!("The {} has the rule {rule}.", role.subject()))
}
