//! The `ContainerEngine` implementation for the Docker Engine API. Only this module uses bollard.
//!
//! bollard has a single timeout per client, so requests that may take long (a pull, or a stop with a long
//! grace period) use a clone of the client with a longer timeout.

mod activation;
mod anonymous_volumes;
mod archive;
mod convert;
mod features;
mod files;
mod hijack;
mod image_files;
mod image_inspection;
mod log_files;
mod logs;
mod private_command;
mod pull_progress;
mod survivors;
mod tuning;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bollard::exec::{CreateExecOptions, ResizeExecOptions};
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum};
use bollard::query_parameters as query;
use bollard::{ClientVersion, Docker};
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};

use super::{
    ArchiveStream, Container, ContainerEngine, ContainerSpec, Credentials, EngineError,
    EngineEvent, EngineFeatures, EngineInfo, ExecSpec, Image, LogQuery, Output, OutputStream,
    Resources, Result, Session, State, Usage,
};
use crate::object::lifecycle::HealthTimes;
use crate::runtime::stats::operations::EngineRequest;
use crate::stdx::os::optional_io::or_log;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::thread_safety::prove_send_and_sync;
use activation::SocketActivation;
use pull_progress::Pulls;

/// From 1.53, inspecting a signed image verifies its signature, which can wait for the internet.
const API_VERSION_MAX: ClientVersion = ClientVersion { major_version: 1, minor_version: 52 };
/// Timeout of ordinary requests (upstream's `runtimeRequestTimeout`).
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the response headers of an image pull or load.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Added to the grace period to get the timeout of a stop request.
const STOP_MARGIN: Duration = Duration::from_secs(30);
/// Maximum number of concurrent inspect requests while listing containers.
const CONCURRENT_INSPECTS_MAX: usize = 8;
/// How long a list waits for the details of a container that has not started yet.
const STARTING_INSPECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Backoff for polling the state of an exec.
const EXIT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_secs(1));
/// Docker's detach key sequence. It cannot be disabled, and the default would swallow ctrl-p, so it is
/// set to keys that nobody types.
const NO_DETACH_KEYS: &str = "ctrl-^,ctrl-@,ctrl-^,ctrl-@";

/// A client for the Docker Engine on a Unix socket.
pub struct DockerEngine {
    path: String,
    client: Mutex<Option<Docker>>,
    /// Docker's data root. It is empty until [`ContainerEngine::info`] has been called.
    root: Mutex<PathBuf>,
    activation: SocketActivation,
    pulls: Pulls,
}

prove_send_and_sync!(DockerEngine: path, client, root, activation, pulls);

impl DockerEngine {
    /// Creates a client for `host`, such as `unix:///var/run/docker.sock`. It connects on first use.
    pub fn new(host: &str) -> Result<Self> {
        let Some(path) = host.strip_prefix("unix://") else {
            let text = format!("docker host {host:?}: only unix:// sockets are supported");
            return Err(EngineError::Failed(text));
        };
        Ok(Self {
            path: path.to_owned(),
            client: Mutex::default(),
            root: Mutex::default(),
            activation: SocketActivation::default(),
            pulls: Pulls::default(),
        })
    }

    /// Returns the client, negotiating the API version on first use.
    async fn client(&self) -> Result<Docker> {
        self.activation.check_daemon_is_listening(&self.path).await?;
        if let Some(client) = self.client.lock().clone() {
            return Ok(client);
        }

        let seconds = REQUEST_TIMEOUT.as_secs();
        let client = Docker::connect_with_unix(&self.path, seconds, &API_VERSION_MAX)
            .map_err(convert::to_engine_error)?;
        let client = client.negotiate_version().await.map_err(convert::to_engine_error)?;
        self.activation.detect(&self.path).await;

        let prefix = format!("/v{}", client.client_version());
        let client = client.with_request_modifier(move |request| {
            convert::url_safe_auth(convert::with_api_version(request, &prefix))
        });
        *self.client.lock() = Some(client.clone());
        Ok(client)
    }

    /// Sends an exec or attach request, and hijacks the HTTP connection for the process's stdin and
    /// output.
    async fn hijack(&self, path: &str, body: String, tty: bool, id: String) -> Result<Session> {
        let version = self.client().await?.client_version();
        hijack::session(&self.path, &format!("/v{version}{path}"), body.into(), tty, id).await
    }

