//! `ctl create`: creates objects from manifests, or from arguments with kubectl's generators.
//!
//! A generator only builds a manifest. Sending and printing it is the same for all of them.

mod data;
mod fields;
mod ingress;
mod policy;
mod rbac;
mod secret;
mod service;
mod token;
mod workload;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::cli::ctl::errors::ManifestError;
use crate::cli::ctl::output::{self, OutputFormat};
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{DryRun, ValidateFlag, report_error};
use crate::cli::ctl::resource::{self, pending_crds};
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::client::{Client, WriteOptions};
use crate::object::well_known::annotation;
use crate::object::{Value, meta};

/// Arguments of `ctl create`.
#[derive(Args, Clone, Debug)]
pub struct Create {
    #[command(flatten)]
    files: Files,
    /// Preview the object without persisting it (use with -o)
    #[arg(long, global = true, value_enum, default_value = "none", hide_default_value = true)]
    #[arg(num_args = 0..=1, default_missing_value = "client")]
    dry_run: DryRun,
    /// Output format: json, yaml or name
    #[arg(
        long,
        short = 'o',
        global = true,
        value_name = "FORMAT",
        default_value = "",
        hide_default_value = true
    )]
    output: OutputFormat,
    /// Record the manifest in the annotation that `kubectl apply` compares with
    #[arg(long, global = true)]
    save_config: bool,
    /// Name of the field manager recorded in managedFields
    #[arg(long, global = true, value_name = "NAME", default_value = "kubectl-create")]
    field_manager: String,
    #[command(flatten)]
    validate: ValidateFlag,
    #[command(subcommand)]
    subcommand: Option<CreateSubcommand>,
}

#[derive(Clone, Debug, Subcommand)]
enum CreateSubcommand {
    #[command(flatten)]
    Object(Generator),
    /// Request a token for a ServiceAccount
    Token(token::Token),
}

#[derive(Clone, Debug, Subcommand)]
enum Generator {
    /// Create a Namespace
    #[command(visible_alias = "ns")]
    Namespace {
        /// Name of the Namespace
        name: String,
    },
    /// Create a ConfigMap from files or literal values
    #[command(visible_alias = "cm")]
    Configmap(data::ConfigMap),
    /// Create a Secret
    #[command(subcommand)]
    Secret(secret::Secret),
    /// Create a Deployment
    #[command(visible_alias = "deploy")]
    Deployment(workload::Deployment),
    /// Create a Job from an image or from a CronJob
    Job(workload::Job),
    /// Create a CronJob
    #[command(visible_alias = "cj")]
    Cronjob(workload::CronJob),
    /// Create a Service
    #[command(subcommand, visible_alias = "svc")]
    Service(service::Service),
    /// Create an Ingress
    #[command(visible_alias = "ing")]
    Ingress(ingress::Ingress),
    /// Create a ServiceAccount
    #[command(visible_alias = "sa")]
    Serviceaccount {
        /// Name of the ServiceAccount
        name: String,
    },
    /// Create a Role
    Role(rbac::Role),
    /// Create a ClusterRole
    Clusterrole(rbac::ClusterRole),
    /// Grant a Role or ClusterRole in one namespace
    Rolebinding(rbac::RoleBinding),
    /// Grant a ClusterRole in all namespaces
    Clusterrolebinding(rbac::ClusterRoleBinding),
    /// Create a ResourceQuota
    #[command(visible_alias = "resourcequota")]
    Quota(policy::Quota),
    /// Create a PriorityClass
    #[command(visible_alias = "pc")]
    Priorityclass(policy::PriorityClass),
    /// Create a PodDisruptionBudget
    #[command(visible_alias = "pdb")]
    Poddisruptionbudget(policy::DisruptionBudget),
}

impl Create {
    pub async fn run(&self, global: &GlobalFlags) -> anyhow::Result<i32> {
        let Some(subcommand) = &self.subcommand else {
            return self.create_from_files(&Session::open(global)?).await;
        };
        anyhow::ensure!(!self.files.is_given(), "-f and -k cannot be combined with a subcommand");

        match subcommand {
            CreateSubcommand::Object(generator) => self.generate(generator, global).await?,
            CreateSubcommand::Token(token) => {
                anyhow::ensure!(
                    self.dry_run == DryRun::None && !self.save_config,
                    "a token is not stored, so --dry-run and --save-config do not apply"
                );
                token.request(&Session::open(global)?, self.output).await?;
            }
        }
        Ok(0)
    }

