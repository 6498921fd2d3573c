//! The rules for workloads, pods and other objects.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::inventory::{Inventory, Item, Kind};
use super::{alerts, explain, messages, objects, placement, report, settings, workloads};
use crate::model::finding::{Finding, Outcome, Report, Severity};
use crate::model::view;
use crate::model::view::monitoring::Data;
use crate::stdx::encoding::text::shell_word;

const NOW: i64 = 1_800_000_000;

fn ago(seconds: i64) -> Timestamp {
    Timestamp::from_second(NOW - seconds).unwrap()
}

fn object(kind: &str, name: &str, mut fields: Value) -> Value {
    fields["kind"] = kind.into();
    fields["metadata"] =
        json!({"name": name, "namespace": "shop", "uid": name, "creationTimestamp": ago(900)});
    fields
}

fn owned_by(owner: &Value, mut child: Value) -> Value {
    let name = &owner["metadata"]["name"];
    child["metadata"]["ownerReferences"] =
        json!([{"kind": owner["kind"], "name": name, "uid": name, "controller": true}]);
    child
}

fn condition(name: &str, status: &str) -> Value {
    json!({"type": name, "status": status, "lastTransitionTime": ago(100)})
}

/// Returns an unready pod whose container has all three probes, and `status`.
fn pod(mut status: Value) -> Value {
    status["name"] = "app".into();
    let probe = json!({"httpGet": {"port": 80}, "periodSeconds": 10, "failureThreshold": 3});
    let container = json!({"name": "app", "image": "app", "command": ["sleep 9"],
        "startupProbe": probe, "livenessProbe": probe, "readinessProbe": probe});

    let spec = json!({"nodeName": "a", "restartPolicy": "Always", "containers": [container],
        "terminationGracePeriodSeconds": 30});
    let status = json!({"phase": "Running", "containerStatuses": [status],
        "conditions": [condition("Ready", "False")]});
    object("Pod", "pod", json!({"spec": spec, "status": status}))
}

fn crashed(code: i64, run_seconds: i64) -> Value {
    let exit = json!({"exitCode": code, "startedAt": ago(run_seconds), "finishedAt": ago(0)});
    pod(json!({"state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": exit}}))
}

fn probe_warning(message: &str, age: i64) -> Value {
    let fields = json!({"reason": "Unhealthy", "message": message, "lastTimestamp": ago(age),
        "count": 3, "involvedObject": {"uid": "pod", "fieldPath": "spec.containers{app}"}});
    object("Event", "event", fields)
}

/// Returns what a tenant sees: no cluster-scoped kinds.
fn inventory(items: &[Value]) -> Inventory {
    let mut kinds = [workloads::KINDS, objects::KINDS].concat();
    kinds.retain(|it| it.is_namespaced);
    Inventory::of(ago(0), &kinds, items)
}

fn findings(items: &[Value]) -> Vec<Finding> {
    explain::everything(&inventory(items), "")
}

fn reasons(items: &[Value]) -> String {
    Vec::from_iter(findings(items).into_iter().map(|it| it.reason)).join(" ")
}

#[test]
fn a_waiting_container_is_explained_by_its_message() {
    let config = "CreateContainerConfigError";
    let run = "RunContainerError";

    for (reason, message, expected) in [
        (config, "couldn't find key a in Secret shop/db", "MissingKey"),
        (config, "configmap \"settings\" not found", "MissingConfigMap"),
        (config, "container has runAsNonRoot and image will run as root", "RunAsNonRoot"),
        (run, "exec: \"sleep 9\": executable file not found in $PATH", "CommandAsOneString"),
        (run, "exec: \"/app\": stat /app: no such file or directory", "CommandNotFound"),
        (run, "something new", "ContainerCannotStart"),
        ("ErrImagePull", "no match for platform in manifest: not found", "WrongArchitecture"),
        ("ErrImagePull", "manifest for app:2 not found", "ImageNotFound"),
        ("ImagePullBackOff", "pull access denied for app", "ImageAccessDenied"),
        ("ContainerCreating", "", ""),
    ] {
        let pod = pod(json!({"state": {"waiting": {"reason": reason, "message": message}}}));
        assert_eq!(reasons(&[pod]), expected, "{message}");
    }
}

