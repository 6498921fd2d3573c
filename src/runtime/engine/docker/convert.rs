//! Pure conversions between the kubelet's types and the Docker Engine API's.
//!
//! A mistake here would drop a field silently, so each conversion is defined once and tested.

use std::collections::HashMap;

use bollard::auth::DockerCredentials;
use bollard::errors::Error;
use bollard::models;
use jiff::Timestamp;

use super::tuning::tuned;
use crate::object::lifecycle::HealthTimes;
use crate::runtime::engine::{
    Container, ContainerSpec, Credentials, Device, EngineError, EngineEvent, EngineInfo, EventKind,
    IDENTITY_TOKEN_USER, Image, Mount, Namespace, Propagation, Resources, Result, Security, State,
    Usage,
};

/// The number of log files that Docker keeps for a container.
pub(super) const LOG_FILES_MAX: u32 = 5;
/// The OCI annotation by which containerd's shim for runc finds the shim of a group.
const SHIM_GROUP: &str = "io.containerd.runc.v2.group";

/// Converts a bollard error, keeping Docker's message without bollard's prefix.
pub(super) fn to_engine_error(error: Error) -> EngineError {
    match error {
        Error::DockerResponseServerError { status_code, message } => match status_code {
            404 => EngineError::NotFound(message),
            409 => EngineError::Conflict(message),
            _ => EngineError::Failed(message),
        },
        Error::DockerStreamError { error } => EngineError::Failed(error),
        Error::SocketNotFoundError(path) => {
            EngineError::Unreachable(format!("no Docker socket at {path}"))
        }
        Error::RequestTimeoutError => {
            EngineError::Unreachable("request to the Docker engine timed out".to_owned())
        }
        other @ (Error::HyperResponseError { .. }
        | Error::HyperLegacyError { .. }
        | Error::IOError { .. }) => {
            let cause = connection_failure(&other.into());
            EngineError::Unreachable(format!("cannot connect to the Docker engine: {cause}"))
        }
        other => EngineError::Failed(other.to_string()),
    }
}

/// Describes the innermost cause. The errors around it only name the layers of the HTTP client.
fn connection_failure(error: &anyhow::Error) -> String {
    let cause = error.root_cause();

    match cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::NotFound) => "its socket does not exist".to_owned(),
        Some(std::io::ErrorKind::ConnectionRefused) => "nothing listens on its socket".to_owned(),
        _ => cause.to_string(),
    }
}

pub(super) fn to_docker_credentials(credentials: &Credentials) -> DockerCredentials {
    let Credentials { username, password, server } = credentials.clone();
    let base = DockerCredentials { serveraddress: Some(server), ..DockerCredentials::default() };
    match username == IDENTITY_TOKEN_USER {
        true => DockerCredentials { identitytoken: Some(password), ..base },
        false => DockerCredentials { username: Some(username), password: Some(password), ..base },
    }
}

/// Converts `X-Registry-Auth` to base64url. bollard writes standard base64; Docker silently ignores
/// credentials with a `+` or `/` in that encoding.
pub(super) fn url_safe_auth<B>(mut request: http::Request<B>) -> http::Request<B> {
    if let Some(value) = request.headers_mut().get_mut("x-registry-auth")
        && let Ok(text) = value.to_str()
        && let Ok(converted) = text.replace('+', "-").replace('/', "_").parse()
    {
        *value = converted;
    }
    request
}

/// Prefixes the request's path with an API version such as "/v1.41". bollard sends none, and Docker then
/// answers in its newest version, whose responses may differ.
pub(super) fn with_api_version<B>(request: http::Request<B>, prefix: &str) -> http::Request<B> {
    let path = request.uri().path_and_query().map_or("", |path| path.as_str());
    let versioned = format!("{prefix}{path}");
    with_path(request, &versioned)
}

/// Replaces the request's path and query.
pub(super) fn with_path<B>(mut request: http::Request<B>, path: &str) -> http::Request<B> {
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = path.parse().ok();
    if let Ok(uri) = http::Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
    request
}

