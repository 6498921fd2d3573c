//! Tests of the image manager on the fake engine.

use serde_json::{Value, json};

use super::options::ImageOptions;
use super::*;
use crate::client::SharedClient;
use crate::client::fake::FakeServer;
use crate::client::fake::flaky::FlakyClient;
use crate::reconcile::Informers;
use crate::runtime::engine::fake::{FakeEngine, FakeNetwork};
use crate::runtime::engine::{ContainerEngine, ContainerSpec};
use crate::runtime::kubelet::{Dependencies, Settings};
use crate::runtime::options::KubeletOptions;
use crate::runtime::{Host, Node, NodeConfig, SharedKubelet};
use crate::stdx::clock::ManualClock;
use crate::stdx::ids;
use crate::stdx::tasks::Tasks;

pub(super) const PRIVATE: &str = "reg.test/private:1";

pub(super) struct Fixture {
    pub(super) clock: Arc<ManualClock>,
    pub(super) engine: Arc<FakeEngine>,
    pub(super) dir: tempfile::TempDir,
    tasks: Tasks,
}

impl Fixture {
    pub(super) fn new() -> Self {
        let clock = ManualClock::at(Timestamp::from_second(1_000_000).unwrap());
        let engine = Arc::new(FakeEngine::new(clock.clone(), &["own:1"]));
        engine.allow_pull_with_password(PRIVATE, "right-password");
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("registries.yaml", ""), ("config.json", "{}")] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        Self { clock, engine, dir, tasks: Tasks::new() }
    }

    /// Builds a kubelet that is not started. A second call simulates a restart.
    pub(super) fn host(&self, options: ImageOptions) -> SharedKubelet {
        let config = NodeConfig {
            name: "n1".into(),
            ips: "192.0.2.1".parse().unwrap(),
            data_dir: self.dir.path().to_owned(),
            cluster_dns: None,
            cluster_domain: "cluster.local".into(),
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
            taints: Vec::new(),
            port: 0,
            version: String::new(),
        };
        let client: SharedClient = FlakyClient::new(FakeServer::new(self.clock.clone()).client());
        let tasks = &self.tasks;
        let (informers, network) = (Informers::new(client.clone(), tasks), FakeNetwork::default());
        let (engine, clock) = (self.engine.clone(), self.clock.clone());
        let dependencies = Dependencies {
            client,
            informers: &informers,
            engine,
            network: Arc::new(network),
            clock,
            tasks,
        };
        let private_registry = Some(self.dir.path().join("registries.yaml"));
        let images = ImageOptions { private_registry, ..options };
        let options = KubeletOptions { images, ..KubeletOptions::default() };
        Node::new(Settings { options, ..Settings::new(config) }, dependencies).unwrap().kubelet
    }

    pub(super) async fn has_image(&self, name: &str) -> bool {
        self.engine.image(name).await.unwrap().is_some()
    }
}

fn new_pod(spec: Value) -> PodModel {
    let pod = json!({"metadata": {"name": "p", "uid": ids::uid()}, "spec": spec});
    PodModel::new(Arc::new(serde_json::from_value(pod).unwrap()))
}

/// Requests an image for a new pod whose pull secret has this uid and password. The error is the waiting
/// reason.
pub(super) async fn request(
    host: &Host,
    image: &str,
    policy: &str,
    secret: Option<(&str, &str)>,
) -> Result<(), String> {
    let model = new_pod(json!({"imagePullSecrets": [{"name": "s"}],
        "containers": [{"name": "c", "image": image, "imagePullPolicy": policy}]}));
    let secrets = secret.map(|(uid, password)| {
        let config = json!({"auths": {"reg.test": {"username": "u", "password": password}}});
        let data = k8s_openapi::ByteString(config.to_string().into_bytes());
        let data = Some([(".dockerconfigjson".to_owned(), data)].into());
        let mut secret = core::Secret { data, ..core::Secret::default() };
        secret.metadata.uid = Some(uid.to_owned());
        ("s".to_owned(), Arc::new(secret))
    });
    let image = ensure(host, &model, &model.units[0], &secrets.into_iter().collect()).await;
    image.map(drop).map_err(|error| error.waiting.reason)
}

