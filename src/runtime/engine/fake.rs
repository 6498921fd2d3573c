//! An in-memory container engine and pod network, for kubelet, controller and scenario tests.
//!
//! These are fakes, not call mocks. A test controls what processes do (exit, print, fail to start) and
//! checks the resulting state, so a different order of requests breaks no test.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use tokio_stream::wrappers::BroadcastStream;

use super::{
    ArchiveStream, Container, ContainerEngine, ContainerSpec, Credentials, EngineError,
    EngineEvent, EngineFeatures, EngineInfo, EventKind, ExecSpec, Image, LogQuery, Output,
    OutputStream, Resources, Result, Session, State, Usage,
};
use crate::stdx::clock::SharedClock;

pub use super::fake_network::FakeNetwork;

/// Capacity of the event channel. A subscriber that lags further loses events, as on a disconnect.
const EVENTS_MAX: usize = 4096;

/// A test callback that returns the output and exit code of an exec command.
type ExecHandler = Box<dyn Fn(&ContainerSpec, &[String]) -> (String, i32) + Send + Sync>;

/// An in-memory container engine.
pub struct FakeEngine {
    clock: SharedClock,
    state: Mutex<FakeState>,
    events: broadcast::Sender<EngineEvent>,
    /// The engine operation that a test has blocked, such as "stop", or "" for none.
    blocked: watch::Sender<&'static str>,
}

#[derive(Default)]
struct FakeState {
    last_id: u64,
    containers: BTreeMap<String, (ContainerSpec, Container)>,
    images: BTreeMap<String, Image>,
    logs: BTreeMap<String, String>,
    exec: Option<ExecHandler>,
    exits: BTreeMap<String, i32>,
    killed: Vec<String>,
    /// The grace period of each stop request, by container id.
    stops: BTreeMap<String, Vec<Duration>>,
    unreachable: bool,
    pullable: BTreeSet<String>,
    pulls: Vec<(String, Option<Credentials>)>,
    /// The password that a pull needs, by image name.
    passwords: BTreeMap<String, String>,
    /// The id that a pull gives an image instead of its own, by image name.
    pulled_ids: BTreeMap<String, String>,
    /// The command of each image's HEALTHCHECK, by image id.
    healthchecks: BTreeMap<String, Vec<String>>,
    /// The files that every image has, by path.
    image_files: BTreeMap<String, Bytes>,
    features: EngineFeatures,
    disk_usage: BTreeMap<String, u64>,
    update_error: Option<String>,
    requests: usize,
}

impl FakeEngine {
    /// Creates an engine with these images and no containers.
    pub fn new(clock: SharedClock, images: &[&str]) -> Self {
        let mut host = FakeState::default();
        host.features.runtimes.push("runc".to_owned());
        for name in images {
            host.add_image(name);
        }

        let events = broadcast::channel(EVENTS_MAX).0;
        let blocked = watch::channel("").0;
        Self { clock, state: Mutex::new(host), events, blocked }
    }

    /// Gives the image with this id a HEALTHCHECK.
    #[cfg(test)]
    pub(crate) fn set_healthcheck(&self, id: &str, program: &str) {
        self.state.lock().healthchecks.insert(id.to_owned(), vec![program.to_owned()]);
    }

    /// Gives every image a file.
    #[cfg(test)]
    pub(crate) fn set_image_file(&self, path: &str, text: &'static str) {
        self.state.lock().image_files.insert(path.to_owned(), text.into());
    }

    /// Makes pulls of this image succeed.
    pub fn allow_pull(&self, name: &str) {
        self.state.lock().pullable.insert(name.to_owned());
    }

    /// Makes pulls of this image succeed only with this password.
    pub fn allow_pull_with_password(&self, name: &str, password: &str) {
        self.allow_pull(name);
        self.state.lock().passwords.insert(name.to_owned(), password.to_owned());
    }

    /// Makes pulls of this name succeed and yield the image with this id.
    #[cfg(test)]
    pub(crate) fn allow_pull_with_id(&self, name: &str, id: &str) {
        self.allow_pull(name);
        self.state.lock().pulled_ids.insert(name.to_owned(), id.to_owned());
    }

    /// Sets the result of `features`. The default is no cgroup driver and the runtime "runc".
    pub fn set_features(&self, features: EngineFeatures) {
        self.state.lock().features = features;
    }

    /// Makes `update` fail with `error`, or succeed again.
    pub fn set_update_error(&self, error: Option<&str>) {
        self.state.lock().update_error = error.map(str::to_owned);
    }