pub(super) fn to_engine_info(info: models::SystemInfo) -> EngineInfo {
    let options = info.security_options.unwrap_or_default();
    let has = |name: &str| options.iter().any(|option| option.contains(&format!("name={name}")));
    EngineInfo {
        version: info.server_version.unwrap_or_default(),
        os_image: info.operating_system.unwrap_or_default(),
        root: info.docker_root_dir.unwrap_or_default(),
        cgroup_version: info.cgroup_version.map(|version| version.to_string()).unwrap_or_default(),
        seccomp: has("seccomp"),
        apparmor: has("apparmor"),
        memory_limits: info.memory_limit.unwrap_or(false),
    }
}

fn parse_timestamp(text: Option<&str>) -> Option<Timestamp> {
    // Docker reports an unset time as the year 1.
    text.filter(|text| !text.starts_with("0001")).and_then(|text| text.parse().ok())
}

pub(super) fn to_engine_container(found: models::ContainerInspectResponse) -> Result<Container> {
    let id = found.id.unwrap_or_default();
    let created_at = parse_timestamp(found.created.as_deref()).unwrap_or(Timestamp::UNIX_EPOCH);
    let labels = found.config.and_then(|config| config.labels).unwrap_or_default();
    let Some(state) = found.state else {
        return Err(EngineError::Failed(format!("container {id} has no state")));
    };

    Ok(Container {
        id,
        labels: labels.into_iter().collect(),
        image_id: found.image.unwrap_or_default(),
        created_at,
        state: container_state(state, created_at),
    })
}

/// Converts the entry in a list of a container that Docker is still starting.
pub(super) fn to_starting_container(summary: models::ContainerSummary) -> Container {
    Container {
        id: summary.id.unwrap_or_default(),
        labels: summary.labels.unwrap_or_default().into_iter().collect(),
        image_id: summary.image_id.unwrap_or_default(),
        created_at: Timestamp::from_second(summary.created.unwrap_or(0)).unwrap_or_default(),
        state: State::Created,
    }
}

fn container_state(state: models::ContainerState, created_at: Timestamp) -> State {
    let started_at = parse_timestamp(state.started_at.as_deref());
    let finished_at = parse_timestamp(state.finished_at.as_deref());
    let error = state.error.unwrap_or_default();

    if state.running == Some(true) {
        let started_at = started_at.unwrap_or(created_at);
        return State::Running { pid: state.pid.unwrap_or(0), started_at };
    }
    if started_at.is_none() && finished_at.is_none() && error.is_empty() {
        return State::Created;
    }

    State::Exited {
        code: i32::try_from(state.exit_code.unwrap_or(0)).unwrap_or(i32::MAX),
        started_at,
        finished_at: finished_at.unwrap_or(created_at),
        oom: state.oom_killed.unwrap_or(false),
        error,
    }
}

pub(super) fn to_engine_event(event: models::EventMessage) -> Option<EngineEvent> {
    let kind = match event.action.as_deref()? {
        "start" => EventKind::Started,
        "kill" => EventKind::Signalled,
        "die" => EventKind::Died,
        "destroy" => EventKind::Removed,
        _ => return None,
    };
    let actor = event.actor?;
    let labels = actor.attributes.unwrap_or_default().into_iter().collect();
    Some(EngineEvent { id: actor.id?, labels, kind })
}

pub(super) fn image_from_inspect(image: models::ImageInspect) -> Image {
    let config = image.config.unwrap_or_default();
    let is_non_empty =
        |list: &Option<Vec<String>>| list.as_ref().is_some_and(|list| !list.is_empty());
    Image {
        id: image.id.unwrap_or_default(),
        size: image.size.unwrap_or(0),
        has_command: is_non_empty(&config.cmd) || is_non_empty(&config.entrypoint),
        user: config.user.unwrap_or_default(),
        env: config.env.unwrap_or_default(),
        ..named_image(image.repo_tags.unwrap_or_default(), image.repo_digests.unwrap_or_default())
    }
}

