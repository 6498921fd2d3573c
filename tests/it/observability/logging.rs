//! Log search with real servers and Docker, through `ctl search` and the HTTP API.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use crate::net::namespace::command;
use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::in_namespace;
use crate::support::process::{CLUSTERD, Process, test_command};
use crate::support::wait::eventually;

const TRACE: &str = "java.io.IOException: broken\n\tat Shop.pay(Shop.java:7)\nCaused by: timeout";

/// Starts a pod, and returns a connection whose data the pod prints.
fn start_printing_pod(cluster: &Cluster, namespace: &str, name: &str) -> TcpStream {
    let listener = TcpListener::bind((NODE_IP, 0)).unwrap();
    listener.set_nonblocking(true).unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let image = clusterd::runtime::images::embedded::SAMPLE_IMAGES[0].0;
    cluster.apply(&[json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name, "labels": {"app": name}},
        "spec": {"restartPolicy": "Never", "terminationGracePeriodSeconds": 0,
            "automountServiceAccountToken": false,
            "containers": [{"name": "main", "image": image, "command": ["/sample", "get", url]}]}})]);
    let (mut connection, _) = eventually("the pod connects", || listener.accept().ok());
    connection.set_nonblocking(false).unwrap();
    BufReader::new(&connection).lines().find(|line| line.as_ref().unwrap().is_empty());
    connection.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
    connection
}

fn api(cluster: &Cluster, path: &str) -> Value {
    serde_json::from_str(&cluster.ctl(&format!("get --raw /clusterd/v1/logs/{path}"))).unwrap()
}

/// Waits until `ctl search` finds something, and returns the messages.
fn wait_for_match(cluster: &Cluster, arguments: &str) -> String {
    eventually(&format!("{arguments} is found"), || {
        let found = cluster.ctl(&format!("search -o raw {arguments}"));
        (!found.contains("No log entries found") && !found.contains("Warning:")).then_some(found)
    })
}

fn assert_no_match(cluster: &Cluster, arguments: &str) {
    assert_eq!(
        cluster.ctl(&format!("search {arguments}")),
        "No log entries found.\n",
        "{arguments}"
    );
}

/// A running `ctl search --follow`.
struct Follower {
    _process: Process,
    path: PathBuf,
}

impl Follower {
    fn start(cluster: &Cluster, query: &str) -> Self {
        let path = cluster.path("followed");
        let mut program = test_command(&*CLUSTERD);
        program.args(["ctl", "search", "-f", "-o", "raw", query]);
        program.env("KUBECONFIG", cluster.path("kubeconfig")).stdout(File::create(&path).unwrap());
        Self { _process: Process(program.spawn().unwrap()), path }
    }

    fn wait_for(&self, text: &str) -> String {
        eventually(&format!("{text:?} is followed"), || {
            fs::read_to_string(&self.path).ok().filter(|printed| printed.contains(text))
        })
    }
}

fn check_queries(cluster: &Cluster, long_line: &str) {
    let json_line = r#"{"level":"error","status":503,"user":{"id":42}}"#;
    for (arguments, expected) in [
        ("\"connection refused\"", "db: Connection refused"),
        ("数据库 -l app=web", "连接数据库失败"),
        ("user.id:42 status:>=500 level:error -n shop --since 1h", json_line),
        ("Shop.pay", TRACE),
        ("needle", long_line),
        ("数据库 -C 1", &format!("db: Connection refused\n连接数据库失败\n{json_line}")),
    ] {
        assert_eq!(wait_for_match(cluster, arguments), format!("{expected}\n"), "{arguments}");
    }
    for arguments in ["数据库 -n default", "数据库 -l app!=web", "数据库 --until 1h"] {
        assert_no_match(cluster, arguments);
    }
    assert!(cluster.ctl("search 数据库").ends_with("Z shop/web/main 连接数据库失败\n"));
    assert!(cluster.ctl("search tick --histogram").ends_with("Total: 6000\n"));
    let values = api(cluster, "values?field=pod&query=source:container");
    assert_eq!(values["values"], json!(["other", "web"]));
    assert!(wait_for_match(cluster, "reason:Scheduled pod:web").starts_with("Scheduled Pod/web: "));
    wait_for_match(cluster, &format!("source:clusterd node:{}", cluster.node));
    let error = cluster.try_ctl("search (open").unwrap_err();
    assert!(error.contains("invalid query: a parenthesis is not closed"), "{error}");
}