#[tokio::test]
async fn a_private_image_is_usable_only_with_a_login_that_pulled_it() {
    let fixture = Fixture::new();
    let host = fixture.host(ImageOptions::default());
    request(&host, PRIVATE, "IfNotPresent", Some(("a", "right-password"))).await.unwrap();
    fixture.engine.tag_image(PRIVATE, "other:1").await.unwrap();
    let host = fixture.host(ImageOptions::default());
    for secret in [("b", "right-password"), ("a", "rotated")] {
        request(&host, PRIVATE, "IfNotPresent", Some(secret)).await.unwrap();
    }
    request(&host, "own:1", "Never", None).await.unwrap();
    assert_eq!(fixture.engine.pulls().len(), 1);
    for (name, secret) in [(PRIVATE, None), (PRIVATE, Some(("c", "wrong"))), ("other:1", None)] {
        assert_eq!(request(&host, name, "IfNotPresent", secret).await.unwrap_err(), "ErrImagePull");
        assert_eq!(request(&host, name, "Never", secret).await.unwrap_err(), "ErrImageNeverPull");
    }
    let file = std::fs::read_to_string(fixture.dir.path().join("pulled-images.json")).unwrap();
    assert!(file.contains(PRIVATE) && !file.contains("right-password"), "{file}");
}

