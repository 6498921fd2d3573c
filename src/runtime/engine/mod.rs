//! The container engine interface, the kubelet's equivalent of the CRI.
//!
//! The `ContainerEngine` trait lets the kubelet be tested against an in-memory fake, and confines the Docker
//! client library to one module. Its types list every supported setting, so a pod field cannot be dropped
//! silently: either it is added here or the pod is rejected.

pub mod docker;
#[cfg(test)]
pub(crate) mod fake;
#[cfg(test)]
mod fake_network;
mod limitation;
mod tuning;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::Timestamp;
use tokio::io::AsyncWrite;

use crate::object::lifecycle::HealthTimes;

pub(crate) use crate::object::container_commands::PathKind;
pub(crate) use limitation::Limitation;
pub(crate) use tuning::Tuning;

/// An error from the container engine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// No such container or image.
    #[error("{0}")]
    NotFound(String),
    /// The name is already in use, or the container's state does not allow the operation.
    #[error("{0}")]
    Conflict(String),
    /// The engine could not be reached, or timed out.
    #[error("{0}")]
    Unreachable(String),
    /// The engine returned any other error.
    #[error("{0}")]
    Failed(String),
}

/// The result of an engine operation.
pub type Result<T> = std::result::Result<T, EngineError>;

/// The version and capabilities of the engine and its host.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EngineInfo {
    /// The engine's version, such as "20.10.24".
    pub version: String,
    /// The host's OS, such as "Debian GNU/Linux 12 (bookworm)".
    pub os_image: String,
    /// The engine's data root, which holds images and containers.
    pub root: String,
    /// The cgroup version: "1" or "2".
    pub cgroup_version: String,
    /// Whether the default seccomp profile can be used.
    pub seccomp: bool,
    /// Whether AppArmor profiles can be used.
    pub apparmor: bool,
    /// Whether the kernel supports memory limits.
    pub memory_limits: bool,
}

/// Selects a container's network, IPC or PID namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Namespace {
    /// A private namespace. A private network namespace has only the loopback interface.
    #[default]
    Own,
    /// A new Linux namespace that other containers may join.
    Shared,
    /// The host's Linux namespace.
    Host,
    /// The Linux namespace of the container with this id.
    Of(String),
}

/// The mount propagation mode of a bind mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Propagation {
    /// No mount propagation (`None`).
    #[default]
    Private,
    /// Mounts propagate from the host to the container (`HostToContainer`).
    FromHost,
    /// Mounts propagate in both directions (`Bidirectional`).
    Both,
}

/// A bind mount of a host path into a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// The path on the host.
    pub source: String,
    /// The path in the container.
    pub target: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// The mount propagation mode.
    pub propagation: Propagation,
}

/// The only file in a directory that has taken the place of a volume whose data was moved into a PVC.
pub(crate) const MOVED_NOTE: &str = ".moved-by-clusterd";

/// A directory of the host that an existing container has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostMount {
    /// The directory's path on the host.
    pub source: PathBuf,
    /// The directory's path in the container.
    pub target: String,
    /// Whether the engine has made it for a `VOLUME` of the image.
    pub is_volume: bool,
}

/// A block device of the host that a container may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// The device's path on the host.
    pub source: String,
    /// The device's path in the container.
    pub target: String,
    /// Whether the device is read-only.
    pub read_only: bool,
}

/// A container's cgroup settings; 0 means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// Relative weight of CPU time (cgroup v1 scale, 2 to 262144).
    pub cpu_shares: i64,
    /// The CFS quota: microseconds of CPU time per period.
    pub cpu_quota: i64,
    /// The CFS period in microseconds.
    pub cpu_period: i64,
    /// The memory limit in bytes.
    pub memory: i64,
    /// The OOM score adjustment; the kernel kills processes with higher values first.
    pub oom_score_adj: i64,
}

