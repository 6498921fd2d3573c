//! Computes the status of a policy, which has an entry for each Gateway with a route to its Services.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;

use super::{Policies, PolicyTarget, ResolvedPolicy, targets};
use crate::ingress::gateway::attachment::Attachment;
use crate::ingress::gateway::conditions::{Condition, Problem, merge_conditions};
use crate::ingress::gateway::resources::{
    AncestorStatus, BackendTlsPolicy, PolicyStatus, Reference, RouteKey,
};
use crate::ingress::gateway::rules::TranslatedRules;
use crate::ingress::gateway::{CONTROLLER_NAME, GROUP};
use crate::ingress::table::Scheme;
use crate::reconcile::{Informer, Object, ObjectKey};

/// The API's limit on `status.ancestors`.
const ANCESTORS_MAX: usize = 16;

type GatewaysByService<'a> = BTreeMap<&'a ObjectKey, BTreeSet<&'a ObjectKey>>;

/// Which Gateways lead to which Services, by the routes to which policies apply.
#[derive(Default)]
pub(in crate::ingress::gateway) struct ServiceUsers(BTreeMap<RouteKey, RouteEnds>);

struct RouteEnds {
    gateways: Vec<ObjectKey>,
    services: Vec<ObjectKey>,
}

fn obeys_policies(attachment: &Attachment<'_>) -> bool {
    let mut listeners = attachment.listeners.iter().flatten();
    listeners.any(|it| !matches!(it.scheme, Some(Scheme::Passthrough | Scheme::Udp)))
}

impl ServiceUsers {
    pub(in crate::ingress::gateway) fn insert(
        &mut self,
        route: RouteKey,
        attachments: &[Attachment<'_>],
        rules: &TranslatedRules,
    ) {
        let obeying = attachments.iter().filter(|attachment| obeys_policies(attachment));
        let gateways: Vec<_> = obeying.map(|attachment| attachment.key.clone()).collect();

        if !gateways.is_empty() {
            let services = rules.services.iter().map(|(service, _)| service.clone()).collect();
            self.0.insert(route, RouteEnds { gateways, services });
        }
    }

    pub(in crate::ingress::gateway) fn remove(&mut self, route: &RouteKey) {
        self.0.remove(route);
    }

    pub(in crate::ingress::gateway) fn by_service(&self) -> GatewaysByService<'_> {
        let mut by_service = GatewaysByService::new();
        for RouteEnds { gateways, services } in self.0.values() {
            for service in services {
                by_service.entry(service).or_default().extend(gateways);
            }
        }

        by_service
    }
}

/// Returns `None` until this version of the policy and its CAs have been read. Other controllers' entries
/// keep their place.
pub(in crate::ingress::gateway) fn policy_status(
    object: &BackendTlsPolicy,
    policies: &Policies,
    users: &GatewaysByService<'_>,
    services: &Informer<Service>,
    now: &str,
) -> Option<PolicyStatus> {
    let of_targets = targets(object).filter_map(|target| users.get(&target.service));
    let gateways: BTreeSet<&ObjectKey> = of_targets.flatten().copied().collect();
    let references: Vec<Reference> = gateways.into_iter().map(gateway_reference).collect();

    let mut ancestors = object.status.ancestors.clone();
    ancestors.retain(|old| {
        old.controller_name != CONTROLLER_NAME || references.contains(&old.ancestor_ref)
    });
    if references.is_empty() {
        return Some(PolicyStatus { ancestors });
    }

    let generation = object.metadata.generation;
    let policy = policies.resolved.get(&object.key())?;
    if policy.cas.is_loading || policy.object.metadata.generation != generation {
        return None;
    }

    for ancestor_ref in references {
        let is_known = ancestors
            .iter()
            .any(|old| old.controller_name == CONTROLLER_NAME && old.ancestor_ref == ancestor_ref);
        if !is_known && ancestors.len() < ANCESTORS_MAX {
            let controller_name = CONTROLLER_NAME.to_owned();
            ancestors.push(AncestorStatus {
                ancestor_ref,
                controller_name,
                conditions: Vec::new(),
            });
        }
    }

    let conditions = conditions(policy, policies, services);
    for own in ancestors.iter_mut().filter(|it| it.controller_name == CONTROLLER_NAME) {
        own.conditions = merge_conditions(&own.conditions, conditions.clone(), generation, now);
    }
    Some(PolicyStatus { ancestors })
}

fn gateway_reference(key: &ObjectKey) -> Reference {
    Reference {
        group: Some(GROUP.to_owned()),
        kind: Some("Gateway".to_owned()),
        namespace: Some(key.namespace.clone()),
        name: key.name.clone(),
        ..Reference::default()
    }
}

fn conditions(
    policy: &ResolvedPolicy,
    policies: &Policies,
    services: &Informer<Service>,
) -> Vec<Condition> {
    let key = policy.object.key();
    let rejection = policy.rejection.clone().or_else(|| {
        targets(&policy.object).find_map(|it| check_target(&key, &it, policies, services).err())
    });

    let unresolved = policy.cas.unresolved.as_ref();
    vec![
        Condition::true_unless("Accepted", rejection.as_ref(), "The policy is accepted"),
        Condition::true_unless("ResolvedRefs", unresolved, "All references are resolved"),
    ]
}

fn check_target(
    policy: &ObjectKey,
    target: &PolicyTarget,
    policies: &Policies,
    services: &Informer<Service>,
) -> Result<(), Problem> {
    let key = &target.service;
    if let Some(winner) = policies.winners.get(target).filter(|winner| *winner != policy) {
        let message = format!("the older policy {winner} applies to Service {key}");
        return Err(Problem::new("Conflicted", message));
    }

    let Some(service) = services.get_by_key(key) else {
        return Err(Problem::new("TargetNotFound", format!("Service {key} does not exist")));
    };

    let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    match &target.port_name {
        Some(name) if !ports.any(|port| port.name == target.port_name) => {
            Err(Problem::new("TargetNotFound", format!("Service {key} has no port named {name}")))
        }
        _ => Ok(()),
    }
}
