//! Converts a service's hooks, and the way in which it is stopped.

use k8s_openapi::api::core::v1::{ExecAction, Lifecycle, LifecycleHandler, PodOS};

use super::{Converter, seconds};
use crate::compose::project::hooks::Hook;
use crate::compose::project::model::Pairs;
use crate::model::stack_variables::command_from;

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
}
