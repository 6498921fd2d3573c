//! Pushed and shared images, registry certificates and credential providers, on hosts with a Docker each.
//!
//! It is one test because starting the hosts dominates the cost.

use std::fs::{self, File};
use std::ops::Deref;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use clusterd::object::{Value, meta};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use serde_json::json;

use crate::support::cluster::DevCluster;
use crate::support::installed;
use crate::support::wait::{eventually, text};

const PAUSE_PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));
const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
const REGISTRY: &str = "10.97.0.1:5000";
/// Each host serves the same storage here, so each has its own log of requests.
const LOCAL_REGISTRY: &str = "127.0.0.1:5002";
/// The namespace whose pods have the pull secret of [`LOCAL_REGISTRY`].
const WITH_SECRET: &str = "team";
/// The size of the incompressible file in each image.
const DATA_BYTES: u64 = 1_500_000;
/// The digest of a tar file without entries, which is 1,024 zeros.
const EMPTY_LAYER: &str = "sha256:5f70bf18a086007016e948b04aed3b82103a36bea41755b6cddfaf10ace3c6ef";
const DOCKERFILE: &str = "FROM scratch\nCOPY pause /\nCOPY data /\nCMD [\"/pause\"]\n";

struct Published {
    id: String,
    by_digest: String,
}

/// Hosts with the embedded registry. `ctl` runs on host1, because it pushes from that host's Docker.
struct SharingHosts(DevCluster);

impl Deref for SharingHosts {
    type Target = DevCluster;

    fn deref(&self) -> &DevCluster {
        &self.0
    }
}

impl SharingHosts {
    /// Starts a master and an agent.
    fn start() -> Option<Self> {
        if !["docker-registry", "htpasswd"].into_iter().all(installed) {
            return None;
        }

        let cluster = Self(DevCluster::stopped("images")?);

        let response = json!({"apiVersion": "credentialprovider.kubelet.k8s.io/v1",
            "kind": "CredentialProviderResponse", "cacheKeyType": "Registry",
            "auth": {REGISTRY: {"username": "user", "password": "provided"}}});
        cluster.write_program("provider", format!("#!/bin/sh\necho '{response}'\n").as_bytes());
        let providers = json!({"apiVersion": "kubelet.config.k8s.io/v1",
            "kind": "CredentialProviderConfig",
            "providers": [{"name": "provider", "matchImages": [REGISTRY],
                "apiVersion": "credentialprovider.kubelet.k8s.io/v1", "defaultCacheDuration": "1h"}]});

        let config = json!({"private-registry": cluster.write("registries.yaml", ""),
            "image-credential-provider-config": cluster.write("providers.yaml", providers),
            "image-credential-provider-bin-dir": cluster.dir.path()});
        cluster.write("config.yaml", config);
        cluster.must("2");
        Some(cluster)
    }

    fn host_path(&self, host: &str, name: &str) -> PathBuf {
        self.state_path("hosts").join(host).join(name)
    }

