//! The ResourceClaims that a pod refers to.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{PodResourceClaim, PodResourceClaimStatus};

/// An entry of a pod's `spec.resourceClaims`, or the claim for its extended resources.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PodClaim {
    /// The name by which containers refer to it, or "" for the claim for extended resources.
    pub(crate) name: String,
    /// The name of the ResourceClaim, unless it is unneeded or has not been created yet.
    pub(crate) claim_name: Option<String>,
    pub(crate) template_name: Option<String>,
    /// Whether the ResourceClaim is created for this pod, and so must be owned by it.
    pub(crate) is_generated: bool,
    /// Whether the pod's status says that no ResourceClaim will be created.
    pub(crate) is_unneeded: bool,
}

impl PodClaim {
    /// Combines the entries of a pod's spec with the names in its status.
    pub(crate) fn resolve(
        entries: &[PodResourceClaim],
        statuses: &[PodResourceClaimStatus],
        extended_claim_name: Option<String>,
    ) -> Vec<Self> {
        let generated: HashMap<&str, Option<&String>> =
            statuses.iter().map(|it| (it.name.as_str(), it.resource_claim_name.as_ref())).collect();

        let mut claims = Vec::with_capacity(entries.len());
        for entry in entries {
            let is_generated = entry.resource_claim_name.is_none();
            let recorded = generated.get(entry.name.as_str()).copied();
            claims.push(Self {
                name: entry.name.clone(),
                claim_name: entry.resource_claim_name.as_ref().or(recorded.flatten()).cloned(),
                template_name: entry.resource_claim_template_name.clone(),
                is_generated,
                is_unneeded: is_generated && recorded == Some(None),
            });
        }

        if extended_claim_name.is_some() {
            claims.push(Self {
                claim_name: extended_claim_name,
                is_generated: true,
                ..Self::default()
            });
        }
        claims
    }
}
