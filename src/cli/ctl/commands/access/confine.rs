//! `ctl access confine`: sets all limits of a tenant's namespace, or removes them.
//!
//! The command writes a LimitRange, a ResourceQuota and, last, the Namespace's labels. So a namespace that
//! has the label also has its quota, and an interrupted command can simply be run again.

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::json;

use crate::cli::ctl::output::notice;
use crate::cli::ctl::prompt;
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, ListOptions, PatchKind, Target, WriteOptions};
use crate::model::confinement::{ALLOW_ANNOTATION, Destination, LABEL, allowed_destinations};
use crate::model::confinement_rules::{
    HostSupport, LEVEL_VERSION_LABEL, LIMITS_NAME, SUPPORT_PATH, forbids_privileged_pods,
};
use crate::object::quantity::Quantity;
use crate::object::well_known::label::POD_SECURITY;
use crate::object::{Gvr, Value, meta};

/// The requests of a container that names none. Without them, the quota would refuse its pod.
const DEFAULT_CPU_REQUEST: &str = "50m";
const DEFAULT_MEMORY_REQUEST: &str = "64Mi";
/// The entry of a quota that limits the number of LoadBalancer Services.
const LOAD_BALANCERS: &str = "services.loadbalancers";

#[derive(Args, Debug, Default)]
pub(super) struct Confine {
    /// The namespace to confine
    #[arg(value_name = "NAMESPACE")]
    name: String,
    /// Also allow connections to namespace/NAME, or to an address or CIDR with an optional :PORT
    /// (repeatable)
    #[arg(long, value_name = "DESTINATION")]
    allow: Vec<Destination>,
    /// Take back a destination that was allowed (repeatable)
    #[arg(long, value_name = "DESTINATION")]
    disallow: Vec<Destination>,
    /// The quota of CPU requests [default: 2, or the earlier value]
    #[arg(long, value_name = "CORES", value_parser = parse_amount)]
    cpu: Option<Quantity>,
    /// The quota of memory requests [default: 4Gi, or the earlier value]
    #[arg(long, value_name = "SIZE", value_parser = parse_amount)]
    memory: Option<Quantity>,
    /// The quota of PVCs' sizes [default: 50Gi, or the earlier value]
    #[arg(long, value_name = "SIZE", value_parser = parse_amount)]
    storage: Option<Quantity>,
    /// The quota of pods [default: 30, or the earlier value]
    #[arg(long, value_name = "COUNT")]
    pods: Option<u32>,
    /// The quota of LoadBalancer Services, each of which can take ports of the nodes' addresses
    /// [default: no limit, or the earlier value]
    #[arg(long, value_name = "COUNT")]
    load_balancers: Option<u32>,
    /// Only show what would be affected
    #[arg(long)]
    dry_run: bool,
    /// Do not ask at a terminal
    #[arg(long, short)]
    yes: bool,
    /// End the confinement; the Pod Security level stays
    #[arg(long, conflicts_with_all = ["allow", "disallow", "cpu", "memory", "storage", "pods", "load_balancers", "dry_run"])]
    undo: bool,
    /// Whether to fail if the namespace already exceeds a quota. A grant must stop no workload.
    #[arg(skip)]
    must_fit: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("use an amount such as 2, 500m or 4Gi")]
struct InvalidAmount;

fn parse_amount(text: &str) -> Result<Quantity, InvalidAmount> {
    Quantity::parse(text).ok().filter(|amount| !amount.is_negative()).ok_or(InvalidAmount)
}

/// What the command is about to set.
struct Plan {
    level: String,
    /// The quota's `spec.hard`.
    hard: Value,
    allowed: Vec<Destination>,
}

impl Confine {
    /// Returns the command that confines a namespace with the default limits, and asks no question.
    pub(super) fn for_grant(namespace: &str) -> Self {
        Self { name: namespace.to_owned(), yes: true, must_fit: true, ..Self::default() }
    }

    /// Runs the command, and gives its output to `print`.
    pub(super) async fn run(&self, session: &Session, print: fn(&str) -> Result<()>) -> Result<()> {
        let name = &self.name;
        let namespace = session.get(&namespace_target(name)).await?;
        if self.undo {
            self.undo(session).await?;
            return print(&format!("namespace/{name} is no longer confined\n"));
        }

        require_support(session).await?;
        let quota = find(&session.http, &self.target("resourcequotas")).await?;
        let plan = self.plan(&namespace, quota.as_ref().unwrap_or(&Value::Null))?;

        self.check_usage(session, &plan).await?;
        print(&plan.describe(name))?;
        // The master answers with a warning for each object that breaks a rule.
        let dry_run = WriteOptions { dry_run: true, ..WriteOptions::default() };
        self.patch_namespace(session, plan.namespace_patch(), &dry_run).await?;

        if self.dry_run {
            return print(&format!("namespace/{name} confined (dry run)\n"));
        }
        if !self.yes && prompt::can_ask() {
            let answer = prompt::ask(&format!("Confine the namespace {name}? [y/N]")).await?;
            if !matches!(answer.as_str(), "y" | "yes") {
                bail!("the namespace {name} was not changed");
            }
        }

        let defaults = json!({"cpu": DEFAULT_CPU_REQUEST, "memory": DEFAULT_MEMORY_REQUEST});
        let limits = json!({"limits": [{"type": "Container", "defaultRequest": defaults}]});
        if find(&session.http, &self.target("limitranges")).await?.is_none() {
            self.apply(session, "LimitRange", "limitranges", limits).await?;
        }
        self.apply(session, "ResourceQuota", "resourcequotas", json!({"hard": plan.hard})).await?;
        self.patch_namespace(session, plan.namespace_patch(), &WriteOptions::default()).await?;

        print(&format!("namespace/{name} confined\n"))
    }

