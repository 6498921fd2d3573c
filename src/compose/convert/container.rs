//! Converts a service's process: image, command, environment, health check, resources and privileges.

use serde_json::json;

use super::{Converter, object_name, push, quantity, seconds};
use crate::compose::names::image_name;
use crate::compose::project::model::Healthcheck;
use crate::object::Value;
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

fn escape_all(words: &[String]) -> Value {
    words.iter().map(|word| escape(word)).collect()
}

impl Healthcheck {
    pub(super) fn is_disabled(&self) -> bool {
        self.disable || self.test.first().is_some_and(|form| form == "NONE")
    }

    /// Returns the command, unless the check is disabled or left to the image.
    fn command(&self) -> Option<Vec<String>> {
        let (form, words) = self.test.split_first().filter(|_| !self.disable)?;
        match form.as_str() {
            "CMD" => Some(words.to_vec()),
            "CMD-SHELL" => Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), words.join(" ")]),
            _ => None,
        }
    }

    fn interval_seconds(&self) -> u64 {
        seconds(self.interval.filter(|time| *time > 0).unwrap_or(INTERVAL))
    }

    fn failures_max(&self) -> u32 {
        self.retries.filter(|count| *count > 0).unwrap_or(RETRIES)
    }

    /// Returns the seconds after which Docker calls a container unhealthy that never passed the check.
    pub(super) fn start_seconds(&self) -> u64 {
        let checks = self.interval_seconds().saturating_mul(self.failures_max().into());
        checks.saturating_add(seconds(self.start_period.unwrap_or(0)))
    }
}

