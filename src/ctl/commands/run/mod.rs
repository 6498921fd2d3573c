//! `ctl run`: one pod from an image, perhaps with a Service before it.
//!
//! Why a pod and no Deployment: that is what kubectl makes, and scripts count on its name.

mod foreground;

use clap::{Args, ValueEnum};
use serde_json::json;

use crate::client::Client;
use crate::ctl::commands::expose;
use crate::ctl::output::{self, Form};
use crate::ctl::resource::mutation::{Change, DryRun};
use crate::ctl::session::Session;
use crate::object::{Value, meta};
use foreground::Foreground;

/// Run an image in a pod
#[derive(Args, Clone, Debug)]
pub struct Run {
    /// The pod's name
    name: String,
    /// The image
    #[arg(long)]
    image: String,
    /// NAME=VALUE for the container's environment; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// A port that the container listens on
    #[arg(long)]
    port: Option<u16>,
    /// Labels of the pod, NAME=VALUE with commas [default: run=NAME]
    #[arg(long, short = 'l', value_name = "LABELS", default_value = "", hide_default_value = true)]
    labels: String,
    /// NAME=VALUE for the pod's annotations; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    annotations: Vec<String>,
    /// What happens when the container ends
    #[arg(long, value_enum, default_value = "Always", ignore_case = true)]
    restart: Restart,
    /// When the image is fetched
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Make a Service for --port too
    #[arg(long, requires = "port")]
    expose: bool,
    /// Let the container do everything that root may do on the host
    #[arg(long)]
    privileged: bool,
    /// The words behind -- are the command, not its arguments
    #[arg(long)]
    command: bool,
    /// Keep the container's standard input open, and join it
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Give the container a terminal
    #[arg(long, short = 't', requires = "stdin")]
    tty: bool,
    /// Join the container as soon as it runs
    #[arg(long)]
    attach: bool,
    /// Delete the pod when it is left
    #[arg(long)]
    rm: bool,
    /// Say nothing of our own
    #[arg(long, short = 'q')]
    quiet: bool,
    #[command(flatten)]
    change: Change,
    /// Arguments of the container
    #[arg(last = true, value_name = "ARG")]
    arguments: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "PascalCase")]
enum Restart {
    Always,
    OnFailure,
    Never,
}

impl Run {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let joins = self.attach || self.stdin;
        anyhow::ensure!(joins || !self.rm, "--rm should only be used for attached containers");
        anyhow::ensure!(
            !joins || self.change.dry_run == DryRun::None,
            "--dry-run=[server|client] can't be used with attached containers options (--attach, \
             --stdin, or --tty)"
        );
        self.create(session, self.pod()?, joins).await?;
        if let (true, Some(port)) = (self.expose, self.port) {
            let labels = self.labels()?;
            let port = json!({"port": port, "protocol": "TCP", "targetPort": port});
            if self.change.output == Form::Yaml {
                output::print("---\n")?;
            }
            let service = expose::service(&self.name, &json!({}), &labels, vec![port]);
            self.create(session, service, joins).await?;
        }
        if !joins {
            return Ok(0);
        }
        let foreground = Foreground {
            stdin: self.stdin,
            quiet: self.quiet,
            once: !matches!(self.restart, Restart::Always),
            remove: self.rm,
        };
        foreground.run(session, &self.name).await
    }

    async fn create(
        &self,
        session: &Session,
        mut object: Value,
        silent: bool,
    ) -> anyhow::Result<()> {
        let kind = session.kind_of(&object).await?;
        if self.change.dry_run != DryRun::Client {
            let target = session.target(kind, &session.namespace, "");
            let options = self.change.options("kubectl-run");
            object = session.http.create(&target, object, &options).await?;
        }
        if silent { Ok(()) } else { self.change.tell(kind, &object, "created") }
    }

    fn labels(&self) -> anyhow::Result<Value> {
        match self.labels.as_str() {
            "" => Ok(json!({"run": self.name})),
            text => expose::labels(text),
        }
    }

    fn pod(&self) -> anyhow::Result<Value> {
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
            "metadata": {"name": self.name, "labels": self.labels()?},
            "spec": {"containers": [container], "restartPolicy": restart}});
        for pair in &self.annotations {
            let split = pair.split_once('=').filter(|(name, _)| !name.is_empty());
            let (name, value) =
                split.ok_or_else(|| anyhow::anyhow!("invalid annotations format: {pair}"))?;
            meta::set(&mut pod, &["metadata", "annotations", name], value);
        }
        Ok(pod)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        run: Run,
    }

    #[test]
    fn a_pod_is_made_as_kubectl_makes_it() {
        let words = "run web --image i --env A=b=c --port 80 --restart=Never -- x y";
        let pod = Line::parse_from(words.split(' ')).run.pod().unwrap();
        assert_eq!(pod["metadata"]["labels"], json!({"run": "web"}));
        assert_eq!(pod["spec"]["restartPolicy"], "Never");
        let container = json!({"name": "web", "image": "i", "args": ["x", "y"],
            "env": [{"name": "A", "value": "b=c"}], "ports": [{"containerPort": 80}]});
        assert_eq!(pod["spec"]["containers"], json!([container]));
    }
}
