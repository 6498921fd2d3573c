//! A host's side of an upgrade. Only masters can call it, through the host's tunnels.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde::Serialize;
use serde_json::from_slice;

use super::archives::{ArchiveError, Archives, SPARE_BYTES, at, require_space};
use super::executable::{Executable, Trial};
use super::installer::{self, Installer};
use super::protocol::{
    self, Build, Chunk, Description, InstallRequest, Received, Report, ReportRequest, Source,
    StageRequest, Staged,
};
use super::release::{Architecture, Checksum, Release, ReleaseError};
use crate::interfaces::fan_out::NodeService;
use crate::interfaces::node::{NodeBody, full_body};
use crate::object::Status;
use crate::object::oldest_release::{self, OLDEST};
use crate::stdx::os::files::{RUNNING_EXECUTABLE, is_same_file};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::blocking::spawn_blocking;

/// Where the Debian and RPM packages put the executable.
pub(crate) const PACKAGED_EXECUTABLE: &str = "/usr/bin/clusterd";
/// The time that a staged executable has to describe itself.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum HostError {
    #[error("invalid request: {0}")]
    Request(#[from] serde_json::Error),
    #[error("its release does not know the request {0}")]
    UnknownRequest(String),
    #[error(transparent)]
    Release(#[from] ReleaseError),
    #[error(transparent)]
    Files(#[from] ArchiveError),
    #[error("there are no releases for {}", std::env::consts::ARCH)]
    UnknownArchitecture,
    #[error("the new executable does not run here, or is older than {OLDEST}: {0}")]
    DoesNotRun(String),
    #[error(
        "clusterd {0} is older than {OLDEST}, the oldest release that can be installed. To go back to \
         it, restore a cluster snapshot that it has saved"
    )]
    BeforeOldest(String),
    #[error("clusterd {version} does not support the cluster version {needed}")]
    TooOld { version: String, needed: u32 },
    #[error("{} is missing, or is not the executable that ran before the upgrade", .0.display())]
    NoPrevious(PathBuf),
    #[error("it is busy with an installation")]
    Busy,
    #[error("the executable is no longer staged")]
    NotStaged,
}

impl From<HostError> for Status {
    fn from(error: HostError) -> Self {
        match error {
            HostError::Busy | HostError::NotStaged => Self::unavailable(error.to_string()),
            _ => Self::failure(protocol::REFUSED, "Invalid", error.to_string()),
        }
    }
}

/// What the upgrade service has to know about its host.
pub(crate) struct HostConfig {
    pub(crate) executable: Executable,
    pub(crate) data_dir: PathBuf,
    /// The member ID, if the host is a master.
    pub(crate) member: Option<u64>,
    /// The value of `--upgrade-public-key`.
    pub(crate) trusted_keys: Vec<String>,
}

/// Serves one request at a time, on a blocking thread.
pub(crate) struct HostService(Arc<tokio::sync::Mutex<Host>>);

impl HostService {
    pub(crate) fn new(config: HostConfig, tasks: &Tasks) -> Arc<Self> {
        let archives = Archives::new(&config.data_dir);
        let host = Host { config, archives, tasks: tasks.clone(), running: None, staged: None };
        Arc::new(Self(Arc::new(host.into())))
    }
}

#[async_trait]
impl NodeService for HostService {
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody, Status> {
        let mut host = self.0.clone().lock_owned().await;
        let path = path.to_owned();

        let response = spawn_blocking(move || host.serve(&path, &body)).await;
        Ok(full_body(response.map_err(Status::internal)??))
    }
}

struct Host {
    config: HostConfig,
    archives: Archives,
    tasks: Tasks,
    /// The checksum of the running executable, once it has been needed.
    running: Option<Checksum>,
    /// The checksum of the executable that this process has verified and staged.
    staged: Option<Checksum>,
}

fn encode(response: impl Serialize) -> Result<Vec<u8>, HostError> {
    Ok(serde_json::to_vec(&response)?)
}

fn checksum_of(path: &Path) -> Result<Checksum, ArchiveError> {
    File::open(path).and_then(Checksum::of).map_err(at(path))
}

impl Host {
    fn serve(&mut self, path: &str, body: &Bytes) -> Result<Vec<u8>, HostError> {
        match path {
            protocol::REPORT => encode(self.report(&from_slice(body)?)?),
            protocol::RECEIVE => {
                encode(Received { bytes: self.archives.receive(&Chunk::decode(body)?)? })
            }
            protocol::STAGE => encode(self.stage(&from_slice(body)?)?),
            protocol::INSTALL => self.install(from_slice(body)?).and_then(encode),
            protocol::CLEAN => self.clean().and_then(encode),
            _ => Err(HostError::UnknownRequest(path.to_owned())),
        }
    }

