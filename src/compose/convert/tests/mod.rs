//! Tests of the conversion, from Compose text to manifests.

use super::*;
use crate::compose::mounted::{CopyError, File};
use crate::compose::project::from_text;
use crate::object::annotations::{DNS_SERVERS, FILES_PREFIX, FileAccess, FileTable, RESTART};
use crate::object::{meta, names};

mod colocation;
mod devices;
mod isolation;
mod routes;

fn inputs() -> Inputs {
    let access = FileAccess { uid: 70, gid: 71, mode: 0o600 };
    let file = |path: &str| File { path: path.into(), bytes: Some(b"text".into()), access };
    Inputs {
        stack: "app".to_owned(),
        namespace: "app".to_owned(),
        local_node: Some("here".to_owned()),
        files: Files::from([
            ("/project/file".into(), Ok(vec![file("")])),
            ("/project/dir".into(), Ok(vec![file("a"), file("sub/b")])),
            ("/project/large".into(), Err(CopyError::TooLarge)),
        ]),
        volume_size: "1Gi".to_owned(),
        start_timeout: Duration::from_secs(120),
        ..Inputs::default()
    }
}

fn try_convert(text: &str, inputs: &Inputs) -> Result<Manifests, String> {
    convert(&from_text(text).unwrap(), inputs).map_err(|error| error.to_string())
}

fn converted(text: &str) -> Manifests {
    try_convert(text, &inputs()).unwrap()
}

/// Converts a project for a confined namespace, which gets copies of read-only files.
fn with_copies(text: &str) -> Manifests {
    try_convert(text, &Inputs { copies_files: true, ..inputs() }).unwrap()
}

/// Converts a project with the one service `web`, which has these keys besides its image.
fn web(keys: &str) -> Manifests {
    converted(&format!("services: {{web: {{image: web, {keys}}}}}"))
}

fn kind(object: &Value) -> &str {
    meta::text(object, &["kind"])
}

/// Returns the items of a list, or none if the value is something else.
fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn find<'a>(manifests: &'a Manifests, wanted: &str, name: &str) -> &'a Value {
    let found = manifests.all().find(|object| kind(object) == wanted && meta::name(object) == name);
    found.unwrap_or(&Value::Null)
}

fn pod(manifests: &Manifests) -> &Value {
    &manifests.workloads[0].object["spec"]["template"]["spec"]
}

fn container(manifests: &Manifests) -> &Value {
    &pod(manifests)["containers"][0]
}

#[test]
fn a_service_without_ports_resolves_by_all_its_names() {
    let manifests = converted(
        "services:
           My_db: {image: db, container_name: store, networks: {default: {aliases: [db.local]}}}
           web: {image: web, links: ['My_db:sql']}",
    );
    let annotations = &find(&manifests, "Service", "my-db")["metadata"]["annotations"];
    assert_eq!(annotations["clusterd.io/dns-aliases"], "db.local,my_db,sql,store");
    assert_eq!(annotations["clusterd.io/all-ports"], "true");
    assert_eq!(manifests.objects.len(), 4, "each service has a Service and a policy");
    assert_eq!(manifests.warnings, [""; 0]);
    let manifests = web("deploy: {endpoint_mode: dnsrr}");
    assert_eq!(find(&manifests, "Service", "web")["spec"]["clusterIP"], "None");
}

#[test]
fn object_names_are_dns_labels() {
    for name in ["web", "_a.B_", "3d", "---", &"long_".repeat(20)] {
        let converted = object_name(name) + "-node-ports";
        assert_eq!(names::dns_1035_label(&converted), [""; 0], "{name}");
    }
    let error = try_convert("services: {a_b: {image: x}, a-b: {image: x}}", &inputs()).err();
    assert!(error.unwrap().contains("also becomes the Service \"a-b\""));
}