    /// Returns a client with a different timeout.
    async fn client_with_timeout(&self, timeout: Duration) -> Result<Docker> {
        Ok(self.client().await?.with_timeout(timeout))
    }

    /// Inspects a container of a list. Docker answers nothing about a container while it starts it, so a
    /// start that hangs would otherwise hold up the list, and with it every pod.
    async fn inspect_listed(&self, summary: ContainerSummary) -> Result<Container> {
        let id = summary.id.clone().unwrap_or_default();
        if summary.state != Some(ContainerSummaryStateEnum::CREATED) {
            return self.inspect(&id).await;
        }

        let inspected = tokio::time::timeout(STARTING_INSPECT_TIMEOUT, self.inspect(&id)).await;
        inspected.unwrap_or_else(|_| Ok(convert::to_starting_container(summary)))
    }

    /// Sends a signal to an exec's process group, if it is still running.
    async fn signal_exec_process_group(&self, exec: &str, signal: Signal) -> Result<()> {
        let client = self.client().await?;

        // Retry: an exec can write output, and its client can disconnect, before Docker reports its pid.
        let mut retry = Retry::new(EXIT_BACKOFF);
        let pid = loop {
            let found = client.inspect_exec(exec).await.map_err(convert::to_engine_error)?;
            if found.running != Some(true) {
                return Ok(());
            }
            if let Some(pid) = found.pid.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)) {
                break pid;
            }
            retry.sleep().await;
        };

        // Docker has no API to signal an exec. Each exec leads a process group, and Docker reports host
        // pids.
        kill_process_group(pid, signal).map_err(|error| {
            EngineError::Failed(format!("cannot send {signal:?} to {pid:?}: {error}"))
        })
    }
}

fn label_filter(label: &str, value: &str) -> HashMap<String, Vec<String>> {
    let wanted = if value.is_empty() { label.to_owned() } else { format!("{label}={value}") };
    HashMap::from([("label".to_owned(), vec![wanted])])
}

/// Returns the size of a container's log file and of its rotated files.
async fn log_files_size(path: &str) -> u64 {
    let mut total = 0;
    for rotation in 0..convert::LOG_FILES_MAX {
        let path = if rotation == 0 { path.to_owned() } else { format!("{path}.{rotation}") };
        let Some(metadata) = or_log(tokio::fs::metadata(&path).await, &path) else { break };
        total += metadata.len();
    }
    total
}

#[async_trait]
impl ContainerEngine for DockerEngine {
    async fn log_disk_usage(&self, id: &str) -> Result<u64> {
        let options = None::<query::InspectContainerOptions>;
        let found = self.client().await?.inspect_container(id, options).await;
        let path = found.map_err(convert::to_engine_error)?.log_path;
        Ok(log_files_size(&path.unwrap_or_default()).await)
    }

    async fn read_image_files(&self, reader: &ContainerSpec, paths: &[&str]) -> Result<Vec<Bytes>> {
        let client = self.client().await?;
        let id = self.create(reader).await?;
        let files = image_files::read_all(&client, &id, paths).await;
        self.remove(&id).await?;
        files
    }

    async fn is_image_complete(&self, id: &str) -> Result<bool> {
        image_inspection::is_complete(self.client().await?, id).await
    }

    async fn save_image(&self, id: &str) -> Result<ArchiveStream> {
        let archive = self.client_with_timeout(IMAGE_TIMEOUT).await?.export_image(id);
        Ok(archive.map_err(|error| std::io::Error::other(convert::to_engine_error(error))).boxed())
    }

    async fn registry_digest(&self, name: &str, login: Option<&Credentials>) -> Result<String> {
        let credentials = login.map(convert::to_docker_credentials);
        let found = self.client().await?.inspect_registry_image(name, credentials).await;
        let digest = found.map_err(convert::to_engine_error)?.descriptor.digest;
        digest.ok_or_else(|| EngineError::Failed("the registry has named no digest".to_owned()))
    }

    async fn features(&self) -> Result<EngineFeatures> {
        let info = self.client().await?.info().await.map_err(convert::to_engine_error)?;
        Ok(features::detect(info).await)
    }

    async fn disk_usage(&self, id: &str) -> Result<u64> {
        let options = query::InspectContainerOptionsBuilder::default().size(true).build();
        let client = self.client().await?;
        let found =
            client.inspect_container(id, Some(options)).await.map_err(convert::to_engine_error)?;
        let writable_layer = u64::try_from(found.size_rw.unwrap_or(0)).unwrap_or(0);
        Ok(writable_layer + log_files_size(&found.log_path.unwrap_or_default()).await)
    }

