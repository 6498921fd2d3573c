//! Each hint, beside a similar setting that is right.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::sources::{Id, Source};
use super::*;

fn object(kind: &str, namespace: &str, name: &str, mut fields: Value) -> Value {
    fields["kind"] = kind.into();
    fields["metadata"] = json!({"name": name, "namespace": namespace});
    fields
}

/// Returns the reasons for a container that has failed and runs again, beside `other`.
fn reasons(container: Value, other: Value) -> String {
    reasons_with(container, other, &[], "")
}

fn reasons_with(container: Value, other: Value, volumes: &[Value], log: &str) -> String {
    let hints = hints_with(container, other, volumes, log);
    Vec::from_iter(hints.into_iter().map(|it| it.reason)).join(" ")
}

fn hints_with(container: Value, other: Value, volumes: &[Value], log: &str) -> Vec<Finding> {
    examine(container, other, volumes, log).hints
}

fn examine(mut container: Value, other: Value, volumes: &[Value], log: &str) -> Examination {
    container["name"] = "app".into();
    let spec = json!({"containers": [container], "serviceAccountName": "app", "volumes": volumes});
    let status = json!({"containerStatuses": [{"name": "app",
        "state": {"running": {"startedAt": "2026-01-01T00:00:00Z"}},
        "lastState": {"terminated": {"exitCode": 1}}}]});
    let service = json!({"spec": {"clusterIP": "10.43.0.2", "ports": [{"port": 80}]}});
    let mut slice = object("EndpointSlice", "shop", "it", json!({}));
    slice["metadata"]["labels"] = json!({"kubernetes.io/service-name": "it"});
    slice["endpoints"] = json!([{"targetRef": {"name": "pod"}, "nodeName": "a"}]);

    let id = Id { kind: Kind::SECRET, name: "it".to_owned() };
    let sources = Sources::from([(id, Source::new(&other))]);
    let objects = [
        object("Pod", "shop", "pod", json!({"spec": spec, "status": status})),
        object("Service", "data", "db", service),
        object("Namespace", "", "data", json!({})),
        object("Node", "", "b", json!({})),
        slice,
        other,
    ];

    let kinds = [workloads::KINDS, &[Kind::ENDPOINT_SLICE], CLUSTER_KINDS].concat();
    let local = Arc::new(Inventory::of(Timestamp::UNIX_EPOCH, &kinds, &objects));
    let related = vec![Kind::POD.subject("shop", "pod")];
    let request = Request { related, is_thorough: true, ..Request::default() };
    let scene = Scene { cluster: local.clone(), local, network: Network::for_tests(), request };

    let logs = [("shop/pod/app".to_owned(), log.to_owned())].into();
    let examination = scene.examine(&sources, &logs).remove(0);
    assert!(!format!("{:?}", examination.hints).contains("HIDDEN"));
    examination
}

#[test]
fn addresses_and_variables_are_checked_without_quoting_values() {
    for (program, argument, expected) in [
        ("app", "--url=postgres://me:HIDDEN@db/shop", "ServiceInOtherNamespace"),
        ("app", "db.data.svc.cluster.local:81", "PortNotInService"),
        ("app", "db db.data:80 https://db.io", ""),
        ("app", "--url=http://me:HIDDEN@10.42.1.9:80/a", "PodAddressHardCoded"),
        ("app", "10.42.0.0/16,192.0.2.1", ""),
        ("app", "$(B)", "UnresolvedVariable"),
        ("app", "$(A) $$(B) $1", ""),
        ("app", "pass$HIDDEN", "VariableWithoutShell"),
        ("app", "&&", "OperatorWithoutShell"),
        ("app", "--key HIDDEN", "FlagWithSpace"),
        ("app", "--title=a b", ""),
        ("/bin/sh", "$A $(date)", ""),
    ] {
        let container = json!({"command": [program, argument], "env": [{"name": "A"}]});
        assert_eq!(reasons(container, Value::Null), expected, "{argument}");
    }
}

