//! `ctl run`: creates a pod from an image, and optionally a Service for it.
//!
//! Like kubectl, it creates a bare pod instead of a Deployment, so scripts can rely on the pod's name.

mod foreground;

use clap::{Args, ValueEnum};
use serde_json::json;

use crate::cli::ctl::commands::expose;
use crate::cli::ctl::output::{self, OutputFormat};
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags};
use crate::cli::ctl::session::Session;
use crate::client::Client;
use crate::object::patch::merge;
use crate::object::{Value, meta};
use foreground::Foreground;

/// Arguments of `ctl run`.
#[derive(Args, Clone, Debug)]
pub struct Run {
    /// Name of the pod
    name: String,
    /// Container image to run
    #[arg(long)]
    image: String,
    /// Environment variable for the container (repeatable)
    #[arg(long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Container port to declare
    #[arg(long)]
    port: Option<u16>,
    /// Pod labels, as comma-separated NAME=VALUE pairs [default: run=NAME]
    #[arg(long, short = 'l', value_name = "LABELS", default_value = "", hide_default_value = true)]
    labels: String,
    /// Pod annotation (repeatable)
    #[arg(long, value_name = "NAME=VALUE")]
    annotations: Vec<String>,
    /// Restart policy of the pod
    #[arg(long, value_enum, default_value = "Always", ignore_case = true)]
    restart: RestartPolicyArg,
    /// Image pull policy of the container
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Also create a ClusterIP Service for --port
    #[arg(long, requires = "port")]
    expose: bool,
    /// Run the container in privileged mode
    #[arg(long)]
    privileged: bool,
    /// Use the arguments after -- as the container's command instead of its args
    #[arg(long)]
    command: bool,
    /// Keep the container's stdin open and attach to it
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Allocate a TTY for the container
    #[arg(long, short = 't', requires = "stdin")]
    tty: bool,
    /// Attach to the container once it is running
    #[arg(long)]
    attach: bool,
    /// Delete the pod when the attached session ends
    #[arg(long)]
    rm: bool,
    /// Print only the container's output
    #[arg(long, short = 'q')]
    quiet: bool,
    /// JSON merge patch for the generated pod
    #[arg(long, value_name = "JSON", value_parser = str::parse::<Value>)]
    overrides: Option<Value>,
    #[command(flatten)]
    mutation: MutationFlags,
    /// Container arguments; put -- before them if one starts with a dash
    #[arg(value_name = "ARG")]
    arguments: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "PascalCase")]
enum RestartPolicyArg {
    Always,
    OnFailure,
    Never,
}

impl Run {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let attaches = self.attach || self.stdin;
        anyhow::ensure!(attaches || !self.rm, "--rm should only be used for attached containers");
        anyhow::ensure!(
            !attaches || self.mutation.dry_run == DryRun::None,
            "--dry-run=[server|client] can't be used with attached containers options (--attach, \
             --stdin, or --tty)"
        );

        let pod = self.build_pod_manifest()?;
        // `--attach` and `--rm` find the pod by this name.
        anyhow::ensure!(
            meta::name(&pod) == self.name,
            "--overrides must be a JSON object that keeps the pod's name"
        );

        self.create_pod(session, pod, attaches).await?;
        if self.expose
            && let Some(port) = self.port
        {
            let labels = self.pod_labels()?;
            let port = json!({"port": port, "protocol": "TCP", "targetPort": port});
            if self.mutation.output == OutputFormat::Yaml {
                output::print("---\n")?;
            }
            let service = expose::service(&self.name, &json!({}), &labels, vec![port]);
            self.create_pod(session, service, attaches).await?;
        }

        if !attaches {
            return Ok(0);
        }
        let foreground = Foreground {
            stdin: self.stdin,
            quiet: self.quiet,
            wait_for_exit: !matches!(self.restart, RestartPolicyArg::Always),
            remove: self.rm,
        };
        foreground.run(session, &self.name).await
    }

    async fn create_pod(
        &self,
        session: &Session,
        mut object: Value,
        quiet: bool,
    ) -> anyhow::Result<()> {
        let kind = session.kind_of(&object).await?;
        if session.namespace_is_explicit {
            meta::set(&mut object, &["metadata", "namespace"], session.namespace.as_str());
        }

        if self.mutation.dry_run != DryRun::Client {
            let target = session.target(kind, &session.namespace, "");
            let options = self.mutation.options("kubectl-run");
            object = session.http.create(&target, object, &options).await?;
        }
        if quiet { Ok(()) } else { self.mutation.print_result(kind, &object, "created") }
    }

    fn pod_labels(&self) -> anyhow::Result<Value> {
        match self.labels.as_str() {
            "" => Ok(json!({"run": self.name})),
            text => expose::labels(text),
        }
    }

    fn build_pod_manifest(&self) -> anyhow::Result<Value> {
        let mut container = json!({"name": self.name, "image": self.image});
        let env = self.env.iter().map(|pair| match pair.split_once('=') {
            Some((name, value)) if !name.is_empty() => Ok(json!({"name": name, "value": value})),
            _ => Err(anyhow::anyhow!("invalid env: {pair}")),
        });
        let env: Vec<Value> = env.collect::<Result<_, _>>()?;
        if !env.is_empty() {
            container["env"] = env.into();
        }

        if let Some(port) = self.port {
            container["ports"] = json!([{ "containerPort": port }]);
        }
        if !self.arguments.is_empty() {
            let field = if self.command { "command" } else { "args" };
            container[field] = json!(self.arguments);
        }
        if let Some(policy) = &self.image_pull_policy {
            container["imagePullPolicy"] = policy.as_str().into();
        }

        if self.stdin {
            container["stdin"] = true.into();
            container["stdinOnce"] = true.into();
        }
        if self.tty {
            container["tty"] = true.into();
        }
        if self.privileged {
            container["securityContext"] = json!({"privileged": true});
        }

        let restart = format!("{:?}", self.restart);
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": self.name, "labels": self.pod_labels()?},
            "spec": {"containers": [container], "restartPolicy": restart}});
        for pair in &self.annotations {
            let split = pair.split_once('=').filter(|(name, _)| !name.is_empty());
            let (name, value) =
                split.ok_or_else(|| anyhow::anyhow!("invalid annotations format: {pair}"))?;
            meta::set(&mut pod, &["metadata", "annotations", name], value);
        }

        if let Some(overrides) = &self.overrides {
            pod = merge::apply(&pod, overrides);
        }
        Ok(pod)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct TestArgsParser {
        #[command(flatten)]
        run: Run,
    }

    #[test]
    fn generated_pod_matches_kubectl() {
        let args = "run web --image i --env A=b=c --port 80 --restart=Never -- x y";
        let pod = TestArgsParser::parse_from(args.split(' ')).run.build_pod_manifest().unwrap();
        assert_eq!(pod["metadata"]["labels"], json!({"run": "web"}));
        assert_eq!(pod["spec"]["restartPolicy"], "Never");
        let container = json!({"name": "web", "image": "i", "args": ["x", "y"],
            "env": [{"name": "A", "value": "b=c"}], "ports": [{"containerPort": 80}]});
        assert_eq!(pod["spec"]["containers"], json!([container]));
    }
}