/// Returns an image with its names in the same form for both of Docker's image stores. The containerd store
/// lists a name that was pulled by digest as it was written, among the tags as well as the digests.
fn named_image(tags: Vec<String>, digests: Vec<String>) -> Image {
    let mut image = Image::default();
    for name in digests.iter().chain(&tags).filter_map(|name| digest_name(name)) {
        if !image.digests.contains(&name) {
            image.digests.push(name);
        }
    }

    image.tags = tags.into_iter().filter(|name| !name.contains('@')).collect();
    image
}

/// Returns `REPOSITORY@DIGEST` if a name has a digest.
fn digest_name(name: &str) -> Option<String> {
    let (tagged, digest) = name.split_once('@')?;
    let repository = match tagged.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        // A colon before the last slash belongs to the registry's port.
        _ => tagged,
    };
    Some(format!("{repository}@{digest}"))
}

pub(super) fn healthcheck_command(image: models::ImageInspect) -> Vec<String> {
    let config = image.config.unwrap_or_default();
    let test = config.healthcheck.and_then(|check| check.test).unwrap_or_default();
    let shell = config.shell.filter(|shell| !shell.is_empty());
    let shell = shell.unwrap_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()]);
    match test.split_first() {
        Some((form, words)) if form == "CMD" => words.to_vec(),
        Some((form, words)) if form == "CMD-SHELL" => [shell.as_slice(), words].concat(),
        _ => Vec::new(),
    }
}

/// Docker's times are in nanoseconds, and zero stands for the default.
pub(super) fn health_times(image: models::ImageInspect) -> HealthTimes {
    let check = image.config.and_then(|config| config.healthcheck).unwrap_or_default();
    let positive = |number: Option<i64>| u64::try_from(number?).ok().filter(|number| *number > 0);
    let milliseconds = |time: Option<i64>| Some(positive(time)?.div_ceil(1_000_000));

    HealthTimes {
        interval: milliseconds(check.interval),
        timeout: milliseconds(check.timeout),
        start_period: milliseconds(check.start_period),
        start_interval: milliseconds(check.start_interval),
        retries: positive(check.retries),
    }
}

pub(super) fn image_from_summary(image: models::ImageSummary) -> Image {
    Image { id: image.id, size: image.size, ..named_image(image.repo_tags, image.repo_digests) }
}

pub(super) fn usage_from_stats(stats: models::ContainerStatsResponse) -> Usage {
    let memory = stats.memory_stats.unwrap_or_default();
    let details = memory.stats.unwrap_or_default();
    let detail = |names: [&str; 2]| names.iter().find_map(|name| details.get(*name)).copied();
    let used = memory.usage.unwrap_or(0);
    let inactive = detail(["total_inactive_file", "inactive_file"]).unwrap_or(0);

    Usage {
        cpu_nanos: stats
            .cpu_stats
            .and_then(|cpu| cpu.cpu_usage)
            .and_then(|usage| usage.total_usage)
            .unwrap_or(0),
        memory: used,
        working_set: used.saturating_sub(inactive),
        rss: detail(["total_rss", "anon"]).unwrap_or(0),
        page_faults: detail(["total_pgfault", "pgfault"]).unwrap_or(0),
        major_page_faults: detail(["total_pgmajfault", "pgmajfault"]).unwrap_or(0),
        pids: stats.pids_stats.and_then(|pids| pids.current).unwrap_or(0),
    }
}

fn non_empty_list(list: &[String]) -> Option<Vec<String>> {
    (!list.is_empty()).then(|| list.to_vec())
}

