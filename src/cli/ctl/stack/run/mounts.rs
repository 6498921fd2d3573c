//! The mounts that `stack run --volume` adds to those of the service.

use std::path::Path;
use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::{
    EmptyDirVolumeSource, HostPathVolumeSource, PersistentVolumeClaimVolumeSource, PodSpec, Volume,
    VolumeMount,
};
use serde_json::json;

use crate::cli::ctl::stack::local_node;
use crate::cli::ctl::stack::objects::{self, Stack, empty_if_unreadable};
use crate::compose::names::{external_name, object_name};
use crate::model::stack::one_off::EXTRA_VOLUME_PREFIX;
use crate::object::{Value, meta};

#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    Empty,
    /// An absolute path of this machine.
    Path(String),
    Volume(String),
}

/// A value of `--volume`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ExtraMount {
    source: Source,
    target: String,
    is_read_only: bool,
}

impl FromStr for ExtraMount {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (source, target, mode) = match Vec::from_iter(text.split(':'))[..] {
            [target] => ("", target, "rw"),
            [source, target] => (source, target, "rw"),
            [source, target, mode @ ("ro" | "rw")] => (source, target, mode),
            _ => bail!("write TARGET or SOURCE:TARGET, which may end with :ro or :rw"),
        };
        ensure!(target.starts_with('/'), "the path in the container must be absolute");

        let source = match source {
            "" => Source::Empty,
            path if path.starts_with(['/', '.']) => {
                let path = Path::new(path).canonicalize().or_else(|_| std::path::absolute(path))?;
                Source::Path(path.to_str().context("the path is not UTF-8")?.to_owned())
            }
            name => Source::Volume(name.to_owned()),
        };
        Ok(Self { source, target: target.to_owned(), is_read_only: mode == "ro" })
    }
}

/// Adds mounts to a pod. One replaces the service's own mount at the same path.
pub(super) async fn add(stack: &Stack<'_>, mounts: &[ExtraMount], pod: &mut PodSpec) -> Result<()> {
    for (index, mount) in mounts.iter().enumerate() {
        let mut volume =
            Volume { name: format!("{EXTRA_VOLUME_PREFIX}{index}"), ..Volume::default() };
        match &mount.source {
            Source::Empty => volume.empty_dir = Some(EmptyDirVolumeSource::default()),
            Source::Path(path) => {
                let node = this_node(stack).await.context(
                    "--volume: this machine is not a node, so no container can mount its files; pass \
                     them through standard input",
                )?;
                keep_on_node(pod, &node)?;
                volume.host_path = Some(HostPathVolumeSource { path: path.clone(), type_: None });
            }
            Source::Volume(name) => {
                let claim_name = find_claim(stack, name).await?;
                volume.persistent_volume_claim =
                    Some(PersistentVolumeClaimVolumeSource { claim_name, read_only: None });
            }
        }
        mount.add_to(pod, volume);
    }
    Ok(())
}

impl ExtraMount {
    fn add_to(&self, pod: &mut PodSpec, volume: Volume) {
        // A pod names each PVC once.
        let volumes = pod.volumes.get_or_insert_default();
        let claim = &volume.persistent_volume_claim;
        let same =
            volumes.iter().find(|own| claim.is_some() && own.persistent_volume_claim == *claim);
        let name = same.unwrap_or(&volume).name.clone();
        if same.is_none() {
            volumes.push(volume);
        }

        let Some(container) = pod.containers.first_mut() else { return };
        let mounts = container.volume_mounts.get_or_insert_default();
        mounts.retain(|own| Path::new(&own.mount_path) != Path::new(&self.target));
        mounts.push(VolumeMount {
            name,
            mount_path: self.target.clone(),
            read_only: self.is_read_only.then_some(true),
            ..VolumeMount::default()
        });
    }
}

pub(super) async fn this_node(stack: &Stack<'_>) -> Option<String> {
    local_node::find(&empty_if_unreadable(objects::list(stack.session, &["nodes"], "", "").await))
}

/// Adds to the pod's own demands that it runs on one node.
pub(super) fn keep_on_node(pod: &mut PodSpec, node: &str) -> Result<()> {
    let only_node = json!({"key": "metadata.name", "operator": "In", "values": [node]});
    let affinity = pod.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
    let required =
        affinity.required_during_scheduling_ignored_during_execution.get_or_insert_default();

    if required.node_selector_terms.is_empty() {
        required.node_selector_terms.push(Default::default());
    }
    for term in &mut required.node_selector_terms {
        term.match_fields.get_or_insert_default().push(serde_json::from_value(only_node.clone())?);
    }
    Ok(())
}

/// Returns the PVC of a volume, which is named as in the file, or as Docker Compose would name it.
async fn find_claim(stack: &Stack<'_>, volume: &str) -> Result<String> {
    let all: Vec<Value> =
        objects::list(stack.session, &["persistentvolumeclaims"], stack.namespace, "").await?;
    let in_file = volume.strip_prefix(&format!("{}_", stack.name)).unwrap_or(volume);

    let mut names = [object_name(volume), external_name(volume), object_name(in_file)].into_iter();
    let found = names.find(|name| all.iter().any(|claim| meta::name(claim) == name));
    found.with_context(|| {
        format!("--volume: the stack has no volume {volume:?}; start a path with / or ./")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_written_as_for_docker() {
        let source = |text: &str| text.parse::<ExtraMount>().ok().map(|mount| mount.source);
        assert_eq!(source("/cache"), Some(Source::Empty));
        assert_eq!(source("/no/such/path:/in:ro"), Some(Source::Path("/no/such/path".to_owned())));
        assert_eq!(source("data:/in"), Some(Source::Volume("data".to_owned())));
        assert_eq!([source("data:in"), source("data:/in:shared")], [None, None]);
    }

    #[test]
    fn a_mount_replaces_the_one_at_its_path_and_shares_a_pvc() {
        let data = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
        let own = json!([{"name": "data", "mountPath": "/data"}]);
        let pod = json!({"volumes": [data], "containers": [{"name": "db", "volumeMounts": own}]});
        let mut pod: PodSpec = serde_json::from_value(pod).unwrap();

        let volume = Volume { name: "run-0".to_owned(), ..serde_json::from_value(data).unwrap() };
        "data:/data/:ro".parse::<ExtraMount>().unwrap().add_to(&mut pod, volume);
        assert_eq!(pod.volumes.unwrap().len(), 1);
        assert_eq!(
            json!(pod.containers[0].volume_mounts),
            json!([{"name": "data", "mountPath": "/data/", "readOnly": true}])
        );
    }
}