#[test]
fn a_mount_is_mentioned_only_if_it_bears_on_the_error() {
    for (kind, path, file, log, expected) in [
        ("secret", "/app", "", "", ""),
        ("secret", "/app", "", "'/app/B': no such file", "MountHidesDirectory"),
        ("secret", "/app", "", "/apple/b: no such file", "FileNotFound"),
        ("secret", "/app", "", "'cat /app/a.ini': no such file", "FileNotFound"),
        ("secret", "/app", "", "/app/b: read-only file system", "MountIsReadOnly"),
        ("secret", "/a.ini", "", "", "MountIsDirectory"),
        ("secret", "/a.ini", "a.ini", "", ""),
        ("secret", "/a.ini", "a", "", "SubPathNotFound"),
        ("hostPath", "/app", "", "/app/b: no such file", "HostPathLacksFile"),
        ("persistentVolumeClaim", "/app", "", "/app: permission denied", "NoFsGroup"),
    ] {
        let container =
            json!({"volumeMounts": [{"name": "v", "mountPath": path, "subPath": file}]});
        let volume = json!({"name": "v", kind: {"secretName": "it"}});
        let secret = json!({"data": {"a.ini": ""}});
        assert_eq!(reasons_with(container, secret, &[volume], log), expected, "{path} {log}");
    }
}

#[test]
fn the_last_error_of_a_log_is_recognized() {
    let service = object("Service", "shop", "redis", json!({"spec": {"clusterIP": "10.43.0.3"}}));

    for (log, expected) in [
        ("0 packets received, 100% packet loss", "PingUnanswered"),
        ("HIDDEN: no such file\nbind: permission denied\nexiting", "PrivilegedPort"),
        ("invalid number 'tcp://10.43.0.3:80'", "ServiceLinkVariable"),
        ("code: 403 for URL: https://a/api/v1/namespaces/b/pods", "ApiForbidden"),
        ("10:00:00.403 GET /api/v1/pods 200 4031\nGET /api/v1/cart 403", ""),
        ("listening on localhost\n\n404 not found", ""),
    ] {
        assert_eq!(reasons_with(json!({}), service.clone(), &[], log), expected, "{log}");
    }
}

#[test]
fn common_spellings_that_do_not_work_are_named() {
    let pod = object("Pod", "shop", "web-0", json!({"spec": {"subdomain": "web"}}));

    for (container, expected) in [
        (json!({"env": [{"name": "A"}, {"name": "B", "value": "$A"}]}), "VariableWithoutShell"),
        (json!({"env": [{"name": "B", "value": "pass$HIDDEN"}]}), ""),
        (json!({"args": ["sh", "-c", "sleep", "9"]}), "ShellIgnoresArguments"),
        (json!({"args": ["sh", "-c", "--", "sleep 9"]}), ""),
        (json!({"args": ["http://web-0.web"]}), "PodNameNotInDns"),
        (json!({"args": ["http://web-0.example.com"]}), ""),
    ] {
        assert_eq!(reasons(container, pod.clone()), expected);
    }
}

#[test]
fn a_client_of_another_namespace_needs_a_namespace_selector() {
    for (field, is_blocked) in [("podSelector", true), ("namespaceSelector", false)] {
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"],
            "ingress": [{"from": [{field: {}}]}]});
        let objects = [
            object("Pod", "shop", "web", json!({})),
            object("Service", "data", "db", json!({"spec": {"selector": {"app": "db"}}})),
            object("NetworkPolicy", "data", "db", json!({"spec": spec})),
        ];
        let all =
            Inventory::of(Timestamp::UNIX_EPOCH, &[Kind::POD, Kind::SERVICE, POLICY], &objects);

        let hint = pod::admission(&all, &all.all(Kind::POD)[0], &all.all(Kind::SERVICE)[0], None);
        assert_eq!(hint.is_some(), is_blocked);
    }
}

#[test]
fn a_secret_in_env_is_checked() {
    for (value, time, expected) in [
        ("YQo=", "2026-01-01T00:00:00Z", "SecretEndsInNewline"),
        ("YQpiCg==", "2026-01-01T00:00:00Z", ""),
        ("YQ==", "2026-01-02T00:00:00Z", "ConfigurationNewer"),
    ] {
        let secret = json!({"data": {"key": value},
            "metadata": {"managedFields": [{"time": time, "fieldsV1": {"f:data": {}}}]}});
        assert_eq!(reasons(json!({"envFrom": [{"secretRef": {"name": "it"}}]}), secret), expected);
    }
}

