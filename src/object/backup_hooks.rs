//! The pod annotations with the commands that run around a backup of the pod's volumes, or in a restore test.

pub(crate) const PRE_HOOK: &str = "backup.clusterd.io/pre-hook";
pub(crate) const POST_HOOK: &str = "backup.clusterd.io/post-hook";
pub(crate) const HOOK_CONTAINER: &str = "backup.clusterd.io/hook-container";
pub(crate) const HOOK_TIMEOUT: &str = "backup.clusterd.io/hook-timeout";
pub(crate) const RESTORE_CHECK: &str = "backup.clusterd.io/restore-check";
pub(crate) const RESTORE_CHECK_TIMEOUT: &str = "backup.clusterd.io/restore-check-timeout";

pub(crate) const ALL: [&str; 6] =
    [PRE_HOOK, POST_HOOK, HOOK_CONTAINER, HOOK_TIMEOUT, RESTORE_CHECK, RESTORE_CHECK_TIMEOUT];

/// Parses a command that is a JSON array of strings, or else a text for `sh -c`.
pub(crate) fn parse_command(text: &str) -> Option<Vec<String>> {
    match serde_json::from_str::<Vec<String>>(text) {
        Ok(command) => (!command.is_empty()).then_some(command),
        // The shell's `[` is followed by a space.
        Err(_) if text.trim_start().starts_with("[\"") => None,
        Err(_) => Some(["sh", "-c", text].map(str::to_owned).into()),
    }
}
