//! Converts a service's `pre_start` steps to init containers.
//!
//! A step is the service's container, with the keys that the step sets. So this runs after all other parts of
//! that container have been converted.

use k8s_openapi::api::core::v1::{
    Container, EnvVar, EnvVarSource, SecretKeySelector, SecurityContext, VolumeMount,
};

use super::container::{capability_names, escape};
use super::environment::literal_variable;
use super::output::Manifest;
use super::{Converter, annotate, non_empty, unique};
use crate::compose::project::hooks::Step;
use crate::compose::project::model::{Mount, Pairs};
use crate::model::stack_variables::WORD_PREFIX;
use crate::object::annotations::USER_PREFIX;
use crate::object::lifecycle::{ONCE_PER_SERVICE, PRE_START_PREFIX};

const KEY: &str = "pre_start";

/// The texts of a step that may be private, as the container has them.
struct Texts {
    entrypoint: Vec<String>,
    command: Vec<String>,
    variables: Vec<EnvVar>,
}

impl Converter<'_> {
    pub(super) fn convert_pre_start(&mut self) {
        let service = self.service;
        let mut containers = Vec::new();
        let mut run_once = Vec::new();
        for (index, step) in service.pre_start.iter().enumerate() {
            let container = self.convert_step(index, step);
            if !step.per_replica {
                run_once.push(container.name.clone());
            }
            containers.push(container);
        }

        self.pod.init_containers = non_empty(containers);
        if run_once.is_empty() {
            return;
        }
        annotate(&mut self.pod_metadata, ONCE_PER_SERVICE, &run_once.join(","));

        // Only the controller of ReplicaSets starts one pod before the others.
        let mode = service.deploy.mode.as_deref().unwrap_or_default();
        let may_be_job = mode.ends_with("-job")
            || self.index.is_awaited(self.name, "service_completed_successfully")
            || service.restart.as_deref() == Some("no")
            || service.deploy.restart_policy.condition.as_deref() == Some("none");
        if mode == "global" || (may_be_job && service.deploy.replicas > Some(1)) {
            let text = "in a global service, or in one that runs once with several replicas, a \
                        step runs for each replica; set per_replica: true, or make the step a \
                        service and depend on it";
            self.refuse(KEY, text);
        }
    }

    fn convert_step(&mut self, index: usize, step: &Step) -> Container {
        let mut container = Container {
            name: format!("{PRE_START_PREFIX}{}", index + 1),
            ports: None,
            lifecycle: None,
            startup_probe: None,
            liveness_probe: None,
            readiness_probe: None,
            stdin: None,
            tty: None,
            ..self.container.clone()
        };
        if container.name == self.container.name {
            self.refuse(KEY, "a step's container has the service's name; rename the service");
        }

        if let Some(image) = &step.image {
            self.set_step_image(image, &mut container);
        }
        container.working_dir = step.working_dir.clone().or(container.working_dir);
        self.set_step_process(index, step, &mut container);

        let context = container.security_context.get_or_insert_default();
        set_step_privileges(step, context);
        self.set_step_user(step, &container.name, context);

        for mount in &step.volumes {
            let Some(entry) = self.step_mount(index, mount) else { continue };
            let mounts = container.volume_mounts.get_or_insert_default();
            mounts.retain(|inherited| inherited.mount_path != entry.mount_path);
            mounts.push(entry);
        }
        container.volume_mounts = container.volume_mounts.map(unique);
        container
    }

    fn set_step_image(&mut self, image: &str, container: &mut Container) {
        if self.service.image.as_deref() == Some(image) {
            return;
        }

        let built = self.index.build_of(image);
        let is_local = built.is_some() && !self.inputs.is_pushed;
        self.needs_local_image |= is_local;
        let is_never_pulled = is_local || self.service.pull_policy.as_deref() == Some("never");

        let policy = if is_never_pulled { "Never" } else { "IfNotPresent" };
        container.image = Some(built.map_or(image, String::as_str).to_owned());
        container.image_pull_policy = Some(policy.to_owned());
    }

    /// Sets the command and the variables.
    fn set_step_process(&mut self, index: usize, step: &Step, container: &mut Container) {
        let Texts { entrypoint, command, variables } = self.texts_of(index, step);

        // Of the service's private words, a step may need only those of the command line.
        let is_of_other_command = |name: &str| {
            let key = name.strip_prefix(WORD_PREFIX);
            key.is_some_and(|key| !key.starts_with("COMMAND") && !key.starts_with("ENTRYPOINT"))
        };
        let mut all = container.env.take().unwrap_or_default();
        all.retain(|inherited| {
            !step.environment.contains_key(&inherited.name) && !is_of_other_command(&inherited.name)
        });
        all.extend(variables);
        container.env = non_empty(all);

        // After an empty entrypoint, the service's `command` is the whole command line.
        let clears_entrypoint =
            |entrypoint: &Option<Vec<String>>| entrypoint.as_ref().is_some_and(Vec::is_empty);
        if clears_entrypoint(&self.service.entrypoint) {
            container.args = container.command.take();
        }
        if step.command.is_some() {
            container.args = non_empty(command);
        }
        if step.entrypoint.is_some() {
            container.command = non_empty(entrypoint);
        }

        let effective =
            if step.entrypoint.is_some() { &step.entrypoint } else { &self.service.entrypoint };
        if clears_entrypoint(effective) {
            container.command = container.args.take();
            if container.command.is_none() {
                self.refuse(&format!("{KEY}.{index}"), "an empty entrypoint needs a command");
            }
        }
    }

    /// Puts the step's texts into a Secret if one of them is private. The service's container does not get
    /// it.
    fn texts_of(&mut self, index: usize, step: &Step) -> Texts {
        let entrypoint = step.entrypoint.as_deref().unwrap_or_default();
        let command = step.command.as_deref().unwrap_or_default();
        let pairs = step.environment.iter().map(|(name, value)| format!("{name}={value}"));
        let words = Vec::from_iter(entrypoint.iter().chain(command).cloned().chain(pairs));

        let keys = self.hide_words(KEY, &words, &mut Pairs::new()).unwrap_or_default();
        if keys.is_empty() {
            let variables = step.environment.iter();
            return Texts {
                entrypoint: entrypoint.iter().map(|word| escape(word)).collect(),
                command: command.iter().map(|word| escape(word)).collect(),
                variables: variables
                    .map(|(name, text)| literal_variable(name, escape(text)))
                    .collect(),
            };
        }

        let values = entrypoint.iter().chain(command).chain(step.environment.values());
        let content = keys.iter().cloned().zip(values.map(String::as_bytes));
        let name = format!("{}-{PRE_START_PREFIX}{}", self.name, index + 1);
        let secret = Manifest::Secret(self.secrets.build(&name, content));
        let secret = self.output.add(&self.locate(KEY), secret);

        let of_words = &keys[..entrypoint.len() + command.len()];
        let names = of_words.iter().chain(step.environment.keys());
        let mut references = of_words.iter().map(|key| format!("$({key})"));
        Texts {
            entrypoint: references.by_ref().take(entrypoint.len()).collect(),
            command: references.collect(),
            variables: names
                .zip(&keys)
                .map(|(name, key)| from_secret(name, &secret, key))
                .collect(),
        }
    }

    fn set_step_user(&mut self, step: &Step, container: &str, context: &mut SecurityContext) {
        let user = step.user.as_deref().or(self.service.user.as_deref()).unwrap_or_default();
        let ids: Result<Vec<u32>, _> = user.splitn(2, ':').map(str::parse).collect();
        if ids.is_err() && !user.is_empty() {
            annotate(&mut self.pod_metadata, &format!("{USER_PREFIX}{container}"), user);
        }

        let ids = ids.unwrap_or_default();
        context.run_as_user = ids.first().copied().map(i64::from);
        context.run_as_group = ids.get(1).copied().map(i64::from);
    }

    /// Returns a mount of one of the service's volumes, at the step's path and with its permission to write.
    fn step_mount(&mut self, index: usize, mount: &Mount) -> Option<VolumeMount> {
        let key = format!("{KEY}.{index}.volumes");
        let Some(inherited) = self.service_mount_like(mount) else {
            let text = format!(
                "a step can mount only what its service mounts; add the source of {} to the \
                 service's volumes",
                mount.target
            );
            self.refuse(&key, &text);
            return None;
        };

        let mut volumes = self.pod.volumes.iter().flatten();
        let is_copy =
            volumes.any(|volume| volume.name == inherited.name && volume.secret.is_some());
        if is_copy && !mount.read_only {
            let text = format!(
                "the service gets a read-only copy of the source of {}; use a named volume",
                mount.target
            );
            self.refuse(&key, &text);
        }

        Some(VolumeMount {
            mount_path: mount.target.clone(),
            read_only: mount.read_only.then_some(true),
            ..inherited
        })
    }

    fn service_mount_like(&self, mount: &Mount) -> Option<VolumeMount> {
        let same = self.service.volumes.iter().find(|own| {
            own.kind == mount.kind
                && own.source == mount.source
                && own.volume.subpath == mount.volume.subpath
                && (own.source.is_some() || own.target == mount.target)
        })?;

        let mut mounts = self.container.volume_mounts.iter().flatten();
        mounts.find(|entry| entry.mount_path == same.target).cloned()
    }
}