#[test]
fn the_objects_around_a_pod_are_checked() {
    let binding = |namespace: &str| {
        json!({"roleRef": {"kind": "Role", "name": "reader"},
            "subjects": [{"kind": "ServiceAccount", "name": "app", "namespace": namespace}]})
    };
    let policy = |peer: &Value| json!({"spec": {"podSelector": {}, "egress": [{"to": [peer]}]}});
    let nobody = json!({"podSelector": {"matchLabels": {"app": "typo"}}});

    for (kind, fields, expected) in [
        ("RoleBinding", binding("shop"), "RoleNotFound"),
        ("RoleBinding", binding("default"), "AccountInOtherNamespace"),
        ("NetworkPolicy", json!({"spec": nobody}), "PolicyMatchesNothing"),
        ("NetworkPolicy", policy(&nobody), "PolicyMatchesNothing"),
        ("NetworkPolicy", policy(&json!({"ipBlock": {}})), ""),
        ("Service", json!({"spec": {"internalTrafficPolicy": "Local"}}), "NodeWithoutLocalPod"),
        ("Service", json!({}), ""),
    ] {
        assert_eq!(reasons(json!({}), object(kind, "shop", "it", fields)), expected, "{kind}");
    }
}

#[test]
fn the_hosts_network_comes_with_the_hosts_dns() {
    for (policy, expected) in [("ClusterFirst", true), ("ClusterFirstWithHostNet", false)] {
        let json = json!({"spec": {"hostNetwork": true, "dnsPolicy": policy}}).to_string();
        assert_eq!(pod::dns(&Item::new(Kind::POD, json.into())).is_some(), expected);
    }
}

#[test]
fn hosts_are_compared_with_the_services_of_the_namespace() {
    let mut service = object("Service", "shop", "it", json!({"spec": {"ports": [{"port": 81}]}}));
    service["metadata"]["creationTimestamp"] = json!("2026-01-02T00:00:00Z");

    for (argument, expected) in [
        ("http://site.shop.svc.cluster.local.", "HostWithoutService"),
        ("127.0.0.1:81", "LocalhostForService"),
        ("${IT_SERVICE_HOST}", "ServiceNewer"),
        ("http://it http://localhost:82 http://$A s3://bucket user:1000", ""),
    ] {
        assert_eq!(reasons(json!({"args": [argument]}), service.clone()), expected, "{argument}");
    }
}

#[test]
fn a_quoted_line_is_escaped_and_bounded() {
    let log = format!("\u{1b}\u{202e}No such file {}HIDDEN", "é".repeat(300));
    let hints = hints_with(json!({}), Value::Null, &[], &log);
    assert!(hints[0].evidence[0].starts_with(r"Its log: \u{1b}\u{202e}No such file"));
}

#[test]
fn a_logged_host_or_request_is_compared_with_the_cluster() {
    let fields = json!({"roleRef": {"kind": "Role", "name": "reader"},
        "subjects": [{"kind": "ServiceAccount", "name": "app", "namespace": "shop"}]});
    let binding = object("RoleBinding", "data", "it", fields);
    let refusal = r#"system:serviceaccount:shop:app cannot list resource in the namespace "b""#;

    for (log, expected) in [
        ("** server can't find pod.cluster.local: NXDOMAIN", "pod is a pod"),
        ("wget: bad address 'db.example.com'", "outside the cluster"),
        ("lookup db.data.svc.other: no such host", "db.data.svc.cluster.local"),
        (refusal, "a binding in the namespace b."),
        (refusal, "account app: Role reader in data."),
    ] {
        let hints = format!("{:?}", hints_with(json!({}), binding.clone(), &[], log));
        assert!(hints.contains(expected), "{hints}");
    }
}

#[test]
fn a_ready_container_can_get_over_an_error() {
    let json = json!({"spec": {"containers": [{"name": "app"}]},
        "status": {"containerStatuses": [{"name": "app", "ready": true}]}});
    let pod = Item::new(Kind::POD, json.to_string().into());
    let containers = Container::all(&pod);

    for (log, expected) in [
        ("econnrefused\nconnected", ""),
        ("econnrefused\neconnrefused\nconnected", ""),
        ("econnrefused\nsleeping\neconnrefused\nsleeping", "ConnectionFails"),
        ("econnrefused\n  at main.js\n\nretrying", "ConnectionFails"),
        ("error: something new", "ErrorLogged"),
    ] {
        let symptom = Symptom::current(&containers[0], log).unwrap_or_default();
        assert_eq!(symptom.reason, expected, "{log}");
    }
}

#[test]
fn a_volume_needs_a_mount() {
    let volume = json!({"name": "v", "emptyDir": {}});
    assert_eq!(reasons_with(json!({}), Value::Null, &[volume], ""), "VolumeNotMounted");
}