fn non_empty_string(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn non_zero(value: i64) -> Option<i64> {
    (value != 0).then_some(value)
}

fn namespace_mode(namespace: &Namespace, own: &str, shared: &str) -> Option<String> {
    non_empty_string(&match namespace {
        Namespace::Own => own.to_owned(),
        Namespace::Shared => shared.to_owned(),
        Namespace::Host => "host".to_owned(),
        Namespace::Of(id) => format!("container:{id}"),
    })
}

fn to_docker_mount(mount: &Mount, spec: &ContainerSpec) -> models::Mount {
    use models::MountBindOptionsPropagationEnum as Mode;
    let propagation = match mount.propagation {
        // Let Docker choose the mount propagation: it uses rprivate, except for paths that contain or lie
        // inside its data root, where it requires rslave.
        Propagation::Private => None,
        Propagation::FromHost => Some(Mode::RSLAVE),
        Propagation::Both => Some(Mode::RSHARED),
    };

    // From version 25, Docker makes submounts read-only unless it is told not to.
    let is_recursive = spec.recursive_read_only.contains(&mount.target);
    let bind_options = models::MountBindOptions {
        propagation,
        read_only_non_recursive: (mount.read_only && !is_recursive).then_some(true),
        read_only_force_recursive: (mount.read_only && is_recursive).then_some(true),
        ..Default::default()
    };

    models::Mount {
        source: Some(mount.source.clone()),
        target: Some(mount.target.clone()),
        typ: Some(models::MountType::BIND),
        read_only: Some(mount.read_only),
        bind_options: Some(bind_options),
        ..Default::default()
    }
}

fn to_device_mapping(device: &Device) -> models::DeviceMapping {
    models::DeviceMapping {
        path_on_host: Some(device.source.clone()),
        path_in_container: Some(device.target.clone()),
        cgroup_permissions: Some(if device.read_only { "r" } else { "rwm" }.to_owned()),
    }
}

fn cdi_requests(names: &[String]) -> Option<Vec<models::DeviceRequest>> {
    let request = models::DeviceRequest {
        driver: Some("cdi".to_owned()),
        device_ids: Some(non_empty_list(names)?),
        ..Default::default()
    };
    Some(vec![request])
}

fn security_options(security: &Security) -> Vec<String> {
    let mut options = Vec::new();
    if security.no_new_privileges {
        options.push("no-new-privileges".to_owned());
    }
    if !security.seccomp.is_empty() {
        options.push(format!("seccomp={}", security.seccomp));
    }
    if !security.apparmor.is_empty() {
        options.push(format!("apparmor={}", security.apparmor));
    }
    options.extend(security.selinux.iter().map(|label| format!("label={label}")));
    options
}

/// The Docker log driver configuration, with upstream's log rotation (10 MiB, 5 files).
fn log_config(spec: &ContainerSpec) -> models::HostConfigLogConfig {
    if spec.discards_output {
        return models::HostConfigLogConfig { typ: Some("none".to_owned()), config: None };
    }

    let files = LOG_FILES_MAX.to_string();
    // Docker would take `compress` from its own configuration, but the node reads the rotated files itself.
    let options = [("max-size", "10m"), ("max-file", files.as_str()), ("compress", "false")];
    let options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));
    models::HostConfigLogConfig {
        typ: Some("json-file".to_owned()),
        config: Some(HashMap::from(options)),
    }
}

