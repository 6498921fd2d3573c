//! Counts the extended resources of a namespace's ResourceClaims for the quota controller.

use std::collections::HashMap;

use crate::client::{ListOptions, SharedClient, Target};
use crate::object::device_quota::{
    DeviceDemand, GROUP, is_claim, is_extended_request, requesting_pod,
};
use crate::object::quota::Amounts;
use crate::object::status::{Result, Status};
use crate::object::{Gvr, Value, meta};

struct CountedClaim {
    demand: DeviceDemand,
    /// The pod whose extended resources it is for, or "".
    pod_uid: String,
}

#[derive(Default)]
pub(in crate::controllers) struct ExtendedUsage {
    claims: Vec<CountedClaim>,
    /// The usage of the pods that request extended resources, by UID.
    paid: HashMap<String, Amounts>,
}

impl ExtendedUsage {
    /// Takes note of an object that has been charged `usage`.
    pub(in crate::controllers) fn observe(&mut self, gvr: &Gvr, object: &Value, usage: &Amounts) {
        if is_claim(&gvr.group, &gvr.resource) {
            let pod_uid = requesting_pod(object).map_or("", |owner| meta::text(owner, &["uid"]));
            self.claims.push(CountedClaim {
                demand: DeviceDemand::of(object),
                pod_uid: pod_uid.to_owned(),
            });
        } else if usage.keys().any(|name| is_extended_request(name)) {
            self.paid.insert(meta::uid(object).to_owned(), usage.clone());
        }
    }

    /// Adds the claims' usage to the entries that `used` has.
    pub(in crate::controllers) async fn add_to(
        mut self,
        used: &mut Amounts,
        client: &SharedClient,
    ) -> Result<()> {
        if self.claims.is_empty() || !used.keys().any(|name| is_extended_request(name)) {
            return Ok(());
        }

        let classes = Target::all(&Gvr::new(GROUP, "v1", "deviceclasses"), "");
        let mut resources = HashMap::new();
        for class in client.list(&classes, &ListOptions::default()).await?.items {
            let class: Value = serde_json::from_slice(&class).map_err(Status::internal)?;
            if let Some(resource) = class["spec"]["extendedResourceName"].as_str() {
                resources.insert(meta::name(&class).to_owned(), resource.to_owned());
            }
        }

        for claim in self.claims {
            // A pod's requests pay for one claim only.
            let paid = self.paid.remove(&claim.pod_uid).unwrap_or_default();
            for (name, amount) in
                claim.demand.extended_usage(&|class| resources.get(class).cloned(), &paid)
            {
                used.entry(name).and_modify(|sum| *sum = sum.plus(&amount));
            }
        }
        Ok(())
    }
}
