//! `stack run`: runs a command once, in a new container that has the settings of a service.
//!
//! The command is a Job. While a client is attached, it keeps moving the Job's deadline, so the cluster ends
//! the command of a client that is lost.

mod job;
mod mounts;
mod ports;
mod watch;

use anyhow::{Context as _, Result, ensure};
use clap::{ArgAction, Args};
use k8s_openapi::api::core::v1::PodSpec;
use serde_json::json;

use self::job::{Description, Ending};
use self::mounts::ExtraMount;
use self::ports::Published;
use super::SERVICE_LABEL;
use super::control::start_dependencies;
use super::deploy::prepare_for_run;
use super::name::{self, Operands};
use super::objects::{self, Stack, WORKLOADS};
use super::process::{ProcessFlags, parse_later_flags, service_and_command};
use super::project::ProjectFlags;
use crate::cli::ctl::session::GlobalFlags;
use crate::compose::names::{label_value, object_name};
use crate::compose::project::split_command;
use crate::compose::record::Record;
use crate::model::stack::kind::Stack as StackObject;
use crate::object::{Value, meta, names};
use crate::stdx::ids;

#[derive(Args, Debug)]
#[command(override_usage = "clusterd ctl stack run [OPTIONS] [NAME] SERVICE [--] [COMMAND...]")]
pub(crate) struct Run {
    #[command(flatten)]
    process: ProcessFlags,
    /// Remove the container when the command ends [default: after a day]
    #[arg(long)]
    rm: bool,
    /// Replace the entry point of the image or the service
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Do not start the services that this one depends on
    #[arg(long)]
    no_deps: bool,
    /// Name of the command's Job [default: SERVICE-run-SUFFIX]
    #[arg(long = "name", value_name = "NAME", value_parser = parse_job_name)]
    job_name: Option<String>,
    /// Mount a path of this machine, a volume of the stack, or an empty volume (repeatable)
    #[arg(long, short = 'v', value_name = "[SOURCE:]TARGET[:ro]")]
    volume: Vec<ExtraMount>,
    /// Publish a port on 127.0.0.1 (repeatable)
    #[arg(long, short, value_name = "HOST-PORT:CONTAINER-PORT[/udp]")]
    publish: Vec<Published>,
    /// Publish the ports of the service's file; the service must not have been deployed
    #[arg(long, short = 'P')]
    service_ports: bool,
    #[arg(long, hide = true)]
    use_aliases: bool,
    #[arg(long, hide = true)]
    build: bool,
    #[arg(long, hide = true)]
    remove_orphans: bool,
    /// Log API requests
    // This replaces the flag that all commands have, whose -v is taken here.
    #[arg(long, action = ArgAction::Count)]
    verbose: u8,
    /// The stack's name, which may be left out in its folder; the service; and the command
    #[arg(required = true, trailing_var_arg = true, value_name = "WORD")]
    words: Vec<String>,
    #[command(flatten, next_help_heading = "For a service that has not been deployed")]
    project: ProjectFlags,
}

fn parse_job_name(name: &str) -> Result<String> {
    let name = name.to_lowercase().replace('_', "-");
    ensure!(
        names::validate_dns_label(&name).is_empty(),
        "use up to 63 letters and digits, with - or _ between"
    );
    Ok(name)
}

impl Run {
    pub(crate) async fn run(mut self, global: &GlobalFlags) -> Result<i32> {
        let session = &objects::open_session(global)?;
        let chosen = name::choose_for_project(
            global,
            session,
            &self.words,
            Operands::Command,
            &self.project,
        )
        .await?;
        self.merge(parse_later_flags("run", &chosen.operands))?;
        self.project.name.clone_from(&chosen.name);
        self.refuse_flags()?;

        let (service, words) = service_and_command(&self.words)?;
        let streams = self.process.streams()?;
        let variables = self.process.variables()?;
        let entrypoint = self.entrypoint.as_deref().map(split_command).transpose();
        let entrypoint = entrypoint.context("--entrypoint")?;

        let stack = &Stack { session, name: &chosen.name, namespace: &chosen.namespace };
        let workload = self.prepare(&chosen.flags(global), stack, service).await?;
        let object = stack.find_with_history().await?;
        let declared = declared_service(stack, &object, service).await;

        // A pod does not tell an empty entry point from one without a command.
        let has_empty_entrypoint = declared
            .as_ref()
            .is_some_and(|own| [json!([]), json!("")].contains(&own["entrypoint"]));
        let suffixed = || format!("{}-run-{}", object_name(service), ids::suffix(5));
        let description = Description {
            name: self.job_name.clone().unwrap_or_else(suffixed),
            entrypoint: match entrypoint {
                None if has_empty_entrypoint => Some(Vec::new()),
                given => given,
            },
            arguments: words,
            variables,
            user: self.process.user.as_deref(),
            working_dir: self.process.workdir.as_deref(),
            streams: (!self.process.detach).then_some(streams),
            ending: if self.rm { Ending::Removed } else { Ending::Kept },
        };
        let mut template = description.template(&workload)?;
        self.extend(stack, declared.as_ref(), &workload, template.spec.get_or_insert_default())
            .await?;

        let job = description.create(stack, &object, template).await?;
        match description.streams {
            Some(streams) => watch::attached(stack, &job, streams, description.ending).await,
            None => watch::detached(stack, &job).await,
        }
    }