fn check_permissions(cluster: &Cluster) {
    let error = cluster.try_ctl("search --as ann").unwrap_err();
    assert!(error.contains("Forbidden"), "{error}");
    let (group, metadata) =
        ("rbac.authorization.k8s.io", json!({"namespace": "shop", "name": "logs"}));
    cluster.apply(&[
        json!({"apiVersion": format!("{group}/v1"), "kind": "Role", "metadata": metadata,
            "rules": [{"apiGroups": [""], "resources": ["pods/log"], "verbs": ["get"]}]}),
        json!({"apiVersion": format!("{group}/v1"), "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": group, "kind": "Role", "name": "logs"},
            "subjects": [{"apiGroup": group, "kind": "User", "name": "ann"}]}),
    ]);
    eventually("ann may search", || cluster.try_ctl("search --as ann 数据库").ok());
    wait_for_match(cluster, "--as ann 数据库");
    for query in ["private", "NOT namespace:shop", "source:event", "source:clusterd OR private"] {
        assert_no_match(cluster, &format!("--as ann {query}"));
    }
    assert_eq!(api(cluster, "values?field=pod --as ann")["values"], json!(["web"]));
    assert_eq!(api(cluster, "histogram?query=private --as ann")["total"], 0);
    let id = api(cluster, "search?query=private")["entries"][0]["id"].as_str().unwrap().to_owned();
    assert_eq!(api(cluster, &format!("context?id={id}"))["entries"][0]["message"], "private");
    let error = cluster.try_ctl(&format!("get --raw /clusterd/v1/logs/context?id={id} --as ann"));
    assert!(error.unwrap_err().contains("NotFound"));
}

#[test]
fn the_logs_of_a_deleted_pod_on_another_node_are_searched_with_the_callers_rights() {
    in_namespace(|| {
        let mut cluster = Cluster::start("logs", &["--disable-agent"]);
        cluster.join_agent();
        cluster.ctl("create namespace shop");
        cluster.wait_for("serviceaccount default -n shop", "exists", |_| true);
        start_printing_pod(&cluster, "default", "other").write_all(b"private").unwrap();
        let mut web = start_printing_pod(&cluster, "shop", "web");
        let ticks =
            |range: std::ops::Range<u32>| String::from_iter(range.map(|n| format!("tick {n}\n")));
        let long_line = "x".repeat(100_000) + " needle";
        web.write_all(ticks(0..1).as_bytes()).unwrap();
        let follower = Follower::start(&cluster, "tick");
        follower.wait_for("tick 0\n");
        web.write_all(ticks(1..3000).as_bytes()).unwrap();
        follower.wait_for("tick 2998\n");
        cluster.restart_agent();
        let json_line = r#"{"level":"error","status":503,"user":{"id":42}}"#;
        let others =
            format!("db: Connection refused\n连接数据库失败\n{json_line}\n{TRACE}\n{long_line}\n");
        web.write_all((others + &ticks(3000..6000)).as_bytes()).unwrap();
        drop(web);
        cluster
            .wait_for("pod web -n shop", "has ended", |pod| pod["status"]["phase"] == "Succeeded");
        cluster.ctl("delete pod web -n shop");
        assert!(
            follower.wait_for("tick 5999\n") == ticks(0..6000),
            "following lost or repeated a line"
        );
        for limit in ["-1", "7000"] {
            let found = cluster.ctl(&format!("search tick -o raw --limit {limit}"));
            assert!(found == ticks(0..6000), "--limit {limit} lost or repeated a line");
        }
        check_queries(&cluster, &long_line);
        check_permissions(&cluster);
        cluster
            .apply(&[json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "absent"}})]);
        let partial = eventually("the result is partial", || {
            Some(api(&cluster, "search?query=private")).filter(|result| result["partial"] == true)
        });
        assert!(partial["warnings"][0].as_str().unwrap().contains("absent"), "{partial}");
        assert_eq!(partial["entries"][0]["message"], "private");
    });
}

/// A mounted file system, which is unmounted on drop.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(&self.0).output().ok();
    }
}

fn create_event(cluster: &Cluster, name: &str) {
    cluster.apply(&[json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": name},
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "web"},
        "reason": "Tested", "message": name})]);
}

#[test]
fn a_full_disk_pauses_collection_and_events_are_stored_once() {
    in_namespace(|| {
        let mut cluster = Cluster::start("logs-full", &["--disable-agent", "--disable", "logging"]);
        let error = cluster.try_ctl("search").unwrap_err();
        assert!(error.contains("--disable logging"), "{error}");
        cluster.stop();
        let mount = Mount(cluster.path("data/logs"));
        fs::create_dir(&mount.0).unwrap();
        command(&format!("mount -t tmpfs -o size=4m tmpfs {}", mount.0.display()));
        cluster.restart(&["--disable-agent"]);
        create_event(&cluster, "first");
        wait_for_match(&cluster, "reason:Tested");
        cluster.stop();
        fs::write(mount.0.join("filler"), vec![1; 5 << 20]).unwrap_err();
        cluster.restart(&["--disable-agent"]);
        create_event(&cluster, "second");
        eventually("the pause is logged", || {
            cluster.log().contains("collection is paused").then_some(())
        });
        assert_eq!(wait_for_match(&cluster, "reason:Tested"), "Tested Pod/web: first\n");
        fs::remove_file(mount.0.join("filler")).unwrap();
        wait_for_match(&cluster, "second");
        let found = wait_for_match(&cluster, "reason:Tested");
        assert_eq!(found, "Tested Pod/web: first\nTested Pod/web: second\n");
    });
}