    fn write_program(&self, name: &str, bytes: &[u8]) {
        fs::write(self.path(name), bytes).unwrap();
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn try_script(&self, line: &str) -> Output {
        let mut script = self.command();
        script.env("CLUSTERD_EMBEDDED_REGISTRY", "true");
        script.args(line.split_whitespace()).output().unwrap()
    }

    fn must(&self, line: &str) -> String {
        let output = self.try_script(line);
        assert!(output.status.success(), "{line}: {}", text(&output));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn ctl(&self, line: &str) -> String {
        self.must(&format!("exec host1 clusterd ctl {line}"))
    }

    fn assert_refused(&self, line: &str, expected: &str) {
        let output = self.try_script(&format!("exec host1 clusterd ctl {line}"));
        let printed = text(&output);
        assert!(!output.status.success() && printed.contains(expected), "{line}: {printed}");
    }

    /// Writes a build context that is larger than one part of an upload.
    fn write_context(&self, seed: u64) -> String {
        let mut data = vec![0; DATA_BYTES as usize];
        StdRng::seed_from_u64(seed).fill_bytes(&mut data);

        fs::create_dir_all(self.path("app")).unwrap();
        fs::write(self.path("app/data"), data).unwrap();
        self.write_program("app/pause", PAUSE_PROGRAM);
        self.write("app/Dockerfile", DOCKERFILE);
        self.path("app").display().to_string()
    }

    /// Builds an image on the master, and returns the digest of its configuration.
    fn build(&self, name: &str, seed: u64) -> String {
        self.must(&format!("exec host1 docker build -q -t {name} {}", self.write_context(seed)));
        self.config_digest("host1", name)
    }

    /// Unlike an ID of the containerd image store, this digest is the same on all hosts.
    fn config_digest(&self, host: &str, image: &str) -> String {
        let script = self.write("manifest.sh", "docker save $1 | tar -xO manifest.json");
        let manifest = self.must(&format!("exec {host} sh {script} {image}"));
        let manifest: Value = serde_json::from_str(&manifest).unwrap();

        let file = manifest[0]["Config"].as_str().unwrap();
        format!("sha256:{}", file.trim_start_matches("blobs/sha256/").trim_end_matches(".json"))
    }

    fn id_in_docker(&self, host: &str, image: &str) -> String {
        self.must(&format!("exec {host} docker image inspect --format={{{{.Id}}}} {image}"))
    }

    /// Runs a pod of the pushed image `app`, and returns the digest of its configuration.
    fn run_app(&self, namespace: &str, host: &str, policy: &str) -> String {
        self.config_digest(host, &self.run_pod(namespace, host, "app", policy))
    }

    /// Runs a pod, and returns the ID of its image or the reason why it gets none.
    fn run_pod(&self, namespace: &str, host: &str, image: &str, policy: &str) -> String {
        let name = format!("pod-{}", uuid::Uuid::new_v4());
        let secrets = Vec::from_iter((namespace == WITH_SECRET).then(|| json!({"name": "login"})));
        self.create(&json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": namespace},
            "spec": {"nodeName": host, "hostNetwork": true, "automountServiceAccountToken": false,
                "imagePullSecrets": secrets,
                "containers": [{"name": "main", "image": image, "imagePullPolicy": policy}]}}));

        eventually(&format!("{image} runs on {host} or is refused"), || {
            let pod = self.ctl(&format!("get pod -n {namespace} {name} -o json"));
            let pod: Value = serde_json::from_str(&pod).unwrap();
            let status = &pod["status"]["containerStatuses"][0];

            if status["state"].get("running").is_some() {
                return Some(meta::text(status, &["imageID"]).to_owned());
            }
            let message = meta::text(status, &["state", "waiting", "message"]);
            message.contains("mage").then(|| message.to_owned())
        })
    }

    /// Builds an image, and pushes it to [`LOCAL_REGISTRY`].
    fn publish(&self, name: &str, seed: u64) -> Published {
        let id = self.build(name, seed);
        let docker = format!("exec host1 docker --config {}", self.dir.path().display());
        self.must(&format!("{docker} push {name}"));

        let found = self.must(&format!("{docker} inspect {name}"));
        let found: Value = serde_json::from_str(&found).unwrap();
        Published { id, by_digest: found[0]["RepoDigests"][0].as_str().unwrap().to_owned() }
    }

    /// Counts a host's downloads of blobs, except the configuration that Docker reads to resolve a name.
    fn layer_requests(&self, host: &str, image: &Published) -> usize {
        let log = fs::read_to_string(self.host_path(host, "registry.log")).unwrap();
        let blobs = log.lines().filter(|line| line.contains("GET /v2/shared/blobs/"));
        blobs.filter(|line| !line.contains(&image.id)).count()
    }

    /// Returns the files of a host's pushed images whose names start with `prefix`.
    fn files_on(&self, host: &str, prefix: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.host_path(host, "data/node/pushed-images-v1"));
        let paths = entries.into_iter().flatten().map(|entry| entry.unwrap().path());
        paths
            .filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with(prefix))
            .collect()
    }

    fn bytes_stored_on(&self, host: &str) -> u64 {
        self.files_on(host, "layer-").iter().map(|path| size_of_file(path)).sum()
    }

    fn bytes_received_by(&self, host: &str, interface: &str) -> u64 {
        let links = self.must(&format!("exec {host} ip -json -statistics link show {interface}"));
        let links: Value = serde_json::from_str(&links).unwrap();
        links[0]["stats64"]["rx"]["bytes"].as_u64().unwrap()
    }

    /// Builds `name` as the image `app` with a small layer on top, and returns the digest of its
    /// configuration.
    fn build_on_app(&self, name: &str, line: &str) -> String {
        self.write("app/line", line);
        self.write("app/Dockerfile", "FROM app\nCOPY line /\n");
        self.must(&format!("exec host1 docker build -q -t {name} {}", self.path("app").display()));
        self.config_digest("host1", name)
    }

    /// Pushes an image, and returns the bytes on host1's loopback, over which `ctl` reaches the master.
    fn bytes_of_push(&self, namespace: &str, name: &str) -> u64 {
        let before = self.bytes_received_by("host1", "lo");
        self.ctl(&format!("-n {namespace} image push {name}"));
        self.bytes_received_by("host1", "lo") - before
    }
}