#[test]
fn dollar_signs_are_escaped_where_kubernetes_expands_them() {
    let manifests = web("command: [sh, -c, 'echo $$(id) $$$$'], environment: {A: '$$(B)'},
        healthcheck: {test: 'test $$(cat f)'}, post_start: [{command: [echo, '$$(A)']}]");
    let container = container(&manifests);
    assert_eq!(container["args"][2], "echo $$(id) $$$$");
    assert_eq!(container["env"][0]["value"], "$$(B)");
    let command = json!(["/bin/sh", "-c", "test $$(cat f)"]);
    assert_eq!(container["livenessProbe"]["exec"]["command"], command);
    assert_eq!(container["lifecycle"]["postStart"]["exec"]["command"][1], "$(A)");
}

#[test]
fn the_process_keeps_its_settings() {
    let manifests = web("entrypoint: [], command: [run], user: postgres, stop_signal: '2',
        cap_add: [cap_net_admin], deploy: {resources: {limits: {cpus: '0.5', memory: 1.5G}}}");
    let container = container(&manifests);
    assert_eq!((&container["command"], &container["args"]), (&json!(["run"]), &Value::Null));
    assert_eq!(container["lifecycle"]["stopSignal"], "SIGINT");
    assert_eq!(container["securityContext"]["capabilities"]["add"], json!(["NET_ADMIN"]));
    let resources = json!({"limits": {"cpu": "500m", "memory": "1536Mi"},
        "requests": {"cpu": "0", "memory": "0"}});
    assert_eq!(container["resources"], resources);
    let metadata = &manifests.workloads[0].object["spec"]["template"]["metadata"];
    assert_eq!(metadata["annotations"]["user.clusterd.io/web"], "postgres");
}

#[test]
fn a_port_on_one_address_is_not_published_on_others() {
    let manifests = web("ports: ['80:8080', '53:53/udp', '127.0.0.1:9000:9001', '7000']");
    let numbers = |name| {
        let ports = find(&manifests, "Service", name)["spec"]["ports"].as_array().unwrap();
        ports.iter().map(|port| port["port"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(numbers("web-published"), [80, 53]);
    assert_eq!(numbers("web-node-ports"), [7000]);
    let port =
        json!({"containerPort": 9001, "hostPort": 9000, "hostIP": "127.0.0.1", "protocol": "TCP"});
    assert_eq!(container(&manifests)["ports"], json!([port]));
}

#[test]
fn a_range_of_ports_takes_no_node_ports() {
    let manifests = web("ports: ['3000-5999:3000-5999/udp', '[::]:3000:3000/udp']");
    let spec = |name| &find(&manifests, "Service", name)["spec"];
    assert_eq!(items(&spec("web-published")["ports"]).len(), 3000);
    assert_eq!(spec("web-published")["allocateLoadBalancerNodePorts"], false);
    assert_eq!(items(&spec("web")["ports"]).len(), 100);
    let error = try_convert("services: {web: {image: x, ports: ['80:1', '80:2']}}", &inputs());
    assert!(error.err().unwrap().ends_with("ports[1]: the port 80 is published twice"));
    let error =
        try_convert("services: {web: {image: x, ports: ['1000-6000:1000-6000']}}", &inputs());
    assert!(error.err().unwrap().contains("web.ports: publish at most 5000"));
}

#[test]
fn ipv6_is_used_where_the_file_asks_for_it() {
    let manifests = converted(
        "{networks: {six: {enable_ipv6: true}}, services: {plain: {image: x},
           attached: {image: x, networks: [six]}, open: {image: x, ports: ['[::]:80:80']}}}",
    );
    let policy = |name| &find(&manifests, "Service", name)["spec"]["ipFamilyPolicy"];
    assert!(policy("plain").is_null());
    assert_eq!(policy("attached"), "PreferDualStack");
    assert_eq!(policy("open-published"), "PreferDualStack");

    let manifests = web("ports: ['[2001:db8::1]:80:80'], dns: '2001:db8::53'");
    assert_eq!(container(&manifests)["ports"][0]["hostIP"], "2001:db8::1");
    assert_eq!(pod_annotations(&manifests)[DNS_SERVERS], "2001:db8::53");

    let error = try_convert("services: {web: {image: x, ports: ['[::1]:80:80']}}", &inputs());
    assert!(error.err().unwrap().ends_with("publish on 127.0.0.1"));
}

#[test]
fn separate_networks_become_policies() {
    let manifests = converted(
        "{networks: {front: {}, back: {internal: true}}, services: {
           db: {image: x, networks: [back]}, app: {image: x, networks: [front, back]},
           proxy: {image: x, networks: [front], ports: ['80:80']}}}",
    );
    let policy = |name| &find(&manifests, "NetworkPolicy", name)["spec"];
    assert_eq!(items(&policy("app")["ingress"][0]["from"]).len(), 2);
    let labels = json!({STACK_LABEL: "app", "network.stack.clusterd.io/back": "true"});
    assert_eq!(
        policy("db")["ingress"][0],
        json!({"from": [{"podSelector": {"matchLabels": labels}}]})
    );
    let routes = &policy("db")["ingress"][1]["from"][0]["podSelector"]["matchLabels"];
    assert_eq!(*routes, json!({"k8s-app": "clusterd-routes"}));
    assert_eq!(policy("db")["policyTypes"], json!(["Ingress", "Egress"]));
    assert_eq!(policy("proxy")["ingress"][1], json!({"ports": [{"port": 80, "protocol": "TCP"}]}));
}

#[test]
fn a_database_never_runs_twice_on_its_volume() {
    let manifests = converted(
        "{volumes: {db_data: {}}, services: {db: {image: x, volumes: ['db_data:/data', /cache]}}}",
    );
    assert!(!find(&manifests, "PersistentVolumeClaim", "db-data").is_null());
    let spec = &manifests.workloads[0].object["spec"];
    assert_eq!(spec["strategy"], json!({"type": "Recreate"}));
    assert_eq!(find(&manifests, "Service", "db")["spec"].get("publishNotReadyAddresses"), None);
    let anonymous = pod(&manifests)["volumes"][1]["name"].as_str().unwrap();
    let copied = &spec["template"]["metadata"]["annotations"]["clusterd.io/copy-from-image"];
    assert_eq!(*copied, format!("db-data,{anonymous}"));
}

#[test]
fn project_files_are_bound_on_a_node_and_else_copied_unless_something_writes_to_them() {
    assert!(pod(&web("volumes: ['./file:/f:ro']"))["volumes"][0]["hostPath"].is_object());

    for (volumes, source, is_pinned) in [
        ("'./file:/f:ro'", "secret", false),
        ("'./dir:/d:ro'", "secret", false),
        ("'./dir:/d:ro', './dir/sub:/s'", "hostPath", true),
        ("'./file:/f'", "hostPath", true),
        ("'./large:/l:ro'", "hostPath", true),
        ("'/etc/ssl:/ssl:ro'", "hostPath", false),
    ] {
        let manifests =
            with_copies(&format!("services: {{web: {{image: x, volumes: [{volumes}]}}}}"));
        assert!(pod(&manifests)["volumes"][0][source].is_object(), "{volumes}");
        assert_eq!(
            pod(&manifests)["affinity"].to_string().contains("here"),
            is_pinned,
            "{volumes}"
        );
    }
    let remote = Inputs { local_node: None, ..inputs() };
    let convert = |volume| {
        try_convert(&format!("services: {{web: {{image: x, volumes: ['{volume}']}}}}"), &remote)
    };
    assert!(pod(&convert("./file:/f:ro").unwrap())["volumes"][0]["secret"].is_object());
    assert!(convert("./file:/f").err().unwrap().contains("add :ro"));
    assert!(convert("./large:/l:ro").err().unwrap().contains("larger than 1 MiB"));
    assert!(convert("./data:/d").err().unwrap().contains("use a named volume"));
}

#[test]
fn changed_content_changes_the_pod_template() {
    let with_content = |content| {
        converted(&format!(
            "{{configs: {{c: {{content: {content}}}}}, secrets: {{s: {{file: ./file}}}},
              services: {{web: {{image: x, configs: [c], secrets: [s]}}}}}}"
        ))
    };
    let (one, two) = (with_content("one"), with_content("two"));
    assert_eq!(pod(&one), pod(&with_content("one")));
    assert_ne!(pod(&one), pod(&two));
    assert_eq!(container(&one)["volumeMounts"][0]["mountPath"], "/run/secrets/s");
    let name = pod(&one)["volumes"][0]["secret"]["secretName"].as_str().unwrap();
    assert_eq!(find(&one, "Secret", name)["data"]["content"], "dGV4dA==");
}