impl Converter<'_> {
    pub(super) fn convert_container(&mut self) {
        let service = self.service;
        self.container = json!({"name": object_name(self.name)});
        self.convert_image();
        self.convert_command();
        self.convert_environment();

        if let Some(directory) = &service.working_dir {
            self.container["workingDir"] = json!(directory);
        }
        for (field, is_set) in [("stdin", service.stdin_open), ("tty", service.tty)] {
            if is_set {
                self.container[field] = json!(true);
            }
        }

        let mut template = self.template.take();
        self.add_labels(&self.locate("labels"), &mut template, &service.labels);
        self.template = template;
        for (key, value) in &service.annotations {
            self.template["metadata"]["annotations"][key] = json!(value);
        }

        self.convert_healthcheck();
        self.convert_lifecycle();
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
            Some("always") => "Always",
            Some(_) => {
                self.warn("pull_policy", "the image is pulled whenever a container starts");
                "Always"
            }
        };

        let named = || image_name(&inputs.stack, self.name, service);
        self.container["image"] = json!(built.cloned().unwrap_or_else(named));
        self.container["imagePullPolicy"] = json!(policy);
    }

    fn convert_command(&mut self) {
        let service = self.service;
        let (command, args) = match (service.entrypoint.as_deref(), service.command.as_deref()) {
            (Some([]), None | Some([])) => {
                return self.refuse("entrypoint", "an empty entrypoint needs a command");
            }
            (Some([]), command) => (command, None),
            (None, Some([])) => {
                return self.warn("command", "set entrypoint too, or the image's command is used");
            }
            both => both,
        };

        for (field, words) in [("command", command), ("args", args)] {
            if let Some(words) = words.filter(|words| !words.is_empty()) {
                self.container[field] = escape_all(words);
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
    fn convert_healthcheck(&mut self) {
        let Some(check) = self.healthcheck() else { return };
        let Some(command) = check.command() else {
            self.template["metadata"]["annotations"][IMAGE_HEALTHCHECK] = json!("true");
            if self.service.healthcheck.is_some() {
                let text =
                    "without a test, that of the image runs every 5s, until it has passed once";
                self.warn("healthcheck", text);
            }
            return;
        };

        let timeout = seconds(check.timeout.filter(|time| *time > 0).unwrap_or(TIMEOUT));
        let probe = |period: u64, failures: u32| {
            json!({"exec": {"command": escape_all(&command)}, "periodSeconds": period,
                "timeoutSeconds": timeout, "failureThreshold": failures})
        };

        let interval = check.interval_seconds();
        let start_interval = check.start_interval.filter(|time| *time > 0).map(seconds);
        let start_interval = start_interval.unwrap_or(interval.min(seconds(START_INTERVAL)));
        // Compose never kills a container that starts slowly.
        self.container["startupProbe"] = probe(start_interval, 1_000_000);
        self.container["livenessProbe"] = probe(interval, check.failures_max());
    }

    fn convert_lifecycle(&mut self) {
        let service = self.service;
        let grace = seconds(service.stop_grace_period.unwrap_or(STOP_GRACE_PERIOD));
        self.template["spec"]["terminationGracePeriodSeconds"] = json!(grace);

        if let Some(signal) = &service.stop_signal {
            let number = signal.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
            let name = number.and_then(|index| SIGNALS.get(index).copied()).unwrap_or(signal);
            let name = format!("SIG{}", name.to_uppercase().trim_start_matches("SIG"));
            self.container["lifecycle"]["stopSignal"] = json!(name);
            self.template["spec"]["os"] = json!({"name": "linux"});
        }

        for (key, field, hooks) in [
            ("post_start", "postStart", &service.post_start),
            ("pre_stop", "preStop", &service.pre_stop),
        ] {
            match hooks.as_slice() {
                [] => {}
                [hook] => {
                    self.container["lifecycle"][field] = json!({"exec": {"command": hook.command}});
                }
                _ => self.refuse(key, "a container has one such hook; join the commands"),
            }
        }
    }

    fn convert_resources(&mut self) {
        let resources = &self.service.deploy.resources;
        for (field, amounts) in
            [("limits", &resources.limits), ("requests", &resources.reservations)]
        {
            let cpu = amounts.cpus.filter(|cpus| *cpus > 0.0);
            let cpu = cpu.map(|cpus| format!("{}m", (cpus * 1000.0).round().max(1.0)));
            let memory = amounts.memory.filter(|bytes| *bytes > 0).map(quantity);
            for (resource, amount) in [("cpu", cpu), ("memory", memory)] {
                let Some(amount) = amount else { continue };
                // Without a request, Kubernetes would reserve the whole limit.
                self.container["resources"]["requests"][resource] = json!("0");
                self.container["resources"][field][resource] = json!(amount);
            }
        }
    }

    fn convert_user(&mut self) {
        let service = self.service;
        if let Some(text) = service.user.as_deref().filter(|user| !user.is_empty()) {
            let ids: Result<Vec<u32>, _> = text.splitn(2, ':').map(str::parse).collect();
            if let Ok(ids) = ids {
                for (field, id) in ["runAsUser", "runAsGroup"].into_iter().zip(ids) {
                    self.container["securityContext"][field] = json!(id);
                }
            } else {
                let key = format!("{USER_PREFIX}{}", object_name(self.name));
                self.template["metadata"]["annotations"][key] = json!(text);
            }
        }

        for group in &service.group_add {
            let Ok(id) = group.parse::<u32>() else {
                self.refuse("group_add", &format!("give the number of the group {group:?}"));
                continue;
            };
            push(&mut self.template["spec"]["securityContext"]["supplementalGroups"], json!(id));
        }
    }

    fn convert_privileges(&mut self) {
        let service = self.service;
        let mut context = self.container["securityContext"].take();
        // Docker's default. That of Kubernetes is no profile.
        context["seccompProfile"] = json!({"type": "RuntimeDefault"});

        for (field, names) in [("add", &service.cap_add), ("drop", &service.cap_drop)] {
            for name in names {
                let name = json!(name.to_uppercase().trim_start_matches("CAP_"));
                push(&mut context["capabilities"][field], name);
            }
        }
        if service.privileged {
            context["privileged"] = json!(true);
        }
        if service.read_only {
            context["readOnlyRootFilesystem"] = json!(true);
        }

        for option in &service.security_opt {
            let words: Vec<&str> = option.splitn(3, [':', '=']).collect();
            match words[..] {
                ["no-new-privileges"] | ["no-new-privileges", "true"] => {
                    context["allowPrivilegeEscalation"] = json!(false);
                }
                ["no-new-privileges", "false"] => {}
                ["seccomp", "unconfined"] => {
                    context["seccompProfile"]["type"] = json!("Unconfined")
                }
                ["apparmor", "unconfined"] => {
                    context["appArmorProfile"] = json!({"type": "Unconfined"});
                }
                ["apparmor", name] => {
                    context["appArmorProfile"] =
                        json!({"type": "Localhost", "localhostProfile": name});
                }
                ["label", "disable"] => context["seLinuxOptions"]["type"] = json!("spc_t"),
                ["label", part @ ("user" | "role" | "type" | "level"), value] => {
                    context["seLinuxOptions"][part] = json!(value);
                }
                _ => self.refuse("security_opt", &format!("a pod has no setting for {option:?}")),
            }
        }
        self.container["securityContext"] = context;
    }

    fn convert_sysctls(&mut self) {
        let service = self.service;
        let mut not_safe = Vec::new();
        for (name, value) in &service.sysctls {
            let sysctl = json!({"name": name, "value": value});
            push(&mut self.template["spec"]["securityContext"]["sysctls"], sysctl);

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
                "the service runs only on a node that was started with --allowed-unsafe-sysctls={names}"
            );
            self.warn("sysctls", &text);
        }
    }

    fn convert_namespaces(&mut self) {
        let service = self.service;
        for (key, field, mode) in
            [("pid", "hostPID", &service.pid), ("ipc", "hostIPC", &service.ipc)]
        {
            match mode.as_deref() {
                None | Some("" | "private" | "shareable") => {}
                Some("host") => self.template["spec"][field] = json!(true),
                Some(_) => self.refuse(key, "a pod has its own namespace or that of the host"),
            }
        }

        // The pod's sandbox then is process 1, and reaps orphans.
        if service.init && service.pid.as_deref() != Some("host") {
            self.template["spec"]["shareProcessNamespace"] = json!(true);
        }
    }
}
