//! Validation of probes and lifecycle hooks. They share one handler check and differ only in the allowed
//! handler types.

use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};

const PROBE_HANDLERS: &[&str] = &["exec", "httpGet", "tcpSocket", "grpc"];
const HOOK_HANDLERS: &[&str] = &["exec", "httpGet", "tcpSocket", "sleep"];

/// Validates a container's probes and lifecycle.
pub(super) fn validate_probes_and_hooks(
    container: &Field,
    grace: Option<i64>,
    os: &Field,
    out: &mut Errors,
) {
    let lifecycle = container.get("lifecycle");
    for hook in ["postStart", "preStop"] {
        let hook = lifecycle.get(hook);
        if hook.is_set() {
            validate_handler(&hook, HOOK_HANDLERS, grace, out);
        }
    }

    let signal = lifecycle.get("stopSignal");
    if signal.is_set() {
        validate_stop_signal(&signal, os, out);
    }

    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let field = container.get(name);
        if !field.is_set() {
            continue;
        }
        validate_probe(&field, out);

        let successes = field.get("successThreshold");
        if name != "readinessProbe" {
            // Pod templates stored by earlier releases may have `successThreshold: 0`, which defaults to
            // 1 in their pods.
            if !matches!(successes.as_integer(), Some(0 | 1)) {
                out.push(successes.invalid("must be 1"));
            }
        } else if field.get("terminationGracePeriodSeconds").is_set() {
            out.push(
                field
                    .get("terminationGracePeriodSeconds")
                    .invalid("must not be set for readinessProbes"),
            );
        }
    }
}

/// Rejects probes and lifecycle hooks on an init container that is not a sidecar.
pub(super) fn validate_no_probes(container: &Field, out: &mut Errors) {
    for name in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
        let field = container.get(name);
        if field.is_set() {
            out.push(
                field.forbidden("may not be set for init containers without restartPolicy=Always"),
            );
        }
    }
}

fn validate_probe(field: &Field, out: &mut Errors) {
    validate_handler(field, PROBE_HANDLERS, None, out);
    let numbers = [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ];
    validate::all_non_negative(field, &numbers, out);
    let grace = field.get("terminationGracePeriodSeconds");
    if grace.as_integer().is_some_and(|seconds| seconds <= 0) {
        out.push(grace.invalid("must be greater than 0"));
    }
}

fn validate_handler(field: &Field, known: &[&str], grace: Option<i64>, out: &mut Errors) {
    let mut found = false;
    for name in known {
        let item = field.get(name);
        if !item.is_set() {
            continue;
        }
        if found {
            out.push(item.forbidden("may not specify more than 1 handler type"));
            continue;
        }

        found = true;
        match *name {
            "exec" => validate::require_non_empty(&item.get("command"), out),
            "httpGet" => validate_http(&item, out),
            "sleep" => validate_sleep(&item, grace, out),
            "grpc" => validate::port_number(&item.get("port"), out),
            _ => validate::port_number_or_name(&item.get("port"), out),
        }
    }

    if !found {
        out.push(field.required("must specify a handler type"));
    }
}

fn validate_http(field: &Field, out: &mut Errors) {
    validate::require_non_empty(&field.get("path"), out);
    validate::port_number_or_name(&field.get("port"), out);
    let scheme = field.get("scheme");
    if !matches!(scheme.str_or_empty(), "HTTP" | "HTTPS") {
        out.push(scheme.not_supported(&["HTTP", "HTTPS"]));
    }
    let headers = field.get("httpHeaders");
    for header in headers.items() {
        let name = header.get("name").str_or_empty().to_owned();
        for message in names::validate_http_header_name(&name) {
            out.push(headers.invalid_with_value(name.as_str(), message));
        }
    }
}

fn validate_sleep(field: &Field, grace: Option<i64>, out: &mut Errors) {
    let seconds = field.get("seconds").as_integer().unwrap_or(0);
    if let Some(grace) = grace.filter(|grace| seconds < 0 || seconds > *grace) {
        let detail =
            format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})");
        out.push(field.invalid_with_value(seconds, detail));
    }
}

fn validate_stop_signal(signal: &Field, os: &Field, out: &mut Errors) {
    match os.get("name").str_or_empty() {
        "" => {
            let detail = "may not be set for containers with empty `spec.os.name`";
            out.push(signal.forbidden(detail));
        }
        "windows" if !matches!(signal.str_or_empty(), "SIGKILL" | "SIGTERM") => {
            out.push(signal.not_supported(&["SIGKILL", "SIGTERM"]));
        }
        "linux" if !is_linux_signal(signal.str_or_empty()) => {
            out.push(signal.not_supported(LINUX_SIGNALS));
        }
        _ => {}
    }
}

const LINUX_SIGNALS: &[&str] = &[
    "SIGABRT",
    "SIGALRM",
    "SIGBUS",
    "SIGCHLD",
    "SIGCLD",
    "SIGCONT",
    "SIGFPE",
    "SIGHUP",
    "SIGILL",
    "SIGINT",
    "SIGIO",
    "SIGIOT",
    "SIGKILL",
    "SIGPIPE",
    "SIGPOLL",
    "SIGPROF",
    "SIGPWR",
    "SIGQUIT",
    "SIGRTMAX",
    "SIGRTMIN",
    "SIGSEGV",
    "SIGSTKFLT",
    "SIGSTOP",
    "SIGSYS",
    "SIGTERM",
    "SIGTRAP",
    "SIGTSTP",
    "SIGTTIN",
    "SIGTTOU",
    "SIGURG",
    "SIGUSR1",
    "SIGUSR2",
    "SIGVTALRM",
    "SIGWINCH",
    "SIGXCPU",
    "SIGXFSZ",
];

fn is_linux_signal(name: &str) -> bool {
    let offset = |prefix: &str, max: u8| {
        let digits = name.strip_prefix(prefix);
        digits.and_then(|digits| digits.parse().ok()).is_some_and(|n: u8| (1..=max).contains(&n))
    };
    LINUX_SIGNALS.contains(&name) || offset("SIGRTMIN+", 15) || offset("SIGRTMAX-", 14)
}