    fn merge(&mut self, later: Self) -> Result<()> {
        ensure!(
            later.project == parse_later_flags::<ProjectFlags>("run", &[]),
            "put the flags that select the project's files before the stack's name"
        );

        self.process.merge(later.process);
        self.rm |= later.rm;
        self.entrypoint = later.entrypoint.or(self.entrypoint.take());
        self.no_deps |= later.no_deps;
        self.job_name = later.job_name.or(self.job_name.take());
        self.volume.extend(later.volume);
        self.publish.extend(later.publish);
        self.service_ports |= later.service_ports;
        self.use_aliases |= later.use_aliases;
        self.build |= later.build;
        self.remove_orphans |= later.remove_orphans;
        self.words = later.words;
        Ok(())
    }

    /// Says what to do in place of the flags of Compose that have no meaning here.
    fn refuse_flags(&self) -> Result<()> {
        ensure!(
            !self.use_aliases,
            "--use-aliases: a service's names lead only to its own containers"
        );
        ensure!(
            !self.build,
            "--build: a deployed service keeps its image, so run `stack deploy SERVICE` first; any other \
             service is built without this flag"
        );
        ensure!(!self.remove_orphans, "--remove-orphans: run `stack deploy --prune` instead");
        Ok(())
    }

    /// Adds the mounts and the ports of the flags to the command's pod.
    async fn extend(
        &self,
        stack: &Stack<'_>,
        declared: Option<&Value>,
        workload: &Value,
        pod: &mut PodSpec,
    ) -> Result<()> {
        let mut wanted = Vec::from_iter(self.publish.iter().map(|port| port.0.clone()));
        if self.service_ports {
            let declared = declared.context("--service-ports: cannot read the service's file")?;
            wanted.extend(ports::of_service(workload, &declared["ports"])?);
        }

        ports::publish(stack, workload, wanted, pod).await?;
        mounts::add(stack, &self.volume, pod).await
    }

    /// Starts what the service needs, and returns its workload.
    async fn prepare(
        &self,
        global: &GlobalFlags,
        stack: &Stack<'_>,
        service: &str,
    ) -> Result<Value> {
        let selector = format!("{},{SERVICE_LABEL}={}", stack.selector(), label_value(service));
        let listed = objects::list(stack.session, &WORKLOADS, stack.namespace, &selector);
        let (mut found, object) = tokio::try_join!(listed, stack.find())?;
        found.retain(|workload| meta::owners(workload).is_empty() && !meta::is_deleting(workload));

        // The files of another folder must not become the stack's by accident.
        let has_files = object.as_ref().is_none_or(|own| name::is_of_project(own, &self.project));
        let workload = match (found.pop(), &object) {
            (Some(workload), _) => workload,
            (None, Some(object)) if !has_files => {
                let record = latest_record(stack, object).await;
                let prepared = record.and_then(|mut record| record.services.remove(service));
                let missing = || {
                    format!(
                        "the stack {:?} has not deployed a service {service:?}; run this in the folder \
                         that it was last deployed from",
                        stack.name
                    )
                };
                prepared.with_context(missing)?.manifest
            }
            (None, _) => {
                let project = self.project.clone();
                return Box::pin(prepare_for_run(
                    global,
                    stack.session,
                    project,
                    service,
                    self.no_deps,
                ))
                .await;
            }
        };

        if !self.no_deps {
            start_dependencies(stack, service).await?;
        }
        Ok(workload)
    }
}

/// Returns the latest revision, or `None` for a user who may not read it.
async fn latest_record(stack: &Stack<'_>, object: &StackObject) -> Option<Record> {
    let parts = object.status.latest_accepted()?.record.as_ref()?;
    let record = parts.read(&stack.session.http, stack.namespace).await;
    record.inspect_err(|error| tracing::debug!(%error, "failed to read the revision")).ok()
}

/// Returns a service as its file has it, without the private values.
async fn declared_service(stack: &Stack<'_>, object: &StackObject, service: &str) -> Option<Value> {
    // After a rollback or a stop, only the revision has the project.
    let project = match &object.spec.project {
        Some(project) => project.clone(),
        None => latest_record(stack, object).await?.spec?.project?,
    };
    project["services"].get(service).cloned()
}