#[test]
fn the_name_of_a_secret_is_salted_and_stays_while_its_content_does() {
    let text = "{secrets: {s: {file: ./file}}, services: {web: {image: x, secrets: [s]}}}";
    let secret = |salt: &str, secrets: Vec<Value>| {
        let inputs = Inputs { salt: salt.to_owned(), secrets, ..inputs() };
        let objects = try_convert(text, &inputs).unwrap().objects;
        objects.into_iter().find(|object| kind(object) == "Secret").unwrap()
    };
    let (first, second) = (secret("one", vec![]), secret("two", vec![]));
    assert_ne!(meta::name(&first), meta::name(&second));
    assert_eq!(secret("two", vec![first.clone()]), first);
    let (mut changed, mut other) = (first.clone(), first);
    changed["data"]["content"] = json!("b2xk");
    other["metadata"]["name"] = json!("s-other-12345678");
    assert_eq!(secret("two", vec![changed, other]), second);
}

#[test]
fn the_kind_follows_the_mode_and_the_restart_policy() {
    for (keys, wanted) in [
        ("restart: always", "Deployment"),
        ("restart: 'no'", "Job"),
        ("restart: 'no', ports: ['80:80']", "Deployment"),
        ("deploy: {mode: global}", "DaemonSet"),
        ("deploy: {mode: replicated-job}", "Job"),
    ] {
        assert_eq!(kind(&web(keys).workloads[0].object), wanted, "{keys}");
    }
    let manifests = converted(
        "services: {migrate: {image: x, restart: 'on-failure:3'},
           web: {image: x, depends_on: {migrate: {condition: service_completed_successfully}}}}",
    );
    assert!(manifests.workloads[0].runs_to_completion);
    assert_eq!(find(&manifests, "Job", "migrate")["spec"]["backoffLimit"], 3);
    let manifests = web("deploy: {mode: replicated-job, restart_policy: {max_attempts: 2}}");
    assert_eq!(find(&manifests, "Job", "web")["spec"]["backoffLimit"], 2);
}