/// The messages are built as the sources of Docker 20.10, 26 and 29 build them.
#[test]
fn each_release_of_docker_has_its_own_words_for_a_failed_pull_or_start() {
    let limit = "You have reached your unauthenticated pull rate limit.";
    let resolve = r#"failed to resolve reference "r.test/a:1""#;

    for (message, expected) in [
        (format!("toomanyrequests: {limit}"), "RegistryRateLimit"),
        (format!("error from registry: {limit}"), "RegistryRateLimit"),
        ("error from registry: Rate exceeded".to_owned(), "RegistryRateLimit"),
        (
            format!(
                "{resolve}: unexpected status from HEAD request to https://r.test: 429 Too Many Requests"
            ),
            "RegistryRateLimit",
        ),
        ("denied: requested access to the resource is denied".to_owned(), "ImageAccessDenied"),
        ("error from registry: denied\ndenied".to_owned(), "ImageAccessDenied"),
        (
            "error from registry: requested access to the resource is denied".to_owned(),
            "ImageAccessDenied",
        ),
        ("error from registry: authentication required".to_owned(), "ImageAccessDenied"),
        (
            "authentication required - incorrect username or password".to_owned(),
            "ImageAccessDenied",
        ),
        (
            format!(
                "{resolve}: pull access denied, repository does not exist or may require authorization: authorization failed: no basic auth credentials"
            ),
            "ImageAccessDenied",
        ),
        (format!("{resolve}: r.test/a:1: not found"), "ImageNotFound"),
        ("error from registry: repository name not known to registry".to_owned(), "ImageNotFound"),
        (
            format!("{resolve}: failed to do request: dial tcp: lookup r.test: no such host"),
            "RegistryUnreachable",
        ),
        (
            format!(
                "{resolve}: failed to do request: tls: failed to verify certificate: x509: unknown"
            ),
            "RegistryNotTrusted",
        ),
        (
            "no matching manifest for linux/arm64 in the manifest list entries: not found"
                .to_owned(),
            "WrongArchitecture",
        ),
        ("error from registry: service unavailable".to_owned(), "ImagePullFailed"),
    ] {
        assert_eq!(messages::PULL.recognize(&message, "a").reason, expected, "{message}");
    }

    for (message, expected) in [
        ("No command specified", "NoCommand"),
        ("no command specified", "NoCommand"),
        (r#"exec: "/app": permission denied"#, "CommandNotExecutable"),
        (r#"exec: "/app": is a directory: unknown: permission denied"#, "CommandNotExecutable"),
        (
            r#"chdir to cwd ("/a") set in config.json failed: permission denied"#,
            "WorkingDirectoryUnusable",
        ),
        ("unable to find user app: no matching entries in passwd file", "UnknownUser"),
        ("Minimum memory limit allowed is 6MB", "MemoryLimitTooLow"),
    ] {
        assert_eq!(messages::START.recognize(message, "a").reason, expected, "{message}");
    }
}

#[test]
fn a_failing_pod_with_an_older_template_must_be_deleted() {
    for (revision, expected) in [("old", Some("OutdatedPod")), ("new", None)] {
        let set = object(
            "StatefulSet",
            "db",
            json!({"spec": {"replicas": 1}, "status": {"updateRevision": "new"}}),
        );
        let mut pod = owned_by(&set, crashed(1, 1));
        pod["metadata"]["labels"] = json!({"controller-revision-hash": revision});

        let finding = findings(&[set, pod]).remove(0);
        assert_eq!(finding.reason, "ContainerExits");
        assert_eq!(finding.cause.as_deref(), expected);
        assert_eq!(finding.command == "clusterd ctl delete pod/pod -n shop", expected.is_some());
    }
}

#[test]
fn a_service_of_a_stack_may_end_regularly_or_wait_briefly_for_its_database() {
    for (code, seconds, restarts, is_reported) in
        [(0, 12, 500, false), (1, 12, 3, true), (1, 0, 6, false), (1, 0, 9, true), (0, 0, 9, true)]
    {
        let exit = json!({"exitCode": code, "startedAt": ago(seconds + 1), "finishedAt": ago(1)});
        let mut pod = pod(json!({"state": {"running": {"startedAt": ago(1)}},
            "lastState": {"terminated": exit}, "restartCount": restarts}));
        let reason = if code == 0 { "ProgramEnds" } else { "ContainerExits" };
        assert!(reasons(std::slice::from_ref(&pod)).contains(reason));

        pod["metadata"]["labels"] = json!({crate::object::annotations::STACK_LABEL: "shop"});
        assert_eq!(reasons(&[pod]).contains(reason), is_reported, "{code} after {seconds}s");
    }
}

#[test]
fn a_crash_loop_keeps_the_time_at_which_it_began() {
    let since = |restarts: i64, others: &[Value]| {
        let mut pod = crashed(1, 3);
        pod["status"]["containerStatuses"][0]["restartCount"] = restarts.into();
        findings(&[&[pod], others].concat()).remove(0).since.unwrap()
    };

    // The pod is 900 s old, which seven restarts explain, but three do not.
    assert_eq!(since(7, &[]), ago(900).to_string());

    let mut back_off = probe_warning("Back-off restarting failed container", 0);
    back_off["reason"] = "BackOff".into();
    back_off["metadata"]["creationTimestamp"] = json!(ago(70));
    assert_eq!(since(3, &[back_off]), ago(70).to_string());
}

#[test]
fn a_probe_is_blamed_only_if_the_times_fit() {
    for (code, run_seconds, probe, age, expected) in [
        (137, 60, "Liveness", 30, "LivenessProbeFails"),
        (0, 30, "Liveness", 290, "LivenessProbeFails"),
        (2, 500, "Liveness", 1, "LivenessProbeFails"),
        (143, 30, "Startup", 0, "StartupProbeFails"),
        (1, 5, "Liveness", 1, "ContainerExits"),
        (1, 40, "Startup", 30, "ContainerExits"),
        (137, 500, "Liveness", 490, "ContainerExits"),
        (0, 1, "Readiness", 0, "ProgramEnds"),
    ] {
        let items = [crashed(code, run_seconds), probe_warning(probe, age)];
        assert_eq!(reasons(&items), expected, "{code} after {run_seconds}s");
    }
}

#[test]
fn a_failed_mount_counts_until_the_pod_has_an_address() {
    for (message, address, expected) in [
        ("configmap \"settings\" not found", "", "MissingConfigMap"),
        ("references non-existent secret key: a (shop/db)", "", "MissingKey"),
        ("MountVolume.SetUp failed", "", "MountFailed"),
        ("MountVolume.SetUp failed", "192.0.2.1", ""),
    ] {
        let mut pod = pod(json!({"state": {"waiting": {"reason": "ContainerCreating"}}}));
        pod["status"]["phase"] = "Pending".into();
        pod["status"]["podIP"] = address.into();
        let mut event = probe_warning(message, 5);
        event["reason"] = "FailedMount".into();

        assert_eq!(reasons(&[pod, event]), expected, "{message}");
    }
}

#[test]
fn the_reason_of_an_event_tells_a_failed_mount_from_other_failures() {
    for (reason, message, expected) in [
        ("FailedMount", "/srv/shop is being restored", "MountFailed"),
        ("FailedCreatePodSandBox", "no address is left for volume-test", "PodSetupFailed"),
    ] {
        let mut pod = pod(json!({"state": {"waiting": {"reason": "ContainerCreating"}}}));
        pod["status"]["phase"] = "Pending".into();
        let mut event = probe_warning(message, 5);
        event["reason"] = reason.into();

        assert_eq!(reasons(&[pod, event]), expected);
    }
}

#[test]
fn a_failed_health_check_has_its_whole_message_as_evidence() {
    let mut blocked = condition("PodNetworkUnavailable", "True");
    blocked["message"] = "8472/udp does not arrive: open that port".into();
    let status = json!({"conditions": [condition("Ready", "True"), blocked]});
    let node = object("Node", "a", json!({"apiVersion": "v1", "status": status}));
    let inventory = Inventory::of(ago(0), &[Kind::NODE], &[node]);

    let findings = objects::examine(&inventory, &inventory.all(Kind::NODE)[0]);
    assert_eq!(findings[0].summary, "Node a cannot reach the pods of other nodes.");
    assert_eq!(
        findings[0].evidence,
        ["PodNetworkUnavailable=True: 8472/udp does not arrive: open that port"]
    );
}

#[test]
fn an_event_of_another_namespace_is_no_evidence() {
    let mut event = probe_warning("Liveness", 30);
    event["metadata"]["namespace"] = "other".into();

    assert_eq!(reasons(&[crashed(137, 60), event]), "ContainerExits");
}

#[test]
fn a_start_or_a_reboot_is_no_failure() {
    for (age, expected) in [(30, ""), (90, "ReadinessProbeFails")] {
        let exit = json!({"exitCode": 255, "startedAt": ago(9000), "finishedAt": ago(100)});
        let pod = pod(json!({"state": {"running": {"startedAt": ago(age)}},
            "restartCount": 7, "lastState": {"terminated": exit}}));

        assert_eq!(reasons(&[pod, probe_warning("Readiness: refused", 1)]), expected);
    }
}

#[test]
fn the_nodes_that_came_closest_explain_an_unschedulable_pod() {
    let message = "1 Insufficient cpu, 2 node(s) didn't match Pod's node affinity/selector.";
    assert_eq!(messages::SCHEDULING.recognize(message, "").reason, "InsufficientResources");
}

#[test]
fn replicas_and_their_alert_are_one_finding_about_the_deployment() {
    let fields = json!({"spec": {"replicas": 3}, "status": {"readyReplicas": 1}});
    let deployment = object("Deployment", "web", fields);
    let set = owned_by(&deployment, object("ReplicaSet", "web-1", json!({})));
    let first = owned_by(&set, crashed(1, 1));
    let mut second = first.clone();
    second["metadata"]["name"] = "second".into();
    let inventory = inventory(&[deployment, set, first, second]);

    let found = explain::everything(&inventory, "");
    let [finding] = &found[..] else { panic!("{found:?}") };
    assert_eq!(finding.subject, Some(Kind::DEPLOYMENT.subject("shop", "web")));
    assert_eq!(finding.severity, Severity::Degraded);
    assert_eq!(finding.pods, ["pod", "second"]);
    assert_eq!(finding.command, "clusterd ctl logs pod -c app --previous -n shop");

    let labels = json!({"alertname": "KubePodCrashLooping", "namespace": "shop", "pod": "pod"});
    let mut firing = json!({"alerts": [{"state": "firing", "labels": labels}]});
    let data = |json: &Value| view::read::<Data>(json);
    assert_eq!(alerts::unexplained(&inventory, &data(&firing), &found), []);
    assert_eq!(alerts::unexplained(&inventory, &data(&firing), &[]).len(), 1);

    firing["alerts"][0]["silencedUntil"] = json!(ago(-60));
    assert_eq!(alerts::unexplained(&inventory, &data(&firing), &[]), []);

    let steps = explain::workload(&inventory, &inventory.all(Kind::DEPLOYMENT)[0]).steps;
    assert_eq!(steps.iter().find(|it| it.outcome == Outcome::Failed).unwrap().name, "Containers");
}

#[test]
fn a_failed_run_counts_until_a_later_one_succeeds() {
    let cron_job = object("CronJob", "report", json!({}));
    let [failed, mut complete] = ["Failed", "Complete"].map(|end| {
        let fields = json!({"status": {"conditions": [condition(end, "True")]}});
        owned_by(&cron_job, object("Job", end, fields))
    });
    complete["metadata"]["creationTimestamp"] = json!(ago(10));
    let items = [cron_job, failed, complete];

    assert_eq!(reasons(&items[..2]), "JobFailed");
    assert_eq!(reasons(&items), "");
}

#[test]
fn a_failed_run_of_a_scheduled_service_counts_until_a_later_one_ends() {
    let service = object("Deployment", "report", json!({"spec": {"replicas": 0}}));
    let exit = json!({"exitCode": 1, "startedAt": ago(70), "finishedAt": ago(60)});
    let mut failed = owned_by(&service, pod(json!({"state": {"terminated": exit}})));
    failed["spec"]["restartPolicy"] = json!("Never");
    failed["status"]["phase"] = json!("Failed");

    let fields = json!({"status": {"phase": "Succeeded"}});
    let mut later = owned_by(&service, object("Pod", "later", fields));
    later["metadata"]["creationTimestamp"] = json!(ago(10));
    let items = [service, failed, later];

    assert_eq!(findings(&items[..2]).len(), 1);
    assert_eq!(reasons(&items), "");
}

#[test]
fn what_the_caller_cannot_see_is_not_called_missing() {
    let fields = json!({"spec": {"storageClassName": "fast"}, "status": {"phase": "Pending"}});
    let items = [object("PersistentVolumeClaim", "data", fields)];
    assert_eq!(reasons(&items), "");

    let complete = Inventory::of(ago(0), workloads::KINDS, &items);
    assert_eq!(explain::everything(&complete, "")[0].reason, "UnknownStorageClass");
}

#[test]
fn a_deletion_is_stuck_only_after_a_while() {
    for (age, expected) in [(10, ""), (100, "StuckFinalizer")] {
        let mut map = object("ConfigMap", "settings", json!({}));
        map["metadata"]["deletionTimestamp"] = json!(ago(age));
        map["metadata"]["finalizers"] = json!(["example.com/keep"]);

        assert_eq!(reasons(&[map]), expected);
    }
}

#[test]
fn rules_never_see_the_values_of_a_secret() {
    let secret = json!({"metadata": {"annotations": {"a": "hidden"}}, "data": {"key": "hidden"}});
    let item = Item::new(Kind::SECRET, secret.to_string().into());

    assert_eq!(item.with_json(Value::clone), Some(json!({"metadata": {}, "data": {"key": ""}})));
}

#[test]
fn commands_quote_what_users_wrote() {
    assert_eq!(shell_word("a'$(b)\n"), r#""a'"'$(b)'"#);
}

#[test]
fn flags_without_a_program_are_named() {
    let message = "exec: \"-c\": executable file not found in $PATH";
    let waiting = json!({"reason": "RunContainerError", "message": message});
    let mut pod = pod(json!({"state": {"waiting": waiting}}));
    pod["spec"]["containers"][0] = json!({"name": "app", "args": ["-c", "true"]});

    assert_eq!(reasons(&[pod]), "ArgsReplaceCommand");
}

#[test]
fn a_sidecar_that_outlives_its_task_is_named() {
    let mut pod = pod(json!({"state": {"terminated": {"exitCode": 0, "finishedAt": ago(200)}}}));
    pod["spec"]["restartPolicy"] = "Never".into();
    let sidecar = json!({"name": "proxy", "state": {"running": {}}});
    pod["status"]["containerStatuses"].as_array_mut().unwrap().push(sidecar);

    assert_eq!(reasons(&[pod]), "ContainerLeftRunning");
}

#[test]
fn a_stateful_set_needs_its_service() {
    let set = object("StatefulSet", "db", json!({"spec": {"replicas": 1, "serviceName": "db"}}));
    let inventory = Inventory::of(ago(0), &[Kind::STATEFUL_SET, Kind::SERVICE], &[set]);

    let remark = workloads::remark(&inventory, &inventory.all(Kind::STATEFUL_SET)[0]);
    assert_eq!(remark.unwrap().reason, "ServiceNotFound");
}

#[test]
fn an_annotation_accepts_only_its_reason() {
    for (code, accepted) in [(0, 1), (1, 0)] {
        let mut items = [crashed(code, 1)];
        items[0]["metadata"]["annotations"] = json!({"accepted-risks.clusterd.io/ProgramEnds": ""});
        let mut report = Report { findings: findings(&items), ..Report::default() };

        report::set_accepted_apart(&inventory(&items), &mut report);
        assert_eq!(report.accepted.len(), accepted);
        assert_eq!(report.findings.len(), 1 - accepted);
    }
}

#[test]
fn the_field_in_which_a_volume_differs_is_named() {
    let item = |kind: Kind, spec: Value| Item::new(kind, json!({"spec": spec}).to_string().into());
    let volume = item(Kind::VOLUME, json!({"capacity": {"storage": "1Gi"}}));

    for (spec, expected) in [
        (json!({"storageClassName": "fast"}), "storageClassName"),
        (json!({"selector": {"matchLabels": {"a": "b"}}}), "selector"),
        (json!({"accessModes": ["ReadWriteOnce"]}), "accessModes"),
        (json!({"resources": {"requests": {"storage": "2Gi"}}}), "capacity"),
        (json!({"resources": {"requests": {"storage": "2Mi"}}}), "fits"),
    ] {
        let difference = objects::volume_difference(&item(Kind::CLAIM, spec), &volume);
        assert!(difference.as_deref().unwrap_or("fits").contains(expected), "{difference:?}");
    }
}

#[test]
fn a_pending_claim_is_explained_by_the_volumes_of_its_class() {
    let fields = json!({"spec": {"storageClassName": "manual"}, "status": {"phase": "Pending"}});
    let claim = object("PersistentVolumeClaim", "data", fields);
    let class = json!({"kind": "StorageClass", "metadata": {"name": "manual"},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer"});

    for (class, phase, holder, expected) in [
        (&Value::Null, "Bound", "other", "is taken by"),
        (&class, "Released", "data", "is Released"),
        (&class, "Available", "", "no pod uses it"),
    ] {
        let volume = json!({"kind": "PersistentVolume", "status": {"phase": phase},
            "spec": {"storageClassName": "manual", "claimRef": {"name": holder}}});
        let all = Inventory::of(ago(0), workloads::KINDS, &[claim.clone(), class.clone(), volume]);
        let claim = &all.all(Kind::CLAIM)[0];

        assert!(format!("{:?}", explain::object(&all, claim, &claim.subject())).contains(expected));
        assert_eq!(explain::everything(&all, "").is_empty(), holder.is_empty());
    }
}

#[test]
fn a_shell_needs_its_flag_for_a_command() {
    for (argument, expected) in [("cat /a", "ShellWithoutFlag"), ("/a b.sh", "ContainerExits")] {
        let mut pod = crashed(2, -1);
        pod["spec"]["containers"][0]["command"] = json!(["/bin/sh", argument]);

        let finding = &findings(&[pod])[0];
        assert_eq!(finding.reason, expected);
        assert!(finding.evidence.concat().contains("after 0s"));
    }
}

#[test]
fn a_pod_says_which_of_its_files_last() {
    for (kind, expected) in [
        ("persistentVolumeClaim", "Kept: /data"),
        ("emptyDir", "Lost with the pod: /data"),
        ("secret", "No PVC is mounted"),
    ] {
        let container = json!({"env": [{"name": "A", "value": "HIDDEN"}],
            "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
        let spec = json!({"containers": [container], "volumes": [{"name": "v", kind: {}}]});
        let item = Item::new(Kind::POD, json!({"spec": spec}).to_string().into());

        let steps = settings::data_steps(&item);
        assert!(steps[0].detail.starts_with("Variables: A. "), "{steps:?}");
        assert!(steps[1].detail.starts_with(expected), "{steps:?}");
    }
}

#[test]
fn a_failed_pull_states_the_policy_always() {
    for (policy, expected) in [("Always", true), ("IfNotPresent", false)] {
        let mut failing = pod(json!({"state": {"waiting": {"reason": "ErrImagePull"}}}));
        failing["spec"]["containers"][0]["imagePullPolicy"] = policy.into();
        assert_eq!(findings(&[failing])[0].evidence.concat().contains("is Always"), expected);
    }
}

#[test]
fn what_keeps_pods_from_nodes_is_stated() {
    let term = json!({"matchExpressions": [{"key": "zone", "operator": "Exists"}]});
    let volume = json!({"kind": "PersistentVolume", "metadata": {"name": "disk"},
        "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
    let node = json!({"kind": "Node", "metadata": {"name": "b"},
        "spec": {"taints": [{"key": "gpu", "effect": "NoSchedule"}]}});
    let claim = object("PersistentVolumeClaim", "data", json!({"spec": {"volumeName": "disk"}}));
    let items = [volume, node, claim, object("DaemonSet", "agent", json!({})), pod(json!({}))];
    let all = Inventory::of(ago(0), workloads::KINDS, &items);

    let vacant = settings::vacant_nodes(&all, &all.all(Kind::DAEMON_SET)[0]);
    assert_eq!(vacant.unwrap(), "It has no pod on b (taints: gpu:NoSchedule).");

    let needs = placement::volume(&all, &all.all(Kind::POD)[0], "data");
    assert_eq!(needs.unwrap(), "Volume disk of PVC data needs a node with zone Exists.");
}

#[test]
fn a_cron_job_whose_schedule_cannot_be_used_misses_its_runs() {
    let cron_job = object("CronJob", "backup", json!({}));

    for reason in ["InvalidSchedule", "UnparseableSchedule", "UnknownTimeZone"] {
        let fields = json!({"reason": reason, "message": "no run", "lastTimestamp": ago(10),
            "involvedObject": {"uid": "backup"}});
        let inventory = inventory(&[cron_job.clone(), object("Event", "event", fields)]);

        let remark = workloads::remark(&inventory, &inventory.all(Kind::CRON_JOB)[0]);
        assert_eq!(remark.unwrap().reason, "ScheduleMissed", "{reason}");
    }
}

#[test]
fn a_crash_loop_has_its_cause_between_two_crashes() {
    let exit = json!({"exitCode": 3, "startedAt": ago(65), "finishedAt": ago(60)});
    let mut pod = pod(json!({"state": {"running": {"startedAt": ago(1)}}, "ready": true,
        "restartCount": 3, "lastState": {"terminated": exit}}));
    pod["status"]["conditions"] = json!([condition("Ready", "True")]);

    let inventory = inventory(&[pod]);
    let explanation = explain::workload(&inventory, &inventory.all(Kind::POD)[0]);
    assert_eq!(explanation.findings[0].reason, "ContainerExits");
}

#[test]
fn missing_data_is_no_finding_once_a_pod_has_started_on_it() {
    let labels = json!({"alertname": "VolumeDataMissing", "severity": "critical",
        "namespace": "shop", "persistentvolumeclaim": "data"});
    let alerts = json!({"alerts": [{"state": "firing", "activeAt": ago(100), "labels": labels}]});
    let alerts: Data = view::read(&alerts);

    for (running_for, expected) in [(500, 1), (10, 0)] {
        let mut pod = pod(json!({"state": {"running": {"startedAt": ago(running_for)}}}));
        pod["status"]["conditions"] = json!([condition("Ready", "True")]);
        pod["spec"]["volumes"] = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);

        let inventory = inventory(&[pod, object("PersistentVolumeClaim", "data", json!({}))]);
        assert_eq!(alerts::unexplained(&inventory, &alerts, &[]).len(), expected);
    }
}