/// A container's security options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Security {
    /// Grants all devices and capabilities, and disables confinement.
    pub privileged: bool,
    /// Capabilities added to the default set (without "CAP_").
    pub cap_add: Vec<String>,
    /// Capabilities dropped from the default set; "ALL" drops all.
    pub cap_drop: Vec<String>,
    /// Mounts the root filesystem read-only.
    pub read_only_root: bool,
    /// Sets `no_new_privs`, so that setuid binaries and file capabilities grant no privileges.
    pub no_new_privileges: bool,
    /// The seccomp profile as JSON, "unconfined", or "" for the engine's default.
    pub seccomp: String,
    /// The AppArmor profile's name, "unconfined", or "" for the engine's default.
    pub apparmor: String,
    /// SELinux labels, as "user:…", "role:…", "type:…", "level:…".
    pub selinux: Vec<String>,
    /// Leaves all paths under /proc unmasked.
    pub unmasked_proc: bool,
}

/// The configuration of a new container. Empty values select the defaults of the image or the engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerSpec {
    /// The container's name, unique within the engine.
    pub name: String,
    /// The image's id or name.
    pub image: String,
    /// Labels that identify the container's node and pod.
    pub labels: BTreeMap<String, String>,
    /// The hostname; empty if the container joins another network namespace.
    pub hostname: String,
    /// Overrides the image's ENTRYPOINT.
    pub command: Vec<String>,
    /// Overrides the image's CMD.
    pub args: Vec<String>,
    /// Environment variables as "NAME=value".
    pub env: Vec<String>,
    /// The working directory.
    pub working_dir: String,
    /// The user: "uid", "uid:gid" or names.
    pub user: String,
    /// Supplemental groups.
    pub groups: Vec<String>,
    /// Allocates a TTY.
    pub tty: bool,
    /// Keeps standard input open.
    pub stdin: bool,
    /// Closes standard input after the first attached session.
    pub stdin_once: bool,
    /// The network namespace.
    pub network: Namespace,
    /// The IPC namespace.
    pub ipc: Namespace,
    /// The PID namespace.
    pub pid: Namespace,
    /// Namespaced sysctls.
    pub sysctls: BTreeMap<String, String>,
    /// Bind mounts.
    pub mounts: Vec<Mount>,
    /// CPU and memory settings.
    pub resources: Resources,
    /// Capabilities and security profiles.
    pub security: Security,
    /// The stop signal, or "" for the image's.
    pub stop_signal: String,
    /// Host devices that the container may use.
    pub devices: Vec<Device>,
    /// The parent cgroup: a path with the cgroupfs driver, a slice name with the systemd driver.
    pub cgroup_parent: String,
    /// How long the engine waits before SIGKILL when it stops the container itself.
    pub stop_timeout: Option<Duration>,
    /// The name of the OCI runtime.
    pub runtime: String,
    /// The soft and hard limit of open files.
    pub open_files_limit: Option<i64>,
    /// The maximum number of processes and threads.
    pub pids_limit: Option<i64>,
    /// The targets of the read-only mounts whose submounts are read-only too.
    pub(crate) recursive_read_only: Vec<String>,
    /// The CDI devices that the engine resolves, such as `vendor.com/gpu=0`.
    pub(crate) cdi_devices: Vec<String>,
    /// The group of containers whose shim this one shares. An engine without groups ignores it.
    pub(crate) shim_group: String,
    /// Whether the engine keeps no log of the container.
    pub(crate) discards_output: bool,
    /// The further options of a stack's service.
    pub(crate) tuning: Tuning,
}

/// The container engine's cgroup driver, OCI runtimes and live-restore setting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineFeatures {
    /// The cgroup driver: "cgroupfs" or "systemd"; empty if the engine uses no cgroups.
    pub cgroup_driver: String,
    /// The names of the configured OCI runtimes.
    pub runtimes: Vec<String>,
    /// Whether containers keep running while the engine restarts.
    pub live_restore: bool,
    /// Whether the engine belongs to a swarm, in which it refuses to start with live-restore.
    pub(crate) is_in_swarm: bool,
    /// The runtimes that support recursive read-only mounts; "" stands for the default runtime.
    pub(crate) recursive_read_only_runtimes: Vec<String>,
    /// The directory of images and writable layers, if the engine does not keep them in its data root.
    pub(crate) image_directory: Option<PathBuf>,
    /// The properties of this installation that keep some pods from working.
    pub(crate) limitations: Vec<Limitation>,
    /// Whether the engine pulls images through an HTTP proxy.
    pub(crate) has_proxy: bool,
    /// The names and address ranges of the registries that need no valid certificate, and no TLS.
    pub(crate) insecure_registries: Vec<String>,
    /// The URLs that the engine tries before Docker Hub.
    pub(crate) hub_mirrors: Vec<String>,
    /// Whether the engine confines its containers with SELinux.
    pub(crate) uses_selinux: bool,
    /// Where the engine looks for CDI specs; empty if it does not support CDI.
    pub(crate) cdi_directories: Vec<PathBuf>,
    /// Whether containers can share a shim.
    pub(crate) has_shim_groups: bool,
    /// Identifies the build of containerd, and so that of new shims.
    pub(crate) containerd_revision: String,
}