#[test]
fn the_check_of_an_image_runs_only_if_the_file_relies_on_it() {
    for (keys, condition, runs) in [
        ("", "service_healthy", true),
        ("", "service_started", false),
        (", healthcheck: {interval: 1s}", "service_started", true),
        (", healthcheck: {test: x}", "service_healthy", false),
        (", healthcheck: {test: [NONE]}", "service_healthy", false),
    ] {
        let manifests = converted(&format!(
            "services: {{db: {{image: x{keys}}},
               web: {{image: x, depends_on: {{db: {{condition: {condition}}}}}}}}}"
        ));
        let metadata = &find(&manifests, "Deployment", "db")["spec"]["template"]["metadata"];
        let annotation = &metadata["annotations"]["clusterd.io/image-healthcheck"];
        assert_eq!(*annotation == "true", runs, "{keys} {condition}");
    }
}

#[test]
fn update_config_becomes_a_strategy_with_a_deadline() {
    let manifests = web("healthcheck: {test: x, interval: 2s, retries: 5, start_period: 10s},
        deploy: {replicas: 3, labels: {clusterd.io/rebalance: 'true'},
          update_config: {parallelism: 2, monitor: 7s, failure_action: rollback}}");
    let object = &manifests.workloads[0].object;
    let annotations = json!({"clusterd.io/auto-rollback": "true", "clusterd.io/rebalance": "true"});
    assert_eq!(object["metadata"]["annotations"], annotations);
    let spec = &object["spec"];
    assert_eq!(spec["strategy"]["rollingUpdate"], json!({"maxSurge": 2, "maxUnavailable": 0}));
    assert_eq!(spec["minReadySeconds"], 7);
    assert_eq!(spec["progressDeadlineSeconds"], 120 + 2 * 5 + 10 + 7);
}

#[test]
fn a_built_image_binds_its_service_to_this_node_unless_it_is_pushed() {
    for (is_pushed, policy) in [(false, "Never"), (true, "IfNotPresent")] {
        let images = [("web".to_owned(), "app-web:build-1".to_owned())].into();
        let inputs = Inputs { images, is_pushed, ..inputs() };
        let text = "services: {web: {build: .}, worker: {image: 'app-web:latest'}, x: {image: x}}";
        let manifests = try_convert(text, &inputs).unwrap();
        let spec = |name| &find(&manifests, "Deployment", name)["spec"]["template"]["spec"];
        assert_eq!(spec("worker")["containers"][0]["image"], "app-web:build-1");
        assert_eq!(spec("worker")["affinity"], spec("web")["affinity"]);
        assert_eq!(spec("x")["containers"][0]["image"], "x");
        assert_eq!(container(&manifests)["image"], "app-web:build-1");
        assert_eq!(container(&manifests)["imagePullPolicy"], policy);
        assert_eq!(pod(&manifests)["affinity"].is_null(), is_pushed);
    }
}

#[test]
fn constraints_become_node_affinity() {
    let manifests =
        web("deploy: {placement: {constraints: [node.role == worker, node.labels.disk!=hdd]}}");
    let affinity = &pod(&manifests)["affinity"]["nodeAffinity"];
    let terms = &affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"];
    let expected = json!([
        {"key": "node-role.kubernetes.io/control-plane", "operator": "DoesNotExist"},
        {"key": "disk", "operator": "NotIn", "values": ["hdd"]},
    ]);
    assert_eq!(terms[0]["matchExpressions"], expected);
}

#[test]
fn all_refusals_are_reported_with_their_locations() {
    let text = "services:
  web:
    image: x
    platform: wasi/wasm
    ports:
      - '80:80'
      - '22:22'
";
    let error = try_convert(text, &inputs()).err().unwrap();
    for location in ["yaml:4: services.web.platform", "yaml:7: services.web.ports[1]"] {
        assert!(error.contains(location), "{error}");
    }
}

fn pod_annotations(manifests: &Manifests) -> &Value {
    &manifests.workloads[0].object["spec"]["template"]["metadata"]["annotations"]
}

#[test]
fn every_restart_policy_reaches_the_node() {
    for (keys, policy) in [
        ("", Some("on-failure")),
        ("restart: ''", Some("on-failure")),
        ("ports: [80]", None),
        ("deploy: {replicas: 2}", None),
        ("restart: unless-stopped", None),
        ("restart: 'no', ports: [80]", Some("no")),
        ("restart: 'on-failure:3'", Some("on-failure:3")),
        ("restart: 'no', deploy: {restart_policy: {condition: any}}", None),
        ("deploy: {mode: global, restart_policy: {condition: none}}", Some("no")),
        (
            "deploy: {restart_policy: {condition: on-failure, max_attempts: 2}}",
            Some("on-failure:2"),
        ),
        ("deploy: {restart_policy: {max_attempts: 2}}", Some("always:2")),
    ] {
        let manifests = web(keys);
        assert_eq!(pod_annotations(&manifests)[RESTART].as_str(), policy, "{keys}");
        assert_eq!(manifests.warnings, [""; 0], "{keys}");
    }
}

#[test]
fn name_servers_are_not_listed_beside_the_clusters() {
    let manifests = web("dns: [192.0.2.1, 192.0.2.2]");
    assert_eq!(pod_annotations(&manifests)[DNS_SERVERS], "192.0.2.1,192.0.2.2");
    assert!(pod(&manifests)["dnsConfig"].is_null());
    assert_eq!(manifests.warnings, [""; 0]);

    let manifests = web("dns: 192.0.2.1, network_mode: host");
    assert_eq!(pod(&manifests)["dnsPolicy"], "None");
    assert_eq!(pod(&manifests)["dnsConfig"]["nameservers"], json!(["192.0.2.1"]));

    let error = try_convert("services: {web: {image: x, dns: resolver}}", &inputs()).err();
    assert!(error.unwrap().contains("`resolver` is not an IP address"));
}

#[test]
fn files_keep_their_owner_and_mode_unless_the_service_gives_others() {
    let of_file = FileAccess { uid: 70, gid: 71, mode: 0o600 };
    let given = FileAccess { uid: 5, gid: 0, mode: 0o440 };
    for (keys, path, access) in [
        ("volumes: ['./file:/key:ro']", "content", Some(of_file)),
        ("volumes: ['./dir:/conf:ro']", "sub/b", Some(of_file)),
        ("secrets: [s]", "content", Some(of_file)),
        ("secrets: [{source: s, uid: '5', mode: '0440'}]", "content", Some(given)),
        ("configs: [{source: c, uid: '5', mode: '0440'}]", "content", Some(given)),
        ("secrets: [{source: s, mode: '0444'}]", "content", None),
        ("configs: [c]", "content", None),
    ] {
        let manifests = with_copies(&format!(
            "{{configs: {{c: {{content: ''}}}}, secrets: {{s: {{file: ./file}}}},
              services: {{web: {{image: x, {keys}}}}}}}"
        ));

        let volume = pod(&manifests)["volumes"][0]["name"].as_str().unwrap();
        let text = pod_annotations(&manifests)[format!("{FILES_PREFIX}{volume}")].as_str();
        let table = text.map(|text| serde_json::from_str::<FileTable>(text).unwrap());
        assert_eq!(table.map(|table| table[path]), access, "{keys}");
    }
}