    fn report(&mut self, request: &ReportRequest) -> Result<Report, HostError> {
        if let Some(release) = &request.release {
            self.check(release)?;
        }

        let is_installing = self.is_installing()?;
        let has_target = match &request.target {
            Some(target) if !is_installing => self.has_target(target)?,
            _ => false,
        };

        let data_dir = &self.config.data_dir;
        Ok(Report {
            member: self.config.member,
            architecture: Architecture::of_this_host(),
            version: Description::of_this_executable().version,
            is_packaged: self.config.executable.path == Path::new(PACKAGED_EXECUTABLE),
            is_installing,
            has_target,
            failure: installer::last_failure(data_dir).map_err(at(data_dir))?,
            pods_with_anonymous_volumes: super::hidden_data::pods_in(data_dir),
            confines_namespaces: true,
        })
    }

    /// Checks what can be known about an installation of `release` without its archive.
    fn check(&self, release: &Release) -> Result<(), HostError> {
        release.verify(&self.config.trusted_keys)?;
        release.archive(Architecture::of_this_host().ok_or(HostError::UnknownArchitecture)?)?;

        let directory = self.config.executable.directory();
        let access = rustix::fs::access(directory, rustix::fs::Access::WRITE_OK);
        Ok(access.map_err(io::Error::from).map_err(at(directory))?)
    }

    /// Also cleans up after an installer that was killed.
    fn is_installing(&self) -> Result<bool, ArchiveError> {
        let executable = &self.config.executable;
        let trial = executable.trial().map_err(at(&executable.path))?;
        if trial == Trial::Interrupted {
            executable.settle(Path::new(RUNNING_EXECUTABLE)).map_err(at(&executable.path))?;
        }

        Ok(trial == Trial::Running)
    }

    fn running_checksum(&mut self) -> Result<Checksum, ArchiveError> {
        match &self.running {
            Some(checksum) => Ok(checksum.clone()),
            None => Ok(self.running.insert(checksum_of(Path::new(RUNNING_EXECUTABLE))?).clone()),
        }
    }

    fn has_target(&mut self, target: &Checksum) -> Result<bool, ArchiveError> {
        if self.running_checksum()? != *target {
            return Ok(false);
        }

        let path = &self.config.executable.path;
        Ok(is_same_file(path, Path::new(RUNNING_EXECUTABLE))
            || (path.exists() && checksum_of(path)? == *target))
    }

    fn stage(&mut self, request: &StageRequest) -> Result<Staged, HostError> {
        if self.is_installing()? {
            return Err(HostError::Busy);
        }

        self.staged = None;
        let result = self.stage_and_describe(request);
        match &result {
            Ok(staged) if !staged.has_target => self.staged = Some(staged.staged.sha256.clone()),
            _ => self.unstage()?,
        }
        result
    }

    fn unstage(&self) -> Result<(), ArchiveError> {
        let executable = &self.config.executable;
        executable.unstage().map_err(at(&executable.staged()))
    }

    fn stage_and_describe(&mut self, request: &StageRequest) -> Result<Staged, HostError> {
        match &request.source {
            Source::Release(release) => self.stage_release(release)?,
            Source::Previous(sha256) => self.stage_previous(sha256)?,
        }

        let path = self.config.executable.staged();
        let description = describe(&path)?;
        if oldest_release::check(&description.version).is_err() {
            return Err(HostError::BeforeOldest(description.version));
        }
        if description.supports < request.cluster_version {
            let version = description.version;
            return Err(HostError::TooOld { version, needed: request.cluster_version });
        }

        let staged = Build { sha256: checksum_of(&path)?, description };
        let running = Build {
            sha256: self.running_checksum()?,
            description: Description::of_this_executable(),
        };
        Ok(Staged { has_target: self.has_target(&staged.sha256)?, running, staged })
    }

    fn stage_release(&self, release: &Release) -> Result<(), HostError> {
        self.check(release)?;
        let architecture = Architecture::of_this_host().ok_or(HostError::UnknownArchitecture)?;

        let archive = release.archive(architecture)?;
        self.archives.extract(&archive, &|content, size| self.write_staged(content, size))?;

        // A master keeps the archive, because it may have to send it to agents.
        if self.config.member.is_none() {
            self.archives.remove(architecture)?;
        }
        Ok(())
    }

    fn write_staged(&self, content: &mut dyn Read, size: u64) -> Result<(), ArchiveError> {
        let executable = &self.config.executable;
        let directory = executable.directory();
        self.unstage()?;

        let device = |path| fs::metadata(path).map(|it| it.dev()).map_err(at(path));
        let shares_disk = device(directory)? == device(&self.config.data_dir)?;
        require_space(directory, size + if shares_disk { SPARE_BYTES } else { 0 })?;

        executable.stage(content).map_err(at(&executable.staged()))
    }