/// A container's lifecycle state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// Created but never started.
    Created,
    /// The container is running.
    Running {
        /// The host pid of the container's main process.
        pid: i64,
        /// The start time.
        started_at: Timestamp,
    },
    /// The container has exited or failed to start.
    Exited {
        /// The exit code; 128 + n for signal n.
        code: i32,
        /// The start time; `None` if the container failed to start.
        started_at: Option<Timestamp>,
        /// The exit time.
        finished_at: Timestamp,
        /// Whether the container was OOM-killed.
        oom: bool,
        /// The error message if the container failed to start, or "".
        error: String,
    },
}

/// A container as reported by the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Container {
    /// The container id.
    pub id: String,
    /// The container's labels.
    pub labels: BTreeMap<String, String>,
    /// The image's id.
    pub image_id: String,
    /// The creation time.
    pub created_at: Timestamp,
    /// The lifecycle state.
    pub state: State,
}

/// A container lifecycle event from the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineEvent {
    /// The container id.
    pub id: String,
    /// The container's labels.
    pub labels: BTreeMap<String, String>,
    /// The type of event.
    pub kind: EventKind,
}

/// The engine events that the kubelet subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The container started.
    Started,
    /// Somebody has sent a signal to the container, as `docker stop` does.
    Signalled,
    /// The container exited.
    Died,
    /// The container was removed.
    Removed,
}

/// An image on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    /// The image id, as "sha256:…".
    pub id: String,
    /// Repository tags.
    pub tags: Vec<String>,
    /// Repository digests.
    pub digests: Vec<String>,
    /// The size in bytes.
    pub size: i64,
    /// The image's USER, or "".
    pub user: String,
    /// The image's environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// Whether the image defines an ENTRYPOINT or CMD.
    pub has_command: bool,
}

/// The placeholder user name that marks a registry password as an identity token, as in Docker's
/// credential helpers.
pub(crate) const IDENTITY_TOKEN_USER: &str = "<token>";

/// Credentials for an image registry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The user name.
    pub username: String,
    /// The password; never logged.
    pub password: String,
    /// The registry's address.
    pub server: String,
}

/// Options for reading a container's log.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LogQuery {
    /// Keeps streaming until the container exits.
    pub follow: bool,
    /// Returns only this many lines from the end.
    pub tail: Option<u64>,
    /// Returns only lines written since this time.
    pub since: Option<Timestamp>,
    /// Prefixes each line with its timestamp.
    pub timestamps: bool,
    /// Includes standard output.
    pub stdout: bool,
    /// Includes standard error.
    pub stderr: bool,
}

/// A chunk of a process's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Standard output, or TTY output.
    Stdout(Bytes),
    /// Standard error.
    Stderr(Bytes),
}

/// A command to execute in a running container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecSpec {
    /// Program and arguments.
    pub command: Vec<String>,
    /// Allocates a TTY.
    pub tty: bool,
    /// Attaches standard input.
    pub stdin: bool,
    /// The user as `USER[:GROUP]`, or "" for that of the container.
    pub user: String,
    /// Variables as "NAME=value", besides those of the container.
    pub env: Vec<String>,
    /// The working directory, or "" for that of the container.
    pub working_dir: String,
    /// Grants all capabilities.
    pub privileged: bool,
}

/// A process's output, as a stream of chunks.
pub(crate) type OutputStream = BoxStream<'static, Result<Output>>;

/// A tar archive, as a stream of chunks.
pub(crate) type ArchiveStream = BoxStream<'static, std::io::Result<Bytes>>;

