//! The jobs that are reading live data, and what pods must do about them.
//!
//! A job freezes the pods that it found at its start. A frozen pod cannot answer a probe or start a
//! container, and any other pod would change the data behind the job's back.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::interrupt::Interrupt;
use crate::stdx::os::optional_io::or_log;

/// For how long the start of a container gives way to a job.
const START_DELAY_MAX: Duration = Duration::from_secs(5);
/// A longer freeze is a fault, which probes may report.
const THAW_TIMEOUT: Duration = Duration::from_secs(60);
/// A wait for the file lock would occupy a thread, and could not be cancelled.
const THAW_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Reader {
    pub handles: Vec<String>,
    /// The freezer cgroups that the job has, by pod uid.
    pub cgroups: Mutex<BTreeMap<String, PathBuf>>,
    /// Cancelled once the job no longer reads the live data.
    pub point_in_time: CancellationToken,
    pub interrupt: Interrupt,
    /// Whether the job has yet to look for its pods, so that any pod may start.
    pub is_copying_ahead: AtomicBool,
}

impl Reader {
    pub fn end_copying_ahead(&self) {
        self.is_copying_ahead.store(false, Ordering::SeqCst);
    }

    fn reads(&self, handle: &str) -> bool {
        self.handles.iter().any(|own| own == handle)
    }

    fn can_freeze(&self, pod: &str) -> bool {
        self.cgroups.lock().contains_key(pod)
    }
}

#[derive(Default)]
pub(in crate::runtime) struct Readers(Mutex<Vec<Weak<Reader>>>);

impl Readers {
    /// Registers a job until the result is dropped. The caller holds the volumes' locks.
    pub(super) fn add(&self, reader: Reader) -> Arc<Reader> {
        let reader = Arc::new(reader);
        let mut readers = self.0.lock();
        readers.retain(|other| other.strong_count() > 0);
        readers.push(Arc::downgrade(&reader));
        reader
    }

    /// Returns the jobs that have not yet fixed their point in time.
    fn active(&self) -> Vec<Arc<Reader>> {
        let readers = self.0.lock();
        let alive = readers.iter().filter_map(Weak::upgrade);
        alive.filter(|reader| !reader.point_in_time.is_cancelled()).collect()
    }

    pub fn is_reading(&self, handle: &str) -> bool {
        self.active().iter().any(|reader| reader.reads(handle))
    }

    /// Ends the jobs that still read a volume. The caller holds the volume's lock.
    pub(super) async fn stop(&self, handle: &str) {
        for reader in self.active().iter().filter(|reader| reader.reads(handle)) {
            reader.interrupt.raise("the volume was replaced, moved or deleted during the copy");
            reader.point_in_time.cancelled().await;
        }
    }

    fn cgroup_of(&self, pod: &str) -> Option<PathBuf> {
        self.active().iter().find_map(|reader| reader.cgroups.lock().get(pod).cloned())
    }

    pub fn may_freeze(&self, pod: &str) -> bool {
        self.cgroup_of(pod).is_some()
    }

    /// Waits for the end of the pod's pause. Workers lock a cgroup to freeze it, so no other pause begins
    /// while the returned file is open.
    pub async fn thawed(&self, pod: &str) -> Option<File> {
        let path = self.cgroup_of(pod)?;
        let cgroup = or_log(File::open(&path), &path)?;

        let deadline = Instant::now() + THAW_TIMEOUT;
        while cgroup.try_lock_shared().is_err() && Instant::now() < deadline {
            tokio::time::sleep(THAW_POLL_INTERVAL).await;
        }
        Some(cgroup)
    }

    /// Waits until a container of `pod` may start on the volume. The pod matters more than a long job, which
    /// fails if it cannot freeze the pod.
    pub async fn admit_container(&self, pod: &str, handle: &str) {
        for reader in self.active().iter().filter(|reader| reader.reads(handle)) {
            if reader.can_freeze(pod) || reader.is_copying_ahead.load(Ordering::SeqCst) {
                continue;
            }

            // A job that has just begun may still find the pod.
            let is_fixed = timeout(START_DELAY_MAX, reader.point_in_time.cancelled()).await.is_ok();
            if !is_fixed && !reader.can_freeze(pod) {
                reader
                    .interrupt
                    .raise("a new pod started on the volume during the copy: try again");
                reader.point_in_time.cancelled().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_known_pod_waits_for_the_thaw_and_a_new_one_ends_the_job() {
        let cgroup = tempfile::tempdir().unwrap();
        let worker = File::open(cgroup.path()).unwrap();
        let readers = Readers::default();

        // Like a real job, this one stops reading when it is interrupted.
        let token = CancellationToken::new();
        let reader = readers.add(Reader {
            handles: vec!["pvc-1".to_owned()],
            cgroups: Mutex::new([("known".to_owned(), cgroup.path().to_owned())].into()),
            point_in_time: token.child_token(),
            interrupt: Interrupt::new(token),
            is_copying_ahead: false.into(),
        });

        worker.lock().unwrap();
        assert!(timeout(THAW_TIMEOUT / 2, readers.thawed("known")).await.is_err());

        worker.unlock().unwrap();
        let _starting = readers.thawed("known").await;
        assert!(worker.try_lock().is_err());

        readers.admit_container("known", "pvc-1").await;
        readers.admit_container("new", "pvc-2").await;
        assert!(!reader.interrupt.is_raised());

        readers.admit_container("new", "pvc-1").await;
        assert!(reader.interrupt.raised().await.contains("a new pod"));
    }
}