    /// Computes the limits to set. Values from an earlier run or from the administrator stay, unless a flag
    /// changes them.
    fn plan(&self, namespace: &Value, quota: &Value) -> Result<Plan> {
        let mut hard = json!({});
        for (resource, given, default) in [
            ("requests.cpu", self.cpu.map(|amount| amount.to_string()), "2"),
            ("requests.memory", self.memory.map(|amount| amount.to_string()), "4Gi"),
            ("requests.storage", self.storage.map(|amount| amount.to_string()), "50Gi"),
            ("pods", self.pods.map(|count| count.to_string()), "30"),
        ] {
            let earlier = quota["spec"]["hard"][resource].as_str();
            hard[resource] = given.as_deref().or(earlier).unwrap_or(default).into();
        }

        let earlier = quota["spec"]["hard"][LOAD_BALANCERS].as_str().map(str::to_owned);
        if let Some(count) = self.load_balancers.map(|count| count.to_string()).or(earlier) {
            hard[LOAD_BALANCERS] = count.into();
        }

        let mut allowed = allowed_destinations(&ObjectMeta::deserialize(&namespace["metadata"])?)?;
        for destination in &self.disallow {
            ensure!(allowed.contains(destination), "--disallow: {destination} was not allowed");
        }
        allowed.retain(|destination| !self.disallow.contains(destination));
        allowed.extend(self.allow.iter().cloned());
        allowed.sort_unstable();
        allowed.dedup();

        let level = meta::text(namespace, &["metadata", "labels", POD_SECURITY]);
        let level = if forbids_privileged_pods(level) { level } else { "baseline" };
        Ok(Plan { level: level.to_owned(), hard, allowed })
    }

    /// Reports each quota that the namespace's pods and PVCs already exceed.
    async fn check_usage(&self, session: &Session, plan: &Plan) -> Result<()> {
        let mut pods = self.list(session, "pods").await?;
        pods.retain(|pod| !matches!(meta::text(pod, &["status", "phase"]), "Succeeded" | "Failed"));
        let containers = pods.iter().filter_map(|pod| pod["spec"]["containers"].as_array());
        let containers = Vec::from_iter(containers.flatten());
        let claims = self.list(session, "persistentvolumeclaims").await?;
        let claims = Vec::from_iter(claims.iter().map(|claim| &claim["spec"]));

        for (resource, flag, used) in [
            ("requests.cpu", "--cpu", total_request(&containers, "cpu", DEFAULT_CPU_REQUEST)),
            (
                "requests.memory",
                "--memory",
                total_request(&containers, "memory", DEFAULT_MEMORY_REQUEST),
            ),
            ("requests.storage", "--storage", total_request(&claims, "storage", "0")),
            ("pods", "--pods", Quantity::from_units(pods.len().try_into()?)),
        ] {
            let hard = meta::text(&plan.hard, &[resource]);
            if Quantity::parse(hard).is_ok_and(|hard| used > hard) {
                let text = format!(
                    "the namespace needs {used} of {resource}, so the quota of {hard} will refuse \
                     new or replaced pods and PVCs; raise it with `clusterd ctl access confine {} \
                     {flag} AMOUNT`",
                    self.name
                );
                ensure!(!self.must_fit, "{text}");
                notice!("Warning: {text}");
            }
        }
        Ok(())
    }

    async fn undo(&self, session: &Session) -> Result<()> {
        let patch =
            json!({"metadata": {"labels": {LABEL: null}, "annotations": {ALLOW_ANNOTATION: null}}});
        self.patch_namespace(session, patch, &WriteOptions::default()).await?;

        for resource in ["resourcequotas", "limitranges"] {
            let target = self.target(resource);
            if find(&session.http, &target).await?.is_some() {
                session.http.delete(&target, &DeleteOptions::default()).await?;
            }
        }

        let name = &self.name;
        notice!(
            "The Pod Security level stays. To remove it too:\n  clusterd ctl label namespace {name} \
             {POD_SECURITY}-"
        );
        Ok(())
    }

    fn target(&self, resource: &str) -> Target {
        Target::object(&Gvr::new("", "v1", resource), &self.name, LIMITS_NAME)
    }

    async fn list(&self, session: &Session, resource: &str) -> Result<Vec<Value>> {
        let kind = session.kind(resource).await?;
        let target = session.target(kind, &self.name, "");
        Ok(session.list(kind, &target, &ListOptions::default()).await?.0)
    }