    async fn info(&self) -> Result<EngineInfo> {
        // Renegotiate the API version on each reconnection, because an upgraded Docker may refuse the old
        // one.
        *self.client.lock() = None;
        let info = self.client().await?.info().await.map_err(convert::to_engine_error)?;
        *self.root.lock() = info.docker_root_dir.clone().unwrap_or_default().into();
        Ok(convert::to_engine_info(info))
    }

    async fn list(&self, label: &str, value: &str) -> Result<Vec<Container>> {
        let client = self.client().await?;
        let options = query::ListContainersOptionsBuilder::default()
            .all(true)
            .filters(&label_filter(label, value))
            .build();

        let request = EngineRequest::start("list_containers");
        let found = request
            .finish(client.list_containers(Some(options)).await)
            .map_err(convert::to_engine_error)?;

        let inspect = |summary: ContainerSummary| async move {
            match self.inspect_listed(summary).await {
                Err(EngineError::NotFound(_)) => Ok(None),
                other => other.map(Some),
            }
        };
        futures::stream::iter(found)
            .map(inspect)
            .buffer_unordered(CONCURRENT_INSPECTS_MAX)
            .try_filter_map(|container| std::future::ready(Ok(container)))
            .try_collect()
            .await
    }

    async fn inspect(&self, id: &str) -> Result<Container> {
        let client = self.client().await?;
        let options = None::<query::InspectContainerOptions>;
        let found =
            client.inspect_container(id, options).await.map_err(convert::to_engine_error)?;
        let cgroup_parent = found.host_config.as_ref().and_then(|it| it.cgroup_parent.clone());
        let container = convert::to_engine_container(found)?;

        // The kubelet learns of every exit here, so it never replaces a container that still runs.
        if let State::Exited { code, .. } = container.state
            && code != 0
        {
            survivors::kill(&cgroup_parent.unwrap_or_default(), &container.id).await;
        }
        Ok(container)
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<String> {
        let body = convert::container_create_body(spec);
        let options = query::CreateContainerOptionsBuilder::default().name(&spec.name).build();
        let client = self.client().await?;

        let request = EngineRequest::start("create_container");
        let created = request
            .finish(client.create_container(Some(options), body).await)
            .map_err(convert::to_engine_error)?;

        for warning in created.warnings {
            tracing::debug!(container = %spec.name, %warning, "created container with warning");
        }
        Ok(created.id)
    }

    async fn start(&self, id: &str) -> Result<()> {
        let options = None::<query::StartContainerOptions>;
        let client = self.client().await?;
        let request = EngineRequest::start("start_container");
        request.finish(client.start_container(id, options).await).map_err(convert::to_engine_error)
    }

    async fn stop(&self, id: &str, grace: Duration) -> Result<()> {
        let client = self.client_with_timeout(grace + STOP_MARGIN).await?;
        let seconds = i32::try_from(grace.as_secs()).unwrap_or(i32::MAX);
        let options = query::StopContainerOptionsBuilder::default().t(seconds).build();

        let request = EngineRequest::start("stop_container");
        let result = match client.stop_container(id, Some(options)).await {
            // 304: the container has already stopped.
            Err(bollard::errors::Error::DockerResponseServerError { status_code: 304, .. }) => {
                Ok(())
            }
            other => other.map_err(convert::to_engine_error),
        };
        request.finish(result)
    }

    async fn kill(&self, id: &str) -> Result<()> {
        let options = query::KillContainerOptionsBuilder::default().signal("SIGKILL").build();
        let killed = self.client().await?.kill_container(id, Some(options)).await;

        match killed.map_err(convert::to_engine_error) {
            // The container has already stopped.
            Err(EngineError::Conflict(_)) => Ok(()),
            other => other,
        }
    }

    async fn remove(&self, id: &str) -> Result<()> {
        let client = self.client().await?;

        // A container that Docker cannot describe must still be removable, so its volumes stay in doubt.
        let found = client.inspect_container(id, None::<query::InspectContainerOptions>).await;
        let removes_volumes = found.is_ok_and(|found| !anonymous_volumes::must_be_kept(&found));

        let options =
            query::RemoveContainerOptionsBuilder::default().force(true).v(removes_volumes).build();
        let request = EngineRequest::start("remove_container");
        let removed = client.remove_container(id, Some(options)).await;
        request.finish(match removed.map_err(convert::to_engine_error) {
            // The container is already removed, or another removal is in progress.
            Err(EngineError::NotFound(_)) => Ok(()),
            Err(EngineError::Conflict(text)) if text.contains("already in progress") => Ok(()),
            other => other,
        })
    }

    async fn update(&self, id: &str, resources: &Resources) -> Result<()> {
        let body = convert::container_update_body(resources);
        self.client().await?.update_container(id, body).await.map_err(convert::to_engine_error)
    }

    async fn events(
        &self,
        label: &str,
        value: &str,
    ) -> Result<BoxStream<'static, Result<EngineEvent>>> {
        let client = self.client().await?;
        let mut filters = label_filter(label, value);
        filters.insert("type".to_owned(), vec!["container".to_owned()]);
        let kinds = ["start", "kill", "die", "destroy"];
        filters.insert("event".to_owned(), kinds.map(str::to_owned).to_vec());

        // bollard subscribes only when the stream is first polled, so ask Docker to replay the events
        // since now.
        let now = jiff::Timestamp::now();
        let since = format!("{}.{:09}", now.as_second(), now.subsec_nanosecond());
        let options =
            query::EventsOptionsBuilder::default().since(&since).filters(&filters).build();

        let stream = client.events(Some(options));
        let convert = |event: std::result::Result<_, _>| match event {
            Ok(event) => convert::to_engine_event(event).map(Ok),
            Err(error) => Some(Err(convert::to_engine_error(error))),
        };
        Ok(stream.filter_map(move |event| std::future::ready(convert(event))).boxed())
    }

