//! Provides the files of the projections `podCertificate` and `clusterTrustBundle`.
//!
//! [`issuer`] obtains and renews one [`certificate`], and [`bundles`] selects trust anchors. Both only tell
//! the pod's worker of a change, which then writes the volume as it does for a Secret.
//!
//! # Guarantees
//!
//! - A key and its certificate change together, and only for a newer pair. No failure takes them away.
//! - A key is only in this process and in file systems in memory. So it outlasts the process without any
//!   master, but not a reboot.
//! - Nothing is watched or requested unless a pod of this node has such a projection.

mod bundles;
mod certificate;
mod issuer;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio_util::sync::DropGuard;

use self::bundles::{BundleWatch, PodBundles};
use self::certificate::Certificate;
use self::issuer::Issuer;
use super::SharedHost;
use super::pod::env::Snapshot;
use super::pod::model::PodModel;
use super::volumes::content::Files;
use super::volumes::{self, Tokens, VolumeError, Volumes};
use crate::reconcile::Object;
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::RESTART;

/// Where a pod's certificates are kept for the next process. It is removed with the pod's volumes.
const STATE_DIR: &str = "volumes/clusterd.io~pod-certificates";
/// The most certificates of one pod. Each costs the node a key and a task, and the cluster a request that no
/// quota counts.
const CERTIFICATES_PER_POD_MAX: usize = 32;
/// How long a pod's setup waits before it reports what is missing.
const SETUP_WAIT: Duration = Duration::from_secs(5);

/// What the pods of a node share. It keeps nothing alive.
#[derive(Default)]
pub(super) struct NodeCredentials {
    bundles: Mutex<Weak<BundleWatch>>,
    certificates: Mutex<Vec<Weak<Certificate>>>,
}

impl NodeCredentials {
    /// Starts to follow a pod's projections, if it has any. `on_change` must not block.
    pub fn follow(
        &self,
        host: &SharedHost,
        model: &Arc<PodModel>,
        on_change: Arc<dyn Fn() + Send + Sync>,
    ) -> Option<Arc<PodCredentials>> {
        let mut certificates = Vec::new();
        let mut queries = Vec::new();
        for volume in model.spec().volumes.iter().flatten() {
            for (index, source) in projections(volume).iter().enumerate() {
                if let Some(source) = &source.pod_certificate {
                    certificates.push(Arc::new(Certificate::new(&volume.name, index, source)));
                }
                if let Some(source) = &source.cluster_trust_bundle {
                    queries.push(bundles::Query::new(&volume.name, source));
                }
            }
        }
        if certificates.is_empty() && queries.is_empty() {
            return None;
        }

        let tasks = host.tasks.child();
        let pod_dir = host.config.pod_dir(model.pod.uid());
        let can_start = certificates.len() <= CERTIFICATES_PER_POD_MAX;
        for certificate in certificates.iter().filter(|_| can_start) {
            let mut known = self.certificates.lock();
            known.retain(|certificate| certificate.strong_count() > 0);
            known.push(Arc::downgrade(certificate));

            let issuer = Issuer {
                host: host.clone(),
                model: model.clone(),
                certificate: certificate.clone(),
                state_file: pod_dir.join(STATE_DIR).join(&certificate.id),
                on_change: on_change.clone(),
            };
            tasks.spawn_loop("pod certificate", RESTART, move || issuer.clone().run());
        }

        let bundles = (!queries.is_empty())
            .then(|| PodBundles::new(self.bundle_watch(host), queries, on_change));
        let stop = tasks.stop_token().drop_guard();
        Some(Arc::new(PodCredentials { certificates, bundles, pod_dir, _stop: stop }))
    }

    fn bundle_watch(&self, host: &SharedHost) -> Arc<BundleWatch> {
        let mut known = self.bundles.lock();
        let watch = known.upgrade().unwrap_or_else(|| Arc::new(BundleWatch::start(host)));
        *known = Arc::downgrade(&watch);
        watch
    }

    pub fn write_metrics(&self, out: &mut String, now: Timestamp) {
        let certificates: Vec<_> =
            self.certificates.lock().iter().filter_map(Weak::upgrade).collect();
        let mut counts = BTreeMap::<[&str; 2], u32>::new();
        for certificate in &certificates {
            let labels = [certificate.source.signer_name.as_str(), certificate.state_label(now)];
            *counts.entry(labels).or_default() += 1;
        }

        let help = "Number of podCertificate projections, by signer and state.";
        let mut family = ScrapeTimeFamily::new("kubelet_podcertificate_states", help);
        for ([signer, state], count) in counts {
            family.add_sample(&[("signer_name", signer), ("state", state)], f64::from(count));
        }
        family.write(out);
    }
}

/// Returns the sources of a projected volume, and none for any other.
pub(super) fn projections(volume: &core::Volume) -> &[core::VolumeProjection] {
    volume.projected.as_ref().and_then(|all| all.sources.as_deref()).unwrap_or_default()
}

/// The certificates and trust bundles of one pod, which stay current until this is dropped.
pub(super) struct PodCredentials {
    certificates: Vec<Arc<Certificate>>,
    bundles: Option<PodBundles>,
    pod_dir: PathBuf,
    _stop: DropGuard,
}

impl PodCredentials {
    /// Waits briefly for the first answers, so that a pod with a quick signer starts without a warning.
    pub async fn wait_for_answers(&self) {
        let answers = async {
            if let Some(bundles) = &self.bundles {
                bundles.synced().await;
            }
            for certificate in &self.certificates {
                certificate.answered().await;
            }
        };
        tokio::time::timeout(SETUP_WAIT, answers).await.ok();
    }

    /// Does [`volumes::prepare`] with these files beside the pod's tokens. It blocks.
    pub fn prepare_volumes(
        &self,
        model: &PodModel,
        snapshot: &Snapshot,
        mut files: Tokens,
    ) -> Result<Volumes, VolumeError> {
        let certificates = self.add_certificates(&mut files);
        let bundles = self.bundles.as_ref().map_or(Ok(()), |bundles| bundles.add_files(&mut files));

        let mut written = Volumes::new();
        let prepared = volumes::prepare_into(&mut written, &self.pod_dir, model, snapshot, &files);
        for certificate in &self.certificates {
            certificate.record_write(written.contains_key(&certificate.volume));
        }

        // A volume that lacks one of these files has failed too, but their errors tell why.
        certificates.and(bundles).and(prepared).map(|()| written)
    }

    fn add_certificates(&self, files: &mut Tokens) -> Result<(), VolumeError> {
        let Some(first) = self.certificates.first() else { return Ok(()) };
        if let Some(excess) = self.certificates.get(CERTIFICATES_PER_POD_MAX) {
            return Err(excess.error(format!(
                "a pod can have at most {CERTIFICATES_PER_POD_MAX} podCertificate sources"
            )));
        }

        let mut states = Files::new();
        for certificate in &self.certificates {
            let credential = certificate.current()?;
            certificate.add_files(&credential, files);
            states.insert(certificate.id.clone(), credential.to_state_file());
        }

        volumes::write_in_memory(&self.pod_dir.join(STATE_DIR), &states)
            .map_err(|error| first.error(format!("cannot keep the pod's certificates: {error}")))
    }
}
