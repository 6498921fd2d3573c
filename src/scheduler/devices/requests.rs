//! The requests of an unallocated claim, with their classes and compiled selectors.

use std::sync::Arc;

use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceConstraint, DeviceRequest, DeviceSubRequest, ResourceClaim,
};

use super::DeviceCache;
use super::budget::Steps;
use super::error::DeviceError;
use super::selectors::Selector;
use crate::reconcile::Object;

/// For copying an alternative. It bounds the memory for a pod with very many claims.
const STEPS_PER_ALTERNATIVE: usize = 500;

/// One way to satisfy a request: its `exactly`, or an entry of its `firstAvailable`.
pub(super) struct Alternative {
    /// Its name is `REQUEST` or `REQUEST/SUBREQUEST`.
    pub(super) spec: DeviceSubRequest,
    pub(super) has_admin_access: bool,
    pub(super) class: Arc<DeviceClass>,
    /// The class's, then its own.
    pub(super) selectors: Vec<Selector>,
}

impl Alternative {
    /// Whether a constraint or configuration with these request names applies.
    pub(super) fn is_among(&self, names: Option<&[String]>) -> bool {
        let names = names.unwrap_or_default();
        let request = self.spec.name.split('/').next().unwrap_or_default();
        names.is_empty() || names.iter().any(|name| *name == self.spec.name || name == request)
    }

    pub(super) fn wants_all(&self) -> bool {
        self.spec.allocation_mode.as_deref() == Some("All")
    }

    pub(super) fn is_subrequest(&self) -> bool {
        self.spec.name.contains('/')
    }
}

pub(super) struct ClaimRequests {
    pub(super) claim: Arc<ResourceClaim>,
    /// The alternatives of each request, the most wanted first.
    pub(super) requests: Vec<Vec<Alternative>>,
}

impl ClaimRequests {
    pub(super) fn new(
        claim: Arc<ResourceClaim>,
        cache: &DeviceCache,
        steps: &Steps,
    ) -> Result<Self, DeviceError> {
        let owner = format!("claim {}", claim.key());
        let specs = claim.spec.devices.iter().flat_map(|devices| devices.requests.iter().flatten());
        let requests = specs.map(|request| alternatives(request, &owner, cache, steps));
        let requests = requests.collect::<Result<_, _>>()?;
        Ok(Self { claim, requests })
    }

    pub(super) fn constraints(&self) -> &[DeviceConstraint] {
        let devices = self.claim.spec.devices.as_ref();
        devices.and_then(|devices| devices.constraints.as_deref()).unwrap_or_default()
    }
}

fn alternatives(
    request: &DeviceRequest,
    owner: &str,
    cache: &DeviceCache,
    steps: &Steps,
) -> Result<Vec<Alternative>, DeviceError> {
    let has_admin_access = request.exactly.as_ref().is_some_and(|it| it.admin_access == Some(true));
    let exact = request.exactly.clone().map(|exact| DeviceSubRequest {
        name: request.name.clone(),
        allocation_mode: exact.allocation_mode,
        capacity: exact.capacity,
        count: exact.count,
        device_class_name: exact.device_class_name,
        selectors: exact.selectors,
        tolerations: exact.tolerations,
    });
    let listed = request.first_available.iter().flatten().map(|spec| DeviceSubRequest {
        name: format!("{}/{}", request.name, spec.name),
        ..spec.clone()
    });

    let mut alternatives = Vec::new();
    for spec in exact.into_iter().chain(listed) {
        steps.spend(STEPS_PER_ALTERNATIVE)?;
        let Some(class) = cache.classes.get(&spec.device_class_name).cloned() else {
            let class = spec.device_class_name;
            return Err(DeviceError::MissingClass { request: spec.name, class });
        };

        let of_class = format!("class {}", class.name());
        let mut selectors =
            cache.selectors.compile(&of_class, class.spec.selectors.as_deref(), steps)?;
        selectors.extend(cache.selectors.compile(owner, spec.selectors.as_deref(), steps)?);
        alternatives.push(Alternative { spec, has_admin_access, class, selectors });
    }
    Ok(alternatives)
}