    /// Returns the spec that a container was created with.
    pub fn container_spec(&self, id: &str) -> Option<ContainerSpec> {
        self.state.lock().containers.get(id).map(|(spec, _)| spec.clone())
    }

    /// Sets the result of `disk_usage` for a container. The default is 0.
    pub fn set_disk_usage(&self, id: &str, bytes: u64) {
        self.state.lock().disk_usage.insert(id.to_owned(), bytes);
    }

    /// Returns the image and credentials of each pull so far.
    pub fn pulls(&self) -> Vec<(String, Option<Credentials>)> {
        self.state.lock().pulls.clone()
    }

    /// Makes requests fail with [`EngineError::Unreachable`], or succeed again.
    pub fn set_unreachable(&self, unreachable: bool) {
        self.state.lock().unreachable = unreachable;
    }

    /// Blocks calls of one engine operation ("list", "start", "stop", "remove" or "exec_exit") until
    /// [`Self::release`]. A blocked list returns the containers as they were when it was called. As in
    /// Docker, a blocked start also blocks the inspection of its container.
    pub fn hold(&self, operation: &'static str) {
        self.blocked.send_replace(operation);
    }

    /// Unblocks the operation blocked by [`Self::hold`].
    pub fn release(&self) {
        self.hold("");
    }

    /// Returns the number of blocked requests.
    pub fn waiting(&self) -> usize {
        self.blocked.receiver_count()
    }

    async fn wait_while_blocked(&self, operation: &str) {
        // Waiting cannot fail: the fake engine owns the channel's sender.
        let _ = self.blocked.subscribe().wait_for(|blocked| *blocked != operation).await;
    }

    /// Returns the grace period of each stop request for a container.
    #[cfg(test)]
    pub(crate) fn stop_seconds(&self, id: &str) -> Vec<u64> {
        self.state.lock().stops.get(id).into_iter().flatten().map(Duration::as_secs).collect()
    }

    /// Returns the ids of the execs that were killed.
    pub fn killed(&self) -> Vec<String> {
        self.state.lock().killed.clone()
    }

    /// Sets the function that produces the output and exit code of exec commands.
    pub fn on_exec<F>(&self, handler: F)
    where
        F: Fn(&ContainerSpec, &[String]) -> (String, i32) + Send + Sync + 'static,
    {
        self.state.lock().exec = Some(Box::new(handler));
    }

    /// Appends to a container's log.
    pub fn print(&self, id: &str, text: &str) {
        self.state.lock().logs.entry(id.to_owned()).or_default().push_str(text);
    }

    /// Returns the spec and state of each container, by name.
    pub fn containers(&self) -> BTreeMap<String, (ContainerSpec, Container)> {
        let host = self.state.lock();
        host.containers.values().map(|entry| (entry.0.name.clone(), entry.clone())).collect()
    }

    /// Returns the id of the newest running container whose name starts with `prefix`.
    pub fn running(&self, prefix: &str) -> Option<String> {
        let host = self.state.lock();
        let running = |entry: &&(ContainerSpec, Container)| {
            entry.0.name.starts_with(prefix) && matches!(entry.1.state, State::Running { .. })
        };
        host.containers.values().filter(running).map(|entry| entry.1.id.clone()).next_back()
    }

    /// Simulates the exit of a running container's process.
    pub fn exit(&self, id: &str, code: i32) {
        self.mark_container_exited(id, code);
    }

    /// Returns the number of requests so far.
    #[cfg(test)]
    pub(crate) fn requests(&self) -> usize {
        self.state.lock().requests
    }

    fn mark_container_exited(&self, id: &str, code: i32) {
        let event = {
            let mut host = self.state.lock();
            let Some((_, container)) = host.containers.get_mut(id) else { return };
            let State::Running { started_at, .. } = container.state else { return };
            container.state = State::Exited {
                code,
                started_at: Some(started_at),
                finished_at: self.clock.now(),
                oom: false,
                error: String::new(),
            };
            container_event(container, EventKind::Died)
        };
        self.broadcast_event(event);
    }

    fn broadcast_event(&self, event: EngineEvent) {
        // Having no subscribers is not an error.
        self.events.send(event).ok();
    }

    fn lock_state_if_reachable(&self) -> Result<parking_lot::MutexGuard<'_, FakeState>> {
        let mut host = self.state.lock();
        host.requests += 1;
        if host.unreachable {
            return Err(EngineError::Unreachable("the engine is down".to_owned()));
        }
        Ok(host)
    }
}

impl FakeState {
    fn add_image(&mut self, name: &str) {
        let id = self.pulled_ids.get(name).cloned().unwrap_or_else(|| format!("sha256:{name}"));
        let tags = vec![name.to_owned()];
        let image = Image { id, tags, size: 1000, has_command: true, ..Image::default() };
        self.images.insert(name.to_owned(), image);
    }
}

