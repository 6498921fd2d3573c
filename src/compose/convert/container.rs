//! Converts a service's process: image, command, environment, resources and privileges.

use k8s_openapi::api::core::v1::{
    AppArmorProfile, Capabilities, SeccompProfile, SecurityContext, Sysctl,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::settings::cpus_of_quota;
use super::{Converter, annotate, non_empty, object_name, quantity, unique};
use crate::compose::names::image_name;
use crate::compose::project::model::{Amounts, Pairs};
use crate::object::annotations::USER_PREFIX;
use crate::object::container_settings::{is_plain_name, is_sysctl_of_container};

/// Protects text from the expansion of `$(NAME)` and `$$` in commands, probes and variables.
pub(super) fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

pub(super) fn escape_all(words: &[String]) -> Vec<String> {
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

pub(super) fn capability_names(names: &[String]) -> Option<Vec<String>> {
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
        self.convert_settings();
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
            _ => {
                self.container.command = entrypoint;
                self.container.args = command.and_then(non_empty);
            }
        }
    }

    fn convert_resources(&mut self) {
        let given = &self.service.deploy.resources;
        let cpus = given.limits.cpus.filter(|cpus| *cpus > 0.0).or(cpus_of_quota(self.service));
        let limits = Amounts { cpus, memory: given.limits.memory, ..Amounts::default() };

        for (resource, limit) in quantities(&limits) {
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
                Err(_) if is_plain_name(group) => self.settings.group_add.push(group.clone()),
                Err(_) => {
                    self.refuse(
                        "group_add",
                        &format!("give the name or the number of the group {group:?}"),
                    );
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
        for (name, value) in &self.service.sysctls {
            let sysctl = Sysctl { name: name.clone(), value: value.clone() };
            let context = self.pod.security_context.get_or_insert_default();
            context.sysctls.get_or_insert_default().push(sysctl);

            if !is_sysctl_of_container(&name.replace('/', ".")) {
                let text =
                    format!("{name} applies to the whole host, so set it there, in /etc/sysctl.d");
                self.refuse("sysctls", &text);
            }
        }
    }
}