/// The streams of an exec or attach session.
pub struct Session {
    /// The exec id, or the container id for an attach session.
    pub id: String,
    /// The process's stdout and stderr.
    pub output: OutputStream,
    /// The process's stdin; shut it down to send EOF.
    pub input: Pin<Box<dyn AsyncWrite + Send>>,
}

/// A container's resource usage at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Cumulative CPU time in nanoseconds.
    pub cpu_nanos: u64,
    /// Total memory usage in bytes.
    pub memory: u64,
    /// The working set in bytes: memory usage minus inactive file cache.
    pub working_set: u64,
    /// Bytes of anonymous memory.
    pub rss: u64,
    /// Cumulative page faults.
    pub page_faults: u64,
    /// Cumulative major page faults.
    pub major_page_faults: u64,
    /// The number of processes and threads.
    pub pids: u64,
}

/// The container and image operations that the kubelet needs.
#[async_trait]
pub trait ContainerEngine: Send + Sync {
    /// Returns the engine's version and capabilities; fails if it is unreachable.
    async fn info(&self) -> Result<EngineInfo>;
    /// Lists and inspects all containers, running or not, that have this label and value ("" for any).
    async fn list(&self, label: &str, value: &str) -> Result<Vec<Container>>;
    /// Returns one container's current state.
    async fn inspect(&self, id: &str) -> Result<Container>;
    /// Creates a container without starting it, and returns its id.
    async fn create(&self, spec: &ContainerSpec) -> Result<String>;
    /// Returns the engine's cgroup driver, runtimes and other configuration.
    async fn features(&self) -> Result<EngineFeatures>;
    /// Returns the bytes that a container uses in its writable layer and its log files.
    async fn disk_usage(&self, id: &str) -> Result<u64>;
    /// Starts a created container.
    async fn start(&self, id: &str) -> Result<()>;
    /// Sends the stop signal, then SIGKILL after the grace period. Returns once the container has exited.
    async fn stop(&self, id: &str, grace: Duration) -> Result<()>;
    /// Ends a container without its stop signal, on which it could still act.
    async fn kill(&self, id: &str) -> Result<()> {
        self.stop(id, Duration::ZERO).await
    }
    /// Removes a container, killing it if it is running.
    async fn remove(&self, id: &str) -> Result<()>;
    /// Updates the resource limits of a running container. A `cpu_quota` of 0 removes the quota. Docker
    /// cannot remove a memory limit or change the OOM score adjustment, so those stay as they are.
    async fn update(&self, id: &str, resources: &Resources) -> Result<()>;
    /// Streams future events of containers that have this label and value. The stream ends when the
    /// connection closes.
    async fn events(
        &self,
        label: &str,
        value: &str,
    ) -> Result<BoxStream<'static, Result<EngineEvent>>>;
    /// Streams a container's log.
    async fn logs(&self, id: &str, query: &LogQuery) -> Result<OutputStream>;
    /// Starts a command in a running container.
    async fn exec(&self, id: &str, spec: &ExecSpec) -> Result<Session>;
    /// Waits for an exec to finish and returns its exit code.
    async fn exec_exit(&self, exec: &str) -> Result<i32>;
    /// Resizes an exec's TTY.
    async fn exec_resize(&self, exec: &str, width: u16, height: u16) -> Result<()>;
    /// Signals an exec, if it is still running, that its client has disconnected: SIGHUP with a TTY,
    /// otherwise SIGPIPE.
    async fn exec_unread(&self, exec: &str, tty: bool) -> Result<()>;
    /// Returns the host's PID of an exec, or `None` if it is not running or the engine does not tell.
    async fn exec_pid(&self, _exec: &str) -> Result<Option<i64>> {
        Ok(None)
    }
    /// Kills an exec and its child processes, if it is still running.
    async fn exec_kill(&self, exec: &str) -> Result<()>;
    /// Attaches to a container's main process. `tty` must match the container's configuration.
    async fn attach(&self, id: &str, stdin: bool, tty: bool) -> Result<Session>;
    /// Resizes a container's TTY.
    async fn attach_resize(&self, id: &str, width: u16, height: u16) -> Result<()>;
    /// Returns a container's resource usage.
    async fn usage(&self, id: &str) -> Result<Usage>;
    /// Returns an image by name or id, or `None` if it is not present.
    async fn image(&self, name: &str) -> Result<Option<Image>>;
    /// Lists all images that have a name.
    async fn images(&self) -> Result<Vec<Image>>;
    /// Pulls an image from its registry.
    async fn pull(&self, name: &str, credentials: Option<&Credentials>) -> Result<()>;
    /// Loads an archive in the format of `docker save`, which may be compressed. Returns the names of its
    /// images, or the ids of those without a name.
    async fn load(&self, archive: ArchiveStream) -> Result<Vec<String>>;
    /// Removes an image tag, and the image itself if this was its last tag.
    async fn remove_image(&self, name: &str) -> Result<()>;
    /// Gives an image another name, of the form `REPOSITORY:TAG`.
    async fn tag_image(&self, image: &str, name: &str) -> Result<()>;
    /// Returns the image ids of all containers on the host, running or not, whoever created them.
    async fn container_image_ids(&self) -> Result<BTreeSet<String>>;
    /// Streams a container's root filesystem.
    async fn export(&self, id: &str) -> Result<ArchiveStream>;
    /// Streams one directory of a container. The first component of each path stands for the directory.
    async fn export_directory(&self, _id: &str, _path: &str) -> Result<ArchiveStream> {
        Err(EngineError::Failed("this engine cannot copy from a container".to_owned()))
    }
    /// Returns what a container has at a path.
    async fn path_kind(&self, _id: &str, _path: &str) -> Result<PathKind> {
        Err(EngineError::Failed("this engine cannot copy from a container".to_owned()))
    }
    /// Streams a file, link or directory of a container. Each path in the archive starts with its name.
    async fn export_path(&self, _id: &str, _path: &str) -> Result<ArchiveStream> {
        Err(EngineError::Failed("this engine cannot copy from a container".to_owned()))
    }
    /// Unpacks an archive in a directory of a container. The files get the owners that the archive names.
    async fn import_archive(&self, _id: &str, _path: &str, _archive: ArchiveStream) -> Result<()> {
        Err(EngineError::Failed("this engine cannot copy into a container".to_owned()))
    }

