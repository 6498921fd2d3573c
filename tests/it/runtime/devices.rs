//! A Compose project moves to a real server with Docker: its volume, its device and its ports.

use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::runtime::node::{sample_pod, with_server};
use crate::support::cluster::Cluster;
use crate::support::wait::{eventually, text};

const PROJECT: &str = "
services:
  web:
    image: clusterd/sample:v1
    ports: ['8080:8080', '8081:8080']
    volumes: ['db_data:/data']
    devices: ['/dev/full:/dev/modem']
    stop_grace_period: 1s
volumes: {db_data: {}}
";

fn docker(line: &str) -> String {
    let output = Command::new("docker").args(line.split_whitespace()).output().unwrap();
    assert!(output.status.success(), "docker {line}: {}", text(&output));
    text(&output).trim().to_owned()
}

/// A volume as Compose creates it. It is removed on drop.
struct DockerVolume(String);

impl DockerVolume {
    fn create(project: &str) -> Self {
        let labels = format!(
            "--label com.docker.compose.project={project} --label com.docker.compose.volume=db_data"
        );
        let name = docker(&format!("volume create {labels} {project}_db_data"));

        let root = PathBuf::from(docker(&format!("volume inspect -f {{{{.Mountpoint}}}} {name}")));
        fs::write(root.join(".rows"), "42").unwrap();
        symlink(".rows", root.join("link")).unwrap();
        chown(root.join(".rows"), Some(70), Some(71)).unwrap();
        chown(&root, Some(70), Some(71)).unwrap();
        fs::set_permissions(&root, Permissions::from_mode(0o750)).unwrap();
        Self(name)
    }
}

impl Drop for DockerVolume {
    fn drop(&mut self) {
        Command::new("docker").args(["volume", "rm", &self.0]).output().ok();
    }
}

fn page_on_localhost(port: u16) -> Option<String> {
    let address = ([127, 0, 0, 1], port).into();
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(2)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").ok()?;

    let mut start = [0; 12];
    stream.read_exact(&mut start).ok()?;
    Some(String::from_utf8_lossy(&start).into_owned())
}

/// Returns the id of the running container of the service `web`.
fn web_container(server: &Cluster, namespace: &str) -> String {
    let pods = format!("pods -n {namespace} -l stack.clusterd.io/service=web");
    let list =
        server.wait_for(&pods, "runs", |list| list["items"][0]["status"]["phase"] == "Running");
    let id = &list["items"][0]["status"]["containerStatuses"][0]["containerID"];
    id.as_str().unwrap().replace("docker://", "")
}

fn check_files_and_device(container: &str) {
    let pid = docker(&format!("inspect -f {{{{.State.Pid}}}} {container}"));
    let root = PathBuf::from(format!("/proc/{pid}/root"));

    assert_eq!(fs::read_to_string(root.join("data/link")).unwrap(), "42");
    assert_eq!(fs::metadata(root.join("data/.rows")).unwrap().uid(), 70);
    let directory = fs::metadata(root.join("data")).unwrap();
    assert_eq!([directory.gid(), directory.mode() & 0o777], [71, 0o750]);

    let modem = fs::metadata(root.join("dev/modem")).unwrap();
    assert_eq!(modem.rdev(), fs::metadata("/dev/full").unwrap().rdev());
    let allowed = docker(&format!("inspect -f {{{{.HostConfig.Devices}}}} {container}"));
    assert!(allowed.contains("/dev/full /dev/modem rwm"), "{allowed}");
}

fn check_only_devices_are_passed(server: &Cluster) {
    let unplugged = format!("/dev/unplugged-{}", server.node);
    for (name, path, expected) in [
        ("unplugged", unplugged.as_str(), "cannot find the device"),
        ("elsewhere", "/etc/hostname", "is not in /dev"),
    ] {
        let mut pod = sample_pod(name);
        pod["metadata"]["annotations"] = json!({"clusterd.io/devices": "it"});
        pod["spec"]["volumes"] = json!([{"name": "it", "hostPath": {"path": path}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "it", "mountPath": "/it"}]);
        fs::write(server.path("pod.json"), pod.to_string()).unwrap();
        server.ctl("create -f pod.json");

        server.wait_for(&format!("pod {name}"), expected, |pod| pod.to_string().contains(expected));
    }
    assert!(!fs::exists(unplugged).unwrap());
}

fn check_runtimes_get_classes(server: &Cluster) {
    let handlers = ["io.containerd.runc.v2", "runc", "nvidia"].map(|name| json!({"name": name}));
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "gpu"},
        "status": {"runtimeHandlers": handlers}});
    fs::write(server.path("node.json"), node.to_string()).unwrap();
    server.ctl("create -f node.json");

    server.wait_for("runtimeclass nvidia", "exists", |class: &Value| class["handler"] == "nvidia");
    assert!(!server.ctl("get runtimeclasses").contains("runc"));
}

#[test]
fn a_compose_project_keeps_its_volume_its_device_and_its_ports() {
    with_server("moved", |server| {
        let stack = &server.node;
        let volume = DockerVolume::create(stack);
        let import = format!("volume import {} --local-node {}", volume.0, server.node);
        assert!(server.ctl(&import).contains("persistentvolumeclaim/db-data imported"));
        let again = server.run(&format!("ctl --kubeconfig kubeconfig {import}"));
        assert!(text(&again).contains("is never overwritten"), "{}", text(&again));

        let host_program = TcpListener::bind("127.0.0.1:8081").unwrap();
        fs::write(server.path("compose.yaml"), PROJECT).unwrap();
        let refused = server.run(&format!("ctl --kubeconfig kubeconfig stack deploy {stack}"));
        assert!(text(&refused).contains("the port 8081/tcp is in use"), "{}", text(&refused));

        drop(host_program);
        server.ctl(&format!("stack deploy --detach {stack}"));
        check_files_and_device(&web_container(server, stack));

        let page = eventually("localhost answers", || page_on_localhost(8080));
        assert_eq!(page, "HTTP/1.1 200");

        check_only_devices_are_passed(server);
        check_runtimes_get_classes(server);
    });
}
