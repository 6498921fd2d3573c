//! Builds and creates the Job of `stack run`, and the Secret with its private values.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::ByteString;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{
    Container, EnvVar, EnvVarSource, Pod, PodTemplateSpec, Secret, SecretKeySelector,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::cli::ctl::output::notice;
use crate::cli::ctl::stack::objects::Stack;
use crate::cli::ctl::streaming::remote_command::StreamOptions;
use crate::client::{Client, DeleteOptions, Propagation, Target, WriteOptions};
use crate::model::stack::kind::Stack as StackObject;
use crate::model::stack::one_off::{self, Command, ONE_OFF, RUN_BY, SECRET_PREFIX};
use crate::model::stack_variables::{WORD_PREFIX, has_credential};
use crate::object::annotations::USER_PREFIX;
use crate::object::container_commands::AWAITS_CLIENT;
use crate::object::{Value, status};
use crate::reconcile::Object;

/// How long an attached command outlives the last sign of its client.
pub(super) const LEASE: Duration = Duration::from_secs(60);
/// How long a container that has ended stays, so that its files can be copied.
const KEPT_SECONDS: i32 = 24 * 60 * 60;
/// How long it stays with `--rm` for a client that still reads its output. The client then removes it.
const READING_SECONDS: i32 = 60;

/// What becomes of the container once the command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Removed,
    Kept,
}

/// One command, as the user has given it.
pub(super) struct Description<'a> {
    pub name: String,
    pub entrypoint: Option<Vec<String>>,
    pub arguments: &'a [String],
    /// As `NAME=value`.
    pub variables: Vec<String>,
    pub user: Option<&'a str>,
    pub working_dir: Option<&'a str>,
    /// `None` for a detached command.
    pub streams: Option<StreamOptions>,
    pub ending: Ending,
}

fn word_variable(index: usize) -> String {
    format!("{WORD_PREFIX}RUN_{index}")
}

/// A variable's name may have characters that a Secret's key may not.
fn secret_key(index: usize) -> String {
    format!("value-{index}")
}

/// An owner that a user may name without the right to its finalizers.
fn owned_by(owner: &impl Object) -> Option<Vec<OwnerReference>> {
    Some(vec![OwnerReference { block_owner_deletion: None, ..owner.owner_reference() }])
}