fn size_of_file(path: &Path) -> u64 {
    fs::metadata(path).unwrap().len()
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

fn a_pushed_image_runs_on_every_host(cluster: &SharingHosts) -> String {
    let id = cluster.build("app", 1);
    assert_contains(&cluster.ctl("image push app"), "with copies on host1, host2");
    cluster.must("exec host1 docker rmi app");

    cluster.must("add");
    eventually("the new host has a copy", || cluster.files_on("host3", "image-").pop());

    // This host must notice the damage, and fetch from another.
    let layers = cluster.files_on("host2", "layer-");
    let largest = layers.iter().max_by_key(|path| size_of_file(path)).unwrap();
    File::options().write(true).open(largest).unwrap().set_len(1_000_000).unwrap();

    for host in HOSTS {
        assert_eq!(cluster.run_app("default", host, "Always"), id);
    }
    id
}

fn a_name_belongs_to_its_namespace(cluster: &SharingHosts, id: &str) {
    let in_docker = format!("clusterd.invalid/pushed:{}", id.trim_start_matches("sha256:"));
    for name in ["app", &cluster.id_in_docker("host2", &in_docker), &in_docker] {
        assert_contains(&cluster.run_pod("tenant", "host2", name, "Never"), "is not present");
    }

    let other = cluster.build("app", 2);
    cluster.assert_refused("--as dev -n tenant image push app", "cannot create resource");
    let rbac = "rbac.authorization.k8s.io/v1";
    let metadata = json!({"name": "push", "namespace": "tenant"});
    cluster.create(&json!({"apiVersion": rbac, "kind": "Role", "metadata": metadata,
        "rules": [{"apiGroups": ["clusterd.io"], "resources": ["images"], "verbs": ["*"]}]}));
    cluster.create(&json!({"apiVersion": rbac, "kind": "RoleBinding", "metadata": metadata,
        "roleRef": {"kind": "Role", "name": "push"}, "subjects": [{"kind": "User", "name": "dev"}]}));

    cluster.assert_refused("--as dev image push -A app", "in all namespaces");
    cluster.assert_refused("--as dev -n default image rm app", "cannot delete");
    let download = format!("--as dev get --raw /clusterd/v1/images/archive?skip=0&id={id}");
    cluster.assert_refused(&download, "only nodes");
    cluster.ctl("--as dev -n tenant image push app");
    assert_contains(&cluster.ctl("--as dev -n tenant changes"), "image/app in tenant");

    assert_eq!(cluster.run_app("tenant", "host2", "Never"), other);
    assert_eq!(cluster.run_app("default", "host2", "Never"), id);

    cluster.ctl("image rm app");
    assert_contains(&cluster.run_pod("default", "host2", "app", "Never"), "is not present");
}

/// The namespace `tenant` has pushed `app` before.
fn a_small_change_is_sent_and_stored_alone(cluster: &SharingHosts) {
    let small = DATA_BYTES / 4;
    let stored_before = HOSTS.map(|host| cluster.bytes_stored_on(host));
    let received_before = HOSTS.map(|host| cluster.bytes_received_by(host, "eth0"));

    let id = cluster.build_on_app("changed", "one line");
    let sent = cluster.bytes_of_push("tenant", "changed");
    assert!(sent < small, "the push sent {sent} bytes");
    for (host, before) in HOSTS.into_iter().zip(received_before) {
        let received = cluster.bytes_received_by(host, "eth0") - before;
        assert!(received < small, "{host} received {received} bytes");
    }

    // Another namespace must prove that it has the layers, but the nodes do not store them again.
    let sent = cluster.bytes_of_push("default", "changed");
    assert!(sent > DATA_BYTES, "the push sent {sent} bytes");
    for (host, before) in HOSTS.into_iter().zip(stored_before) {
        let added = cluster.bytes_stored_on(host) - before;
        assert!((1..4096).contains(&added), "{host} stored {added} more bytes");
    }

    // Docker has the lower layers only on host2.
    cluster.ctl("-n tenant image rm app");
    for host in ["host2", "host3"] {
        let running = cluster.run_pod("tenant", host, "changed", "Never");
        assert_eq!(cluster.config_digest(host, &running), id);
    }
}

fn a_change_of_a_large_image_exports_only_its_layer(cluster: &SharingHosts) {
    let context = cluster.write_context(4);
    cluster.write("app/large", "0123456789".repeat(1_000_000));
    cluster.write("app/Dockerfile", format!("{DOCKERFILE}COPY large /\nCOPY line /\n"));

    let mut sent = 0;
    for line in ["first", "second"] {
        cluster.write("app/line", line);
        cluster.must(&format!("exec host1 docker build -q -t large {context}"));
        sent = cluster.bytes_of_push("tenant", "large");
    }
    assert!(sent < DATA_BYTES / 4, "the push sent {sent} bytes");

    let saves = "docker events --since 1 --until $(date +%s.%N) --filter event=save";
    let saves = cluster.must(&format!("exec host1 sh {}", cluster.write("saves.sh", saves)));
    assert!(!saves.contains(&cluster.id_in_docker("host1", "large")), "{saves}");
    assert!(!cluster.must("exec host1 docker images").contains("clusterd-export"));

    let running = cluster.run_pod("tenant", "host2", "large", "Never");
    assert_eq!(cluster.config_digest("host2", &running), cluster.config_digest("host1", "large"));
}

fn a_push_warns_about_another_platform(cluster: &SharingHosts) {
    // Docker 20.10 gives its own architecture to whatever it builds or imports, so the image is loaded.
    let config = json!({"os": "linux", "architecture": "s390x",
        "rootfs": {"type": "layers", "diff_ids": [EMPTY_LAYER]}});
    let manifest = json!([{"Config": "foreign.json", "RepoTags": ["foreign:latest"], "Layers": ["empty.tar"]}]);
    cluster.write("foreign.json", config);
    cluster.write("manifest.json", manifest);
    cluster.write("empty.tar", "\0".repeat(1024));

    let script =
        cluster.write("load.sh", "tar -cC $1 manifest.json foreign.json empty.tar | docker load");
    cluster.must(&format!("exec host1 sh {script} {}", cluster.dir.path().display()));

    // This user may not list Nodes.
    let pushed =
        cluster.try_script("exec host1 clusterd ctl --as dev -n tenant image push foreign");
    assert_contains(&text(&pushed), "no node can run foreign");
    assert_contains(&text(&pushed), "--platform linux/");
}

fn a_stack_runs_its_build_everywhere(cluster: &SharingHosts) {
    let context = cluster.write_context(3);
    let stack = json!({"services": {"web": {"build": context, "deploy": {"mode": "global"}}}});
    let file = cluster.write("compose.yaml", stack);

    cluster.ctl("create namespace shop");
    cluster.ctl(&format!("stack deploy -c {file} --detach shop"));
    assert_contains(&cluster.ctl("-n shop image ls"), "shop-web:build-");
    eventually("the service runs on all hosts", || {
        (cluster.ctl("stack ls").contains("1/1")
            && cluster.ctl("-n shop get pods").matches("Running").count() == HOSTS.len())
        .then_some(())
    });
}

fn a_deleted_namespace_loses_its_images(cluster: &SharingHosts) {
    cluster.ctl("create namespace brief");
    cluster.ctl("-n brief image push app");
    assert_contains(&cluster.ctl("image ls -A"), "brief");

    cluster.ctl("delete namespace brief --wait=false");
    eventually("its images are gone", || {
        (!cluster.ctl("image ls -A").contains("brief")).then_some(())
    });
}

/// The registry needs a client certificate and the provider's password. Docker ignores certificates for
/// loopback addresses, so a single host would not do.
fn a_pull_uses_certificates_and_a_provider(cluster: &SharingHosts) {
    let pair = rcgen::generate_simple_self_signed(["10.97.0.1".to_owned()]).unwrap();
    let cert = cluster.write("cert.pem", pair.cert.pem());
    let key = cluster.write("key.pem", pair.signing_key.serialize_pem());
    let users = Command::new("htpasswd").args(["-Bbn", "user", "provided"]).output().unwrap();
    let users = cluster.write("users", text(&users));

    let storage = json!({"filesystem": {"rootdirectory": cluster.path("registry")}});
    let open = json!({"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:5001"}});
    let private = json!({"version": "0.1", "storage": storage,
        "http": {"addr": REGISTRY, "tls": {"certificate": cert, "key": key, "clientcas": [cert]}},
        "auth": {"htpasswd": {"realm": "test", "path": users}}});
    let script = format!(
        "set -e
        mkdir -p /etc/docker
        mount -t tmpfs tmpfs /etc/docker
        setsid docker-registry serve {} >/dev/null 2>&1 &
        setsid docker-registry serve {} >/dev/null 2>&1 &
        docker tag app 127.0.0.1:5001/app:1
        until docker push 127.0.0.1:5001/app:1 && ss -ltn | grep {REGISTRY}; do sleep 0.1; done",
        cluster.write("open.yaml", open),
        cluster.write("private.yaml", private)
    );
    cluster.must(&format!("exec host1 sh {}", cluster.write("registry.sh", script)));

    let image = format!("{REGISTRY}/app:1");
    let tls = json!({"ca_file": cert});
    cluster.write("registries.yaml", json!({"configs": {REGISTRY: {"tls": tls}}}));
    assert_contains(&cluster.run_pod("default", "host1", &image, "Always"), "certificate");

    let tls = json!({"ca_file": cert, "cert_file": cert, "key_file": key});
    cluster.write("registries.yaml", json!({"configs": {REGISTRY: {"tls": tls}}}));
    assert_contains(&cluster.run_pod("default", "host1", &image, "Always"), "sha256:");
}

