//! `clusterd migration check`, and the steps of the migration guide on real servers.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::Path;
use std::process::Output;

use clusterd::object::meta;
use clusterd::object::schema::decode::yaml_documents;
use serde_json::{Value, json};

use crate::runtime::node::{sample_pod, with_server};
use crate::support::cluster::Cluster;
use crate::support::ingress::{in_namespace, wait_for_backend};
use crate::support::process::{CLUSTERD, test_command};
use crate::support::wait::{eventually, text};

const OBJECTS: &str = include_str!("objects.yaml");

fn run_check(directory: &Path, arguments: &str) -> Output {
    let mut command = test_command(&*CLUSTERD);
    command.args(["migration", "check"]).args(arguments.split(' '));
    command.current_dir(directory).output().unwrap()
}

fn check(directory: &Path, arguments: &str) -> Value {
    let output = run_check(directory, &format!("{arguments} -o json"));
    assert!(output.status.success(), "{}", text(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn entry<'a>(report: &'a Value, kind: &str, name: &str) -> &'a Value {
    let mut entries = report["objects"].as_array().unwrap().iter();
    let found = entries.find(|entry| entry["kind"] == kind && entry["name"] == name);
    found.unwrap_or_else(|| panic!("no {kind} {name} in {report:#}"))
}

#[test]
fn each_object_gets_its_verdict_and_the_export_is_served() {
    in_namespace(|| {
        let cluster = Cluster::start("migrated", &[]);
        let home = cluster.path("");
        fs::write(home.join("old.yaml"), OBJECTS).unwrap();

        let report = check(&home, "old.yaml --export moved");
        for object in yaml_documents(OBJECTS.as_bytes()).unwrap() {
            let expected = meta::text(&object, &["metadata", "annotations", "expect"]);
            let (verdict, part) = expected.split_once(' ').unwrap_or((expected, "[]"));

            let entry = entry(&report, meta::text(&object, &["kind"]), meta::name(&object));
            assert_eq!(entry["verdict"], verdict, "{entry:#}");
            assert!(entry["findings"].to_string().contains(part), "{entry:#}");
        }
        assert_eq!(entry(&report, "Namespace", "blog")["verdict"], "needsStep");
        assert!(!report.to_string().contains("never-printed"));

        assert_eq!(fs::metadata(home.join("moved")).unwrap().mode() & 0o077, 0);
        assert!(text(&run_check(&home, "old.yaml --export moved")).contains("moved exists"));

        cluster.wait_for("serviceaccount default", "exists", Value::is_object);
        cluster.wait_for("helmcharts", "are served", Value::is_object);
        let _web = cluster.backend("web");
        let applied = cluster.ctl("apply -f moved");
        assert!(!applied.contains("Warning"), "{applied}");
        wait_for_backend("http://site.test/", "web");
        wait_for_backend("http://route.test/", "web");

        let secret = cluster.get("secret generated-password");
        assert!(secret["data"]["password"].is_string() && meta::owners(&secret).is_empty());
        assert_eq!(
            [cluster.get("job reset-database"), cluster.get("pod pruner")],
            [Value::Null, Value::Null]
        );

        for (name, flags) in [("of-helm", "--field-manager helm"), ("of-kubectl", "")] {
            let next = json!({"apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {"name": name}, "data": {"kept": "2"}});
            cluster.ctl(format!("apply -f {} {flags}", cluster.write("next.json", next)).trim());

            let data = &cluster.get(&format!("configmap {name}"))["data"];
            assert_eq!(*data, json!({"kept": "2", "foreign": "1"}), "{name}");
        }
    });
}

#[test]
fn a_repository_is_read_without_rendering_it() {
    let home = tempfile::tempdir().unwrap();
    let settings = "\u{feff}apiVersion: v1\r\nkind: ConfigMap\r\nmetadata: {name: settings}\r\n";
    let binding = "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, \
                   metadata: {name: a}, roleRef: {kind: ClusterRole, name: view}, \
                   subjects: [{kind: ServiceAccount, name: a}]}";
    for (path, content) in [
        ("app/kustomization.yaml", "namespace: shop\npatches: [{path: patch.yaml}]"),
        ("app/patch.yaml", "{apiVersion: apps/v1, kind: Deployment, metadata: {name: partial}}"),
        ("app/SETTINGS.YML", settings),
        ("app/binding.yaml", binding),
        ("chart/Chart.yaml", "name: chart"),
        ("chart/templates/a.yaml", "{{ broken"),
        ("docs/broken.yaml", "a: ["),
        ("playbooks/site.yaml", "- hosts: all"),
    ] {
        let path = home.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    symlink("..", home.path().join("app/cycle")).unwrap();

    let report = check(home.path(), ".");
    assert_eq!(entry(&report, "ConfigMap", "settings")["namespace"], "shop");
    let unread = report["unread"].as_array().unwrap().iter().map(|it| &it["name"]);
    assert_eq!(unread.collect::<Vec<_>>(), ["./app", "./chart", "./docs/broken.yaml"]);

    for (arguments, expected) in [
        (".", "Cannot move: 0. Needs a step: 1. Not checked: 3. Not needed: 0. Works: 2."),
        ("missing", "cannot read missing"),
        ("playbooks", "found no Kubernetes objects"),
    ] {
        let output = text(&run_check(home.path(), arguments));
        assert!(output.contains(expected), "{output}");
    }
}

/// Creates a running pod whose volume is like one of k3s's provisioner.
fn create_old_database(server: &Cluster, data: &Path) {
    fs::create_dir(data).unwrap();
    fs::write(data.join("rows"), "42").unwrap();
    chown(data.join("rows"), Some(70), Some(71)).unwrap();

    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": "old",
            "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}},
        "spec": {"storageClassName": "local-path", "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "5Gi"}, "hostPath": {"path": data}}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "db"},
        "spec": {"storageClassName": "local-path", "accessModes": ["ReadWriteOnce"],
            "volumeName": "old", "resources": {"requests": {"storage": "5Gi"}}}});
    let mut pod = sample_pod("db");
    pod["spec"]["volumes"] = json!([{"name": "db", "persistentVolumeClaim": {"claimName": "db"}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "db", "mountPath": "/data"}]);

    let list = json!({"apiVersion": "v1", "kind": "List", "items": [volume, claim, pod]});
    fs::write(server.path("old.json"), list.to_string()).unwrap();
    server.ctl("apply -f old.json");
    server.wait_for_phase("db", "Running");
}

/// One server is first the old cluster and then the new one.
#[test]
fn a_database_moves_with_the_command_of_the_report() {
    with_server("migrating", |server| {
        let data = server.path("k3s-storage");
        create_old_database(server, &data);

        let report = check(&server.path(""), "--kubeconfig kubeconfig --export moved");
        assert_eq!(entry(&report, "ClusterRole", "admin")["verdict"], "notNeeded");
        let step = entry(&report, "PersistentVolumeClaim", "db")["findings"][0]["nextStep"].clone();
        let (_, import) = step.as_str().unwrap().split_once("clusterd ctl ").unwrap();
        let import = format!("ctl --kubeconfig kubeconfig {import} --local-node {}", server.node);

        let refusal = text(&server.run(&import));
        assert!(refusal.contains("is in use by the container"), "{refusal}");

        server.ctl("delete pod db --grace-period 1");
        server.ctl("delete pvc/db pv/old");
        let imported = eventually("the directory is unused", || {
            Some(text(&server.run(&import))).filter(|output| !output.contains("is in use"))
        });
        assert!(imported.contains("persistentvolumeclaim/db imported"), "{imported}");

        server.ctl("apply -f moved");
        server.wait_for_phase("db", "Running");
        let volume = server.ctl("get pvc db -o jsonpath={.spec.volumeName}");
        let copy = server.path("data/storage").join(volume.trim()).join("rows");
        assert_eq!(fs::read_to_string(&copy).unwrap(), "42");
        assert_eq!(fs::metadata(&copy).unwrap().uid(), 70);
        assert!(data.join("rows").exists());
    });
}

#[test]
fn a_node_port_outside_the_default_range_needs_a_setting() {
    let home = tempfile::tempdir().unwrap();
    let service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "game", "annotations": {"without-value": null}},
        "spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": 25_565}]}});
    fs::write(home.path().join("game.yaml"), service.to_string()).unwrap();

    let report = check(home.path(), "game.yaml");
    let entry = entry(&report, "Service", "game");
    assert_eq!(entry["verdict"], "needsStep", "{entry:#}");
    assert!(entry["findings"].to_string().contains("service-node-port-range"), "{entry:#}");
}