/// Asserts that a pod without a pull secret gets the image neither for a container nor as a volume.
pub(super) async fn assert_refused(host: &Host, name: &str) {
    for (policy, reason) in [("IfNotPresent", "ErrImagePull"), ("Never", "ErrImageNeverPull")] {
        assert_eq!(request(host, name, policy, None).await.unwrap_err(), reason, "{name}");
        let model = new_pod(json!({
            "volumes": [{"name": "v", "image": {"reference": name, "pullPolicy": policy}}],
            "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}));
        let mounted = volumes::ensure(host, &model, &model.units[0], &BTreeMap::new()).await;
        assert_eq!(mounted.unwrap_err().waiting.reason, reason, "{name}");
    }
}

#[tokio::test]
async fn a_pull_from_another_repository_does_not_open_a_private_image() {
    let fixture = Fixture::new();
    let host = fixture.host(ImageOptions::default());
    let (id, secret) = (format!("sha256:{PRIVATE}"), Some(("a", "right-password")));
    request(&host, PRIVATE, "IfNotPresent", secret).await.unwrap();
    fixture.engine.tag_image(PRIVATE, "other:1").await.unwrap();
    assert_refused(&host, &id).await;
    fixture.engine.allow_pull_with_id("copy.test/app:1", &id);
    request(&host, "copy.test/app:1", "IfNotPresent", None).await.unwrap();
    for host in [host, fixture.host(ImageOptions::default())] {
        request(&host, "copy.test/app:1", "Never", None).await.unwrap();
        for name in [PRIVATE, id.as_str(), "other:1"] {
            assert_refused(&host, name).await;
            request(&host, name, "Never", secret).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_pull_from_another_repository_does_not_open_an_image_whose_pull_was_interrupted() {
    for is_intent_resolved in [false, true] {
        let fixture = Fixture::new();
        let host = fixture.host(ImageOptions::default());
        let (name, id) = ("reg.test/late:1", "sha256:reg.test/late:1");
        let records = host.images.records.load(fixture.dir.path()).await.unwrap();
        records.lock().add_intent([name].into_iter(), &[]);
        fixture.engine.allow_pull(name);
        fixture.engine.pull(name, None).await.unwrap();
        fixture.engine.allow_pull_with_password(name, "right-password");
        if is_intent_resolved {
            gc::collect_images(&host).await.unwrap();
        }
        fixture.engine.allow_pull_with_id("copy.test/app:1", id);
        request(&host, "copy.test/app:1", "IfNotPresent", None).await.unwrap();
        assert_refused(&host, name).await;
        assert_refused(&host, id).await;
    }
}

#[tokio::test]
async fn a_private_image_is_protected_after_a_crash_during_its_pull() {
    let fixture = Fixture::new();
    let host = fixture.host(ImageOptions::default());
    let records = host.images.records.load(fixture.dir.path()).await.unwrap();
    records.lock().add_intent(["reg.test/late:1"].into_iter(), &[]);
    records.save().await.unwrap();
    fixture.engine.allow_pull("reg.test/late:1");
    fixture.engine.pull("reg.test/late:1", None).await.unwrap();
    let host = fixture.host(ImageOptions::default());
    for _ in 0..2 {
        assert!(request(&host, "reg.test/late:1", "Never", None).await.is_err());
        gc::collect_images(&host).await.unwrap();
    }
    request(&host, "reg.test/late:1", "IfNotPresent", None).await.unwrap();
    request(&host, "reg.test/late:1", "Never", None).await.unwrap();
}

#[tokio::test]
async fn mirrors_are_tried_in_order_with_the_logins_of_the_node() {
    let fixture = Fixture::new();
    let registries = "mirrors: {reg.test: {endpoint: [down.test, up.test]}}\n\
                      configs: {up.test: {auth: {username: u, password: p}}}";
    std::fs::write(fixture.dir.path().join("registries.yaml"), registries).unwrap();
    let digest = format!("app@sha256:{}", "0".repeat(64));
    let options = ImageOptions { disable_default_registry_endpoint: true, ..Default::default() };
    let host = fixture.host(options);
    for name in ["app:1", &digest] {
        fixture.engine.allow_pull_with_password(&format!("up.test/{name}"), "p");
        let name = format!("reg.test/{name}");
        request(&host, &name, "IfNotPresent", Some(("a", "for-reg"))).await.unwrap();
        request(&host, &name, "Never", None).await.unwrap();
    }
    let pulls = fixture.engine.pulls();
    assert_eq!((pulls.len(), &pulls[0]), (4, &("down.test/app:1".to_owned(), None)));
    let secret = Some(("a", "right-password"));
    assert!(request(&host, PRIVATE, "IfNotPresent", secret).await.is_err());
    request(&fixture.host(ImageOptions::default()), PRIVATE, "IfNotPresent", secret).await.unwrap();
}

#[tokio::test]
async fn only_unused_images_that_we_pulled_are_removed() {
    let fixture = Fixture::new();
    let host = fixture.host(ImageOptions::default());
    let names = ["own:1", "unused:1", "used:1", "tagged:1"];
    for name in names {
        fixture.engine.allow_pull(name);
        request(&host, name, "Always", None).await.unwrap();
    }
    fixture.engine.tag_image("tagged:1", "mine:1").await.unwrap();
    let spec = ContainerSpec { image: "used:1".into(), ..ContainerSpec::default() };
    fixture.engine.create(&spec).await.unwrap();
    assert_eq!(gc::remove_unused_images(&host).await, 0, "the images are too new");
    fixture.clock.advance(Duration::from_secs(120));
    assert_eq!(gc::remove_unused_images(&fixture.host(ImageOptions::default())).await, 1000);
    for name in names {
        assert_eq!(fixture.has_image(name).await, name != "unused:1", "{name}");
    }
}

#[tokio::test]
async fn the_maximum_age_counts_from_the_last_use() {
    let fixture = Fixture::new();
    let (hour, image_gc_high_threshold) = (Duration::from_secs(3600), 100);
    let options =
        ImageOptions { image_maximum_gc_age: hour, image_gc_high_threshold, ..Default::default() };
    let host = fixture.host(options);
    for name in ["reused:1", "old:1", "reused:1"] {
        fixture.engine.allow_pull(name);
        request(&host, name, "IfNotPresent", None).await.unwrap();
        fixture.clock.advance(hour * 2 / 3);
    }
    gc::collect_images(&host).await.unwrap();
    assert!(fixture.has_image("reused:1").await && !fixture.has_image("old:1").await);
}

#[tokio::test]
async fn pods_share_an_image_volume_until_the_last_one_is_gone() {
    let fixture = Fixture::new();
    let host =
        fixture.host(ImageOptions { image_minimum_gc_age: Duration::ZERO, ..Default::default() });
    fixture.engine.allow_pull("data:1");
    let spec = json!({"volumes": [{"name": "v", "image": {"reference": "data:1"}}],
        "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]});
    let (pods, mut paths) = ([new_pod(spec.clone()), new_pod(spec)], Vec::new());
    for model in &pods {
        let found = volumes::ensure(&host, model, &model.units[0], &BTreeMap::new()).await.unwrap();
        let target = fixture.dir.path().join("target");
        assert!(
            crate::runtime::volumes::host::mount_sub_path(&found["v"], "missing", &target).is_err()
        );
        paths.push(found["v"].canonicalize().unwrap());
    }
    assert_eq!((&paths[0], fixture.engine.containers().len()), (&paths[1], 0));
    for model in &pods {
        assert_eq!(gc::remove_unused_images(&host).await, 0);
        assert_eq!(std::fs::read_to_string(paths[0].join("image-id")).unwrap(), "sha256:data:1");
        crate::runtime::volumes::clean(&host.config.pod_dir(model.pod.uid())).unwrap();
    }
    assert_eq!(gc::remove_unused_images(&host).await, 1000);
    assert!(!paths[0].exists());
}

#[tokio::test]
async fn a_login_is_sent_with_the_name_of_the_registry_and_not_with_its_key() {
    for key in ["*.test", "REG.TEST", "https://reg.test/v2/"] {
        let fixture = Fixture::new();
        let config = json!({"auths": {key: {"username": "u", "password": "right-password"}}});
        std::fs::write(fixture.dir.path().join("config.json"), config.to_string()).unwrap();

        request(&fixture.host(ImageOptions::default()), PRIVATE, "Always", None).await.unwrap();
        let (_, credentials) = fixture.engine.pulls().remove(0);
        assert_eq!(credentials.unwrap().server, "reg.test", "{key}");
    }
}
