//! Applies the rules for containers to the hooks in a pod's annotation, which have their own privileges.

use super::{Outcome, Pod, violation};
use crate::object::compose_hooks::{HOOKS, Hook, Hooks};

fn has_hook(pod: &Pod<'_>, is_forbidden: fn(&Hook) -> bool) -> bool {
    let text = pod.annotations.and_then(|all| all.get(HOOKS)?.as_str());
    text.and_then(Hooks::parse).is_some_and(|hooks| hooks.all().any(is_forbidden))
}

pub(super) fn check_privileged_hooks(pod: &Pod<'_>) -> Outcome {
    if !has_hook(pod, |hook| hook.privileged) {
        return None;
    }
    violation("privileged hook", "a post_start or pre_stop hook must not set privileged: true")
}

pub(super) fn check_root_hooks(pod: &Pod<'_>) -> Outcome {
    if !has_hook(pod, Hook::may_run_as_root) {
        return None;
    }
    violation("root hook", "the user of a post_start or pre_stop hook must be a number above 0")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::pod_security::to_check_input;

    #[test]
    fn a_hook_gains_nothing_that_its_container_may_not_have() {
        for (hook, is_privileged, is_root) in [
            (json!({"command": ["x"]}), false, false),
            (json!({"user": "1000:0"}), false, false),
            (json!({"privileged": true}), true, false),
            (json!({"user": "00"}), false, true),
            (json!({"user": "admin"}), false, true),
            (json!({"user": ":5"}), false, true),
        ] {
            let hooks = json!({"preStop": [hook]}).to_string();
            let pod = json!({"metadata": {"annotations": {HOOKS: hooks}}});
            let pod = to_check_input(&pod);
            assert_eq!(check_privileged_hooks(&pod).is_some(), is_privileged, "{hook}");
            assert_eq!(check_root_hooks(&pod).is_some(), is_root, "{hook}");
        }
    }
}
