//! Creates, updates and removes the cgroups of pods.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use k8s_openapi::api::core::v1 as core;
use parking_lot::RwLock;

use super::hierarchy::{Driver, Hierarchy, QOS_PATHS};
use super::hugetlb::HugePageLimits;
use super::limits::CgroupLimits;
use crate::reconcile::Object;
use crate::runtime::Host;
use crate::runtime::pod::resources::qos_class;
use crate::runtime::stats::cgroup::Cgroups;
use crate::stdx::tasks::blocking::spawn_blocking;

const BURSTABLE: &[&str] = QOS_PATHS[1];

const BEST_EFFORT: &[&str] = QOS_PATHS[2];

/// Creates, updates and removes the cgroups of pods.
#[derive(Default)]
pub(crate) struct CgroupManager {
    pub(super) root: OnceLock<Root>,
    /// The cgroup hierarchy; `None` until Docker's cgroup driver is known, or if cgroups are unavailable.
    hierarchy: RwLock<Option<Hierarchy>>,
    is_driver_known: AtomicBool,
    has_warned: AtomicBool,
    /// The cgroups applied so far. The lock serializes changes to the hierarchy.
    applied: tokio::sync::Mutex<AppliedCgroups>,
}

/// The name and limits of the node's root cgroup.
pub(super) struct Root {
    pub(super) name: String,
    pub(super) limits: CgroupLimits,
}

/// The cgroups that this process has created or updated.
#[derive(Default)]
struct AppliedCgroups {
    /// Whether the root and the QoS cgroups are set up.
    has_root: bool,
    /// The QoS cgroup path and CPU request of each pod, by uid.
    pods: BTreeMap<String, (&'static [&'static str], i64)>,
    /// The total CPU request from which the Burstable cgroup's CPU weight was last set.
    burstable_request: Option<i64>,
}

fn qos_path(pod: &core::Pod) -> &'static [&'static str] {
    match qos_class(pod) {
        "Guaranteed" => &[],
        "Burstable" => BURSTABLE,
        _ => BEST_EFFORT,
    }
}

fn pod_path<'a>(qos: &[&'a str], name: &'a str) -> Vec<&'a str> {
    qos.iter().copied().chain([name]).collect()
}

impl CgroupManager {
    pub(super) fn hierarchy(&self) -> Option<Hierarchy> {
        self.hierarchy.read().clone()
    }

    /// Returns the cgroup of all pods. It may not exist while no pod runs.
    pub(crate) fn root_cgroup(&self) -> Option<Cgroups> {
        Some(self.hierarchy()?.usage_directories(&[]))
    }

    /// Returns a pod's cgroup. It does not exist for a pod that an older release started.
    pub(crate) fn pod_cgroup(&self, pod: &core::Pod) -> Option<Cgroups> {
        let name = format!("pod{}", pod.uid());
        Some(self.hierarchy()?.usage_directories(&pod_path(qos_path(pod), &name)))
    }

    /// Clears the cached cgroup driver, which a restart of Docker can change. The next pod setup queries
    /// it again.
    pub(in crate::runtime) fn forget_driver(&self) {
        self.is_driver_known.store(false, Ordering::SeqCst);
    }

    pub(in crate::runtime) fn warn_once(&self, error: &anyhow::Error) {
        if !self.has_warned.swap(true, Ordering::SeqCst) {
            tracing::warn!(
                parent: None,
                "failed to set up pod cgroups; pods run, but reserved resources and pod-wide \
                 limits may not be enforced: {error:#}"
            );
        }
    }

    async fn detect_hierarchy(&self, host: &Host, root: &Root) -> anyhow::Result<()> {
        let features = host.engine.features().await?;
        self.is_driver_known.store(true, Ordering::SeqCst);

        let name = root.name.clone();
        let detect = move || match features.cgroup_driver.as_str() {
            "" => Ok(None),
            "cgroupfs" => Hierarchy::new(&name, Driver::Cgroupfs).map(Some),
            "systemd" => Hierarchy::new(&name, Driver::Systemd).map(Some),
            other => Err(anyhow::anyhow!("Docker's cgroup driver is {other:?}")),
        };
        let found = spawn_blocking(detect).await?;

        *self.hierarchy.write() = found.as_ref().ok().cloned().flatten();
        found.map(drop)
    }

