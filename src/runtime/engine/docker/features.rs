//! Finds out what a Docker installation supports, and where it keeps its images.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::{LocalNodeState, Runtime, SystemInfo};
use prost::Message;
use serde::Deserialize;

use crate::runtime::engine::{EngineFeatures, Limitation};
use crate::runtime::grpc;

/// The type of containerd's plug-ins that store layers.
const SNAPSHOTTER: &str = "io.containerd.snapshotter.v1";
const CONTAINERD_TIMEOUT: Duration = Duration::from_secs(5);
/// The key of a runtime's status that holds the output of its `features` command.
const OCI_FEATURES: &str = "org.opencontainers.runtime-spec.features";

pub(super) async fn detect(info: SystemInfo) -> EngineFeatures {
    let driver = info.cgroup_driver.as_ref().map(ToString::to_string);
    let mut runtimes: Vec<String> =
        info.runtimes.iter().flatten().map(|(name, _)| name.clone()).collect();
    runtimes.sort();

    let registries = info.registry_config.clone().unwrap_or_default();
    let named = registries.index_configs.into_iter().flatten();
    let insecure = named.filter(|(_, index)| index.secure == Some(false)).map(|(name, _)| name);
    let mut insecure_registries = registries.insecure_registry_cidrs.unwrap_or_default();
    insecure_registries.extend(insecure);
    insecure_registries.sort();

    EngineFeatures {
        cgroup_driver: driver.filter(|driver| driver != "none").unwrap_or_default(),
        runtimes,
        live_restore: info.live_restore_enabled.unwrap_or(false),
        is_in_swarm: is_in_swarm(&info),
        recursive_read_only_runtimes: recursive_read_only_runtimes(&info),
        image_directory: image_directory(&info).await,
        limitations: limitations(&info),
        has_proxy: info.https_proxy.iter().chain(&info.http_proxy).any(|url| !url.is_empty()),
        insecure_registries,
        hub_mirrors: registries.mirrors.unwrap_or_default(),
        uses_selinux: info.security_options.iter().flatten().any(|it| it == "name=selinux"),
        cdi_directories: info.cdi_spec_dirs.iter().flatten().map(PathBuf::from).collect(),
        has_shim_groups: version_numbers(info.server_version.as_deref()) >= [24, 0, 0],
        containerd_revision: info.containerd_commit.and_then(|it| it.id).unwrap_or_default(),
    }
}

/// A node that is pending, locked or failed has a swarm's state on its disk too.
fn is_in_swarm(info: &SystemInfo) -> bool {
    let state = info.swarm.as_ref().and_then(|swarm| swarm.local_node_state);
    !matches!(state, None | Some(LocalNodeState::EMPTY | LocalNodeState::INACTIVE))
}

/// Returns the leading numbers of a version such as "20.10.24+dfsg1". Missing ones are 0.
fn version_numbers(version: Option<&str>) -> [u32; 3] {
    let mut parts = version.unwrap_or("").split(|character: char| !character.is_ascii_digit());
    std::array::from_fn(|_| parts.next().and_then(|part| part.parse().ok()).unwrap_or(0))
}

fn limitations(info: &SystemInfo) -> Vec<Limitation> {
    let mut found = Vec::new();
    if info.docker_root_dir.as_deref().is_some_and(|root| root.starts_with("/var/snap/docker/")) {
        found.push(Limitation::Snap);
    }
    if info.security_options.iter().flatten().any(|option| option == "name=userns") {
        found.push(Limitation::RemappedUsers);
    }

    // These releases empty the permitted set of other users than root, and `no_new_privs` then keeps a
    // program's file capabilities from filling it (moby issue 45491).
    let version = version_numbers(info.server_version.as_deref());
    if matches!(version, [20, 10, 14..=u32::MAX] | [23, 0, 0..=6] | [24, 0, 0..=5]) {
        found.push(Limitation::IgnoresFileCapabilities);
    }

    if has_containerd_store(info) && version < [29, 1, 2] {
        found.push(Limitation::OmitsImageConfiguration);
    }
    found
}