    fn stage_previous(&self, sha256: &Checksum) -> Result<(), HostError> {
        let executable = &self.config.executable;

        // A server and an agent on one host may share the file, so the other may have put it back already.
        for path in [executable.previous(), executable.path.clone(), RUNNING_EXECUTABLE.into()] {
            if path.exists() && checksum_of(&path)? == *sha256 {
                return Ok(executable.stage_file(&path).map_err(at(&executable.staged()))?);
            }
        }
        Err(HostError::NoPrevious(executable.previous()))
    }

    fn install(&mut self, request: InstallRequest) -> Result<(), HostError> {
        if self.is_installing()? {
            return Err(HostError::Busy);
        }
        if self.staged.take() != Some(request.sha256) {
            return Err(HostError::NotStaged);
        }

        self.archives.create_directory()?;
        let executable = &self.config.executable;
        let running = Path::new(RUNNING_EXECUTABLE);
        let lock = executable.begin_trial(running).map_err(at(executable.directory()))?;

        let installer = Installer {
            executable: executable.path.clone(),
            data_dir: self.config.data_dir.clone(),
            attempt: request.attempt,
            min_ready_seconds: request.min_ready_seconds,
        };
        let mut child = match installer.spawn(lock) {
            Ok(child) => child,
            Err(error) => {
                executable.revert().map_err(at(&executable.path))?;
                return Err(at(running)(error).into());
            }
        };
        tracing::info!(path = %executable.path.display(), "installing another executable");

        let stop = self.tasks.stop_token();
        self.tasks.spawn_once("upgrade installer", async move {
            stop.run_until_cancelled(child.wait()).await;
        });
        Ok(())
    }

    fn clean(&self) -> Result<(), HostError> {
        for architecture in Architecture::ALL {
            self.archives.remove(architecture)?;
        }
        Ok(())
    }
}

/// Runs an executable, which shows that this host has its libraries and that it can undo its own trial.
fn describe(path: &Path) -> Result<Description, HostError> {
    let mut command = tokio::process::Command::new(path);
    command.args(["upgrade", "describe"]).stdin(Stdio::null()).kill_on_drop(true);

    let running = async { tokio::time::timeout(DESCRIBE_TIMEOUT, command.output()).await };
    let output = match tokio::runtime::Handle::current().block_on(running) {
        Ok(Ok(output)) => output,
        // A child that was forked while the file was being written has it open until its exec.
        Ok(Err(error)) if error.kind() == ErrorKind::ExecutableFileBusy => {
            return Err(HostError::Busy);
        }
        Ok(Err(error)) => return Err(HostError::DoesNotRun(error.to_string())),
        Err(_) => return Err(HostError::DoesNotRun("it does not exit".to_owned())),
    };

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let reason = stderr.lines().next().map_or_else(|| output.status.to_string(), str::to_owned);
        return Err(HostError::DoesNotRun(reason));
    }

    let not_clusterd = |_| HostError::DoesNotRun("its output is not clusterd's".to_owned());
    from_slice(&output.stdout).map_err(not_clusterd)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Answers `clusterd upgrade describe` as that release does.
    const RELEASE_0_3_0: &str = r#"#!/bin/sh
echo '{"version": "0.3.0 (f53a07a)", "supports": 2}'
"#;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_release_before_the_previous_one_is_refused_and_does_not_stay_staged() {
        let dir = tempfile::tempdir().unwrap();
        let executable = Executable { path: dir.path().join("clusterd") };
        fs::write(executable.previous(), RELEASE_0_3_0).unwrap();
        fs::set_permissions(executable.previous(), fs::Permissions::from_mode(0o755)).unwrap();

        let config = HostConfig {
            executable: executable.clone(),
            data_dir: dir.path().to_owned(),
            member: None,
            trusted_keys: Vec::new(),
        };
        let service = HostService::new(config, &Tasks::new());
        let source = Source::Previous(checksum_of(&executable.previous()).unwrap());
        let body = Bytes::from(encode(StageRequest { source, cluster_version: 2 }).unwrap());

        // The host is busy for a moment if another test has forked while the script was being written.
        let refusal = loop {
            let refusal = service.handle(protocol::STAGE, body.clone()).await.err().unwrap();
            if refusal.code == protocol::REFUSED {
                break refusal;
            }
            assert_eq!(refusal.message, HostError::Busy.to_string());
        };

        assert!(refusal.message.contains("0.3.0 (f53a07a) is older than 0.4.0"), "{refusal:?}");
        assert!(refusal.message.contains("restore a cluster snapshot"), "{refusal:?}");
        assert!(!executable.staged().exists());
    }
}
