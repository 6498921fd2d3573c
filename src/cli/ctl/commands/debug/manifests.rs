//! Builds the containers and pods of `ctl debug`.

use clap::Args;
use k8s_openapi::api::core::v1::{Container, EnvVar, Pod, PodSpec, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::profile::Profile;
use crate::cli::ctl::resource::key_values::KeyValue;
use crate::object::well_known::label;

/// The flags that describe the debugging container.
#[derive(Args, Clone, Debug)]
pub(super) struct ContainerFlags {
    /// Container image to debug with
    #[arg(long)]
    pub image: Option<String>,
    /// Image pull policy of the container
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Environment variables of the container
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',')]
    env: Vec<KeyValue>,
    /// Keep the container's stdin open and attach to it
    #[arg(long, short = 'i')]
    pub stdin: bool,
    /// Allocate a TTY for the container
    #[arg(long, short = 't', requires = "stdin")]
    tty: bool,
    /// Privileges of the container
    #[arg(long, value_enum, default_value = "general")]
    profile: Profile,
    /// Use the arguments after -- as the container's args instead of its command
    #[arg(long)]
    arguments_only: bool,
    /// Container command, given after --
    #[arg(last = true)]
    command: Vec<String>,
}

impl ContainerFlags {
    pub(super) fn require_image(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.image.is_some(), "pass --image, such as --image=busybox");
        Ok(())
    }

    /// Returns whether no flag needs a container to apply to.
    pub(super) fn is_unused(&self) -> bool {
        self.command.is_empty()
            && self.env.is_empty()
            && self.image_pull_policy.is_none()
            && !self.stdin
            && self.profile == Profile::General
    }

    /// An ephemeral container has the fields of a container, and a target.
    pub(super) fn ephemeral_container(&self, name: &str) -> Container {
        let mut container = Container { name: name.to_owned(), ..Container::default() };
        self.configure(&mut container);
        self.profile.apply_in_pod(&mut container);
        container
    }

    /// Changes the container `name`, or adds it.
    pub(super) fn add_to_copy(&self, spec: &mut PodSpec, name: &str) -> anyhow::Result<()> {
        spec.share_process_namespace.get_or_insert(true);

        let init_containers = spec.init_containers.iter_mut().flatten();
        let mut all = spec.containers.iter_mut().chain(init_containers);
        if let Some(container) = all.find(|container| container.name == name) {
            self.configure(container);
            self.profile.apply_in_pod(container);
            return Ok(());
        }

        anyhow::ensure!(
            self.image.is_some(),
            "the pod has no container {name:?}: pass --image to add it"
        );
        spec.containers.push(self.ephemeral_container(name));
        Ok(())
    }

    pub(super) fn node_pod(&self, name: &str, container: &str, node: &str) -> Pod {
        let any_taint = Toleration { operator: Some("Exists".to_owned()), ..Toleration::default() };
        let mut spec = PodSpec {
            node_name: Some(node.to_owned()),
            restart_policy: Some("Never".to_owned()),
            tolerations: Some(vec![any_taint]),
            ..PodSpec::default()
        };

        let mut container = Container { name: container.to_owned(), ..Container::default() };
        self.configure(&mut container);
        self.profile.apply_on_node(&mut spec, &mut container);
        spec.containers.push(container);

        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            labels: Some([(label::APP_MANAGED_BY.to_owned(), "kubectl-debug".to_owned())].into()),
            ..ObjectMeta::default()
        };
        Pod { metadata, spec: Some(spec), status: None }
    }

    /// Overwrites the fields for which a flag was given.
    fn configure(&self, container: &mut Container) {
        container.stdin = self.stdin.then_some(true);
        container.tty = self.tty.then_some(true);

        if self.image.is_some() {
            container.image.clone_from(&self.image);
        }
        if self.image_pull_policy.is_some() {
            container.image_pull_policy.clone_from(&self.image_pull_policy);
        }
        if !self.env.is_empty() {
            container.env = Some(self.env.iter().map(env_var).collect());
        }

        if self.command.is_empty() {
            return;
        }
        if self.arguments_only {
            container.args = Some(self.command.clone());
        } else {
            container.command = Some(self.command.clone());
            container.args = None;
        }
    }
}

fn env_var(pair: &KeyValue) -> EnvVar {
    EnvVar { name: pair.key.clone(), value: Some(pair.value.clone()), value_from: None }
}

/// The flags that say how a copy differs from its pod.
#[derive(Args, Clone, Debug)]
pub(super) struct CopyFlags {
    /// New images for the copy's containers; the name * means all
    #[arg(long, value_name = "CONTAINER=IMAGE", value_delimiter = ',', requires = "copy_to")]
    set_image: Vec<KeyValue>,
    /// Run the copy on the pod's node
    #[arg(long, requires = "copy_to")]
    same_node: bool,
    /// Let the copy's containers see each other's processes [default: true]
    #[arg(long, requires = "copy_to", num_args = 0..=1, default_missing_value = "true",
          require_equals = true)]
    share_processes: Option<bool>,
    /// Keep the labels, so that Services and controllers select the copy
    #[arg(long, requires = "copy_to")]
    keep_labels: bool,
    /// Keep the annotations
    #[arg(long, requires = "copy_to")]
    keep_annotations: bool,
    /// Keep the liveness probes
    #[arg(long, requires = "copy_to")]
    keep_liveness: bool,
    /// Keep the readiness probes
    #[arg(long, requires = "copy_to")]
    keep_readiness: bool,
    /// Keep the startup probes
    #[arg(long, requires = "copy_to")]
    keep_startup: bool,
    /// Keep the init containers [default: true]
    #[arg(long, requires = "copy_to", num_args = 0..=1, default_missing_value = "true",
          require_equals = true)]
    keep_init_containers: Option<bool>,
}

impl CopyFlags {
    pub(super) fn changes_images(&self) -> bool {
        !self.set_image.is_empty()
    }

    pub(super) fn copy_of(&self, original: Pod, name: &str) -> anyhow::Result<Pod> {
        let mut spec = original.spec.unwrap_or_default();
        spec.ephemeral_containers = None;
        spec.node_name = spec.node_name.filter(|_| self.same_node);
        spec.init_containers =
            spec.init_containers.filter(|_| self.keep_init_containers.unwrap_or(true));
        spec.share_process_namespace = self.share_processes.or(spec.share_process_namespace);

        for KeyValue { key, .. } in &self.set_image {
            let is_known = key == "*" || spec.containers.iter().any(|it| it.name == *key);
            anyhow::ensure!(is_known, "--set-image: the pod has no container {key:?}");
        }

        for container in &mut spec.containers {
            if let Some(image) = self.image_of(&container.name).or(self.image_of("*")) {
                container.image = Some(image.to_owned());
            }
            container.liveness_probe.take_if(|_| !self.keep_liveness);
            container.readiness_probe.take_if(|_| !self.keep_readiness);
            container.startup_probe.take_if(|_| !self.keep_startup);
        }

        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            labels: original.metadata.labels.filter(|_| self.keep_labels),
            annotations: original.metadata.annotations.filter(|_| self.keep_annotations),
            ..ObjectMeta::default()
        };
        Ok(Pod { metadata, spec: Some(spec), status: None })
    }

    fn image_of(&self, container: &str) -> Option<&str> {
        self.set_image.iter().rfind(|pair| pair.key == container).map(|pair| pair.value.as_str())
    }
}