impl Description<'_> {
    fn secret_name(&self) -> String {
        format!("{SECRET_PREFIX}{}", self.name)
    }

    fn words(&self) -> Vec<String> {
        self.entrypoint.iter().flatten().chain(self.arguments).cloned().collect()
    }

    /// Returns the variables that viewers must not see: those of `--env`, and the words of a command that has
    /// a credential.
    fn private_values(&self) -> BTreeMap<String, String> {
        let pairs = self.variables.iter().filter_map(|variable| variable.split_once('='));
        let mut values =
            BTreeMap::from_iter(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));

        let words = self.words();
        if has_credential(&words) {
            let numbered = words.into_iter().enumerate();
            values.extend(numbered.map(|(index, word)| (word_variable(index), word)));
        }
        values
    }

    fn command(&self) -> Command {
        let words = self.words();
        let is_private = has_credential(&words);
        let converted = words.iter().enumerate().map(|(index, word)| match is_private {
            true => format!("$({})", word_variable(index)),
            false => word.replace('$', "$$"),
        });

        let mut entrypoint = Vec::from_iter(converted);
        let arguments = entrypoint.split_off(words.len() - self.arguments.len());
        Command {
            entrypoint: self.entrypoint.is_some().then_some(entrypoint),
            arguments: (!arguments.is_empty()).then_some(arguments),
        }
    }

    /// Returns the template of the command's pod, for the workload of its service.
    pub(super) fn template(&self, workload: &Value) -> Result<PodTemplateSpec> {
        let mut template = one_off::template(workload, &self.command())?;
        let metadata = template.metadata.get_or_insert_default();
        metadata.labels.get_or_insert_default().insert(RUN_BY.to_owned(), "client".to_owned());

        let annotations = metadata.annotations.get_or_insert_default();
        let container = template.spec.as_mut().and_then(|pod| pod.containers.first_mut());
        let container = container.context("the service has no container")?;
        ensure!(
            self.entrypoint.is_none() || container.command.is_some(),
            "an empty --entrypoint needs a command"
        );

        if let Some(streams) = self.streams {
            annotations.insert(AWAITS_CLIENT.to_owned(), "true".to_owned());
            container.stdin = streams.stdin.then_some(true);
            container.stdin_once = container.stdin;
            container.tty = streams.tty.then_some(true);
        }
        if let Some(user) = self.user {
            set_user(container, annotations, user);
        }
        if let Some(directory) = self.working_dir {
            container.working_dir = Some(directory.to_owned());
        }

        let private = self.private_values();
        let env = container.env.get_or_insert_default();
        env.retain(|variable| !private.contains_key(&variable.name));
        env.extend(private.into_keys().enumerate().map(|(index, name)| {
            let key = secret_key(index);
            let selector = SecretKeySelector { name: self.secret_name(), key, optional: None };
            let source = EnvVarSource { secret_key_ref: Some(selector), ..Default::default() };
            EnvVar { name, value: None, value_from: Some(source) }
        }));
        Ok(template)
    }

    fn job(&self, owner: &StackObject, template: PodTemplateSpec) -> Job {
        // With the stack's own labels, the Job would count as one of its services.
        let mut labels = template.metadata.clone().unwrap_or_default().labels.unwrap_or_default();
        labels.retain(|key, _| key == ONE_OFF || key == RUN_BY);

        let metadata = ObjectMeta {
            name: Some(self.name.clone()),
            namespace: Some(owner.namespace().to_owned()),
            labels: Some(labels),
            owner_references: owned_by(owner),
            ..ObjectMeta::default()
        };
        let spec = JobSpec {
            template,
            backoff_limit: Some(0),
            active_deadline_seconds: self.streams.is_some().then_some(LEASE.as_secs() as i64),
            ttl_seconds_after_finished: Some(match self.ending {
                Ending::Kept => KEPT_SECONDS,
                Ending::Removed if self.streams.is_some() => READING_SECONDS,
                Ending::Removed => 0,
            }),
            ..JobSpec::default()
        };
        Job { metadata, spec: Some(spec), status: None }
    }

    fn secret(&self, job: &Job) -> Option<Secret> {
        let values = self.private_values().into_values().enumerate();
        let data = values.map(|(index, value)| (secret_key(index), ByteString(value.into_bytes())));
        let data = BTreeMap::from_iter(data);

        let metadata = ObjectMeta {
            name: Some(self.secret_name()),
            owner_references: owned_by(job),
            ..ObjectMeta::default()
        };
        (!data.is_empty()).then(|| Secret { metadata, data: Some(data), ..Secret::default() })
    }

    pub(super) async fn create(
        &self,
        stack: &Stack<'_>,
        owner: &StackObject,
        template: PodTemplateSpec,
    ) -> Result<Job> {
        // The Job controller would only record a refusal of the pod in an event, and try again.
        let mut metadata = template.metadata.clone().unwrap_or_default();
        metadata.generate_name = Some(format!("{}-", self.name));
        let pod = Pod { metadata, spec: template.spec.clone(), status: None };
        create(stack, &pod, &WriteOptions { dry_run: true, ..WriteOptions::default() }).await?;

        let options = &WriteOptions::default();
        let job = match create(stack, &self.job(owner, template), options).await {
            Err(status) if status.is_already_exists() => bail!(
                "the name {0} is in use; choose another, or run `clusterd ctl delete -n {1} job/{0}`",
                self.name,
                stack.namespace
            ),
            created => Job::from_value(created?)?,
        };

        // The Secret comes second, so that it has an owner from the start. The pod waits for it.
        if let Some(secret) = self.secret(&job)
            && let Err(status) = create(stack, &secret, options).await
        {
            remove(stack, &job).await;
            return Err(status).context("cannot store the command's variables");
        }
        Ok(job)
    }
}