fn start_local_registries(cluster: &SharingHosts) {
    let config = json!({"version": "0.1", "http": {"addr": LOCAL_REGISTRY},
        "storage": {"filesystem": {"rootdirectory": cluster.path("registry")}},
        "auth": {"htpasswd": {"realm": "test", "path": cluster.path("users")}}});
    let script = format!(
        "setsid docker-registry serve {} >$1 2>/dev/null &
        until ss -ltn | grep {LOCAL_REGISTRY}; do sleep 0.1; done",
        cluster.write("local.yaml", config)
    );

    let script = cluster.write("local.sh", script);
    for host in HOSTS {
        let log = cluster.host_path(host, "registry.log");
        cluster.must(&format!("exec {host} sh {script} {}", log.display()));
    }

    let login = json!({"auths": {LOCAL_REGISTRY: {"username": "user", "password": "provided"}}});
    cluster.write("config.json", &login);
    cluster.create(&json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "login", "namespace": WITH_SECRET},
        "type": "kubernetes.io/dockerconfigjson",
        "stringData": {".dockerconfigjson": login.to_string()}}));
}

fn a_pulled_image_comes_from_another_node(cluster: &SharingHosts) {
    start_local_registries(cluster);
    let name = format!("{LOCAL_REGISTRY}/shared:1");
    let image = cluster.publish(&name, 4);

    // Only host1 has the image, as one of its own.
    assert_contains(&cluster.run_pod(WITH_SECRET, "host2", &name, "Always"), &image.by_digest);
    eventually("host2 has used the registry", || {
        (cluster.layer_requests("host2", &image) > 0).then_some(())
    });

    let found = cluster.run_pod(WITH_SECRET, "host3", &image.by_digest, "IfNotPresent");
    assert_eq!(found, image.by_digest);
    assert_eq!(cluster.layer_requests("host3", &image), 0);
    assert!(!cluster.must("exec host3 docker images").contains("staged"));

    let id = cluster.id_in_docker("host3", &image.by_digest);
    assert_contains(&cluster.run_pod("tenant", "host3", &id, "Never"), "is not present");

    // On host2 the tag is stale now.
    let moved = cluster.publish(&name, 5);
    assert_eq!(cluster.run_pod(WITH_SECRET, "host3", &name, "IfNotPresent"), moved.by_digest);
}

#[test]
fn images_reach_all_hosts_and_only_their_namespace() {
    let Some(cluster) = SharingHosts::start() else { return };
    cluster.ctl("create namespace tenant");
    cluster.ctl(&format!("create namespace {WITH_SECRET}"));

    let id = a_pushed_image_runs_on_every_host(&cluster);
    a_name_belongs_to_its_namespace(&cluster, &id);
    a_small_change_is_sent_and_stored_alone(&cluster);
    a_change_of_a_large_image_exports_only_its_layer(&cluster);
    a_push_warns_about_another_platform(&cluster);
    a_stack_runs_its_build_everywhere(&cluster);
    a_deleted_namespace_loses_its_images(&cluster);
    a_pull_uses_certificates_and_a_provider(&cluster);
    a_pulled_image_comes_from_another_node(&cluster);
}