    async fn logs(&self, id: &str, wanted: &LogQuery) -> Result<OutputStream> {
        let client = self.client().await?;
        let root = self.root.lock().clone();
        match log_files::stream(&client, &root, id, wanted).await? {
            Some(output) => Ok(output),
            None => logs::stream(&client, id, wanted).await,
        }
    }

    async fn exec(&self, id: &str, spec: &ExecSpec) -> Result<Session> {
        let client = self.client().await?;
        let config = CreateExecOptions {
            attach_stdin: Some(spec.stdin),
            attach_stdout: Some(true),
            attach_stderr: Some(!spec.tty),
            tty: Some(spec.tty),
            detach_keys: Some(NO_DETACH_KEYS.to_owned()),
            cmd: Some(private_command::resolve(&client, id, &spec.command).await?),
            user: Some(spec.user.clone()),
            env: Some(private_command::resolve_variables(&client, id, &spec.env).await?),
            working_dir: Some(spec.working_dir.clone()),
            privileged: Some(spec.privileged),
        };
        let created = client.create_exec(id, config).await.map_err(convert::to_engine_error)?;

        let path = format!("/exec/{}/start", created.id);
        let body = serde_json::json!({"Detach": false, "Tty": spec.tty}).to_string();
        self.hijack(&path, body, spec.tty, created.id).await
    }

    async fn exec_exit(&self, exec: &str) -> Result<i32> {
        let client = self.client().await?;

        // Poll, because Docker has no API to wait for an exec. Its output ends just before Docker knows
        // the exit code, or much earlier if the process closes stdout itself.
        let mut retry = Retry::new(EXIT_BACKOFF);
        loop {
            let found = client.inspect_exec(exec).await.map_err(convert::to_engine_error)?;
            if found.running != Some(true)
                && let Some(code) = found.exit_code
            {
                return Ok(i32::try_from(code).unwrap_or(i32::MAX));
            }
            retry.sleep().await;
        }
    }

    async fn exec_resize(&self, exec: &str, width: u16, height: u16) -> Result<()> {
        let size = ResizeExecOptions { height, width };
        self.client().await?.resize_exec(exec, size).await.map_err(convert::to_engine_error)
    }

    async fn exec_unread(&self, exec: &str, tty: bool) -> Result<()> {
        // Docker keeps the exec's pipes open after a disconnect, so the kernel sends no SIGHUP or
        // SIGPIPE.
        self.signal_exec_process_group(exec, if tty { Signal::HUP } else { Signal::PIPE }).await
    }

