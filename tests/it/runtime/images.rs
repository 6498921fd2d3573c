//! Registries, image volumes and image garbage collection, with the executable, Docker and a real registry.

use std::fs::{self, File};
use std::net::TcpStream;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Command, Output};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clusterd::object::{Value, meta};
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::installed;
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::wait::{eventually, text};

const PAUSE_PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));
/// Its standard base64 differs from its base64url at any offset.
const PASSWORD: &str = "Ab18Q~~~???";

/// A cluster, and a registry on the Docker Engine's loopback that requires a password.
struct WithRegistry {
    cluster: Cluster,
    registry: Registry,
}

impl Deref for WithRegistry {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

/// Its images are removed from the engine on drop.
struct Registry {
    address: String,
    _process: Process,
    _dir: tempfile::TempDir,
}

fn try_docker(line: &str) -> Output {
    Command::new("docker").args(line.split_whitespace()).output().unwrap()
}

fn docker(line: &str) -> String {
    let output = try_docker(line);
    assert!(output.status.success(), "docker {line}: {}", text(&output));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn has_image(name: &str) -> bool {
    try_docker(&format!("image inspect {name}")).status.success()
}

impl Registry {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let users = Command::new("htpasswd").args(["-Bbn", "user", PASSWORD]).output().unwrap();
        fs::write(dir.path().join("users"), users.stdout).unwrap();

        let address = format!("127.0.0.1:{}", free_port());
        let config = json!({"version": "0.1", "http": {"addr": address},
            "storage": {"filesystem": {"rootdirectory": dir.path().join("registry")}},
            "auth": {"htpasswd": {"realm": "test", "path": dir.path().join("users")}}});
        let config_file = dir.path().join("registry.yaml");
        fs::write(&config_file, config.to_string()).unwrap();

        let mut serve = Command::new("docker-registry");
        let process = Process::logged(serve.arg("serve").arg(config_file), &dir.path().join("log"));
        eventually("the registry listens", || TcpStream::connect(&address).ok());
        Self { address, _process: process, _dir: dir }
    }
}

impl WithRegistry {
    fn new(test: &str) -> Option<Self> {
        if !["docker", "docker-registry", "htpasswd"].into_iter().all(installed) {
            return None;
        }

        // The registry starts before the test leaves the engine's network.
        let registry = Registry::start();
        let cluster = Cluster::on_new_host(test)?;

        let login = json!({"auth": STANDARD.encode(format!("user:{PASSWORD}"))});
        cluster.write("config.json", json!({"auths": {&registry.address: login}}));
        Some(Self { cluster, registry })
    }

    /// Creates a local image that runs forever, and whose file `/data/name` holds its name.
    fn build_image(&self, repository: &str) -> String {
        let name = format!("{}/{repository}:1", self.registry.address);
        let mut archive = tar::Builder::new(File::create(self.path("root.tar")).unwrap());
        for (path, bytes) in [("pause", PAUSE_PROGRAM), ("data/name", name.as_bytes())] {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o755);
            header.set_uid(0);
            header.set_gid(0);
            archive.append_data(&mut header, path, bytes).unwrap();
        }
        archive.finish().unwrap();
        docker(&format!("import {} {name}", self.path("root.tar").display()));
        name
    }

    /// Creates an image that is only in the registry.
    fn publish_image(&self, repository: &str) -> String {
        let name = self.build_image(repository);
        docker(&format!("--config {} push {name}", self.dir.path().display()));
        docker(&format!("rmi {name}"));
        name
    }

    /// Starts or restarts the server.
    fn start(&mut self, flags: &str) {
        self.cluster.boot(&Vec::from_iter(flags.split_whitespace()));
    }

    /// Creates a pod of one container, and returns "Running" or the reason why its image is refused.
    fn run_pod(&self, name: &str, mut container: Value, mut spec: Value) -> String {
        (container["name"], container["command"]) = (json!("main"), json!(["/pause"]));
        spec["containers"] = json!([container]);
        self.create(
            &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}),
        );
        eventually(&format!("pod {name} runs or is refused"), || {
            let state = &self.container_status(name)["state"];
            match meta::text(state, &["waiting", "reason"]) {
                "" | "ContainerCreating" => state.get("running").map(|_| "Running".to_owned()),
                "ImagePullBackOff" => Some("ErrImagePull".to_owned()),
                reason => Some(reason.to_owned()),
            }
        })
    }

    fn container_status(&self, pod: &str) -> Value {
        let pod = self.json(&format!("get pod {pod}"));
        pod["status"]["containerStatuses"][0].clone()
    }

    /// Returns the root directory of a pod's container, with its mounts.
    fn container_root(&self, pod: &str) -> PathBuf {
        let status = self.container_status(pod);
        let id = meta::text(&status, &["containerID"]).trim_start_matches("docker://");
        format!("/proc/{}/root", docker(&format!("inspect -f {{{{.State.Pid}}}} {id}"))).into()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let names = text(&try_docker("images --format {{.Repository}}:{{.Tag}}"));
        let prefix = format!("{}/", self.address);
        for name in names.lines().filter(|name| name.starts_with(&prefix)) {
            try_docker(&format!("rmi {name}"));
        }
    }
}

