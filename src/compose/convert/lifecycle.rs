//! Converts a service's hooks, and the way in which it is stopped.

use k8s_openapi::api::core::v1::{ExecAction, Lifecycle, LifecycleHandler, PodOS};
use serde_json::json;

use super::{Converter, annotate, seconds};
use crate::compose::project::hooks;
use crate::compose::project::model::Pairs;
use crate::model::stack_variables::command_from;
use crate::object::compose_hooks::{HOOKS, Hook, Hooks};

/// Docker's default, in milliseconds.
const STOP_GRACE_PERIOD: u64 = 10_000;
/// The signals 1 to 15.
const SIGNALS: [&str; 15] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM",
];

impl Converter<'_> {
    pub(super) fn convert_lifecycle(&mut self, private_words: &mut Pairs) {
        let service = self.service;
        // Any number of milliseconds fits, once it is divided by 1000.
        let grace = seconds(service.stop_grace_period.unwrap_or(STOP_GRACE_PERIOD));
        self.pod.termination_grace_period_seconds = Some(grace as i64);

        let mut hooks = Hooks {
            post_start: self.convert_hooks("post_start", &service.post_start, private_words),
            pre_stop: self.convert_hooks("pre_stop", &service.pre_stop, private_words),
        };
        let mut lifecycle = Lifecycle {
            post_start: take_simple(&mut hooks.post_start),
            pre_stop: take_simple(&mut hooks.pre_stop),
            stop_signal: None,
        };
        if hooks != Hooks::default() {
            annotate(&mut self.pod_metadata, HOOKS, &json!(hooks).to_string());
        }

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

    /// If any hook of a list has a private value, all their words and variables move to `private_words`.
    fn convert_hooks(
        &mut self,
        key: &str,
        hooks: &[hooks::Hook],
        private_words: &mut Pairs,
    ) -> Vec<Hook> {
        if hooks.iter().any(|hook| hook.command.is_empty()) {
            self.refuse(key, "each hook needs a command");
        }

        let mut converted = Vec::from_iter(hooks.iter().map(|hook| Hook {
            command: hook.command.clone(),
            user: hook.user.clone(),
            privileged: hook.privileged,
            working_dir: hook.working_dir.clone(),
            environment:
                hook.environment.iter().map(|(name, text)| format!("{name}={text}")).collect(),
        }));

        let words = converted.iter().flat_map(|hook| hook.command.iter().chain(&hook.environment));
        let words = Vec::from_iter(words.cloned());
        if let Some(names) = self.hide_words(key, &words, private_words) {
            let mut names = names.into_iter();
            for hook in &mut converted {
                hook.command =
                    command_from(&Vec::from_iter(names.by_ref().take(hook.command.len())));
                hook.environment = names.by_ref().take(hook.environment.len()).collect();
            }
        }
        converted
    }
}

/// Takes a single hook that has only a command, for which a container has a field.
fn take_simple(hooks: &mut Vec<Hook>) -> Option<LifecycleHandler> {
    let [hook] = hooks.as_slice() else { return None };
    if *hook != (Hook { command: hook.command.clone(), ..Hook::default() }) {
        return None;
    }

    let exec = ExecAction { command: Some(hooks.pop()?.command) };
    Some(LifecycleHandler { exec: Some(exec), ..LifecycleHandler::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::convert::{Inputs, convert};
    use crate::compose::project::from_text;
    use crate::object::Value;

    fn template(keys: &str) -> Value {
        let project = from_text(&format!("services: {{web: {{image: web, {keys}}}}}")).unwrap();
        let manifests = convert(&project, &Inputs::default()).unwrap();
        manifests.workloads[0].object["spec"]["template"].clone()
    }

    fn hooks_in(template: &Value) -> Hooks {
        Hooks::parse(template["metadata"]["annotations"][HOOKS].as_str().unwrap()).unwrap()
    }

    #[test]
    fn only_what_a_container_has_no_field_for_is_in_the_annotation() {
        let template = template(
            "pre_stop: [{command: dump}],
             post_start: [{command: chown 5 /data, user: '0'}, {command: x, environment: [A=b]}]",
        );

        let lifecycle = &template["spec"]["containers"][0]["lifecycle"];
        assert_eq!(*lifecycle, json!({"preStop": {"exec": {"command": ["dump"]}}}));
        let expected = json!({"postStart": [
            {"command": ["chown", "5", "/data"], "user": "0"},
            {"command": ["x"], "environment": ["A=b"]},
        ]});
        assert_eq!(json!(hooks_in(&template)), expected);
    }

    #[test]
    fn the_private_variable_of_a_hook_is_not_in_the_pod() {
        for value in ["PASSWORD: walnut", "A: '${FROM_DOT_ENV}'"] {
            let keys =
                format!("pre_stop: [{{command: a}}, {{command: b, environment: {{{value}}}}}]");
            let template = template(&keys);
            assert!(!template.to_string().contains("walnut"), "{template}");
            assert_eq!(
                hooks_in(&template).pre_stop[1].environment,
                ["CLUSTERD_PRIVATE_PRE_STOP_2"]
            );
        }
    }
}
