//! The claim that the scheduler creates for extended resources, such as `example.com/gpu: 1`, on a node
//! where no device plugin provides them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, ContainerExtendedResourceRequest, PodSpec};
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use super::classes::Classes;
use crate::model::device_claims::EXTENDED_RESOURCE_ANNOTATION;
use crate::model::predicates::amount;
use crate::reconcile::{Object, ObjectKey};
use crate::scheduler::pod::PodInfo;

/// The name follows from the pod, so that an attempt finds the claim that an earlier one has left.
pub(crate) fn claim_key(pod: &PodInfo) -> ObjectKey {
    let prefix = format!("{:.35}", pod.pod.name());
    let name = format!("{}-extended-resources-{:.8}", prefix.trim_end_matches('.'), pod.uid);
    ObjectKey::new(pod.pod.namespace(), name)
}

/// The device requests for a pod's extended resources, and the containers that use each.
#[derive(Default)]
pub(super) struct ExtendedRequests {
    requests: BTreeMap<String, ExactDeviceRequest>,
    pub(super) mappings: Vec<ContainerExtendedResourceRequest>,
}

/// What one container asks of one resource.
struct Demand<'a> {
    container: &'a str,
    request: String,
    count: i64,
    /// Whether it is an init container that ends before the next container starts.
    is_brief: bool,
}

fn demands<'a>(spec: &'a PodSpec, resource: &str) -> Vec<Demand<'a>> {
    let init: &[Container] = spec.init_containers.as_deref().unwrap_or_default();
    let containers = init.iter().chain(&spec.containers).enumerate();

    let demands = containers.filter_map(|(index, container)| {
        let requests = container.resources.as_ref()?.requests.as_ref()?;
        let position = requests.keys().position(|name| name == resource)?;
        Some(Demand {
            container: &container.name,
            request: format!("container-{index}-request-{position}"),
            count: amount(resource, &requests[resource]),
            is_brief: index < init.len() && container.restart_policy.as_deref() != Some("Always"),
        })
    });
    demands.filter(|demand| demand.count > 0).collect()
}

impl ExtendedRequests {
    pub(super) fn new(pod: &PodInfo, resources: &[&str], classes: &Classes) -> Self {
        let mut all = Self::default();
        for resource in resources {
            if let Some((spec, class)) = pod.pod.spec.as_ref().zip(classes.providing(resource)) {
                all.add_resource(resource, class.name(), &demands(spec, resource));
            }
        }
        all
    }

    fn add_resource(&mut self, resource: &str, class: &str, demands: &[Demand]) {
        for demand in demands.iter().filter(|demand| !demand.is_brief) {
            self.add_request(&demand.request, class, demand.count);
            self.add_mapping(demand.container, resource, &demand.request);
        }

        // An init container borrows the devices of the containers that start after it.
        let mut unmet = Vec::new();
        for (index, demand) in demands.iter().enumerate().filter(|(_, it)| it.is_brief) {
            let mut missing = demand.count;
            let mut lenders = demands[index..].iter().filter(|later| !later.is_brief);
            while missing > 0
                && let Some(lender) = lenders.next()
            {
                self.add_mapping(demand.container, resource, &lender.request);
                missing -= lender.count;
            }

            if missing > 0 {
                unmet.push(Demand { count: missing, request: demand.request.clone(), ..*demand });
            }
        }

        // Init containers run one at a time, so one more request serves them all.
        if let Some(largest) = unmet.iter().min_by_key(|demand| -demand.count) {
            self.add_request(&largest.request, class, largest.count);
            for demand in &unmet {
                self.add_mapping(demand.container, resource, &largest.request);
            }
        }
    }

    fn add_request(&mut self, name: &str, class: &str, count: i64) {
        let request = ExactDeviceRequest {
            device_class_name: class.to_owned(),
            allocation_mode: Some("ExactCount".to_owned()),
            count: Some(count),
            ..ExactDeviceRequest::default()
        };
        self.requests.insert(name.to_owned(), request);
    }

    fn add_mapping(&mut self, container: &str, resource: &str, request: &str) {
        self.mappings.push(ContainerExtendedResourceRequest {
            container_name: container.to_owned(),
            resource_name: resource.to_owned(),
            request_name: request.to_owned(),
        });
    }

    pub(super) fn to_claim(&self, pod: &PodInfo) -> ResourceClaim {
        let key = claim_key(pod);
        let owner = OwnerReference { block_owner_deletion: None, ..pod.pod.owner_reference() };
        let annotation = (EXTENDED_RESOURCE_ANNOTATION.to_owned(), "true".to_owned());
        let metadata = ObjectMeta {
            namespace: Some(key.namespace),
            name: Some(key.name),
            annotations: Some([annotation].into()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        };

        let requests = self.requests.iter().map(|(name, request)| DeviceRequest {
            name: name.clone(),
            exactly: Some(request.clone()),
            first_available: None,
        });
        let devices = DeviceClaim { requests: Some(requests.collect()), ..DeviceClaim::default() };
        ResourceClaim { metadata, spec: ResourceClaimSpec { devices: Some(devices) }, status: None }
    }
}
