//! Hints about a container's command and variables.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::model::finding::Finding;
use crate::model::view::pods::{ContainerSpec, ContainerStatus, Exit, PodVolume, VolumeMount};
use crate::object::quantity::Quantity;
use crate::observability::diagnosis::containers::{arguments, is_shell};
use crate::observability::diagnosis::inventory::{Inventory, Item, Kind};

pub(super) const WORDS_MAX: usize = 500;
const MOUNTS_MAX: usize = 50;
/// A CPU limit up to this slows most programs down.
const TINY_CPU_MILLIS: i64 = 50;
/// A CPU limit up to this can keep a program from starting in time.
const SMALL_CPU_MILLIS: i64 = 200;
const SHELL_OPERATORS: &[&str] = &["&&", "||", "|", ">", ">>", "<", "2>&1"];
const SHELLS: &[&str] = &["sh", "bash", "ash", "dash", "ksh", "zsh", "fish", "pwsh", "su"];

pub(super) struct Container<'a> {
    pub pod: &'a Item,
    pub name: &'a str,
    pub spec: &'a ContainerSpec,
    /// If a finding is about this container: whether its previous run has failed, and not its current one.
    pub blames_previous_run: Option<bool>,
}

/// A variable's value, or an argument if `variable` is empty.
pub(super) struct Setting<'a> {
    pub variable: &'a str,
    pub value: &'a str,
}

impl<'a> Container<'a> {
    pub(super) fn all(pod: &'a Item) -> Vec<Self> {
        let specs = pod.pod().spec.all_containers();
        specs.map(|spec| Self { pod, name: &spec.name, spec, blames_previous_run: None }).collect()
    }