#[test]
fn a_private_image_is_usable_only_by_pods_that_can_pull_it() {
    let Some(mut cluster) = WithRegistry::new("private-image") else { return };
    let image = cluster.publish_image("private");
    cluster.start("");
    cluster.create(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "login"},
        "type": "kubernetes.io/dockerconfigjson",
        "stringData": {".dockerconfigjson": fs::read_to_string(cluster.path("config.json")).unwrap()}}));
    let with_secret = json!({"imagePullSecrets": [{"name": "login"}]});
    assert_eq!(cluster.run_pod("owner", json!({"image": image}), with_secret.clone()), "Running");
    cluster.start("");
    assert_eq!(cluster.run_pod("other", json!({"image": image}), json!({})), "ErrImagePull");
    let names = docker(&format!("image inspect -f {{{{.Id}}}},{{{{.RepoDigests}}}} {image}"));
    for (index, name) in names.split(',').enumerate() {
        let container = json!({"image": name.trim_matches(['[', ']']), "imagePullPolicy": "Never"});
        let refused = cluster.run_pod(&format!("other-{index}"), container.clone(), json!({}));
        assert_eq!(refused, "ErrImageNeverPull", "{name}");
        let allowed = cluster.run_pod(&format!("owner-{index}"), container, with_secret.clone());
        assert_eq!(allowed, "Running", "{name}");
    }
    fs::copy(cluster.path("config.json"), cluster.path("data/node/config.json")).unwrap();
    assert_eq!(cluster.run_pod("node-login", json!({"image": image}), json!({})), "Running");
    for file in ["log", "data/node/pulled-images.json"] {
        assert!(!fs::read_to_string(cluster.path(file)).unwrap().contains(PASSWORD), "{file}");
    }
}

#[test]
fn images_and_image_volumes_come_from_a_mirror_and_are_collected() {
    let Some(mut cluster) = WithRegistry::new("mirror") else { return };
    let (app, data) = (cluster.publish_image("copies/app"), cluster.publish_image("copies/data"));
    let (own, registry) = (cluster.build_image("own"), cluster.registry.address.clone());
    let registries = json!({
        "mirrors": {"origin.invalid": {"endpoint": [format!("http://{registry}")],
            "rewrite": {"^team-[0-9]+/(.*)": "copies/$1"}}},
        "configs": {&registry: {"auth": {"username": "user", "password": PASSWORD}}}});
    fs::write(cluster.path("registries.yaml"), registries.to_string()).unwrap();
    cluster.start(
        "--private-registry registries.yaml --disable-default-registry-endpoint \
         --image-gc-high-threshold 1 --image-gc-low-threshold 0 --image-minimum-gc-age 0",
    );
    let origin = format!("origin.invalid/team-{}", std::process::id());
    let mounts = json!([{"name": "v", "mountPath": "/all"}, {"name": "v", "mountPath": "/part", "subPath": "data"}]);
    let spec =
        json!({"volumes": [{"name": "v", "image": {"reference": format!("{origin}/data:1")}}]});
    for (pod, image) in [("first", format!("{origin}/app:1")), ("second", own.clone())] {
        let container = json!({"image": image, "volumeMounts": mounts});
        assert_eq!(cluster.run_pod(pod, container, spec.clone()), "Running");
    }
    let store = cluster.path("data/node/image-volumes");
    assert_eq!(fs::read_dir(&store).unwrap().count(), 1);
    cluster.ctl("delete pod first");
    eventually("the unused image is removed", || (!has_image(&app)).then_some(()));
    let root = cluster.container_root("second");
    assert_eq!(fs::read_dir(root.join("all")).unwrap().count(), 2);
    for file in ["all/data/name", "part/name"] {
        assert_eq!(fs::read_to_string(root.join(file)).unwrap(), data);
        let error = fs::write(root.join(file), "").unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    }
    assert!(has_image(&data));
    cluster.ctl("delete pod second");
    eventually("the volume's image is removed", || (!has_image(&data)).then_some(()));
    eventually("its files are removed", || {
        (fs::read_dir(&store).unwrap().count() == 0).then_some(())
    });
    assert!(has_image(&own) && !has_image(&format!("{origin}/app:1")));
}

#[test]
fn archives_and_lists_in_the_images_directory_are_loaded_once() {
    let Some(mut cluster) = WithRegistry::new("air-gap") else { return };
    let save = |cluster: &WithRegistry, name: &str| {
        let image = cluster.build_image(name);
        docker(&format!("save -o {}.tar {image}", cluster.path(name).display()));
        docker(&format!("rmi {image}"));
        image
    };
    let (early, late) = (save(&cluster, "early"), save(&cluster, "late"));
    let listed = cluster.publish_image("listed");
    let images = cluster.path("data/images");
    fs::create_dir_all(&images).unwrap();
    fs::copy(cluster.path("early.tar"), images.join("early.tar")).unwrap();
    cluster.start("");
    let container = json!({"image": early, "imagePullPolicy": "Never"});
    assert_eq!(cluster.run_pod("early", container, json!({})), "Running");
    cluster.start("");
    assert!(Command::new("gzip").arg(cluster.path("late.tar")).status().unwrap().success());
    fs::copy(cluster.path("late.tar.gz"), images.join("late.tar.gz")).unwrap();
    fs::write(images.join("broken.tar"), "not an archive").unwrap();
    let log = cluster.path("log");
    let count = |message: &str| fs::read_to_string(&log).unwrap().matches(message).count();
    eventually("the new archive is loaded", || has_image(&late).then_some(()));
    fs::copy(cluster.path("config.json"), cluster.path("data/node/config.json")).unwrap();
    fs::write(images.join("list.txt"), format!("\u{feff}# comment\r\n{listed}\r\n")).unwrap();
    eventually("the listed image is pulled", || has_image(&listed).then_some(()));
    assert_eq!((count("loaded image archive"), count("failed to load image archive")), (2, 1));
}