fn container_event(container: &Container, kind: EventKind) -> EngineEvent {
    EngineEvent { id: container.id.clone(), labels: container.labels.clone(), kind }
}

fn not_found(id: &str) -> EngineError {
    EngineError::NotFound(format!("No such container: {id}"))
}

fn has_label_value(labels: &BTreeMap<String, String>, label: &str, value: &str) -> bool {
    labels.get(label).is_some_and(|found| value.is_empty() || found == value)
}

#[async_trait]
impl ContainerEngine for FakeEngine {
    async fn registry_digest(&self, name: &str, login: Option<&Credentials>) -> Result<String> {
        let host = self.lock_state_if_reachable()?;
        if host.passwords.get(name) != login.map(|given| &given.password) {
            return Err(EngineError::Failed("unauthorized".to_owned()));
        }
        Ok(format!("sha256:{}", "0".repeat(64)))
    }

    async fn log_disk_usage(&self, id: &str) -> Result<u64> {
        Ok(self.lock_state_if_reachable()?.logs.get(id).map_or(0, |log| log.len() as u64))
    }

    async fn read_image_files(&self, _: &ContainerSpec, paths: &[&str]) -> Result<Vec<Bytes>> {
        let host = self.lock_state_if_reachable()?;
        let files = paths.iter().map(|path| host.image_files.get(*path).cloned());
        Ok(files.map(Option::unwrap_or_default).collect())
    }

    async fn info(&self) -> Result<EngineInfo> {
        drop(self.lock_state_if_reachable()?);
        Ok(EngineInfo {
            version: "0.0.0".to_owned(),
            os_image: "Fake OS".to_owned(),
            root: "/".to_owned(),
            cgroup_version: "2".to_owned(),
            seccomp: true,
            apparmor: false,
            memory_limits: true,
        })
    }

    async fn list(&self, label: &str, value: &str) -> Result<Vec<Container>> {
        let mut found: Vec<Container> = self
            .lock_state_if_reachable()?
            .containers
            .values()
            .map(|entry| entry.1.clone())
            .collect();
        found.retain(|container| has_label_value(&container.labels, label, value));
        self.wait_while_blocked("list").await;
        Ok(found)
    }

    async fn inspect(&self, id: &str) -> Result<Container> {
        let state = self.state.lock().containers.get(id).map(|entry| entry.1.state.clone());
        if state == Some(State::Created) {
            self.wait_while_blocked("start").await;
        }

        let host = self.lock_state_if_reachable()?;
        host.containers.get(id).map(|entry| entry.1.clone()).ok_or_else(|| not_found(id))
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<String> {
        let runtime = &spec.runtime;
        if !runtime.is_empty() && !self.features().await?.runtimes.contains(runtime) {
            return Err(EngineError::Failed(format!("Unknown runtime specified {runtime}")));
        }

        let mut host = self.lock_state_if_reachable()?;
        if host.containers.values().any(|(known, _)| known.name == spec.name) {
            let text = format!("The container name {:?} is already in use", spec.name);
            return Err(EngineError::Conflict(text));
        }

        let found = host
            .images
            .values()
            .find(|image| image.id == spec.image || image.tags.contains(&spec.image));
        let Some(image) = found.cloned() else {
            return Err(EngineError::NotFound(format!("No such image: {}", spec.image)));
        };

        host.last_id += 1;
        let id = format!("{:064x}", host.last_id);
        let container = Container {
            id: id.clone(),
            labels: spec.labels.clone(),
            image_id: image.id,
            created_at: self.clock.now(),
            state: State::Created,
        };
        host.containers.insert(id.clone(), (spec.clone(), container));
        Ok(id)
    }

    async fn features(&self) -> Result<EngineFeatures> {
        Ok(self.lock_state_if_reachable()?.features.clone())
    }

    async fn disk_usage(&self, id: &str) -> Result<u64> {
        let host = self.lock_state_if_reachable()?;
        host.containers.get(id).ok_or_else(|| not_found(id))?;
        Ok(host.disk_usage.get(id).copied().unwrap_or(0))
    }

    async fn start(&self, id: &str) -> Result<()> {
        self.wait_while_blocked("start").await;
        let event = {
            let mut host = self.lock_state_if_reachable()?;
            let now = self.clock.now();
            let (_, container) = host.containers.get_mut(id).ok_or_else(|| not_found(id))?;

            container.state = State::Running { pid: 1, started_at: now };
            container_event(container, EventKind::Started)
        };
        self.broadcast_event(event);
        Ok(())
    }

    async fn stop(&self, id: &str, grace: Duration) -> Result<()> {
        self.lock_state_if_reachable()?.stops.entry(id.to_owned()).or_default().push(grace);
        self.wait_while_blocked("stop").await;
        self.mark_container_exited(id, 0);
        Ok(())
    }

    async fn remove(&self, id: &str) -> Result<()> {
        drop(self.lock_state_if_reachable()?);
        self.wait_while_blocked("remove").await;
        self.mark_container_exited(id, 137);
        let Some((_, container)) = self.lock_state_if_reachable()?.containers.remove(id) else {
            return Ok(());
        };
        self.broadcast_event(container_event(&container, EventKind::Removed));
        Ok(())
    }

    async fn update(&self, id: &str, resources: &Resources) -> Result<()> {
        let mut host = self.lock_state_if_reachable()?;
        if let Some(error) = &host.update_error {
            return Err(EngineError::Failed(error.clone()));
        }

        let (spec, _) = host.containers.get_mut(id).ok_or_else(|| not_found(id))?;
        let Resources { memory, oom_score_adj, .. } = spec.resources;
        let memory = if resources.memory == 0 { memory } else { resources.memory };
        spec.resources = Resources { memory, oom_score_adj, ..resources.clone() };
        Ok(())
    }

    async fn events(
        &self,
        label: &str,
        value: &str,
    ) -> Result<BoxStream<'static, Result<EngineEvent>>> {
        drop(self.lock_state_if_reachable()?);
        let label = label.to_owned();
        let value = value.to_owned();
        let filter = move |event: std::result::Result<EngineEvent, _>| {
            let event = event.map_err(|error| EngineError::Unreachable(format!("{error:?}")));
            let is_filtered = event
                .as_ref()
                .is_ok_and(|event: &EngineEvent| !has_label_value(&event.labels, &label, &value));
            std::future::ready((!is_filtered).then_some(event))
        };
        Ok(BroadcastStream::new(self.events.subscribe()).filter_map(filter).boxed())
    }

