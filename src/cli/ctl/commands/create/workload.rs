//! Generates Deployments, Jobs and CronJobs.

use anyhow::Context as _;
use clap::Args;
use serde_json::json;

use super::fields::non_empty;
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::object::well_known::annotation;
use crate::object::{Value, meta};

/// Arguments of `ctl create deployment`.
#[derive(Args, Clone, Debug)]
pub(super) struct Deployment {
    /// Name of the Deployment
    name: String,
    /// Container image (repeat for multiple containers)
    #[arg(long, required = true, value_delimiter = ',')]
    image: Vec<String>,
    /// Number of replicas
    #[arg(long, short, default_value_t = 1)]
    replicas: u32,
    /// Container port to declare
    #[arg(long)]
    port: Option<u16>,
    /// Container command, given after --
    #[arg(last = true)]
    command: Vec<String>,
}

impl Deployment {
    pub(super) fn manifest(&self) -> anyhow::Result<Value> {
        anyhow::ensure!(
            self.image.len() == 1 || self.command.is_empty(),
            "cannot specify multiple --image options and command"
        );

        let containers: Vec<Value> = self.image.iter().map(|image| self.container(image)).collect();
        let labels = json!({ "app": self.name });
        Ok(json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": self.name, "labels": labels},
            "spec": {
                "replicas": self.replicas,
                "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}},
            },
        }))
    }

    fn container(&self, image: &str) -> Value {
        json!({
            "name": container_name(image),
            "image": image,
            "command": non_empty(&self.command),
            "ports": self.port.map(|port| json!([{ "containerPort": port }])),
        })
    }
}

/// Derives a valid container name from the last component of an image name.
fn container_name(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    let name = last.split(['@', ':']).next().unwrap_or(last);
    name.to_lowercase().replace(['_', '.'], "-")
}

/// Arguments of `ctl create job`.
#[derive(Args, Clone, Debug)]
pub(super) struct Job {
    /// Name of the Job
    name: String,
    /// Container image
    #[arg(long)]
    image: Option<String>,
    /// CronJob to run now
    #[arg(long, value_name = "cronjob/NAME", conflicts_with_all = ["image", "command"])]
    from: Option<String>,
    /// Container command, given after --
    #[arg(last = true)]
    command: Vec<String>,
}

impl Job {
    pub(super) async fn manifest(&self, global: &GlobalFlags) -> anyhow::Result<Value> {
        if let Some(source) = &self.from {
            let cron_job = get_cron_job(&Session::open(global)?, source).await?;
            return Ok(self.instance_of(&cron_job));
        }

        let image = self.image.as_deref().context("pass either --image or --from")?;
        Ok(json!({
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": {"name": self.name},
            "spec": job_spec(&self.name, image, &self.command, "Never"),
        }))
    }

    fn instance_of(&self, cron_job: &Value) -> Value {
        let template = meta::at(cron_job, &["spec", "jobTemplate"]).unwrap_or(&Value::Null);

        let mut annotations = meta::annotations(template).cloned().unwrap_or_default();
        annotations.entry(annotation::CRON_JOB_INSTANTIATE).or_insert_with(|| "manual".into());

        let owner = json!({
            "apiVersion": "batch/v1",
            "kind": "CronJob",
            "name": meta::name(cron_job),
            "uid": meta::uid(cron_job),
            "controller": true,
        });
        json!({
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": {
                "name": self.name,
                "labels": meta::labels(template),
                "annotations": annotations,
                "ownerReferences": [owner],
            },
            "spec": meta::at(template, &["spec"]),
        })
    }
}

async fn get_cron_job(session: &Session, source: &str) -> anyhow::Result<Value> {
    const USAGE: &str = "--from must be cronjob/NAME";

    let (type_name, name) = source.split_once('/').context(USAGE)?;
    let kind = session.kind(type_name).await?;
    anyhow::ensure!(kind.qualified_name() == "cronjob.batch", USAGE);

    Ok(session.get(&session.target(kind, &session.namespace, name)).await?)
}

/// Arguments of `ctl create cronjob`.
#[derive(Args, Clone, Debug)]
pub(super) struct CronJob {
    /// Name of the CronJob
    name: String,
    /// Container image
    #[arg(long)]
    image: String,
    /// Schedule in cron format, such as "0 3 * * *"
    #[arg(long)]
    schedule: String,
    /// Restart policy of the pods
    #[arg(long, default_value = "OnFailure", value_parser = ["OnFailure", "Never"])]
    restart: String,
    /// Container command, given after --
    #[arg(last = true)]
    command: Vec<String>,
}

impl CronJob {
    pub(super) fn manifest(&self) -> Value {
        let job = job_spec(&self.name, &self.image, &self.command, &self.restart);
        json!({
            "apiVersion": "batch/v1",
            "kind": "CronJob",
            "metadata": {"name": self.name},
            "spec": {
                "schedule": self.schedule,
                "jobTemplate": {"metadata": {"name": self.name}, "spec": job},
            },
        })
    }
}

fn job_spec(name: &str, image: &str, command: &[String], restart_policy: &str) -> Value {
    let container = json!({"name": name, "image": image, "command": non_empty(command)});
    json!({"template": {"spec": {"containers": [container], "restartPolicy": restart_policy}}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_named_after_its_image() {
        assert_eq!(container_name("registry.k8s.io/e2e/My_nginx.x:1.2"), "my-nginx-x");
        assert_eq!(container_name("host:5000/a@sha256:00"), "a");
    }
}
