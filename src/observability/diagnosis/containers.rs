//! Why a container does not start, keeps ending, or is not ready.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;

use super::inventory::{GRACE_SECONDS, Inventory, Item, SETTLE_SECONDS, last_seen};
use super::{images, messages};
use crate::model::finding::{ContainerLog, Finding, ctl_command};
use crate::model::stack::restarts;
use crate::model::view::pods::{ContainerSpec, ContainerStatus, Exit, PodBody, Probe, Waiting};
use crate::object::annotations::STACK_LABEL;
use crate::object::lifecycle::{Interruption, RESTARTED_CONDITION};
use crate::object::time;
use crate::stdx::encoding::text::shell_word;

/// How long an exit is reported. A crash loop would otherwise vanish during each attempt.
pub(super) const RECENT_EXIT_SECONDS: i64 = 5 * 60;
/// Fewer restarts are common while an application waits for its database.
const CRASH_LOOP_RESTARTS: i64 = 3;
/// A stack's service restarts much sooner, so its restarts must also have taken this long.
const CRASH_LOOP_TIME: Duration = Duration::from_secs(20);
/// The node waits this long before a restart, and then twice as long each time, up to the maximum.
const BACKOFF_SECONDS_MIN: i64 = 10;
const BACKOFF_SECONDS_MAX: i64 = 5 * 60;
const BACKOFF_DOUBLINGS: i64 = 5;
/// How long an init container may run before it is reported.
const INIT_SECONDS: i64 = 3 * 60;
/// The reason for an init container that is still running. It may be a long migration, so the finding is
/// never more than degraded.
pub(super) const INIT_RUNNING: &str = "InitContainerRunning";
pub(super) const LIVENESS_FAILS: &str = "LivenessProbeFails";
pub(super) const READINESS_FAILS: &str = "ReadinessProbeFails";
pub(super) const STARTUP_FAILS: &str = "StartupProbeFails";
/// The exit codes of a program that was told to stop: its own success, SIGKILL and SIGTERM.
const STOPPED_CODES: [i64; 3] = [0, 137, 143];
const PULL_REASONS: [&str; 3] = ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull"];
const POSIX_SHELLS: &[&str] = &["sh", "bash", "ash", "dash", "ksh", "zsh"];

pub(super) struct Container<'a> {
    inventory: &'a Inventory,
    pod: &'a Item,
    name: &'a str,
    spec: &'a ContainerSpec,
    status: &'a ContainerStatus,
    /// Whether it must end before the others start. A sidecar need not.
    is_init: bool,
}

/// Returns the containers that have a status, in the order in which they start.
pub(super) fn of_pod<'a>(inventory: &'a Inventory, pod: &'a Item) -> Vec<Container<'a>> {
    let PodBody { spec, status, .. } = pod.pod();
    let lists = [
        (&spec.init_containers, &status.init_container_statuses, true),
        (&spec.containers, &status.container_statuses, false),
    ];

    let mut containers = Vec::new();
    for (specs, statuses, starts_first) in lists {
        let specs: HashMap<&str, &ContainerSpec> =
            specs.iter().map(|spec| (spec.name.as_str(), spec)).collect();

        for status in statuses {
            let name = status.name.as_str();
            let Some(&spec) = specs.get(name) else { continue };
            let is_init = starts_first && spec.restart_policy != "Always";
            containers.push(Container { inventory, pod, name, spec, status, is_init });
        }
    }
    containers
}

/// Names the container that keeps a pod from completing long after another has succeeded.
pub(super) fn left_running(inventory: &Inventory, pod: &Item) -> Option<Finding> {
    if pod.pod().spec.restart_policy == "Always" {
        return None;
    }

    let statuses = &pod.pod().status.container_statuses;
    let running = statuses.iter().find(|status| status.state.running.is_some())?;
    let finished = statuses.iter().find(|status| {
        let exit = status.state.terminated.as_ref();
        exit.is_some_and(|exit| {
            exit.exit_code == 0 && inventory.age(exit.finished_at) > 2 * GRACE_SECONDS
        })
    })?;

    let summary = format!("Container {} keeps the pod from completing.", running.name);
    let finding = Finding::degraded("ContainerLeftRunning", summary)
        .evidence(format!("It still runs, whereas {} has succeeded.", finished.name))
        .advice("If it is a sidecar, move it to initContainers with restartPolicy: Always.");
    Some(finding)
}