fn host_config(spec: &ContainerSpec) -> models::HostConfig {
    let Resources { cpu_shares, cpu_quota, cpu_period, memory, oom_score_adj } = spec.resources;
    let security = &spec.security;
    let open_files = spec.open_files_limit.map(|limit| models::ResourcesUlimits {
        name: Some("nofile".to_owned()),
        soft: Some(limit),
        hard: Some(limit),
    });

    models::HostConfig {
        devices: Some(spec.devices.iter().map(to_device_mapping).collect()),
        device_requests: cdi_requests(&spec.cdi_devices),
        cgroup_parent: non_empty_string(&spec.cgroup_parent),
        runtime: non_empty_string(&spec.runtime),
        annotations: non_empty_string(&spec.shim_group)
            .map(|group| HashMap::from([(SHIM_GROUP.to_owned(), group)])),
        pids_limit: spec.pids_limit,
        ulimits: open_files.map(|limit| vec![limit]),
        cpu_shares: non_zero(cpu_shares),
        cpu_quota: non_zero(cpu_quota),
        cpu_period: non_zero(cpu_period),
        memory: non_zero(memory),
        // A memory+swap limit equal to the memory limit disables swap, as upstream does by default.
        memory_swap: non_zero(memory),
        oom_score_adj: Some(oom_score_adj),
        log_config: Some(log_config(spec)),
        network_mode: namespace_mode(&spec.network, "none", "none"),
        ipc_mode: namespace_mode(&spec.ipc, "private", "shareable"),
        pid_mode: namespace_mode(&spec.pid, "", ""),
        uts_mode: (spec.network == Namespace::Host).then(|| "host".to_owned()),
        // Pods are in the host's user namespace, also if Docker is set to remap users.
        userns_mode: Some("host".to_owned()),
        cgroupns_mode: security.privileged.then_some(models::HostConfigCgroupnsModeEnum::HOST),
        mounts: Some(spec.mounts.iter().map(|mount| to_docker_mount(mount, spec)).collect()),
        cap_add: non_empty_list(&security.cap_add),
        cap_drop: non_empty_list(&security.cap_drop),
        group_add: non_empty_list(&spec.groups),
        privileged: Some(security.privileged),
        readonly_rootfs: Some(security.read_only_root),
        security_opt: Some(security_options(security)),
        masked_paths: security.unmasked_proc.then(Vec::new),
        readonly_paths: security.unmasked_proc.then(Vec::new),
        sysctls: (!spec.sysctls.is_empty()).then(|| spec.sysctls.clone().into_iter().collect()),
        ..Default::default()
    }
}

pub(super) fn container_update_body(resources: &Resources) -> models::ContainerUpdateBody {
    // In an update, Docker reads 0 as "unchanged" and -1 as "unlimited".
    models::ContainerUpdateBody {
        cpu_shares: non_zero(resources.cpu_shares),
        cpu_quota: non_zero(resources.cpu_quota).or(Some(-1)),
        cpu_period: non_zero(resources.cpu_period),
        memory: non_zero(resources.memory),
        // Docker refuses a memory limit above the memory+swap limit, so both change together.
        memory_swap: non_zero(resources.memory),
        ..Default::default()
    }
}