#[test]
fn only_a_small_cpu_limit_is_mentioned() {
    for (limit, expected) in [("20m", "CpuLimitSmall"), ("1", ""), ("0", "")] {
        assert_eq!(
            reasons(json!({"resources": {"limits": {"cpu": limit}}}), Value::Null),
            expected
        );
    }
}

#[test]
fn a_refusal_names_the_other_account_or_the_closest_rule() {
    for (account, expected) in [
        ("default", "with bindings: app."),
        ("default", "Set serviceAccountName"),
        ("app", "has the rule"),
    ] {
        let binding = json!({"roleRef": {"kind": "Role", "name": "it"},
            "subjects": [{"kind": "ServiceAccount", "name": "app"}]});
        let objects = [
            object("Pod", "shop", "it", json!({"spec": {"serviceAccountName": account}})),
            object("Role", "shop", "it", json!({"rules": [{"resources": ["pod"]}]})),
            object("RoleBinding", "shop", "it", binding),
        ];
        let all =
            Inventory::of(Timestamp::UNIX_EPOCH, &[Kind::POD, pod::ROLE, pod::BINDING], &objects);

        let line = r#"it cannot list resource "pods""#;
        let hint =
            subjects::add_bindings(Finding::risk("", ""), &all, &all.all(Kind::POD)[0], line);
        assert!(format!("{hint:?}").contains(expected), "{hint:?}");
    }
}

#[test]
fn an_unresolved_name_is_compared_with_the_workloads() {
    let workload = object("StatefulSet", "shop", "queue", json!({}));

    for (log, expected) in [
        ("bad address 'queue'", "The StatefulSet queue"),
        ("bad address 'other.shop.svc'", "No Service other exists"),
        ("failed to lookup address: name or service not known", "Check the spelling"),
    ] {
        let hints = hints_with(json!({}), workload.clone(), &[], log);
        assert!(hints[0].advice.contains(expected), "{hints:?}");
    }
}

/// Returns the reason and the summary of the cause, or "".
fn cause(container: Value, other: Value, log: &str) -> String {
    let cause = examine(container, other, &[], log).cause;
    cause
        .map(|cause| format!("{}: {}", cause.finding.reason, cause.finding.summary))
        .unwrap_or_default()
}

#[test]
fn only_the_last_thing_that_went_wrong_is_the_cause() {
    let traceback =
        "Traceback (most recent call last):\n  File a.py\nPermissionError: permission denied";

    for (log, expected) in [
        ("FATAL: password authentication failed for user a\nexiting", "LoginRefused"),
        (traceback, "AccessDenied"),
        ("cannot open a.ini: no such file\nfatal: the license has expired", ""),
        ("WARNING: a.ini: no such file, using defaults", ""),
        ("connection refused\nconnected\n1\n2\n3\n4\n5\n6", ""),
        ("panic: something new", ""),
    ] {
        let cause = cause(json!({}), Value::Null, log);
        assert_eq!(cause.split(':').next().unwrap(), expected, "{log}");
    }
}

#[test]
fn a_suspicious_setting_is_the_cause_only_with_the_error_that_it_predicts() {
    let secret = json!({"data": {"key": "YQo="}});
    let reads_secret = json!({"envFrom": [{"secretRef": {"name": "it"}}]});
    assert!(
        cause(reads_secret.clone(), secret.clone(), "access denied for user a")
            .starts_with("SecretEndsInNewline")
    );
    assert!(
        cause(reads_secret.clone(), secret.clone(), "no space left on device")
            .starts_with("NoSpace")
    );
    assert_eq!(cause(reads_secret, secret, "bye"), "");

    let wrong_port = json!({"args": ["db.data:81"]});
    assert!(
        cause(wrong_port.clone(), Value::Null, "[Errno 111] Connection refused")
            .starts_with("PortNotInService")
    );
    assert!(
        cause(wrong_port, Value::Null, "dial tcp 192.0.2.1:25: connection refused")
            .starts_with("ConnectionFails")
    );
}

#[test]
fn a_logged_address_leads_to_its_service() {
    let spec = json!({"clusterIP": "10.43.0.3", "clusterIPs": ["10.43.0.3"], "selector": {"app": "db"},
        "ports": [{"port": 5432}]});
    let service = object("Service", "shop", "pg", json!({"spec": spec}));

    for (log, expected) in [
        (
            "12:00:01 main.go:7: dial tcp 10.43.0.3:5432: connection refused",
            "Service pg, which has no ready pod",
        ),
        (
            r#"connection to server at "pg" (10.43.0.3), port 5433 failed: Connection refused"#,
            "port 5433 of the Service pg",
        ),
        ("Error 111 connecting to pg:5432. Connection refused.", "DependencyDown"),
    ] {
        let cause = cause(json!({}), service.clone(), log);
        assert!(cause.contains(expected), "{cause}");
    }
}