    async fn create_from_files(&self, session: &Session) -> anyhow::Result<i32> {
        self.files.require()?;

        let mut code = 0;
        for mut info in resource::from_files(session, &self.files).await? {
            // A manifest saved with `get -o yaml` has the version of the old object.
            meta::remove(&mut info.object, &["metadata", "resourceVersion"]);
            self.record_configuration(&mut info.object);
            let created = match self.dry_run {
                DryRun::Client => Ok(info.object),
                _ => self.send(session, &info.file, info.object).await,
            };
            report_error(&mut code, created.and_then(|object| self.print(&object)))?;
        }
        Ok(code)
    }

    /// Opens no session for a client dry run, so that manifests can be written without a cluster.
    async fn generate(&self, generator: &Generator, global: &GlobalFlags) -> anyhow::Result<()> {
        let mut object = generator.manifest(global).await?;
        crate::object::remove_nulls(&mut object);

        if generator.is_namespaced()
            && let Some(namespace) = global.namespace.as_deref().filter(|name| !name.is_empty())
        {
            meta::set(&mut object, &["metadata", "namespace"], namespace);
        }
        self.record_configuration(&mut object);

        if self.dry_run != DryRun::Client {
            object = self.send(&Session::open(global)?, "", object).await?;
        }
        self.print(&object)
    }

    fn record_configuration(&self, object: &mut Value) {
        if self.save_config {
            let path = ["metadata", "annotations", annotation::LAST_APPLIED];
            meta::remove(object, &path);

            let record = format!("{object}\n");
            meta::set(object, &path, record);
        }
    }

    async fn send(&self, session: &Session, file: &str, object: Value) -> anyhow::Result<Value> {
        let kind = session.kind_of(&object).await?;
        pending_crds::wait_until_served(session, kind).await;

        let target = match meta::namespace(&object) {
            "" => session.target(kind, &session.namespace, ""),
            namespace => session.target(kind, namespace, ""),
        };
        let options = WriteOptions {
            dry_run: self.dry_run == DryRun::Server,
            field_manager: self.field_manager.clone(),
            field_validation: self.validate.parameter(),
            ..WriteOptions::default()
        };

        session.http.create(&target, object, &options).await.map_err(|status| {
            match file.is_empty() || status.reason == "Invalid" {
                true => anyhow::Error::new(status),
                false => {
                    let source_name = file.to_owned();
                    anyhow::Error::new(ManifestError { verb: "creating", source_name, status })
                }
            }
        })
    }

    fn print(&self, object: &Value) -> anyhow::Result<()> {
        let kind = meta::text(object, &["kind"]).to_lowercase();
        let named = match meta::text(object, &["apiVersion"]).split_once('/') {
            Some((group, _)) => format!("{kind}.{group}/{}", meta::name(object)),
            None => format!("{kind}/{}", meta::name(object)),
        };

        match self.output {
            OutputFormat::Table | OutputFormat::Wide => {
                output::print(&format!("{named} created{}\n", self.dry_run.suffix()))
            }
            OutputFormat::Name => output::print(&format!("{named}\n")),
            format => output::print_data(&output::object(object, format)?),
        }
    }
}

impl Generator {
    /// Builds the object, with null for each field that is not set. Only a role and a Job from a CronJob
    /// need the server.
    async fn manifest(&self, global: &GlobalFlags) -> anyhow::Result<Value> {
        match self {
            Self::Namespace { name } => Ok(named_object("Namespace", name)),
            Self::Serviceaccount { name } => Ok(named_object("ServiceAccount", name)),
            Self::Configmap(map) => map.manifest(),
            Self::Secret(secret) => secret.manifest(),
            Self::Deployment(deployment) => deployment.manifest(),
            Self::Job(job) => job.manifest(global).await,
            Self::Cronjob(cron_job) => Ok(cron_job.manifest()),
            Self::Service(service) => service.manifest(),
            Self::Ingress(ingress) => Ok(ingress.manifest()),
            Self::Role(role) => role.manifest(global).await,
            Self::Clusterrole(role) => role.manifest(global).await,
            Self::Rolebinding(binding) => binding.manifest(),
            Self::Clusterrolebinding(binding) => binding.manifest(),
            Self::Quota(quota) => quota.manifest(),
            Self::Priorityclass(class) => Ok(class.manifest()),
            Self::Poddisruptionbudget(budget) => budget.manifest(),
        }
    }

    fn is_namespaced(&self) -> bool {
        !matches!(
            self,
            Self::Namespace { .. }
                | Self::Clusterrole(_)
                | Self::Clusterrolebinding(_)
                | Self::Priorityclass(_)
        )
    }
}

fn named_object(kind: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}})
}