impl Container<'_> {
    /// Returns why the container cannot start, or has ended.
    pub(super) fn failure(&self) -> Option<Finding> {
        let Waiting { reason, message } = &self.status.state.waiting;
        let image = &self.spec.image;

        // Between two attempts to pull, the node reports the back-off of the container's last exit.
        let is_backing_off = reason == "CrashLoopBackOff";
        if (is_backing_off || PULL_REASONS.contains(&reason.as_str()))
            && let Some(removal) =
                images::removal_finding(self.inventory, self.pod, image, self.status)
        {
            return Some(if is_backing_off { removal } else { removal.evidence(message) });
        }
        if is_backing_off && let Some(message) = self.failed_pull_since_exit() {
            return Some(self.pull_failure(message, image));
        }

        let finding = match reason.as_str() {
            "ErrImagePull" | "ImagePullBackOff" | "ImageInspectError" => {
                self.pull_failure(message, image)
            }
            "InvalidImageName" => {
                Finding::broken("InvalidImageName", format!("{image:?} is not an image name."))
                    .evidence(message)
                    .advice("Write it in lower case, without a scheme or an unset variable.")
            }
            "ErrImageNeverPull" => {
                Finding::broken("ImageNotOnNode", format!("The node lacks the image {image}."))
                    .evidence(message)
                    .advice("Change imagePullPolicy: Never, or use clusterd ctl image push.")
            }
            "PostStartHookError" => self.hook_failure(message),
            "CreateContainerConfigError" | "CreateContainerError" | "RunContainerError" => {
                self.start_failure(message)
            }
            _ => return self.exit(),
        };
        Some(finding)
    }

    /// Returns the message of a pull that has failed after the container's last exit.
    fn failed_pull_since_exit(&self) -> Option<&str> {
        let event = self.warning("Failed", "Failed to pull image")?;
        let exit = self.status.last_exit()?;
        (last_seen(event) >= exit.finished_at).then(|| event.event().message.as_str())
    }

    fn pull_failure(&self, message: &str, image: &str) -> Finding {
        let mut finding = messages::PULL.recognize(message, image);
        if self.spec.image_pull_policy == "Always" {
            finding = finding.evidence(
                "Its imagePullPolicy is Always. If the node has the image, IfNotPresent uses it.",
            );
        }

        let secret = self.inventory.current_warning(self.pod, &["FailedToRetrieveImagePullSecret"]);
        let Some(secret) = secret else { return finding };
        if finding.reason != "ImageAccessDenied" {
            return finding.evidence(secret);
        }

        Finding::broken("MissingPullSecret", format!("The pull secret for {image} is missing."))
            .evidence(secret)
            .evidence(message)
            .advice("Create it in the pod's namespace, or correct imagePullSecrets.")
    }

    fn hook_failure(&self, message: &str) -> Finding {
        let summary = format!("The postStart hook of container {} fails.", self.name);
        Finding::broken("PostStartHookFails", summary)
            .evidence(message)
            .advice("Correct the hook. It may run before the program is ready.")
    }

    fn start_failure(&self, message: &str) -> Finding {
        if let Some(finding) = messages::missing_reference(message, &self.pod.metadata.namespace) {
            return finding;
        }

        let finding = messages::START.recognize(message, self.name);
        let ContainerSpec { command, args, .. } = self.spec;
        let starts_with_flag =
            command.is_empty() && args.first().is_some_and(|first| first.starts_with('-'));
        if finding.reason == "CommandNotFound" && starts_with_flag && message.contains("\"-") {
            let summary = format!("The args of container {} replace the image's CMD.", self.name);
            return Finding::broken("ArgsReplaceCommand", summary)
                .evidence(message)
                .advice("The image has no ENTRYPOINT, so name the program in command.");
        }

        let program = command.first().or(args.first()).and_then(|first| first.split_once(' '));
        let is_one_string =
            program.is_some_and(|(word, _)| message.contains(&format!("\"{word} ")));
        if finding.reason != "CommandNotFound" || !is_one_string {
            return finding;
        }

        let summary = format!("The command of container {} is written as one string.", self.name);
        Finding::broken("CommandAsOneString", summary)
            .evidence(message)
            .advice(r#"Make each argument an item of the list, or use ["sh", "-c", "..."]."#)
    }

    /// Returns the restarts since the last stop or restart on request, which are those after a crash.
    fn restarts(&self) -> i64 {
        let request = self.pod.condition(RESTARTED_CONDITION).and_then(|condition| {
            serde_json::from_slice::<Interruption>(condition.message.as_bytes()).ok()
        });
        let requested = request.map_or(0, |request| request.next_run(&self.status.name));
        self.status.restart_count.saturating_sub(requested.into()).max(0)
    }

    fn exit(&self) -> Option<Finding> {
        let exit = self.status.last_exit()?;
        let is_running = self.started_at().is_some();

        let may_end = self.is_init || self.pod.pod().spec.restart_policy != "Always";
        let has_succeeded = may_end && exit.exit_code == 0;
        let is_past = self.inventory.age(exit.finished_at) > RECENT_EXIT_SECONDS;
        if has_succeeded || (is_running && is_past) {
            return None;
        }

        let finding = match exit.reason.as_str() {
            "ContainerStatusUnknown" => return None,
            "StartError" | "ContainerCannotRun" => {
                return (!is_running).then(|| self.start_failure(&exit.message));
            }
            "OOMKilled" => self.out_of_memory(),
            _ => self.kill_by_node(exit).or_else(|| self.own_exit(exit))?,
        };

        let code = exit.exit_code;
        let restarts = self.restarts();
        let facts = format!("Exit code {code} after {}s; restarts: {restarts}.", run_seconds(exit));
        Some(self.with_log(finding.evidence(facts), self.status.state.terminated.is_none()))
    }

    /// Returns when the series of restarts began. The pod's conditions change with each attempt.
    pub(super) fn restarting_since(&self) -> Option<Timestamp> {
        let exit = self.status.last_exit()?;
        let restarts = self.status.restart_count.max(0);

        // If the restarts account for the pod's whole life, its container has never worked.
        let created = self.pod.metadata.creation_timestamp;
        let attempts = (restarts + 1).saturating_mul(run_seconds(exit) + SETTLE_SECONDS);
        let doublings = restarts.min(BACKOFF_DOUBLINGS);
        let waiting =
            (BACKOFF_SECONDS_MIN << doublings) + (restarts - doublings) * BACKOFF_SECONDS_MAX;
        let life = self.inventory.age(created) - self.inventory.age(exit.finished_at);
        let has_never_worked = match self.is_stack_service() {
            true => {
                let runs = u32::try_from(restarts + 1).unwrap_or(u32::MAX);
                let life = duration(life.saturating_sub(SETTLE_SECONDS));
                restarts::have_taken(runs, duration(run_seconds(exit) + 1), life)
            }
            false => life <= attempts.saturating_add(waiting),
        };
        if has_never_worked {
            return created;
        }

        // The node repeats one event for the whole series, so its creation is the first back-off.
        let field = format!("{{{}}}", self.name);
        let back_offs = self.inventory.warnings(self.pod).into_iter().filter(|warning| {
            warning.event().reason == "BackOff"
                && warning.event().involved_object.field_path.ends_with(&field)
        });
        back_offs
            .filter_map(|warning| warning.metadata.creation_timestamp)
            .min()
            .or(exit.finished_at)
    }

    fn out_of_memory(&self) -> Finding {
        let finding =
            Finding::broken("OutOfMemory", format!("Container {} ran out of memory.", self.name));

        match self.spec.resources.limit("memory") {
            None => finding
                .evidence("It has no memory limit of its own.")
                .advice("Request the memory that it needs, or make it use less."),
            Some(limit) => finding
                .evidence(format!("Its memory limit is {limit}."))
                .advice("Raise the limit, or make it use less."),
        }
    }

    fn kill_by_node(&self, exit: &Exit) -> Option<Finding> {
        let hook = self.warning("FailedPostStartHook", "");
        let hook = hook.filter(|event| last_seen(event) >= exit.started_at);
        // A hook also fails if the program has crashed under it.
        if let Some(event) = hook
            && STOPPED_CODES.contains(&exit.exit_code)
        {
            return Some(self.hook_failure(&event.event().message));
        }

        let probes =
            [("Liveness", &self.spec.liveness_probe), ("Startup", &self.spec.startup_probe)];
        probes
            .into_iter()
            .find_map(|(title, probe)| self.kill_by_probe(title, probe.as_deref()?, exit))
    }

    /// Returns a finding if a failing probe has caused the container's exit. Probes also fail while a program
    /// starts or crashes, so the times must fit too.
    fn kill_by_probe(&self, title: &str, probe: &Probe, exit: &Exit) -> Option<Finding> {
        let kind = title.to_lowercase();
        let event = self.warning("Unhealthy", title)?;

        let period = probe.period_seconds;
        let slack = self.pod.pod().spec.termination_grace_period_seconds.saturating_add(2 * period);
        let overtime = run_seconds(exit) - (patience(probe) - period);
        let failed_from_start = overtime <= slack && STOPPED_CODES.contains(&exit.exit_code);

        let gap = self.inventory.age(last_seen(event)) - self.inventory.age(exit.finished_at);
        let failed_at_end =
            title == "Liveness" && gap <= slack && event.event().count >= probe.failure_threshold;
        if overtime < 0 || !(failed_from_start || failed_at_end) {
            return None;
        }

        let summary =
            format!("Container {} is restarted because its {kind} probe fails.", self.name);
        let reason = if title == "Liveness" { LIVENESS_FAILS } else { STARTUP_FAILS };
        let finding = Finding::broken(reason, summary)
            .evidence(describe_probe(probe))
            .evidence(&event.event().message)
            .advice(probe_advice(&event.event().message));
        Some(finding)
    }

    /// Whether the exit of a stack's service needs no attention. It may have waited briefly for its database,
    /// or be a worker that ends regularly and relies on its restart.
    fn is_routine_in_stack(&self, exit: &Exit) -> bool {
        let run = duration(run_seconds(exit));
        let count = u32::try_from(self.restarts()).unwrap_or(u32::MAX);
        let was_brief = !restarts::have_taken(count, run, CRASH_LOOP_TIME);
        let is_regular = exit.exit_code == 0 && run >= restarts::GOOD_RUN;
        self.is_stack_service() && (is_regular || (was_brief && self.started_at().is_some()))
    }

    fn is_stack_service(&self) -> bool {
        !self.is_init && self.pod.metadata.labels.contains_key(STACK_LABEL)
    }

    fn own_exit(&self, exit: &Exit) -> Option<Finding> {
        // One exit after a long run, as at a reboot, is repaired by the restart.
        let is_looping = self.restarts() >= CRASH_LOOP_RESTARTS
            && run_seconds(exit) < 2 * RECENT_EXIT_SECONDS
            && !self.is_routine_in_stack(exit);
        let is_backing_off = self.status.state.waiting.reason == "CrashLoopBackOff";
        if !is_looping && !is_backing_off && self.pod.pod().spec.restart_policy != "Never" {
            return None;
        }

        let code = exit.exit_code;
        if [2, 127].contains(&code) && self.gives_shell_text_as_file() {
            let summary = format!("Container {} gives its shell a command without -c.", self.name);
            let finding = Finding::broken("ShellWithoutFlag", summary)
                .evidence("The shell takes the whole text for the name of a file.");
            return Some(finding.advice(r#"Write ["sh", "-c", "..."]."#));
        }

        let advice = match code {
            0 => "Keep the program in the foreground. For a task that ends, use a Job.",
            126 => "Read its log: a shell exits with 126 if a command is not executable.",
            127 => "Read its log: a shell exits with 127 if a command is not found.",
            139 => "Read its log: 139 stands for a segmentation fault.",
            255 => "Read its log: \"exec format error\" would mean an image for another processor.",
            _ => "Read its log for the cause.",
        };

        let name = self.name;
        let finding = if self.is_init {
            Finding::broken(
                "InitContainerFails",
                format!("Init container {name} exits with code {code}."),
            )
        } else if code == 0 {
            Finding::broken(
                "ProgramEnds",
                format!("Container {name} exits with code 0, but must keep running."),
            )
        } else {
            Finding::broken("ContainerExits", format!("Container {name} exits with code {code}."))
        };
        Some(finding.evidence(&exit.message).advice(advice))
    }

    fn gives_shell_text_as_file(&self) -> bool {
        let [program, first, ..] = arguments(self.spec)[..] else { return false };
        // A script's path may have a space too.
        let is_text = first.contains([' ', '\n'])
            && !first.starts_with('-')
            && !(first.starts_with(['/', '.']) && first.ends_with("sh"));
        is_text && is_shell(program)
    }

    /// Returns why a running container keeps its pod unready for longer than a start takes.
    pub(super) fn delay(&self) -> Option<Finding> {
        let running_for = self.inventory.age(Some(self.started_at()?));
        if self.is_init {
            let summary = format!("Init container {} has not finished.", self.name);
            let finding = Finding::degraded(INIT_RUNNING, summary)
                .evidence(format!("It has run for {}.", time::human_duration(running_for)))
                .advice("Read its log to see what it waits for.");
            return (running_for > INIT_SECONDS).then(|| self.with_log(finding, false));
        }

        // Until its startup probe passes or gives up, a container has the time that it asked for.
        let probe = self.spec.readiness_probe.as_deref()?;
        if self.status.ready || self.status.started == Some(false) {
            return None;
        }

        let event = self.warning("Unhealthy", "Readiness");
        let message = event.map_or("", |warning| &warning.event().message);
        let allowed = if message.contains("statuscode: 40") {
            SETTLE_SECONDS + probe.initial_delay_seconds
        } else {
            GRACE_SECONDS.max(self.spec.startup_probe.as_deref().map_or(0, patience))
                + probe.initial_delay_seconds
        };
        let unready_for = self.inventory.age(self.pod.condition("Ready")?.last_transition_time);
        if running_for < allowed || unready_for < SETTLE_SECONDS {
            return None;
        }

        let summary = format!("Container {} does not pass its readiness probe.", self.name);
        let finding = Finding::broken(READINESS_FAILS, summary)
            .evidence(describe_probe(probe))
            .evidence(message)
            .advice(probe_advice(message));
        Some(self.with_log(finding, false))
    }

    fn started_at(&self) -> Option<Timestamp> {
        self.status.state.running.as_ref()?.started_at
    }

    /// Returns this container's newest warning with `reason` whose message contains `phrase`.
    fn warning(&self, reason: &str, phrase: &str) -> Option<&Item> {
        let field = format!("{{{}}}", self.name);
        self.inventory.warnings(self.pod).into_iter().find(|warning| {
            let event = warning.event();
            event.reason == reason
                && event.involved_object.field_path.ends_with(&field)
                && event.message.contains(phrase)
        })
    }

    fn with_log(&self, finding: Finding, previous: bool) -> Finding {
        let pod = &self.pod.metadata;
        let flag = if previous { " --previous" } else { "" };
        let arguments =
            format!("logs {} -c {}{flag}", shell_word(&pod.name), shell_word(self.name));

        let log = ContainerLog {
            pod: pod.name.clone(),
            container: self.name.to_owned(),
            previous,
            ..ContainerLog::default()
        };
        Finding { log: Some(log), ..finding }.command(ctl_command(&arguments, &pod.namespace))
    }
}

/// Returns a container's `command`, followed by its `args`.
pub(super) fn arguments(spec: &ContainerSpec) -> Vec<&str> {
    spec.command.iter().chain(&spec.args).map(String::as_str).collect()
}

pub(super) fn is_shell(program: &str) -> bool {
    program.rsplit('/').next().is_some_and(|it| POSIX_SHELLS.contains(&it))
}

fn run_seconds(exit: &Exit) -> i64 {
    let times = exit.started_at.zip(exit.finished_at);
    // The start of a very short run can be recorded after its end.
    times.map_or(0, |(start, end)| end.as_second() - start.as_second()).max(0)
}

fn duration(seconds: i64) -> Duration {
    Duration::from_secs(seconds.max(0).unsigned_abs())
}

/// Returns the seconds after a container's start within which a probe must pass.
fn patience(probe: &Probe) -> i64 {
    let attempts = probe.failure_threshold * probe.period_seconds;
    probe.initial_delay_seconds + attempts
}

fn probe_advice(message: &str) -> &'static str {
    let message = message.to_lowercase();
    if message.contains("executable file not found") || message.contains("\": stat ") {
        "The image lacks the probe's program. Give each argument its own item, or use sh -c."
    } else if message.contains("statuscode: 401") || message.contains("statuscode: 403") {
        "Probe a path that needs no login, or send the credentials in httpHeaders."
    } else if message.contains("statuscode: 400") || message.contains("tls") {
        "Check the probe's scheme, and whether the program needs a Host in httpHeaders."
    } else if message.contains("refused") {
        "Check the probe's port. If the program starts slowly, allow for it in a startupProbe."
    } else if ["timeout", "timed out", "deadline"].into_iter().any(|it| message.contains(it)) {
        "Raise the probe's timeoutSeconds, or make the program answer sooner."
    } else {
        "Compare the probe's port and path with what the program serves."
    }
}

fn describe_probe(probe: &Probe) -> String {
    if let Some(request) = &probe.http_get {
        return format!("The probe requests {} on port {}.", request.path, request.port.quoted());
    }

    match probe.tcp_socket.as_ref().or(probe.grpc.as_ref()) {
        Some(target) => format!("The probe connects to port {}.", target.port.quoted()),
        None => "The probe runs a command.".to_owned(),
    }
}