pub(super) fn container_create_body(spec: &ContainerSpec) -> models::ContainerCreateBody {
    // Docker converts the stop timeout from seconds to nanoseconds, which must not overflow.
    let seconds =
        |timeout: std::time::Duration| i32::try_from(timeout.as_secs()).unwrap_or(i32::MAX);

    models::ContainerCreateBody {
        stop_timeout: spec.stop_timeout.map(|timeout| i64::from(seconds(timeout))),
        hostname: non_empty_string(&spec.hostname),
        user: non_empty_string(&spec.user),
        tty: Some(spec.tty),
        open_stdin: Some(spec.stdin),
        stdin_once: Some(spec.stdin_once),
        env: non_empty_list(&spec.env),
        cmd: non_empty_list(&spec.args),
        entrypoint: non_empty_list(&spec.command),
        image: Some(spec.image.clone()),
        working_dir: non_empty_string(&spec.working_dir),
        labels: Some(spec.labels.clone().into_iter().collect()),
        stop_signal: non_empty_string(&spec.stop_signal),
        // The kubelet runs its own probes, so the image's HEALTHCHECK would only waste resources.
        healthcheck: Some(models::HealthConfig {
            test: Some(vec!["NONE".to_owned()]),
            ..Default::default()
        }),
        host_config: Some(tuned(host_config(spec), &spec.tuning)),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stopped_engine_is_described_in_plain_words() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        std::fs::write(&socket, "").unwrap();

        let version = bollard::API_DEFAULT_VERSION;
        let docker = bollard::Docker::connect_with_unix(socket.to_str().unwrap(), 60, version);
        let error = to_engine_error(docker.unwrap().ping().await.unwrap_err());

        assert!(error.to_string().ends_with("engine: nothing listens on its socket"), "{error}");
    }

    #[test]
    fn docker_can_decode_any_registry_password() {
        use base64::Engine;
        use base64::engine::general_purpose::{STANDARD, URL_SAFE};
        let credentials = r#"{"password":"Ab18Q~x~y~z???>>>äöü"}"#;
        assert!(URL_SAFE.decode(STANDARD.encode(credentials)).is_err());
        let request =
            http::Request::post("/").header("X-Registry-Auth", STANDARD.encode(credentials));
        let request = url_safe_auth(request.body(()).unwrap());
        let decoded = URL_SAFE.decode(&request.headers()["x-registry-auth"]).unwrap();
        assert_eq!(decoded, credentials.as_bytes());
    }

    #[test]
    fn create_body_includes_every_spec_field() {
        let spec = ContainerSpec {
            name: "n".into(),
            image: "i".into(),
            command: vec!["/c".into()],
            args: vec!["a".into()],
            user: "1:2".into(),
            groups: vec!["3".into()],
            tty: true,
            stdin: true,
            stdin_once: true,
            network: Namespace::Of("s".into()),
            ipc: Namespace::Of("s".into()),
            pid: Namespace::Host,
            sysctls: [("kernel.shm_rmid_forced".to_owned(), "1".to_owned())].into(),
            mounts: vec![Mount {
                source: "/a".into(),
                target: "/b".into(),
                read_only: true,
                propagation: Propagation::Both,
            }],
            resources: Resources {
                cpu_shares: 102,
                cpu_quota: 5000,
                cpu_period: 100_000,
                memory: 1 << 20,
                oom_score_adj: -997,
            },
            security: Security {
                cap_add: vec!["NET_ADMIN".into()],
                no_new_privileges: true,
                seccomp: "unconfined".into(),
                apparmor: "p".into(),
                selinux: vec!["level:s0".into()],
                read_only_root: true,
                unmasked_proc: true,
                ..Security::default()
            },
            ..ContainerSpec::default()
        };
        let body = serde_json::to_value(container_create_body(&spec)).unwrap();
        let host = &body["HostConfig"];
        assert_eq!(body["Entrypoint"], serde_json::json!(["/c"]));
        assert_eq!(body["User"], "1:2");
        assert_eq!(body["StdinOnce"], true);
        assert_eq!(host["NetworkMode"], "container:s");
        assert_eq!(host["PidMode"], "host");
        assert_eq!(host["Memory"], 1 << 20);
        assert_eq!(host["MemorySwap"], 1 << 20);
        assert_eq!(host["OomScoreAdj"], -997);
        assert_eq!(host["Mounts"][0]["BindOptions"]["Propagation"], "rshared");
        assert_eq!(host["MaskedPaths"], serde_json::json!([]));
        let options = ["no-new-privileges", "seccomp=unconfined", "apparmor=p", "label=level:s0"];
        assert_eq!(host["SecurityOpt"], serde_json::json!(options));
    }

    #[test]
    fn create_body_includes_every_option() {
        let spec = ContainerSpec {
            devices: vec![Device { source: "/dev/a".into(), target: "/b".into(), read_only: true }],
            cdi_devices: vec!["a.io/b=c".into()],
            cgroup_parent: "/kubepods/pod1".into(),
            stop_timeout: Some(std::time::Duration::from_secs(120)),
            runtime: "runsc".into(),
            open_files_limit: Some(4096),
            pids_limit: Some(100),
            shim_group: "group".into(),
            discards_output: true,
            ..ContainerSpec::default()
        };
        let body = container_create_body(&spec);
        let body = serde_json::to_value(body).unwrap();
        let host = &body["HostConfig"];
        assert_eq!(body["StopTimeout"], 120);
        assert_eq!(host["Devices"][0]["CgroupPermissions"], "r");
        assert_eq!(
            host["DeviceRequests"],
            serde_json::json!([{"Driver": "cdi", "DeviceIDs": ["a.io/b=c"]}])
        );
        assert_eq!(host["CgroupParent"], "/kubepods/pod1");
        assert_eq!(host["Annotations"][SHIM_GROUP], "group");
        assert_eq!(host["LogConfig"]["Type"], "none");
        assert_eq!(host["PidsLimit"], 100);
        assert_eq!(host["Runtime"], "runsc");
        let limits = serde_json::json!([{"Name": "nofile", "Soft": 4096, "Hard": 4096}]);
        assert_eq!(host["Ulimits"], limits);
    }

    #[test]
    fn docker_keeps_five_log_files_of_ten_megabytes() {
        let options = log_config(&ContainerSpec::default()).config.unwrap();
        assert_eq!([&options["max-file"], &options["max-size"]], ["5", "10m"]);
        assert_eq!(options["compress"], "false");
    }

    #[test]
    fn an_update_removes_the_cpu_quota_and_moves_the_swap_limit() {
        let body = container_update_body(&Resources { memory: 1 << 30, ..Resources::default() });
        assert_eq!((body.cpu_quota, body.memory_swap), (Some(-1), Some(1 << 30)));
    }

    #[test]
    fn requests_carry_the_api_version() {
        let request = http::Request::get("unix://2f/containers/json?all=true").body(()).unwrap();
        let request = with_api_version(request, "/v1.41");
        assert_eq!(request.uri().to_string(), "unix://2f/v1.41/containers/json?all=true");
    }

    #[test]
    fn created_state_is_distinguished_from_a_start_failure() {
        let never = models::ContainerState {
            running: Some(false),
            started_at: Some("0001-01-01T00:00:00Z".into()),
            finished_at: Some("0001-01-01T00:00:00Z".into()),
            ..Default::default()
        };
        let at = Timestamp::UNIX_EPOCH;
        assert_eq!(container_state(never.clone(), at), State::Created);
        let failed = models::ContainerState {
            error: Some("no such file".into()),
            exit_code: Some(127),
            ..never
        };
        assert!(matches!(container_state(failed, at), State::Exited { code: 127, .. }));
    }

    #[test]
    fn submounts_are_read_only_on_request_only() {
        let mounts = [("/plain", true), ("/recursive", true), ("/writable", false)].map(
            |(target, read_only)| Mount { target: target.into(), read_only, ..Mount::default() },
        );
        let recursive_read_only = vec!["/recursive".to_owned()];
        let spec = ContainerSpec { recursive_read_only, ..ContainerSpec::default() };

        let found = mounts.map(|mount| to_docker_mount(&mount, &spec).bind_options);
        let expected = serde_json::json!([
            {"ReadOnlyNonRecursive": true}, {"ReadOnlyForceRecursive": true}, {}]);
        assert_eq!(serde_json::to_value(found).unwrap(), expected);
    }

    #[test]
    fn only_privileged_containers_get_the_cgroup_namespace_of_the_host() {
        let host = Some(models::HostConfigCgroupnsModeEnum::HOST);
        for (privileged, expected) in [(false, None), (true, host)] {
            let security = Security { privileged, ..Security::default() };
            let spec = ContainerSpec { security, ..ContainerSpec::default() };

            let config = host_config(&spec);
            assert_eq!(config.cgroupns_mode, expected);
            assert_eq!(config.userns_mode.as_deref(), Some("host"));
        }
    }

    #[test]
    fn names_with_a_digest_are_listed_once_and_without_a_tag() {
        let tags = ["r:5000/a:1", "r:5000/a:1@sha256:d", "r:5000/a@sha256:d"].map(String::from);
        let digests = ["r:5000/a:1@sha256:d", "r:5000/a@sha256:d", "sha256:d"].map(String::from);

        let image = named_image(tags.into(), digests.into());
        assert_eq!(image.tags, ["r:5000/a:1"]);
        assert_eq!(image.digests, ["r:5000/a@sha256:d"]);
    }
}
