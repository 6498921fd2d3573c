//! How a stack is named in commands, for `ctl stack` and for the advice of the diagnosis.

use super::finding::shell_word;

/// Returns the namespace of a stack for which no `--namespace` is given.
pub(crate) fn default_namespace(stack: &str) -> String {
    stack.replace('_', "-")
}

/// Returns `clusterd ctl stack VERB NAME`, with the namespace if that is not the stack's default.
pub(crate) fn command(verb: &str, stack: &str, namespace: &str) -> String {
    let command = format!("clusterd ctl stack {verb} {}", shell_word(stack));
    if namespace == default_namespace(stack) {
        return command;
    }
    format!("{command} -n {}", shell_word(namespace))
}
