//! Admission policies and webhooks from a master's files: `--admission-control-config-file`.
//!
//! They are in force before the first request, and are never stored, so no API user can change them. A
//! master does not start with an invalid file. After a bad change, the last good files stay in force.

mod config;
mod manifests;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use self::config::Directory;
use self::manifests::ManifestFile;
use super::state::Api;
use crate::object::Value;
use crate::stdx::tasks::RESTART;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long new content must stay the same. The first half of a file can be valid, and lack its binding.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// The configured directories, and the valid objects that they held at the start.
pub(crate) struct AdmissionFiles {
    directories: Arc<[Directory]>,
    objects: Vec<Value>,
}

impl AdmissionFiles {
    /// Reads an AdmissionConfiguration and the manifests that it refers to. It blocks.
    pub(crate) fn load(path: &Path) -> Result<Self> {
        let directories = config::read(path)?;
        let objects = manifests::parse(&manifests::read(&directories)?)?;
        Ok(Self { directories: directories.into(), objects })
    }

    /// Starts to enforce the policies and webhooks, and watches their files for changes. Call it before the
    /// server accepts connections.
    pub(crate) fn enforce(self, api: &Arc<Api>) {
        api.set_admission_from_files(&self.objects);

        let directories = self.directories;
        let server = api.clone();
        api.tasks.spawn_loop("admission files", RESTART, move || {
            Reloader { api: server.clone(), directories: directories.clone(), seen: None }.run()
        });
    }
}

struct Reloader {
    api: Arc<Api>,
    directories: Arc<[Directory]>,
    /// The content that was last applied or refused.
    seen: Option<Vec<ManifestFile>>,
}

impl Reloader {
    async fn run(mut self) -> Result<()> {
        let job = BackgroundJob::new(JobKind::ADMISSION_FILES);
        let mut failure: Option<String> = None;

        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.apply_change().await {
                Ok(false) => {}
                Ok(true) => failure = None,
                Err(error) => {
                    let message = format!("keeping the last good admission files: {error:#}");
                    if failure.as_ref() != Some(&message) {
                        tracing::warn!("{message}");
                    }
                    failure = Some(message);
                }
            }

            match &failure {
                Some(message) => job.failed(message),
                None => job.succeeded(),
            }
        }
    }

    /// Returns whether there was a change.
    async fn apply_change(&mut self) -> Result<bool> {
        // Forgotten if reading fails, so that the same content ends that failure when it is back.
        let seen = self.seen.take();
        let files = self.read().await?;
        if seen.as_ref() == Some(&files) {
            self.seen = seen;
            return Ok(false);
        }

        tokio::time::sleep(SETTLE_TIME).await;
        if self.read().await? != files {
            return Ok(false);
        }

        self.seen = Some(files.clone());
        let objects = spawn_blocking(move || manifests::parse(&files)).await??;
        self.api.set_admission_from_files(&objects);

        tracing::info!(objects = objects.len(), "the admission files are in force");
        Ok(true)
    }

    async fn read(&self) -> Result<Vec<ManifestFile>> {
        let directories = self.directories.clone();
        spawn_blocking(move || manifests::read(&directories)).await?
    }
}