#[test]
fn protective_mount_options_take_effect_or_are_refused() {
    let with = |options: &str| {
        let text = format!(
            "{{volumes: {{v: {{driver_opts: {{{options}}}}}}}, services: {{web: {{image: x, volumes: ['v:/v']}}}}}}"
        );
        try_convert(&text, &inputs())
    };
    let is_read_only =
        |options| container(&with(options).unwrap())["volumeMounts"][0]["readOnly"] == true;
    assert!(is_read_only("type: none, o: 'bind,ro', device: /srv"));
    assert!(is_read_only("type: nfs, o: 'addr=192.0.2.1,ro', device: ':/srv'"));
    assert!(!is_read_only("type: none, o: 'bind,ro,rw', device: /srv"));
    assert!(with("type: none, o: 'bind,noexec', device: /srv").err().unwrap().contains("noexec"));
    assert_eq!(
        pod_annotations(&with("type: tmpfs, o: noexec").unwrap())["clusterd.io/mount-flags"],
        "v=noexec"
    );

    let manifests = web("tmpfs: ['/tmp:ro,noexec,nosuid,size=1m']");
    let mount = &container(&manifests)["volumeMounts"][0];
    let name = mount["name"].as_str().unwrap();
    assert_eq!(
        pod_annotations(&manifests)["clusterd.io/mount-flags"],
        format!("{name}=noexec,{name}=nosuid,{name}=nodev")
    );
    assert!(mount["readOnly"] == true && manifests.warnings.is_empty());
}