    /// Returns the directories of an image on which the engine would mount volumes of its own.
    async fn declared_volumes(&self, _image: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Returns the mounts of a container. One that is gone has none.
    async fn host_mounts(&self, _id: &str) -> Result<Vec<HostMount>> {
        Ok(Vec::new())
    }
    /// Returns the directory with all that a container has changed in its image's files, if it has one.
    async fn writable_layer(&self, _id: &str) -> Result<Option<PathBuf>> {
        Ok(None)
    }

    /// Returns the command of an image's HEALTHCHECK, which is empty if it has none.
    async fn image_healthcheck(&self, image: &str) -> Result<Vec<String>>;
    /// Returns the settings that an image's HEALTHCHECK gives besides its command.
    async fn image_health_times(&self, _image: &str) -> Result<HealthTimes> {
        Ok(HealthTimes::default())
    }
    /// Returns the part of [`Self::disk_usage`] that the container's log files take.
    async fn log_disk_usage(&self, id: &str) -> Result<u64>;
    /// Reads small files of an image; a missing one is empty. `reader` describes a container that the engine
    /// may create for that, and never starts.
    async fn read_image_files(&self, reader: &ContainerSpec, paths: &[&str]) -> Result<Vec<Bytes>>;
    /// Whether the engine has all that it needs to save an image, which is more than it needs to run it.
    async fn is_image_complete(&self, _id: &str) -> Result<bool> {
        Ok(true)
    }
    /// Streams an image in the format of `docker save`.
    async fn save_image(&self, _id: &str) -> Result<ArchiveStream> {
        Err(EngineError::Failed("this engine does not save images".to_owned()))
    }
    /// Returns the digest of an image's manifest or index at its registry, without a pull.
    async fn registry_digest(&self, name: &str, login: Option<&Credentials>) -> Result<String>;
}

/// A reference-counted [`ContainerEngine`].
pub(crate) type SharedEngine = Arc<dyn ContainerEngine>;