    pub(super) fn status(&self) -> Option<&'a ContainerStatus> {
        let status = &self.pod.pod().status;
        let mut all = status.init_container_statuses.iter().chain(&status.container_statuses);
        all.find(|container| container.name == self.name)
    }

    pub(super) fn mounts(&self) -> &'a [VolumeMount] {
        let mounts = &self.spec.volume_mounts;
        &mounts[..mounts.len().min(MOUNTS_MAX)]
    }

    pub(super) fn volume(&self, mount: &VolumeMount) -> Option<&'a PodVolume> {
        self.pod.pod().spec.volume_of(mount)
    }

    /// Returns the settings in the order in which they are expanded.
    pub(super) fn settings(&self) -> Vec<Setting<'a>> {
        let ContainerSpec { env, command, args, .. } = self.spec;
        let variables = env
            .iter()
            .map(|variable| Setting { variable: &variable.name, value: variable.value() });
        let arguments = command.iter().chain(args).map(|value| Setting { variable: "", value });
        variables.chain(arguments).collect()
    }

    pub(super) fn place(&self, setting: &Setting<'_>) -> String {
        match setting.variable {
            "" => format!("An argument of container {}", self.name),
            variable => format!("Variable {variable} of container {}", self.name),
        }
    }

    /// Returns a hint if the container uses the variable of a Service that is newer than the container. A
    /// container gets variables only for the Services that exist when it starts.
    pub(super) fn late_service(&self, cluster: &Inventory) -> Option<Finding> {
        let started = match &self.status()?.state.running {
            Some(running) => running.started_at?,
            None => self.failed_exit()?.started_at?,
        };
        let settings = self.settings();
        let references = settings.iter().flat_map(|it| it.value.split('$').skip(1));

        references.take(WORDS_MAX).find_map(|rest| {
            let variable = leading_name(rest.trim_start_matches(['(', '{']));
            let name = variable.strip_suffix("_SERVICE_HOST")?.to_lowercase().replace('_', "-");
            let service =
                cluster.get(Kind::SERVICE, &self.pod.metadata.namespace, &name).found()?;

            let summary =
                format!("Container {} uses {variable}, but is older than that Service.", self.name);
            let finding = Finding::risk("ServiceNewer", summary)
                .advice(format!("Restart the pods, or use the DNS name {name}."));
            (service.metadata.creation_timestamp? > started).then_some(finding)
        })
    }

    pub(super) fn variable(&self) -> Option<Finding> {
        let settings = self.settings();
        let has_unknown_names = !self.spec.env_from.is_empty();
        // Without a command, the image's entrypoint may be a shell.
        let may_have_shell = self.spec.command.is_empty()
            || settings.iter().filter(|it| it.variable.is_empty()).any(|it| {
                it.value.rsplit(['/', '.']).next().is_some_and(|name| SHELLS.contains(&name))
            });

        let mut defined: BTreeSet<&str> = BTreeSet::new();
        for setting in &settings {
            let place = self.place(setting);
            for rest in setting.value.replace("$$", " ").split('$').skip(1) {
                let name = leading_name(rest.trim_start_matches(['(', '{']));
                // Nodes add such variables for each Service.
                let may_be_defined =
                    has_unknown_names || name.contains("_SERVICE_") || name.contains("_PORT_");
                if name.is_empty() {
                    continue;
                }

                if rest.starts_with(&format!("({name})")) {
                    if !may_be_defined && !defined.contains(name) {
                        let summary =
                            format!("{place} has $({name}), which env lacks up to there.");
                        let finding = Finding::risk("UnresolvedVariable", summary);
                        return Some(finding.advice("Define it in env, before it is used."));
                    }
                } else if !setting.variable.is_empty() && (name == "PATH" || defined.contains(name))
                {
                    let summary = format!("{place} has ${name}, which env does not expand.");
                    let advice =
                        format!("Write $({name}). Only a shell sees the image's variables.");
                    return Some(Finding::risk("VariableWithoutShell", summary).advice(advice));
                } else if setting.variable.is_empty() && !may_have_shell {
                    // An undefined name may be a part of a password.
                    let name = if defined.contains(name) { name } else { "NAME" };
                    let summary = format!("{place} has ${name}, and the command names no shell.");
                    let finding = Finding::risk("VariableWithoutShell", summary);
                    return Some(finding.advice(format!("To have it expanded, write $({name}).")));
                }
            }
            defined.insert(setting.variable);
        }
        None
    }

    /// Returns a hint if a Service's variable may have made the container fail. Nodes set `NAME_PORT` to a
    /// URL for each Service, where many programs expect a number.
    pub(super) fn service_link(&self, cluster: &Inventory, log: &str) -> Option<Finding> {
        if self.failed_exit().is_none() || self.pod.pod().spec.enable_service_links == Some(false) {
            return None;
        }

        let script = arguments(self.spec).join(" ");
        let used: BTreeSet<&str> = script
            .split('$')
            .skip(1)
            .map(|it| leading_name(it.trim_start_matches(['(', '{'])))
            .collect();
        let defined: BTreeSet<&str> = self.settings().iter().map(|it| it.variable).collect();

        cluster.list(Kind::SERVICE, &self.pod.metadata.namespace)?.iter().find_map(|service| {
            let address: IpAddr = service.service().spec.cluster_ip.parse().ok()?;
            let name = &service.metadata.name;
            let variable = format!("{}_PORT", name.to_uppercase().replace('-', "_"));
            let is_used =
                used.contains(variable.as_str()) || log.contains(&format!("tcp://{address}:"));

            let summary =
                format!("The Service {name} sets {variable} to a tcp:// URL, not a number.");
            let finding = Finding::risk("ServiceLinkVariable", summary)
                .advice(format!("Set {variable} in env, or enableServiceLinks: false."));
            (is_used && !defined.contains(variable.as_str())).then_some(finding)
        })
    }

    pub(super) fn cpu_limit(&self) -> Option<Finding> {
        let millis = Quantity::parse(self.spec.resources.limit("cpu")?).ok()?.millis();
        let was_killed = self.failed_exit().is_some_and(|exit| exit.exit_code > 128);
        let status = self.status().filter(|status| was_killed || status.state.running.is_some())?;
        let small = if status.ready { TINY_CPU_MILLIS } else { SMALL_CPU_MILLIS };

        let summary = format!("Container {} has a CPU limit of only {millis}m.", self.name);
        let finding = Finding::risk("CpuLimitSmall", summary)
            .advice("If it is slow to start or to answer, raise resources.limits.cpu.");
        (1..=small).contains(&millis).then_some(finding)
    }

    pub(super) fn command_line(&self) -> Option<Finding> {
        let words = arguments(self.spec);
        let name = self.name;
        if let [program, "-c", script, _, ..] = words[..]
            && is_shell(program)
            && !script.starts_with('-')
            && !script.contains('$')
        {
            let summary =
                format!("The shell of container {name} runs only the first item after -c.");
            let finding = Finding::risk("ShellIgnoresArguments", summary);
            return Some(finding.advice("Join the items into one string."));
        }

        if words.iter().any(|it| SHELL_OPERATORS.contains(it)) {
            let summary = format!("Container {name} gets a shell operator as a plain argument.");
            let finding = Finding::risk("OperatorWithoutShell", summary);
            return Some(finding.advice(r#"Write ["sh", "-c", "..."]."#));
        }

        self.failed_exit()?;
        let mut starts = words.iter().filter_map(|it| Some(it.split_once(' ')?.0));
        let summary = format!("Container {name} gets a flag and its value as one argument.");
        let finding = Finding::risk("FlagWithSpace", summary).advice("Give each its own item.");
        starts.any(|it| it.starts_with('-') && !it.contains('=')).then_some(finding)
    }

    pub(super) fn is_ready(&self) -> bool {
        self.status().is_some_and(|status| status.ready)
    }

    /// Whether the container is unready, or a finding blames its previous run. Without a readiness probe, a
    /// container is ready during each attempt of a crash loop.
    pub(super) fn is_failing(&self) -> bool {
        !self.is_ready() || self.blames_previous_run == Some(true)
    }

    /// Returns the last exit of a failing container, unless that was a success or the current run is at
    /// fault.
    pub(super) fn failed_exit(&self) -> Option<&'a Exit> {
        let status = self.status()?;
        if !self.is_failing()
            || (status.state.running.is_some() && self.blames_previous_run == Some(false))
        {
            return None;
        }
        status.last_exit().filter(|exit| exit.exit_code != 0)
    }

    pub(super) fn user(&self) -> Option<i64> {
        self.spec.security_context.run_as_user.or(self.pod.pod().spec.security_context.run_as_user)
    }
}

/// Returns the variable's name at the start of `rest`, or "". A shell's `$(date)` has none.
fn leading_name(rest: &str) -> &str {
    let name = rest.split(|it: char| !it.is_ascii_alphanumeric() && it != '_').next().unwrap_or("");
    let is_upper_case =
        name.starts_with(|it: char| it.is_ascii_uppercase()) && !name.contains(char::is_lowercase);
    if is_upper_case { name } else { "" }
}