    async fn logs(&self, id: &str, query: &LogQuery) -> Result<OutputStream> {
        let host = self.lock_state_if_reachable()?;
        host.containers.get(id).ok_or_else(|| not_found(id))?;

        let text = host.logs.get(id).cloned().unwrap_or_default();
        let lines: Vec<&str> = text.split_inclusive('\n').collect();
        let skip = query.tail.map_or(0, |tail| lines.len().saturating_sub(tail as usize));
        let chunks: Vec<_> = lines[skip..]
            .iter()
            .map(|line| Ok(Output::Stdout(Bytes::from((*line).to_owned()))))
            .collect();
        Ok(futures::stream::iter(chunks).boxed())
    }

    async fn exec(&self, id: &str, spec: &ExecSpec) -> Result<Session> {
        let mut host = self.lock_state_if_reachable()?;
        let (container, _) = host.containers.get(id).ok_or_else(|| not_found(id))?;
        let (text, code) =
            host.exec.as_ref().map_or((String::new(), 0), |run| run(container, &spec.command));

        host.last_id += 1;
        let exec = format!("exec-{}", host.last_id);
        host.exits.insert(exec.clone(), code);
        let output = futures::stream::iter([Ok(Output::Stdout(Bytes::from(text)))]).boxed();
        Ok(Session { id: exec, output, input: Box::pin(tokio::io::sink()) })
    }

    async fn exec_exit(&self, exec: &str) -> Result<i32> {
        self.wait_while_blocked("exec_exit").await;
        self.lock_state_if_reachable()?.exits.get(exec).copied().ok_or_else(|| not_found(exec))
    }

    async fn exec_resize(&self, _exec: &str, _width: u16, _height: u16) -> Result<()> {
        self.lock_state_if_reachable().map(drop)
    }

    async fn exec_unread(&self, _exec: &str, _tty: bool) -> Result<()> {
        self.lock_state_if_reachable().map(drop)
    }

    async fn exec_kill(&self, exec: &str) -> Result<()> {
        self.lock_state_if_reachable()?.killed.push(exec.to_owned());
        Ok(())
    }

    async fn attach(&self, id: &str, _stdin: bool, _tty: bool) -> Result<Session> {
        let query = LogQuery { stdout: true, stderr: true, ..LogQuery::default() };
        let output = self.logs(id, &query).await?;
        Ok(Session { id: id.to_owned(), output, input: Box::pin(tokio::io::sink()) })
    }

    async fn attach_resize(&self, _id: &str, _width: u16, _height: u16) -> Result<()> {
        self.lock_state_if_reachable().map(drop)
    }