    async fn exec_pid(&self, exec: &str) -> Result<Option<i64>> {
        let found =
            self.client().await?.inspect_exec(exec).await.map_err(convert::to_engine_error)?;
        Ok(if found.running == Some(true) { found.pid } else { None })
    }

    async fn exec_kill(&self, exec: &str) -> Result<()> {
        self.signal_exec_process_group(exec, Signal::KILL).await
    }

    async fn attach(&self, id: &str, stdin: bool, tty: bool) -> Result<Session> {
        let path = format!(
            "/containers/{id}/attach?stream=1&stdin={}&stdout=1&stderr=1&detachKeys={}",
            u8::from(stdin),
            NO_DETACH_KEYS.replace('^', "%5E").replace('@', "%40").replace(',', "%2C")
        );
        let mut session = self.hijack(&path, String::new(), tty, id.to_owned()).await?;

        // Only a check after attaching leaves no moment at which an exit is missed.
        let has_ended = match self.inspect(id).await {
            Ok(container) => matches!(container.state, State::Exited { .. }),
            Err(EngineError::NotFound(_)) => true,
            Err(error) => return Err(error),
        };
        if has_ended {
            session.output = hijack::remaining_output(session.output);
        }
        Ok(session)
    }

    async fn attach_resize(&self, id: &str, width: u16, height: u16) -> Result<()> {
        let options = query::ResizeContainerTTYOptionsBuilder::default()
            .h(i32::from(height))
            .w(i32::from(width))
            .build();
        self.client()
            .await?
            .resize_container_tty(id, options)
            .await
            .map_err(convert::to_engine_error)
    }

    async fn usage(&self, id: &str) -> Result<Usage> {
        let options = query::StatsOptionsBuilder::default().stream(false).one_shot(true).build();
        let mut stream = Box::pin(self.client().await?.stats(id, Some(options)));
        match stream.next().await {
            Some(stats) => Ok(convert::usage_from_stats(stats.map_err(convert::to_engine_error)?)),
            None => Err(EngineError::NotFound(format!("no statistics of container {id}"))),
        }
    }