#[test]
fn volumes_that_share_nothing_get_warnings() {
    assert!(web("volumes: [/data]").warnings.is_empty());

    let manifests = converted(
        "{volumes: {run: {driver_opts: {type: tmpfs}}},
          services: {a: {image: x, volumes: ['run:/run']}, b: {image: x, volumes: ['run:/run']}}}",
    );
    assert!(manifests.warnings[0].contains("a tmpfs of its own"));
}

#[test]
fn a_file_that_the_user_cannot_read_gets_a_warning() {
    for (user, warnings) in [("1000:1000", 1), ("70", 0), ("root", 0), ("postgres", 0)] {
        let manifests = with_copies(&format!(
            "services: {{web: {{image: x, user: '{user}', volumes: ['./file:/key:ro']}}}}"
        ));
        assert_eq!(manifests.warnings.len(), warnings, "{user}");
    }
}

/// The hashes are those of release 0.4.0. Other hashes would restart pods and run Jobs again.
#[test]
fn hashes_are_the_same_in_every_release() {
    let manifests = converted(
        "{configs: {site: {content: text}}, volumes: {data: {}}, services: {migrate: {
           image: x, restart: 'no', environment: {MODE: fast, PASSWORD: walnut-42}, configs: [site],
           volumes: ['data:/data', 'data:/again:ro'], healthcheck: {test: check}, mem_limit: 1g}}}",
    );

    assert!(!find(&manifests, "Secret", "migrate-env-e614e985").is_null());

    // The one difference is that 0.4.0 kept a config in a ConfigMap.
    let mut job = find(&manifests, "Job", "migrate").clone();
    for volume in job["spec"]["template"]["spec"]["volumes"].as_array_mut().unwrap() {
        if let Some(secret) = meta::remove(volume, &["secret"]) {
            volume["configMap"] = json!({"name": "site-4559e00d", "items": secret["items"]});
        }
    }
    set_spec_hash(&mut job);
    assert_eq!(job["metadata"]["annotations"][SPEC_HASH], "fe3ad5c8");
}

#[test]
fn a_time_that_does_not_fit_its_field_is_refused_at_its_key() {
    for (keys, key) in [
        ("healthcheck: {test: x, interval: TIME}", "healthcheck.interval"),
        ("healthcheck: {test: x, timeout: TIME}", "healthcheck.timeout"),
        ("healthcheck: {test: x, start_interval: TIME}", "healthcheck.start_interval"),
        ("deploy: {update_config: {monitor: TIME}}", "deploy.update_config.monitor"),
        ("deploy: {mode: global, update_config: {delay: TIME}}", "deploy.update_config.delay"),
    ] {
        let text = format!("services: {{web: {{image: x, {keys}}}}}");
        assert!(try_convert(&text.replace("TIME", "2147483647s"), &inputs()).is_ok(), "{key}");

        let error = try_convert(&text.replace("TIME", "2147483648s"), &inputs()).err().unwrap();
        let expected = format!("{key}: it is too large for Kubernetes; give at most 2147483647s");
        assert!(error.ends_with(&expected), "{error}");
    }
}

#[test]
fn a_count_that_does_not_fit_its_field_is_refused_at_its_key() {
    // The loader refuses such a count, but a project can also be deserialized.
    let service = json!({"image": "x", "deploy": {"replicas": u32::MAX}});
    let project = serde_json::from_value(json!({"services": {"web": service}})).unwrap();

    let error = convert(&project, &inputs()).err().unwrap().to_string();
    assert!(error.contains("services.web.deploy.replicas: it is too large"), "{error}");
}