#[test]
fn another_applications_service_is_never_offered() {
    let log = "could not translate host name \"postgres\" to address";
    let service = |namespace| object("Service", namespace, "postgres", json!({}));
    let mut of_stack = service("blog");
    of_stack["metadata"]["labels"] = json!({"stack.clusterd.io/name": "blog"});

    assert!(cause(json!({}), service("databases"), log).contains("a Service in databases"));
    for other in [service("production"), service("shop-prod"), of_stack] {
        let namespace = other["metadata"]["namespace"].as_str().unwrap().to_owned();
        let examination =
            examine(json!({"env": [{"name": "DB_HOST", "value": "postgres"}]}), other, &[], log);
        assert!(
            !format!("{:?}", examination.hints).contains(&namespace),
            "{:?}",
            examination.hints
        );
    }

    // The namespace's own workload comes before any other namespace's Service.
    let own = object("Deployment", "shop", "db", json!({}));
    assert!(cause(json!({}), own, "bad address 'db'").contains("the Deployment db has no Service"));
}

#[test]
fn a_summary_has_no_text_of_the_log() {
    let cause =
        cause(json!({}), Value::Null, "could not translate host name \"s3cret\" to address");
    assert!(cause.starts_with("NameNotResolved") && !cause.contains("s3cret"), "{cause}");
}

#[test]
fn colours_are_removed_from_a_log() {
    assert_eq!(logs::without_colours("\x1b[1;35mError\x1b[m: 5m\x1b[2J"), "Error: 5m2J");
}

#[test]
fn a_mount_without_an_index_explains_a_403_for_the_first_page_only() {
    let container = json!({"volumeMounts": [{"name": "v", "mountPath": "/www"}]});
    let volumes = [json!({"name": "v", "hostPath": {}})];

    for (path, expected) in [("/", Some("MountLacksIndex")), ("/images/", None)] {
        let log = format!(
            r#"directory index of "/www{path}" is forbidden, request: "GET {path} HTTP/1.1""#
        );
        let cause = examine(container.clone(), Value::Null, &volumes, &log).cause;
        assert_eq!(cause.as_ref().map(|cause| cause.finding.reason.as_str()), expected);
    }
}

#[test]
fn an_error_of_background_work_does_not_explain_a_failed_request() {
    let noise = "sync with search:9000: connection refused";
    let trace = "[error] handling /\ntraceback (most recent call last):\n  file a.py";

    for (log, expected) in [
        (format!("{trace}\nzerodivisionerror: by zero\n{noise}"), "ErrorLogged"),
        (format!("{trace}\noperationalerror: no such table: a\n{noise}"), "TableNotFound"),
        (format!("error: the cart is empty\n{noise}"), "ErrorLogged"),
        (noise.to_owned(), "ConnectionFails"),
        ("telemetry export failed: 127.0.0.1:4317: connection refused".to_owned(), ""),
    ] {
        let symptom = symptom::Symptom::of_requests(&log).unwrap_or_default();
        assert_eq!(symptom.reason, expected, "{log}");
    }
}

#[test]
fn an_error_that_recurred_before_the_requests_failed_is_not_their_cause() {
    let json = json!({"metadata": {"name": "web", "namespace": "shop"},
        "spec": {"containers": [{"name": "app"}]}});
    let pod = Item::new(Kind::POD, json.to_string().into());
    let containers = Container::all(&pod);

    let error = "lookup mailhog: no such host";
    let log = [10, 20, 30].map(|second| format!("2026-01-01T00:00:{second}.5Z {error}\n")).concat();
    let logs = [("shop/web/app before".to_owned(), log)].into();

    for (onset, expected) in [("2026-01-01T00:00:25Z", true), ("2026-01-01T00:00:11Z", false)] {
        let onsets = [("web".to_owned(), onset.parse().unwrap())].into();
        let request = Request { onsets, ..Request::default() };
        let earlier = logs::before_failure(&logs, &containers[0], &request);
        assert_eq!(Symptom::find(error).unwrap().recurs_in(&earlier), expected, "{onset}");
    }
}