fn set_step_privileges(step: &Step, context: &mut SecurityContext) {
    if let Some(is_privileged) = step.privileged {
        context.privileged = is_privileged.then_some(true);
    }
    if let Some(is_read_only) = step.read_only {
        context.read_only_root_filesystem = is_read_only.then_some(true);
    }
    if step.cap_add.is_empty() && step.cap_drop.is_empty() {
        return;
    }

    let with = |inherited: Option<Vec<String>>, own: &[String]| {
        capability_names(&[inherited.unwrap_or_default().as_slice(), own].concat())
    };
    let capabilities = context.capabilities.get_or_insert_default();
    capabilities.add = with(capabilities.add.take(), &step.cap_add);
    capabilities.drop = with(capabilities.drop.take(), &step.cap_drop);
}

fn from_secret(name: &str, secret: &str, key: &str) -> EnvVar {
    let key = SecretKeySelector { name: secret.to_owned(), key: key.to_owned(), optional: None };
    let source = EnvVarSource { secret_key_ref: Some(key), ..EnvVarSource::default() };
    EnvVar { name: name.to_owned(), value: None, value_from: Some(source) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::compose::convert::{Inputs, Manifests, convert};
    use crate::compose::project::from_text;

    fn web(keys: &str) -> anyhow::Result<Manifests> {
        let text = format!("{{volumes: {{data: }}, services: {{web: {{image: web, {keys}}}}}}}");
        convert(&from_text(&text).unwrap(), &Inputs::default())
    }

    #[test]
    fn a_step_is_the_services_container_with_its_own_keys() {
        let manifests = web("user: '5', environment: {A: a, B: b}, volumes: ['data:/data:ro'],
            command: serve, healthcheck: {test: x}, pre_start: [{command: migrate},
              {image: tools, user: root, environment: {B: c}, volumes: ['data:/data'], per_replica: true}]");

        let template = &manifests.unwrap().workloads[0].object["spec"]["template"];
        let [first, second] = [0, 1].map(|index| &template["spec"]["initContainers"][index]);
        assert_eq!((&first["image"], &first["args"]), (&json!("web"), &json!(["migrate"])));
        assert_eq!(first["securityContext"]["runAsUser"], 5);
        assert_eq!(first["volumeMounts"][0]["readOnly"], true);
        assert!(first["livenessProbe"].is_null());

        assert_eq!(second["image"], "tools");
        assert_eq!(
            second["env"],
            json!([{"name": "A", "value": "a"}, {"name": "B", "value": "c"}])
        );
        assert_eq!(second["volumeMounts"], json!([{"name": "data", "mountPath": "/data"}]));
        assert!(second["securityContext"]["runAsUser"].is_null());

        let annotations = &template["metadata"]["annotations"];
        assert_eq!(annotations["user.clusterd.io/pre-start-2"], "root");
        assert_eq!(annotations["clusterd.io/once-per-service"], "pre-start-1");
    }

    #[test]
    fn a_private_value_reaches_only_its_step() {
        for step in ["command: 'x ${FROM_DOT_ENV}'", "command: x, environment: {PASSWORD: walnut}"]
        {
            let manifests = web(&format!("pre_start: [{{{step}}}]")).unwrap();
            let workload = &manifests.workloads[0].object;
            assert!(!workload.to_string().contains("walnut"), "{workload}");
            assert!(workload["spec"]["template"]["spec"]["containers"][0]["env"].is_null());
        }
    }

    #[test]
    fn what_a_step_cannot_have_is_refused() {
        for keys in [
            "pre_start: [{command: x, volumes: ['/etc:/host']}]",
            "pre_start: [{command: x}], deploy: {mode: global}",
        ] {
            assert!(web(keys).err().unwrap().to_string().contains("pre_start"), "{keys}");
        }
    }
}
