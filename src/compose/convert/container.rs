//! Converts a service's process: image, command, environment, health check, resources and privileges.

use k8s_openapi::api::core::v1::{
    AppArmorProfile, Capabilities, ExecAction, Lifecycle, LifecycleHandler, PodOS, Probe,
    SeccompProfile, SecurityContext, Sysctl,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::{Converter, annotate, non_empty, object_name, quantity, seconds, unique};
use crate::compose::names::image_name;
use crate::compose::project::model::{Amounts, Healthcheck, Hook, Pairs};
use crate::model::stack_variables::command_from;
use crate::object::annotations::{IMAGE_HEALTHCHECK, USER_PREFIX};
use crate::object::pod_security::SAFE_SYSCTLS;
use crate::object::well_known::NAMESPACED_SYSCTLS;

/// Docker's defaults for a health check. Times are in milliseconds.
const INTERVAL: u64 = 30_000;
const TIMEOUT: u64 = 30_000;
const START_INTERVAL: u64 = 5_000;
const RETRIES: u32 = 3;
const STOP_GRACE_PERIOD: u64 = 10_000;
/// The signals 1 to 15.
const SIGNALS: [&str; 15] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM",
];

/// Protects text from the expansion of `$(NAME)` and `$$` in commands, probes and variables.
pub(super) fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

fn escape_all(words: &[String]) -> Vec<String> {
    words.iter().map(|word| escape(word)).collect()
}

/// Returns the amounts that are set and not zero, by the names of their resources.
fn quantities(amounts: &Amounts) -> impl Iterator<Item = (String, Quantity)> {
    let cpus = amounts.cpus.filter(|cpus| *cpus > 0.0);
    let cpu = cpus.map(|cpus| Quantity(format!("{}m", (cpus * 1000.0).round().max(1.0))));
    let memory = amounts.memory.filter(|bytes| *bytes > 0).map(quantity);

    let all = [("cpu", cpu), ("memory", memory)].into_iter();
    all.filter_map(|(resource, amount)| Some((resource.to_owned(), amount?)))
}

fn capability_names(names: &[String]) -> Option<Vec<String>> {
    let names = names.iter().map(|name| name.to_uppercase().trim_start_matches("CAP_").to_owned());
    non_empty(unique(names))
}

fn seccomp_profile(kind: &str) -> SeccompProfile {
    SeccompProfile { type_: kind.to_owned(), localhost_profile: None }
}

/// Applies an entry of `security_opt`, and returns whether a pod has a setting for it.
fn apply_security_option(context: &mut SecurityContext, option: &str) -> bool {
    let words: Vec<&str> = option.splitn(3, [':', '=']).collect();
    match words[..] {
        ["no-new-privileges"] | ["no-new-privileges", "true"] => {
            context.allow_privilege_escalation = Some(false);
        }
        ["no-new-privileges", "false"] => {}
        ["seccomp", "unconfined"] => context.seccomp_profile = Some(seccomp_profile("Unconfined")),
        ["apparmor", name] => {
            let is_confined = name != "unconfined";
            context.app_armor_profile = Some(AppArmorProfile {
                type_: if is_confined { "Localhost" } else { "Unconfined" }.to_owned(),
                localhost_profile: is_confined.then(|| name.to_owned()),
            });
        }
        ["label", "disable"] => return apply_security_option(context, "label:type:spc_t"),
        ["label", part, value] => {
            let options = context.se_linux_options.get_or_insert_default();
            let field = match part {
                "user" => &mut options.user,
                "role" => &mut options.role,
                "type" => &mut options.type_,
                "level" => &mut options.level,
                _ => return false,
            };
            *field = Some(value.to_owned());
        }
        _ => return false,
    }
    true
}

impl Healthcheck {
    /// Whether the file turns off the check, and also that of the image.
    pub(crate) fn is_disabled(&self) -> bool {
        self.disable || self.test.first().is_some_and(|form| form == "NONE")
    }