/// Only the node can resolve a name, and does so for an annotation if the pod has no numbers.
fn set_user(container: &mut Container, annotations: &mut BTreeMap<String, String>, user: &str) {
    let ids: Vec<u32> =
        user.splitn(2, ':').map(str::parse).collect::<Result<_, _>>().unwrap_or_default();
    let context = container.security_context.get_or_insert_default();
    context.run_as_user = ids.first().copied().map(i64::from);
    context.run_as_group = ids.get(1).copied().map(i64::from);

    let key = format!("{USER_PREFIX}{}", container.name);
    annotations.remove(&key);
    if ids.is_empty() {
        annotations.insert(key, user.to_owned());
    }
}

async fn create<T: Object>(
    stack: &Stack<'_>,
    object: &T,
    options: &WriteOptions,
) -> status::Result<Value> {
    let collection = Target::all(&T::gvr(), stack.namespace);
    stack.session.http.create(&collection, object.to_value(), options).await
}

/// Deletes the Job, and with it the pod and the Secret.
pub(super) async fn remove(stack: &Stack<'_>, job: &Job) {
    let options = DeleteOptions {
        propagation: Some(Propagation::Background),
        uid: Some(job.uid().to_owned()),
        ..DeleteOptions::default()
    };
    if let Err(status) = stack.session.http.delete(&job.target(), &options).await
        && !status.is_not_found()
    {
        notice!("Warning: cannot remove the Job {}: {}", job.name(), status.message);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};

    fn description<'a>(arguments: &'a [String], variables: &[&str]) -> Description<'a> {
        Description {
            name: "web-run-1".to_owned(),
            entrypoint: None,
            arguments,
            variables: variables.iter().map(|variable| (*variable).to_owned()).collect(),
            user: Some("www"),
            working_dir: None,
            streams: Some(StreamOptions { stdin: true, tty: false }),
            ending: Ending::Removed,
        }
    }

    fn job_of(description: &Description<'_>) -> Job {
        let container = json!({"name": "web", "env": [{"name": "MODE", "value": "serve"}],
            "securityContext": {"runAsUser": 5}});
        let workload = json!({"spec": {"template": {
            "metadata": {"labels": {STACK_LABEL: "shop", SERVICE_LABEL: "web"}},
            "spec": {"containers": [container]},
        }}});
        let owner = StackObject::new("shop", "shop", "shop");
        description.job(&owner, description.template(&workload).unwrap())
    }

    #[test]
    fn only_the_secret_has_the_values_of_variables_and_a_password() {
        let arguments = ["login".to_owned(), "--password=walnut".to_owned()];
        let description = description(&arguments, &["MODE=first", "MODE=hazel"]);
        let job = job_of(&description);

        let text = job.to_value().to_string();
        assert!(["walnut", "hazel", "serve"].iter().all(|value| !text.contains(value)), "{text}");
        let data = description.secret(&job).unwrap().data.unwrap();
        let values = Vec::from_iter(data.values().map(|value| String::from_utf8_lossy(&value.0)));
        assert_eq!(values, ["login", "--password=walnut", "hazel"]);
    }

    #[test]
    fn the_job_runs_once_and_ends_without_its_client() {
        let arguments = ["echo".to_owned(), "$(MODE)".to_owned()];
        let job = job_of(&description(&arguments, &[])).to_value();
        assert_eq!(job["metadata"]["labels"], json!({ONE_OFF: "web", RUN_BY: "client"}));
        assert_eq!(job["spec"]["backoffLimit"], 0);
        assert_eq!(job["spec"]["activeDeadlineSeconds"], 60);

        let pod = &job["spec"]["template"];
        assert_eq!(pod["spec"]["containers"][0]["args"], json!(["echo", "$$(MODE)"]));
        assert_eq!(pod["spec"]["containers"][0]["securityContext"], json!({}));
        assert_eq!(pod["metadata"]["annotations"]["user.clusterd.io/web"], "www");
    }
}