    async fn image(&self, name: &str) -> Result<Option<Image>> {
        match image_inspection::inspect(&self.client().await?, name).await {
            Ok(image) => Ok(Some(convert::image_from_inspect(image))),
            Err(EngineError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn declared_volumes(&self, image: &str) -> Result<Vec<String>> {
        let image = image_inspection::inspect(&self.client().await?, image).await?;
        Ok(image.config.and_then(|config| config.volumes).unwrap_or_default())
    }

    async fn host_mounts(&self, id: &str) -> Result<Vec<super::HostMount>> {
        files::host_mounts(&self.client().await?, id).await
    }

    async fn writable_layer(&self, id: &str) -> Result<Option<PathBuf>> {
        files::writable_layer(&self.client().await?, id).await
    }

    async fn image_healthcheck(&self, image: &str) -> Result<Vec<String>> {
        let image = image_inspection::inspect(&self.client().await?, image).await?;
        Ok(convert::healthcheck_command(image))
    }

    async fn image_health_times(&self, image: &str) -> Result<HealthTimes> {
        let image = image_inspection::inspect(&self.client().await?, image).await?;
        Ok(convert::health_times(image))
    }

    async fn images(&self) -> Result<Vec<Image>> {
        let options = None::<query::ListImagesOptions>;
        let found =
            self.client().await?.list_images(options).await.map_err(convert::to_engine_error)?;
        Ok(found.into_iter().map(convert::image_from_summary).collect())
    }

    async fn pull(&self, name: &str, credentials: Option<&Credentials>) -> Result<()> {
        let client = self.client_with_timeout(IMAGE_TIMEOUT).await?;
        let options = query::CreateImageOptionsBuilder::default().from_image(name).build();
        let credentials = credentials.map(convert::to_docker_credentials);
        let request = EngineRequest::start("pull_image");
        let progress = client.create_image(Some(options), None, credentials).boxed();
        request.finish(self.pulls.wait_for(progress).await)
    }

    async fn load(&self, archive: ArchiveStream) -> Result<Vec<String>> {
        let client = self.client_with_timeout(IMAGE_TIMEOUT).await?;
        let options = query::ImportImageOptionsBuilder::default().quiet(true).build();
        let mut progress = client.import_image_stream(options, archive, None);

        let mut names = Vec::new();
        while let Some(step) = progress.next().await {
            let text = step.map_err(convert::to_engine_error)?.stream.unwrap_or_default();
            let loaded = text.lines().filter(|line| line.starts_with("Loaded image"));
            names.extend(loaded.filter_map(|line| line.rsplit(' ').next()).map(str::to_owned));
        }
        Ok(names)
    }

    async fn tag_image(&self, image: &str, name: &str) -> Result<()> {
        let (repository, tag) = name.rsplit_once(':').unwrap_or((name, "latest"));
        let options = query::TagImageOptionsBuilder::default().repo(repository).tag(tag).build();
        self.client().await?.tag_image(image, Some(options)).await.map_err(convert::to_engine_error)
    }

    async fn container_image_ids(&self) -> Result<BTreeSet<String>> {
        let options = query::ListContainersOptionsBuilder::default().all(true).build();
        let client = self.client().await?;
        let found =
            client.list_containers(Some(options)).await.map_err(convert::to_engine_error)?;
        Ok(found.into_iter().filter_map(|container| container.image_id).collect())
    }

    async fn export(&self, id: &str) -> Result<ArchiveStream> {
        let archive = self.client().await?.export_container(id);
        Ok(archive.map_err(|error| std::io::Error::other(convert::to_engine_error(error))).boxed())
    }

    async fn export_directory(&self, id: &str, path: &str) -> Result<ArchiveStream> {
        // With the final slash, Docker follows a symlink to the directory.
        let path = format!("{}/", path.trim_end_matches('/'));
        self.export_path(id, &path).await
    }

    async fn path_kind(&self, id: &str, path: &str) -> Result<super::PathKind> {
        archive::path_kind(&self.client().await?, id, path).await
    }

    async fn export_path(&self, id: &str, path: &str) -> Result<ArchiveStream> {
        let client = self.client().await?;
        archive::Location::new(&self.path, &client, id, path).export().await
    }

    async fn import_archive(&self, id: &str, path: &str, files: ArchiveStream) -> Result<()> {
        let client = self.client().await?;
        archive::Location::new(&self.path, &client, id, path).import(files).await
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        let options = query::RemoveImageOptionsBuilder::default().noprune(true).build();
        match self.client().await?.remove_image(name, Some(options), None).await {
            Ok(_) => Ok(()),
            Err(error) => match convert::to_engine_error(error) {
                EngineError::NotFound(_) => Ok(()),
                error => Err(error),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::{UnixListener, UnixStream};

    use super::*;
    use crate::runtime::engine::Output;

    /// Answers one request as a Docker that removes a container directly after a client has attached to it.
    async fn answer_for_removed_container(stream: UnixStream) {
        let mut lines = BufReader::new(stream).lines();
        let Ok(Some(request)) = lines.next_line().await else { return };
        while lines.next_line().await.unwrap().is_some_and(|header| !header.is_empty()) {}

        let (head, body) = if request.contains("/attach") {
            ("101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp", "last words")
        } else if request.contains("/version") {
            ("200 OK\r\nConnection: close", r#"{"ApiVersion":"1.41"}"#)
        } else {
            ("404 Not Found\r\nConnection: close", r#"{"message":"No such container"}"#)
        };

        let response = format!("HTTP/1.1 {head}\r\n\r\n{body}");
        lines.get_mut().write_all(response.as_bytes()).await.unwrap();
    }

    #[tokio::test]
    async fn a_container_that_is_removed_during_an_attach_keeps_its_output() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let engine = DockerEngine::new(&format!("unix://{}", socket.display())).unwrap();

        let docker = async {
            loop {
                answer_for_removed_container(listener.accept().await.unwrap().0).await;
            }
        };
        let session = tokio::select! {
            session = engine.attach("gone", false, true) => session.unwrap(),
            never = docker => never,
        };

        let output: Vec<Output> = session.output.map(Result::unwrap).collect().await;
        assert!(matches!(&output[..], [Output::Stdout(text)] if text == "last words"));
    }

    #[tokio::test(start_paused = true)]
    async fn docker_gets_two_minutes_to_answer() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let _silent = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let engine = DockerEngine::new(&format!("unix://{}", socket.display())).unwrap();

        let started = tokio::time::Instant::now();
        let error = engine.client().await.map(drop).unwrap_err();
        assert!(error.to_string().contains("timed out"), "{error}");
        assert_eq!(started.elapsed().as_secs(), 120);
    }
}