    /// Returns the command, unless the check is disabled or left to the image.
    fn command(&self) -> Option<Vec<String>> {
        if self.disable {
            return None;
        }

        let (form, words) = self.test.split_first()?;
        match form.as_str() {
            "CMD" => Some(words.to_vec()),
            "CMD-SHELL" => Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), words.join(" ")]),
            _ => None,
        }
    }

    fn interval_seconds(&self) -> u64 {
        seconds(self.interval.filter(|time| *time > 0).unwrap_or(INTERVAL))
    }

    fn failures_max(&self) -> u64 {
        self.retries.filter(|count| *count > 0).unwrap_or(RETRIES).into()
    }

    /// Returns the seconds after which Docker calls a container unhealthy that never passed the check.
    pub(crate) fn start_seconds(&self) -> u64 {
        let checks = self.interval_seconds().saturating_mul(self.failures_max());
        checks.saturating_add(seconds(self.start_period.unwrap_or(0)))
    }
}

impl Converter<'_> {
    pub(super) fn convert_container(&mut self) {
        let service = self.service;
        self.container.name = object_name(self.name);
        self.convert_image();

        let mut private_words = Pairs::new();
        self.convert_command(&mut private_words);
        self.convert_healthcheck(&mut private_words);
        self.convert_lifecycle(&mut private_words);
        self.convert_environment(private_words);

        self.container.working_dir = service.working_dir.clone();
        self.container.stdin = service.stdin_open.then_some(true);
        self.container.tty = service.tty.then_some(true);

        let location = self.locate("labels");
        let name = self.name;
        let labels = self.public_labels(&["services", name, "labels"], &service.labels);
        self.output.add_labels(&location, &mut self.pod_metadata, &labels);

        let path = ["services", name, "annotations"];
        for (key, value) in &self.public_labels(&path, &service.annotations) {
            annotate(&mut self.pod_metadata, key, value);
        }

        self.convert_resources();
        self.convert_user();
        self.convert_privileges();
        self.convert_sysctls();
        self.convert_namespaces();
    }

    fn convert_image(&mut self) {
        let service = self.service;
        let inputs = self.inputs;
        let built =
            inputs.images.get(self.name).or_else(|| self.index.build_of(service.image.as_ref()?));
        self.needs_local_image = built.is_some() && !inputs.is_pushed;

        let policy = match service.pull_policy.as_deref() {
            _ if self.needs_local_image => "Never",
            _ if built.is_some() => "IfNotPresent",
            None | Some("missing" | "if_not_present" | "build") => "IfNotPresent",
            Some("never") => "Never",
            // This has no effect once a deployment has pinned the image.
            Some(_) => "Always",
        };

        let named = || image_name(&inputs.stack, self.name, service);
        self.container.image = Some(built.cloned().unwrap_or_else(named));
        self.container.image_pull_policy = Some(policy.to_owned());
    }

    fn convert_command(&mut self, private_words: &mut Pairs) {
        let service = self.service;
        let mut convert = |key: &str, words: Option<&[String]>| {
            let words = words?;
            Some(match self.hide_words(key, words, private_words) {
                Some(names) => Vec::from_iter(names.iter().map(|name| format!("$({name})"))),
                None => escape_all(words),
            })
        };
        let entrypoint = convert("entrypoint", service.entrypoint.as_deref());
        let command = convert("command", service.command.as_deref());

        match (service.entrypoint.as_deref(), service.command.as_deref()) {
            (Some([]), None | Some([])) => {
                self.refuse("entrypoint", "an empty entrypoint needs a command");
            }
            (Some([]), Some(_)) => self.container.command = command,
            (None, Some([])) => {
                self.warn("command", "set entrypoint too, or the image's command is used");
            }
            _ => {
                self.container.command = entrypoint;
                self.container.args = command.and_then(non_empty);
            }
        }
    }

    /// Returns the service's check. That of the image counts only if the file relies on it: it may not fit
    /// the service's settings, and in Compose an unhealthy container still gets traffic.
    pub(super) fn healthcheck(&self) -> Option<Healthcheck> {
        let of_image =
            || self.index.is_awaited(self.name, "service_healthy").then(Healthcheck::default);
        self.service.healthcheck.clone().or_else(of_image).filter(|check| !check.is_disabled())
    }

    /// A container is ready once it has passed its check, and is restarted when it becomes unhealthy.
    fn convert_healthcheck(&mut self, private_words: &mut Pairs) {
        let Some(check) = self.healthcheck() else { return };
        let Some(command) = check.command() else {
            annotate(&mut self.pod_metadata, IMAGE_HEALTHCHECK, "true");
            if self.service.healthcheck.is_some() {
                let text =
                    "without a test, that of the image runs every 5s, until it has passed once";
                self.warn("healthcheck", text);
            }
            return;
        };

        let command = match self.hide_words("healthcheck.test", &command, private_words) {
            Some(names) => command_from(&names),
            None => escape_all(&command),
        };
        let timeout = seconds(check.timeout.filter(|time| *time > 0).unwrap_or(TIMEOUT));
        let interval = check.interval_seconds();
        let liveness = Probe {
            exec: Some(ExecAction { command: Some(command) }),
            period_seconds: Some(self.int32("healthcheck.interval", interval, "s")),
            timeout_seconds: Some(self.int32("healthcheck.timeout", timeout, "s")),
            failure_threshold: Some(self.int32("healthcheck.retries", check.failures_max(), "")),
            ..Probe::default()
        };

        let start_interval = check.start_interval.filter(|time| *time > 0).map(seconds);
        let start_interval = start_interval.unwrap_or(interval.min(seconds(START_INTERVAL)));
        self.container.startup_probe = Some(Probe {
            period_seconds: Some(self.int32("healthcheck.start_interval", start_interval, "s")),
            // Compose never kills a container that starts slowly.
            failure_threshold: Some(1_000_000),
            ..liveness.clone()
        });
        self.container.liveness_probe = Some(liveness);
    }

    fn convert_lifecycle(&mut self, private_words: &mut Pairs) {
        let service = self.service;
        // Any number of milliseconds fits, once it is divided by 1000.
        let grace = seconds(service.stop_grace_period.unwrap_or(STOP_GRACE_PERIOD));
        self.pod.termination_grace_period_seconds = Some(grace as i64);

        let mut lifecycle = Lifecycle {
            post_start: self.hook("post_start", &service.post_start, private_words),
            pre_stop: self.hook("pre_stop", &service.pre_stop, private_words),
            stop_signal: None,
        };
        if let Some(signal) = &service.stop_signal {
            let number = signal.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
            let name = number.and_then(|index| SIGNALS.get(index).copied()).unwrap_or(signal);
            let name = format!("SIG{}", name.to_uppercase().trim_start_matches("SIG"));
            lifecycle.stop_signal = Some(name);
            self.pod.os = Some(PodOS { name: "linux".to_owned() });
        }

        if lifecycle != Lifecycle::default() {
            self.container.lifecycle = Some(lifecycle);
        }
    }

    fn hook(
        &mut self,
        key: &str,
        hooks: &[Hook],
        private_words: &mut Pairs,
    ) -> Option<LifecycleHandler> {
        if hooks.len() > 1 {
            self.refuse(key, "a container has one such hook; join the commands");
        }

        let words = &hooks.first()?.command;
        let command = match self.hide_words(key, words, private_words) {
            Some(names) => command_from(&names),
            None => words.clone(),
        };
        let exec = ExecAction { command: Some(command) };
        Some(LifecycleHandler { exec: Some(exec), ..LifecycleHandler::default() })
    }

    fn convert_resources(&mut self) {
        let given = &self.service.deploy.resources;
        for (resource, limit) in quantities(&given.limits) {
            let resources = self.container.resources.get_or_insert_default();
            resources.limits.get_or_insert_default().insert(resource.clone(), limit);
            // Without a request, Kubernetes would reserve the whole limit.
            resources.requests.get_or_insert_default().insert(resource, quantity(0));
        }

        for (resource, request) in quantities(&given.reservations) {
            let resources = self.container.resources.get_or_insert_default();
            resources.requests.get_or_insert_default().insert(resource, request);
        }
    }

    fn convert_user(&mut self) {
        let service = self.service;
        if let Some(text) = service.user.as_deref().filter(|user| !user.is_empty()) {
            let ids: Result<Vec<u32>, _> = text.splitn(2, ':').map(str::parse).collect();
            if let Ok(ids) = ids {
                let context = self.container.security_context.get_or_insert_default();
                context.run_as_user = ids.first().copied().map(i64::from);
                context.run_as_group = ids.get(1).copied().map(i64::from);
            } else {
                let key = format!("{USER_PREFIX}{}", object_name(self.name));
                annotate(&mut self.pod_metadata, &key, text);
            }
        }

        let mut groups = Vec::new();
        for group in &service.group_add {
            match group.parse::<u32>() {
                Ok(id) => groups.push(i64::from(id)),
                Err(_) => {
                    self.refuse("group_add", &format!("give the number of the group {group:?}"));
                }
            }
        }
        if !groups.is_empty() {
            let context = self.pod.security_context.get_or_insert_default();
            context.supplemental_groups = Some(unique(groups));
        }
    }

    fn convert_privileges(&mut self) {
        let service = self.service;
        let mut context = self.container.security_context.take().unwrap_or_default();
        context.privileged = service.privileged.then_some(true);
        context.read_only_root_filesystem = service.read_only.then_some(true);
        // Docker's default. That of Kubernetes is no profile.
        context.seccomp_profile = Some(seccomp_profile("RuntimeDefault"));

        let add = capability_names(&service.cap_add);
        let drop = capability_names(&service.cap_drop);
        if add.is_some() || drop.is_some() {
            context.capabilities = Some(Capabilities { add, drop });
        }

        for option in &service.security_opt {
            if !apply_security_option(&mut context, option) {
                self.refuse("security_opt", &format!("a pod has no setting for {option:?}"));
            }
        }
        self.container.security_context = Some(context);
    }

    fn convert_sysctls(&mut self) {
        let service = self.service;
        let mut not_safe = Vec::new();
        for (name, value) in &service.sysctls {
            let sysctl = Sysctl { name: name.clone(), value: value.clone() };
            let context = self.pod.security_context.get_or_insert_default();
            context.sysctls.get_or_insert_default().push(sysctl);

            if !NAMESPACED_SYSCTLS.iter().any(|prefix| name.starts_with(prefix)) {
                let text =
                    format!("{name} applies to the whole host, so set it there, in /etc/sysctl.d");
                self.refuse("sysctls", &text);
            } else if !SAFE_SYSCTLS.contains(&name.as_str()) {
                not_safe.push(name.as_str());
            }
        }

        if !not_safe.is_empty() {
            let names = not_safe.join(",");
            let text = format!(
                "the service runs only on a node that was started with \
                 --allowed-unsafe-sysctls={names}"
            );
            self.warn("sysctls", &text);
        }
    }

    fn convert_namespaces(&mut self) {
        let service = self.service;
        self.pod.host_pid = self.uses_host_namespace("pid", service.pid.as_deref()).then_some(true);
        self.pod.host_ipc = self.uses_host_namespace("ipc", service.ipc.as_deref()).then_some(true);

        // The pod's sandbox then is process 1, and reaps orphans.
        if service.init && self.pod.host_pid.is_none() {
            self.pod.share_process_namespace = Some(true);
        }
    }

    fn uses_host_namespace(&mut self, key: &str, mode: Option<&str>) -> bool {
        if !matches!(mode, None | Some("" | "private" | "shareable" | "host")) {
            self.refuse(key, "a pod has its own namespace or that of the host");
        }
        mode == Some("host")
    }
}