pub(super) fn has_containerd_store(info: &SystemInfo) -> bool {
    info.driver_status.iter().flatten().any(|pair| *pair == ["driver-type", SNAPSHOTTER])
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct OciFeatures {
    mount_options: Vec<String>,
}

/// Applies the rule by which Docker accepts `ReadOnlyForceRecursive`. Runtimes have a status from Docker 25.
fn recursive_read_only_runtimes(info: &SystemInfo) -> Vec<String> {
    if version_numbers(info.kernel_version.as_deref()) < [5, 12, 0] {
        return Vec::new();
    }

    let capable = info.runtimes.iter().flatten().filter(|(_, runtime)| has_rro_option(runtime));
    let mut names: Vec<String> = capable.map(|(name, _)| name.clone()).collect();
    if info.default_runtime.as_ref().is_some_and(|default| names.contains(default)) {
        names.push(String::new());
    }
    names
}

fn has_rro_option(runtime: &Runtime) -> bool {
    let text = runtime.status.as_ref().and_then(|status| status.get(OCI_FEATURES));
    let features = text.and_then(|text| serde_json::from_str::<OciFeatures>(text).ok());
    features.is_some_and(|features| features.mount_options.iter().any(|option| option == "rro"))
}

/// Returns where containerd keeps the layers, if Docker uses the containerd image store.
async fn image_directory(info: &SystemInfo) -> Option<PathBuf> {
    if !has_containerd_store(info) {
        return None;
    }

    let socket = info.containerd.as_ref().and_then(|containerd| containerd.address.as_deref());
    if let (Some(socket), Some(snapshotter)) = (socket, &info.driver)
        && let Some(root) = ask_containerd(Path::new(socket), snapshotter).await
    {
        return Some(root);
    }

    // Docker names containerd's socket only from version 27. These are the default roots of the host's
    // containerd, and of one that Docker starts itself.
    let own = Path::new(info.docker_root_dir.as_deref()?).join("containerd/daemon");
    match tokio::fs::try_exists(&own).await {
        Ok(true) => Some(own),
        _ => Some(PathBuf::from("/var/lib/containerd")),
    }
}

#[derive(Clone, PartialEq, Message)]
struct PluginsRequest {
    #[prost(string, repeated, tag = "1")]
    filters: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct PluginsResponse {
    #[prost(message, repeated, tag = "1")]
    plugins: Vec<Plugin>,
}

#[derive(Clone, PartialEq, Message)]
struct Plugin {
    #[prost(btree_map = "string, string", tag = "5")]
    exports: BTreeMap<String, String>,
}

/// Returns the directory of a snapshotter, which Docker's API does not tell.
async fn ask_containerd(socket: &Path, snapshotter: &str) -> Option<PathBuf> {
    let method = "containerd.services.introspection.v1.Introspection/Plugins";
    let request =
        PluginsRequest { filters: vec![format!("type=={SNAPSHOTTER},id=={snapshotter}")] };

    match grpc::call::<PluginsResponse>(socket, method, &request, CONTAINERD_TIMEOUT).await {
        Ok(response) => response.plugins.first()?.exports.get("root").map(PathBuf::from),
        Err(error) => {
            tracing::debug!("failed to ask containerd for its directory: {error:#}");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    async fn detect_from(info: Value) -> EngineFeatures {
        detect(serde_json::from_value(info).unwrap()).await
    }

    #[tokio::test]
    async fn limitations_follow_the_release_and_the_settings() {
        let capabilities = Some(Limitation::IgnoresFileCapabilities);
        let configuration = Some(Limitation::OmitsImageConfiguration);
        let containerd = [["driver-type", SNAPSHOTTER]];

        for (info, expected) in [
            (json!({"ServerVersion": "29.1.1", "DriverStatus": containerd}), configuration),
            (json!({"ServerVersion": "29.1.2", "DriverStatus": containerd}), None),
            (json!({"ServerVersion": "20.10.24+dfsg1"}), capabilities),
            (json!({"ServerVersion": "24.0.5"}), capabilities),
            (json!({"ServerVersion": "23.0.7"}), None),
            (json!({"ServerVersion": "28.5.2", "SecurityOptions": ["name=cgroupns"]}), None),
            (json!({"SecurityOptions": ["name=userns"]}), Some(Limitation::RemappedUsers)),
            (json!({"DockerRootDir": "/var/snap/docker/common/x"}), Some(Limitation::Snap)),
        ] {
            assert_eq!(detect_from(info.clone()).await.limitations, expected.as_slice(), "{info}");
        }
    }

    #[tokio::test]
    async fn shim_groups_need_docker_24() {
        for (version, expected) in [("23.0.15", false), ("24.0.0", true), ("26.1.5+dfsg1", true)] {
            let features = detect_from(json!({"ServerVersion": version})).await;
            assert_eq!(features.has_shim_groups, expected, "{version}");
        }
    }

    #[tokio::test]
    async fn recursive_read_only_mounts_need_the_kernel_and_the_runtime() {
        let mut info = json!({"KernelVersion": "6.1.0-18-amd64", "DefaultRuntime": "runc",
            "Runtimes": {"old": {}, "runc": {"status": {OCI_FEATURES: r#"{"mountOptions":["rro"]}"#}}}});
        assert_eq!(detect_from(info.clone()).await.recursive_read_only_runtimes, ["runc", ""]);

        info["KernelVersion"] = json!("5.10.0");
        assert!(detect_from(info).await.recursive_read_only_runtimes.is_empty());
    }

    #[tokio::test]
    async fn only_the_containerd_store_has_its_own_image_directory() {
        let root = tempfile::tempdir().unwrap();
        let mut info = json!({"DockerRootDir": root.path(), "DriverStatus": [["a", "b"]]});
        assert_eq!(detect_from(info.clone()).await.image_directory, None);

        info["DriverStatus"] = json!([["driver-type", SNAPSHOTTER]]);
        let found = detect_from(info.clone()).await.image_directory;
        assert_eq!(found, Some("/var/lib/containerd".into()));

        let own = root.path().join("containerd/daemon");
        std::fs::create_dir_all(&own).unwrap();
        assert_eq!(detect_from(info).await.image_directory, Some(own));
    }
}