    async fn apply(
        &self,
        session: &Session,
        kind: &str,
        resource: &str,
        spec: Value,
    ) -> Result<()> {
        let metadata = json!({"name": LIMITS_NAME});
        let object = json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec});
        let field_manager = LIMITS_NAME.to_owned();
        let options = WriteOptions { field_manager, force: true, ..WriteOptions::default() };

        session.http.patch(&self.target(resource), PatchKind::Apply, object, &options).await?;
        Ok(())
    }

    async fn patch_namespace(
        &self,
        session: &Session,
        patch: Value,
        options: &WriteOptions,
    ) -> Result<()> {
        session.http.patch(&namespace_target(&self.name), PatchKind::Merge, patch, options).await?;
        Ok(())
    }
}

impl Plan {
    fn allowed_list(&self, separator: &str) -> String {
        Vec::from_iter(self.allowed.iter().map(Destination::to_string)).join(separator)
    }

    fn namespace_patch(&self) -> Value {
        let allowed = (!self.allowed.is_empty()).then(|| self.allowed_list(","));
        json!({"metadata": {
            "labels": {LABEL: "true", POD_SECURITY: self.level, LEVEL_VERSION_LABEL: null},
            "annotations": {ALLOW_ANNOTATION: allowed},
        }})
    }

    fn describe(&self, namespace: &str) -> String {
        let hard = |resource| meta::text(&self.hard, &[resource]);
        let mut lines = vec![
            format!("The namespace {namespace} gets these limits:"),
            format!(
                "  Pods:         Pod Security level {}, and no system priority class",
                self.level
            ),
            format!(
                "  Quota:        {} pods, which request {} CPUs and {} of memory; {} of PVCs",
                hard("pods"),
                hard("requests.cpu"),
                hard("requests.memory"),
                hard("requests.storage")
            ),
            "  Routes:       no externalIPs, and no host name of another namespace".to_owned(),
            "  Connections:  none to other namespaces' pods or to the hosts' own services"
                .to_owned(),
        ];

        if hard(LOAD_BALANCERS) == "0" {
            let ports = "  Ports:        none on the nodes' addresses, apart from node ports";
            lines.push(ports.to_owned());
        }
        if !self.allowed.is_empty() {
            lines.push(format!("  Allowed:      {}", self.allowed_list(", ")));
        }
        lines.join("\n") + "\n"
    }
}

pub(super) fn namespace_target(name: &str) -> Target {
    Target::object(&Gvr::new("", "v1", "namespaces"), "", name)
}

async fn find(client: &dyn Client, target: &Target) -> Result<Option<Value>> {
    match client.get(target).await {
        Err(status) if status.is_not_found() => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Adds up `resources.requests` of containers or of PVCs. One without the request counts as `default`.
fn total_request(specs: &[&Value], resource: &str, default: &str) -> Quantity {
    let amounts = specs.iter().filter_map(|spec| {
        Quantity::parse(spec["resources"]["requests"][resource].as_str().unwrap_or(default)).ok()
    });
    amounts.reduce(|total, amount| total.plus(&amount)).unwrap_or(Quantity::ZERO)
}

/// Fails unless every host would enforce a confinement.
async fn require_support(session: &Session) -> Result<()> {
    let answer = session.bytes(SUPPORT_PATH, "application/json").await;
    let answer = answer.context("only an administrator of the cluster can confine a namespace")?;
    let support: HostSupport =
        serde_json::from_slice(&answer).context("cannot read the master's answer")?;

    ensure!(
        !support.ignores_policies,
        "nothing was confined, because the masters run with --disable network-policy, so no node would \
         limit the namespace's connections. Remove that setting first"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_run_keeps_what_its_flags_do_not_name() {
        let namespace = json!({"metadata": {
            "labels": {POD_SECURITY: "restricted"},
            "annotations": {ALLOW_ANNOTATION: "namespace/db,192.0.2.7:25"},
        }});
        let quota = json!({"spec": {"hard": {"pods": "5", "requests.cpu": "8"}}});
        let command = Confine {
            pods: Some(7),
            load_balancers: Some(0),
            allow: vec!["namespace/cache".parse().unwrap()],
            disallow: vec!["192.0.2.7:25".parse().unwrap()],
            ..Confine::for_grant("shop")
        };

        let plan = command.plan(&namespace, &quota).unwrap();
        assert_eq!(plan.level, "restricted");
        assert_eq!(plan.allowed_list(","), "namespace/cache,namespace/db");
        assert_eq!(plan.hard["pods"], "7");
        assert_eq!(plan.hard[LOAD_BALANCERS], "0");
        assert_eq!(plan.hard["requests.cpu"], "8");
        assert_eq!(plan.hard["requests.memory"], "4Gi");
    }

    #[test]
    fn a_privileged_namespace_gets_the_baseline_level() {
        let namespace = json!({"metadata": {"labels": {POD_SECURITY: "privileged"}}});
        let plan = Confine::for_grant("shop").plan(&namespace, &Value::Null).unwrap();

        assert_eq!(plan.namespace_patch()["metadata"]["labels"][POD_SECURITY], "baseline");
    }
}