    async fn usage(&self, id: &str) -> Result<Usage> {
        self.lock_state_if_reachable()?.containers.get(id).ok_or_else(|| not_found(id))?;
        Ok(Usage { cpu_nanos: 1_000_000, memory: 4096, working_set: 4096, ..Usage::default() })
    }

    async fn image_healthcheck(&self, image: &str) -> Result<Vec<String>> {
        Ok(self.lock_state_if_reachable()?.healthchecks.get(image).cloned().unwrap_or_default())
    }

    async fn image(&self, name: &str) -> Result<Option<Image>> {
        let host = self.lock_state_if_reachable()?;
        let found = host
            .images
            .values()
            .find(|image| image.id == name || image.tags.iter().any(|tag| tag == name));

        let same_id = |found: &Image| -> Vec<String> {
            let entries = host.images.iter().filter(|(_, image)| image.id == found.id);
            entries.map(|(tag, _)| tag.clone()).collect()
        };
        Ok(found.map(|found| Image { tags: same_id(found), ..found.clone() }))
    }

    async fn images(&self) -> Result<Vec<Image>> {
        let mut by_id = BTreeMap::<String, Image>::new();
        for (tag, image) in &self.lock_state_if_reachable()?.images {
            let untagged = Image { tags: Vec::new(), ..image.clone() };
            by_id.entry(image.id.clone()).or_insert(untagged).tags.push(tag.clone());
        }
        Ok(by_id.into_values().collect())
    }

    async fn pull(&self, name: &str, credentials: Option<&Credentials>) -> Result<()> {
        let mut host = self.lock_state_if_reachable()?;
        host.pulls.push((name.to_owned(), credentials.cloned()));

        if !host.pullable.contains(name) {
            return Err(EngineError::NotFound(format!("manifest for {name} not found")));
        }
        let password = credentials.map(|given| &given.password);
        if host.passwords.get(name).is_some_and(|required| password != Some(required)) {
            return Err(EngineError::Failed("unauthorized: authentication required".to_owned()));
        }
        host.add_image(name);
        Ok(())
    }

    async fn load(&self, archive: ArchiveStream) -> Result<Vec<String>> {
        let unreadable = |error: std::io::Error| EngineError::Failed(error.to_string());
        let chunks: Vec<Bytes> = archive.try_collect().await.map_err(unreadable)?;

        let archive = chunks.concat();
        let mut names = Vec::new();
        let mut tar = tar::Archive::new(archive.as_slice());
        for entry in tar.entries().map_err(unreadable)? {
            let mut entry = entry.map_err(unreadable)?;
            if entry.path().map_err(unreadable)?.as_os_str() != "manifest.json" {
                continue;
            }

            let mut text = String::new();
            entry.read_to_string(&mut text).map_err(unreadable)?;
            let manifest: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
            let tags = manifest[0]["RepoTags"].as_array().cloned().unwrap_or_default();
            names.extend(tags.iter().filter_map(|tag| tag.as_str()).map(str::to_owned));
        }

        let mut host = self.lock_state_if_reachable()?;
        names.iter().for_each(|name| host.add_image(name));
        Ok(names)
    }

    async fn tag_image(&self, image: &str, name: &str) -> Result<()> {
        let missing = || EngineError::NotFound(format!("No such image: {image}"));
        let found = self.image(image).await?.ok_or_else(missing)?;
        let tagged = Image { tags: vec![name.to_owned()], ..found };
        self.state.lock().images.insert(name.to_owned(), tagged);
        Ok(())
    }

    async fn container_image_ids(&self) -> Result<BTreeSet<String>> {
        let host = self.lock_state_if_reachable()?;
        Ok(host.containers.values().map(|entry| entry.1.image_id.clone()).collect())
    }

    /// Exports a fake root filesystem with one file, `image-id`, which holds the id of the container's
    /// image.
    async fn export(&self, id: &str) -> Result<ArchiveStream> {
        let image_id = self.inspect(id).await?.image_id;
        let mut header = tar::Header::new_gnu();
        header.set_size(image_id.len() as u64);
        header.set_mode(0o644);
        header.set_uid(rustix::process::geteuid().as_raw().into());
        header.set_gid(rustix::process::getegid().as_raw().into());

        let mut tar = tar::Builder::new(Vec::new());
        let appended = tar.append_data(&mut header, "image-id", image_id.as_bytes());
        let archive = appended.and_then(|()| tar.into_inner()).map(Bytes::from);
        Ok(futures::stream::iter([archive]).boxed())
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        self.lock_state_if_reachable()?.images.retain(|tag, image| tag != name && image.id != name);
        Ok(())
    }
}
