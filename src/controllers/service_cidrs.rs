//! Sets the Ready condition of ServiceCIDRs, and keeps a deleted one while a ClusterIP depends on it
//! (upstream's `servicecidrs` controller).
//!
//! IPAddress objects are not cached. They are listed only while a ServiceCIDR is being deleted.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use serde_json::json;

use crate::client::{ListOptions, Target};
use crate::object::status::Result;
use crate::object::{Value, meta};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Change, Informer, Informers, Object, ObjectKey, Queue};
use crate::stdx::clock::SharedClock;

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// Selects the IPAddress objects that are ClusterIPs.
const CLUSTER_IPS: &str = "ipaddress.kubernetes.io/managed-by=ipallocator.k8s.io";
/// How long a deleted ServiceCIDR stays, so that allocations which began before the deletion are counted.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The status, reason and message of a Ready condition.
type Readiness = (&'static str, &'static str, &'static str);
const READY: Readiness = ("True", "", "Kubernetes Service CIDR is ready");
const IN_USE: Readiness = (
    "False",
    "Terminating",
    "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new \
     ServiceCIDR",
);

/// The ServiceCIDR controller.
pub(super) struct ServiceCidrController {
    cidrs: Informer<ServiceCIDR>,
    services: Informer<Service>,
    clock: SharedClock,
}

impl ServiceCidrController {
    pub(super) fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self { cidrs: informers.of(), services: informers.of(), clock }
    }

    /// Returns whether a ClusterIP is in `cidr` and in no ServiceCIDR that stays.
    async fn is_in_use(&self, cidr: &ServiceCIDR, pass: &Pass) -> Result<bool> {
        let options = ListOptions { label_selector: CLUSTER_IPS.into(), ..ListOptions::default() };
        let list = pass.client().list(&Target::all(&IPAddress::gvr(), ""), &options).await?;
        let mut addresses = list.items.iter().filter_map(|item| {
            meta::name(&serde_json::from_slice::<Value>(item).ok()?).parse::<IpAddr>().ok()
        });

        let all = self.cidrs.list("");
        Ok(addresses.any(|address| {
            contains(cidr, address)
                && !all.iter().any(|other| !other.is_deleting() && contains(other, address))
        }))
    }
}

fn contains(cidr: &ServiceCIDR, address: IpAddr) -> bool {
    let mut ranges = cidr.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    ranges.any(|range| range.parse::<IpNet>().is_ok_and(|range| range.contains(&address)))
}

fn cluster_ips(service: Option<&Arc<Service>>) -> &[String] {
    let spec = service.and_then(|service| service.spec.as_ref());
    spec.and_then(|spec| spec.cluster_ips.as_deref()).unwrap_or_default()
}

/// Returns the change that adds or removes the finalizer, if one is needed.
fn set_finalizer(cidr: &ServiceCIDR, present: bool) -> Option<Change> {
    let mut finalizers = cidr.metadata.finalizers.clone().unwrap_or_default();
    if finalizers.iter().any(|it| it == FINALIZER) == present {
        return None;
    }
    finalizers.retain(|it| it != FINALIZER);
    finalizers.extend(present.then(|| FINALIZER.to_owned()));
    Some(Change::merge_exact(cidr, json!({"metadata": {"finalizers": finalizers}})))
}

/// Returns the change that sets the Ready condition, if one is needed.
fn set_readiness(cidr: &ServiceCIDR, readiness: Readiness, now: Timestamp) -> Option<Change> {
    let mut changed = cidr.clone();
    let conditions = changed.status.get_or_insert_default().conditions.get_or_insert_default();
    let is_current = |it: &Condition| {
        it.type_ == "Ready" && (it.status.as_str(), &*it.reason, &*it.message) == readiness
    };
    if conditions.iter().any(is_current) {
        return None;
    }

    conditions.retain(|it| it.type_ != "Ready");
    conditions.push(Condition {
        type_: "Ready".to_owned(),
        status: readiness.0.to_owned(),
        reason: readiness.1.to_owned(),
        message: readiness.2.to_owned(),
        last_transition_time: Time(now),
        observed_generation: None,
    });
    Some(Change::update_status(&changed))
}

#[async_trait]
impl Controller for ServiceCidrController {
    fn name(&self) -> &'static str {
        "service-cidr-controller"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.cidrs.clone()), Arc::new(self.services.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.cidrs.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let cidrs = self.cidrs.clone();
        let cidr_queue = queue.clone();
        // A new ServiceCIDR may take over the addresses of a deleted one.
        let on_cidr = self.cidrs.subscribe(move |_| {
            cidrs.keys().into_iter().for_each(|key| cidr_queue.add(key));
        });

        let cidrs = self.cidrs.clone();
        let queue = queue.clone();
        let on_service = self.services.subscribe(move |event| {
            let kept = cluster_ips(event.new);
            let released = cluster_ips(event.old).iter().filter(|it| !kept.contains(it));
            for address in released.filter_map(|text| text.parse::<IpAddr>().ok()) {
                let all = cidrs.list("").into_iter();
                let waiting = all.filter(|cidr| cidr.is_deleting() && contains(cidr, address));
                waiting.for_each(|cidr| queue.add(cidr.key()));
            }
        });

        vec![on_cidr, on_service]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(cidr) = self.cidrs.get_by_key(key) else { return Ok(Action::Await) };
        let now = self.clock.now();
        let change = match &cidr.metadata.deletion_timestamp {
            None => set_finalizer(&cidr, true).or_else(|| set_readiness(&cidr, READY, now)),
            Some(_) if self.is_in_use(&cidr, pass).await? => set_readiness(&cidr, IN_USE, now),
            Some(deleted) => {
                let age = Duration::try_from(now.duration_since(deleted.0)).unwrap_or_default();
                if age < GRACE_PERIOD {
                    return Ok(Action::After(GRACE_PERIOD - age));
                }
                set_finalizer(&cidr, false)
            }
        };

        pass.apply_all(change).await?;
        Ok(Action::Await)
    }
}