    /// Creates or updates a pod's cgroup. Returns the cgroup parent for the pod's containers, or `None`
    /// if cgroups are unavailable.
    pub(in crate::runtime) async fn apply_pod(
        &self,
        host: &Host,
        pod: &core::Pod,
        limits: &CgroupLimits,
    ) -> anyhow::Result<Option<String>> {
        let Some(root) = self.root.get() else { return Ok(None) };
        let mut applied = self.applied.lock().await;

        if !self.is_driver_known.load(Ordering::SeqCst) {
            applied.has_root = false;
            applied.burstable_request = None;
            self.detect_hierarchy(host, root).await?;
        }
        let Some(hierarchy) = self.hierarchy() else { return Ok(None) };

        if !applied.has_root {
            // With cgroup v1, lowering the root cgroup's memory limit fails while pods use more than the
            // new limit.
            if let Err(error) = hierarchy.apply(&[], &root.limits).await {
                self.warn_once(&error);
            }
            hierarchy.apply(BEST_EFFORT, &CgroupLimits::unlimited(0)).await?;
            applied.has_root = true;
        }

        let qos = qos_path(pod);
        applied.pods.insert(pod.uid().to_owned(), (qos, limits.cpu_request));
        applied.update_burstable_weight(&hierarchy).await?;

        let name = format!("pod{}", pod.uid());
        let path = pod_path(qos, &name);
        hierarchy.apply(&path, limits).await?;
        Ok(Some(hierarchy.engine_parent(&path)))
    }

    /// Limits the huge pages of a container that has not started yet, and returns its cgroup's directory.
    pub(in crate::runtime) async fn limit_huge_pages(
        &self,
        pod: &core::Pod,
        container_id: &str,
        limits: HugePageLimits,
    ) -> anyhow::Result<PathBuf> {
        let hierarchy = self.hierarchy().context("the node has no pod cgroups")?;
        let name = format!("pod{}", pod.uid());
        let cgroup = hierarchy.container_cgroup(&pod_path(qos_path(pod), &name), container_id);

        spawn_blocking(move || limits.apply(&cgroup)).await?
    }

    /// Lists the node's existing cgroup hierarchies, each with its pods' QoS cgroup paths and uids.
    async fn list_existing(&self) -> Vec<(Hierarchy, Vec<(&'static [&'static str], String)>)> {
        let Some(name) = self.root.get().map(|root| root.name.clone()) else { return Vec::new() };
        let list = move || {
            let with_pods = |hierarchy: Hierarchy| {
                let pods = hierarchy.pods();
                (hierarchy, pods)
            };
            Hierarchy::existing(&name).into_iter().map(with_pods).collect::<Vec<_>>()
        };
        spawn_blocking(list).await.unwrap_or_default()
    }

    /// Returns the uids of the pods that have a cgroup.
    pub(crate) async fn pod_uids(&self) -> Vec<String> {
        let pods = self.list_existing().await.into_iter().flat_map(|(_, pods)| pods);
        pods.map(|(_, uid)| uid).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Removes a pod's cgroup, after its containers have stopped. Orphan cleanup retries after a failure.
    pub(crate) async fn remove_pod(&self, uid: &str) {
        if let Err(error) = self.try_remove_pod(uid).await {
            tracing::debug!("failed to remove pod cgroup: {error:#}");
        }
    }

    async fn try_remove_pod(&self, uid: &str) -> anyhow::Result<()> {
        let mut applied = self.applied.lock().await;
        applied.pods.remove(uid);

        let name = format!("pod{uid}");
        for (hierarchy, pods) in self.list_existing().await {
            for (qos, _) in pods.iter().filter(|(_, found)| found == uid) {
                hierarchy.remove(&pod_path(qos, &name)).await?;
            }

            // Keep a systemd root slice: systemd stops it asynchronously, which could kill the next pod.
            let is_unused = applied.pods.is_empty() && pods.iter().all(|(_, found)| found == uid);
            if is_unused && hierarchy.driver == Driver::Cgroupfs {
                *applied = AppliedCgroups::default();
                hierarchy.remove(&[]).await?;
            }
        }

        match self.hierarchy().filter(|_| applied.has_root) {
            Some(hierarchy) => applied.update_burstable_weight(&hierarchy).await,
            None => Ok(()),
        }
    }
}

impl AppliedCgroups {
    /// Sets the Burstable cgroup's CPU weight from the sum of its pods' CPU requests.
    async fn update_burstable_weight(&mut self, hierarchy: &Hierarchy) -> anyhow::Result<()> {
        let burstable = self.pods.values().filter(|(qos, _)| *qos == BURSTABLE);
        let request = burstable.fold(0_i64, |sum, (_, request)| sum.saturating_add(*request));
        if self.burstable_request != Some(request) {
            hierarchy.apply(BURSTABLE, &CgroupLimits::unlimited(request)).await?;
            self.burstable_request = Some(request);
        }
        Ok(())
    }
}
