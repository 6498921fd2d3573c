//! Device plugins, with a mock plugin on a Unix socket.

use std::convert::Infallible;
use std::path::Path;

use bytes::Bytes;
use futures::StreamExt;
use http_body_util::StreamBody;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;

use super::*;
use crate::runtime::csi::messages::PluginInfo;
use crate::runtime::devices::messages::*;
use crate::runtime::devices::pod_resources::messages as resources;
use crate::runtime::engine::EngineFeatures;
use crate::runtime::grpc::{self, encode_frame};

const RESOURCE: &str = "example.com/widget";

/// A plugin with the devices "a", "b" and "c". It prefers "c" and asks for `PreStartContainer`.
struct MockPlugin {
    tasks: Tasks,
    unhealthy: watch::Sender<&'static str>,
    calls: Mutex<Vec<String>>,
    /// Replaces the usual response to `Allocate`.
    access: Mutex<Option<DeviceAccess>>,
}

impl MockPlugin {
    async fn start(node_dir: &Path) -> Arc<Self> {
        // The kubelet removes the plugins' sockets before it accepts registrations.
        while register(node_dir, "v0").await.is_err_and(|error| !error.contains("not supported")) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let plugin = Self::listen(&node_dir.join("device-plugins/mock.sock"));
        register(node_dir, "v1beta1").await.unwrap();
        plugin
    }

    fn listen(socket: &Path) -> Arc<Self> {
        std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
        std::fs::remove_file(socket).ok();
        let listener = tokio::net::UnixListener::bind(socket).unwrap();
        let (tasks, unhealthy) = (Tasks::new(), watch::Sender::new(""));
        let plugin = Arc::new(Self {
            tasks: tasks.clone(),
            unhealthy,
            calls: Mutex::default(),
            access: Mutex::default(),
        });
        let (shared, stop) = (plugin.clone(), tasks.stop_token());
        tasks.spawn_once("mock plugin", async move {
            while let Some(Ok((stream, _))) = stop.run_until_cancelled(listener.accept()).await {
                let (plugin, stop) = (shared.clone(), stop.clone());
                let service = hyper::service::service_fn(move |call| plugin.clone().respond(call));
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                let connection = server.serve_connection(TokioIo::new(stream), service);
                let serve = async move { drop(stop.run_until_cancelled(connection).await) };
                shared.tasks.spawn_once("mock call", serve);
            }
        });
        plugin
    }

    fn count_calls(&self, method: &str) -> usize {
        self.calls.lock().iter().filter(|name| *name == method).count()
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<http::Response<UnsyncBoxBody<Bytes, Infallible>>, hyper::Error> {
        let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
        let bytes = request.into_body().collect().await?.to_bytes().slice(5..);
        self.calls.lock().push(method.clone());
        let messages = match method.as_str() {
            "ListAndWatch" => WatchStream::new(self.unhealthy.subscribe()).map(device_list).boxed(),
            "Allocate" if self.access.lock().is_some() => {
                let containers = self.access.lock().iter().cloned().collect();
                futures::stream::iter([encode_frame(&AllocateResponse { containers })]).boxed()
            }
            _ => futures::stream::iter([unary_response(&method, bytes)]).boxed(),
        };
        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let frames =
            messages.map(Frame::data).chain(futures::stream::iter([Frame::trailers(trailers)]));
        Ok(http::Response::new(StreamBody::new(frames.map(Ok)).boxed_unsync()))
    }
}

fn device_list(unhealthy: &'static str) -> Bytes {
    let device = |id: &str| {
        let health = if id == unhealthy { "Unhealthy" } else { "Healthy" };
        DeviceHealth { id: id.into(), health: health.into() }
    };
    encode_frame(&DeviceList { devices: ["a", "b", "c"].map(device).into() })
}

fn unary_response(method: &str, request: Bytes) -> Bytes {
    match method {
        "GetDevicePluginOptions" => encode_frame(&PluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
        }),
        "GetInfo" => encode_frame(&PluginInfo {
            kind: "DevicePlugin".into(),
            name: RESOURCE.into(),
            endpoint: String::new(),
            supported_versions: vec!["v1beta1".into()],
        }),
        "GetPreferredAllocation" => {
            let containers = vec![DeviceIds { ids: vec!["c".into()] }];
            encode_frame(&DeviceIdsByContainer { containers })
        }
        "Allocate" => {
            let ids = DeviceIdsByContainer::decode(request).unwrap().containers[0].ids.join(",");
            let node = DeviceNode { host_path: "/dev/null".into(), ..Default::default() };
            let env = [("WIDGETS".to_owned(), ids)].into();
            let access = DeviceAccess { env, devices: vec![node], ..Default::default() };
            encode_frame(&AllocateResponse { containers: vec![access] })
        }
        _ => encode_frame(&()),
    }
}

async fn register(node_dir: &Path, version: &str) -> Result<(), String> {
    let (endpoint, resource_name) = ("mock.sock".to_owned(), RESOURCE.to_owned());
    let request = RegisterRequest { version: version.to_owned(), endpoint, resource_name };
    let (socket, timeout) = (node_dir.join("device-plugins/kubelet.sock"), Duration::from_secs(20));
    let response = grpc::call(&socket, "v1beta1.Registration/Register", &request, timeout).await;
    response.map_err(|error| format!("{error:#}"))
}

impl Fixture {
    async fn wait_for_widgets(&self, host: &SharedKubelet, capacity: &str, allocatable: &str) {
        // Admission reads the kubelet's cached copy of the Node.
        self.wait_until(|_| {
            let node = host.nodes.get("", "n1").map(|node| node.to_value()).unwrap_or_default();
            node["status"]["capacity"][RESOURCE] == capacity
                && node["status"]["allocatable"][RESOURCE] == allocatable
        })
        .await;
    }

    /// Waits until a pod's first device has this health, and returns its `allocatedResourcesStatus`.
    pub(super) async fn wait_for_device_health(&self, pod: &str, health: &str) -> Value {
        const FIELD: &str = "allocatedResourcesStatus";
        let pod = self.wait_for_pod(pod, |pod| {
            first_container_status(pod)[FIELD][0]["resources"][0]["health"] == health
        });
        first_container_status(&pod.await)[FIELD].clone()
    }

    /// Returns the devices of the newest container with this name.
    fn widgets_of(&self, name: &str) -> String {
        let prefix = format!("k8s_{name}_");
        let mut containers = self.engine.containers().into_iter();
        let (_, (spec, _)) = containers.rfind(|(name, _)| name.starts_with(&prefix)).unwrap();
        spec.env.iter().find_map(|one| one.strip_prefix("WIDGETS=")).unwrap().to_owned()
    }
}

fn request_widget(spec: &mut Value) {
    spec["containers"][0]["resources"] =
        json!({"limits": {RESOURCE: "1"}, "requests": {RESOURCE: "1"}});
}

#[tokio::test]
async fn devices_stay_exclusive_across_restarts_of_containers_the_plugin_and_the_kubelet() {
    let fixture = Fixture::new();
    let host = fixture.start_node_with_flags("");
    let plugin = MockPlugin::start(fixture.dir.path()).await;
    fixture.wait_for_widgets(&host, "3", "3").await;
    fixture.start_pod("first", request_widget).await;
    assert_eq!(fixture.widgets_of("first"), "c");
    let id = fixture.container_of("first").unwrap();
    assert_eq!(fixture.engine.container_spec(&id).unwrap().devices[0].target, "/dev/null");
    fixture.engine.exit(&id, 1);
    fixture.wait_until(|it| it.container_of("first").is_some_and(|new| new != id)).await;
    assert_eq!(fixture.widgets_of("first"), "c");
    assert_eq!(["Allocate", "PreStartContainer"].map(|name| plugin.count_calls(name)), [1, 2]);
    plugin.tasks.shutdown().await;
    fixture.wait_for_widgets(&host, "3", "0").await;
    host.tasks.shutdown().await;

    let host = fixture.start_node_with_flags("");
    let plugin = MockPlugin::start(fixture.dir.path()).await;
    plugin.unhealthy.send_replace("a");
    fixture.wait_for_widgets(&host, "3", "2").await;
    fixture.start_pod("second", request_widget).await;
    assert_eq!(fixture.widgets_of("second"), "b");
    let rejected = fixture.start_pod("third", request_widget).await;
    assert_eq!(rejected["status"]["reason"], "UnexpectedAdmissionError");
    fixture.delete_pod("first", None).await;
    fixture.wait_until(|_| host.pods.get("default", "first").is_none()).await;
    fixture.start_pod("fourth", request_widget).await;
    assert_eq!(fixture.widgets_of("fourth"), "c");
    host.tasks.shutdown().await;
}

#[tokio::test]
async fn a_pod_reports_the_health_of_its_device() {
    let fixture = Fixture::new();
    let host = fixture.start_node_with_flags("");
    let plugin = MockPlugin::start(fixture.dir.path()).await;
    fixture.wait_for_widgets(&host, "3", "3").await;
    fixture.start_pod("web", request_widget).await;
    assert_eq!(
        fixture.wait_for_device_health("web", "Healthy").await,
        json!([{"name": RESOURCE, "resources": [{"resourceID": "c", "health": "Healthy"}]}])
    );

    plugin.unhealthy.send_replace("c");
    fixture.wait_for_device_health("web", "Unhealthy").await;
    plugin.tasks.shutdown().await;
    fixture.wait_for_device_health("web", "Unknown").await;
    host.tasks.shutdown().await;
}

#[tokio::test]
async fn a_container_reuses_the_device_of_its_init_container() {
    let fixture = Fixture::new();
    let host = fixture.start_node_with_flags("");
    let _plugin = MockPlugin::start(fixture.dir.path()).await;
    fixture.wait_for_widgets(&host, "3", "3").await;
    let (mut spec, mut init) = (pod_spec("main"), pod_spec("init"));
    request_widget(&mut spec);
    request_widget(&mut init);
    spec["initContainers"] = init["containers"].take();
    fixture.create_pod("web", spec).await;
    fixture.wait_until(|it| it.container_of("init").is_some()).await;
    fixture.engine.exit(&fixture.container_of("init").unwrap(), 0);
    fixture.wait_until(|it| it.container_of("main").is_some()).await;
    assert_eq!([fixture.widgets_of("init"), fixture.widgets_of("main")], ["c", "c"]);
    host.tasks.shutdown().await;
}

#[tokio::test]
async fn a_plugin_in_the_registry_is_used_while_its_socket_exists() {
    let fixture = Fixture::new();
    let socket = fixture.dir.path().join("plugins_registry/mock.sock");
    let plugin = MockPlugin::listen(&socket);
    let host = fixture.start_node_with_flags("");

    fixture.wait_for_widgets(&host, "3", "3").await;
    fixture.start_pod("web", request_widget).await;
    assert_eq!(fixture.widgets_of("web"), "c");
    fixture.wait_until(|_| plugin.count_calls("NotifyRegistrationStatus") == 1).await;

    std::fs::remove_file(socket).unwrap();
    fixture.wait_for_widgets(&host, "3", "0").await;
    host.tasks.shutdown().await;
}

pub(super) async fn call_pod_resources<R: Message + Default>(
    fixture: &Fixture,
    method: &str,
    request: &impl Message,
) -> anyhow::Result<R> {
    let socket = fixture.dir.path().join("pod-resources/kubelet.sock");
    let method = format!("v1.PodResourcesLister/{method}");
    grpc::call(&socket, &method, request, Duration::from_secs(20)).await
}

#[tokio::test]
async fn the_pod_resources_api_tells_which_container_has_which_device() {
    let fixture = Fixture::new();
    let host = fixture.start_node_with_flags("");
    let plugin = MockPlugin::start(fixture.dir.path()).await;
    plugin.unhealthy.send_replace("a");
    fixture.wait_for_widgets(&host, "3", "2").await;
    fixture.start_pod("web", request_widget).await;

    let all: resources::Allocatable =
        call_pod_resources(&fixture, "GetAllocatableResources", &()).await.unwrap();
    let ids: Vec<_> = all.devices.iter().flat_map(|device| &device.ids).collect();
    assert_eq!(ids, ["b", "c"]);

    let list: resources::PodList = call_pod_resources(&fixture, "List", &()).await.unwrap();
    let widget = resources::ResourceDevices { resource: RESOURCE.into(), ids: vec!["c".into()] };
    assert_eq!(list.pods[0].containers[0].devices, [widget]);

    let mut request = resources::GetRequest { name: "web".into(), namespace: "default".into() };
    let one: resources::GetResponse = call_pod_resources(&fixture, "Get", &request).await.unwrap();
    assert_eq!(one.pod.as_ref(), list.pods.first());

    request.namespace = "other".into();
    let error = call_pod_resources::<()>(&fixture, "Get", &request).await.unwrap_err();
    assert!(error.to_string().ends_with("pod web in namespace other not found"), "{error}");
    let error = call_pod_resources::<()>(&fixture, "Watch", &()).await.unwrap_err();
    assert!(error.to_string().contains("Unimplemented"), "{error}");
    host.tasks.shutdown().await;
}

#[tokio::test]
async fn the_pod_resources_api_leaves_out_pods_that_have_ended() {
    let fixture = Fixture::new();
    let host = fixture.start_node_with_flags("");
    fixture.start_pod("web", |_| {}).await;
    fixture.start_pod("job", |spec| spec["restartPolicy"] = json!("Never")).await;

    fixture.engine.exit(&fixture.container_of("job").unwrap(), 0);
    fixture.wait_for_pod("job", |pod| pod_phase(pod) == "Succeeded").await;
    fixture.wait_until(|_| host.workers.active_pods().len() == 1).await;

    let list: resources::PodList = call_pod_resources(&fixture, "List", &()).await.unwrap();
    assert!(matches!(&list.pods[..], [only] if only.name == "web"));
    host.tasks.shutdown().await;
}

fn cdi_access(name: &str) -> DeviceAccess {
    let cdi_devices = vec![CdiDevice { name: format!("{RESOURCE}={name}") }];
    DeviceAccess { cdi_devices, ..Default::default() }
}

#[tokio::test]
async fn cdi_devices_are_applied_here_or_left_to_an_engine_that_can() {
    let fixture = Fixture::new();
    let specs = tempfile::tempdir().unwrap();
    let spec = json!({"kind": RESOURCE, "devices": [
        {"name": "plain", "containerEdits":
            {"env": ["WIDGETS=cdi"], "deviceNodes": [{"path": "/dev/zero"}]}},
        {"name": "hooked", "containerEdits":
            {"env": ["WIDGETS=for-exec"], "hooks": [{"path": "/bin/true"}]}},
    ]});
    std::fs::write(specs.path().join("widgets.json"), spec.to_string()).unwrap();
    let cdi_directories = vec![specs.path().to_owned()];
    fixture.engine.set_features(EngineFeatures { cdi_directories, ..Default::default() });

    let host = fixture.start_node_with_flags("");
    let plugin = MockPlugin::start(fixture.dir.path()).await;
    fixture.wait_for_widgets(&host, "3", "3").await;

    *plugin.access.lock() = Some(cdi_access("plain"));
    fixture.start_pod("plain", request_widget).await;
    let created = fixture.engine.container_spec(&fixture.container_of("plain").unwrap());
    assert_eq!(fixture.widgets_of("plain"), "cdi");
    assert_eq!(created.unwrap().devices[0].source, "/dev/zero");

    let annotations = [("cdi.k8s.io/mock".to_owned(), format!("{RESOURCE}=hooked"))].into();
    *plugin.access.lock() = Some(DeviceAccess { annotations, ..Default::default() });
    fixture.start_pod("hooked", request_widget).await;
    let created = fixture.engine.container_spec(&fixture.container_of("hooked").unwrap());
    assert_eq!(fixture.widgets_of("hooked"), "for-exec");
    assert_eq!(created.unwrap().cdi_devices, [format!("{RESOURCE}=hooked")]);
    host.tasks.shutdown().await;
}

#[tokio::test]
async fn an_undefined_cdi_device_stops_a_container_unless_the_plugin_gives_more() {
    let fixture = Fixture::new();
    let host = fixture.start_node_with_flags("");
    let plugin = MockPlugin::start(fixture.dir.path()).await;
    fixture.wait_for_widgets(&host, "3", "3").await;

    let env = [("WIDGETS".to_owned(), "variable".to_owned())].into();
    *plugin.access.lock() = Some(DeviceAccess { env, ..cdi_access("missing") });
    fixture.start_pod("both", request_widget).await;
    assert_eq!(fixture.widgets_of("both"), "variable");
    fixture.wait_until(|it| super::docker_support::count_events(it, "CDISkipped") == 1).await;

    *plugin.access.lock() = Some(cdi_access("missing"));
    let mut spec = pod_spec("only");
    request_widget(&mut spec);
    fixture.create_pod("only", spec).await;
    fixture.wait_for_pod("only", |pod| pod.to_string().contains("no CDI spec in /etc/cdi")).await;
    assert_eq!(fixture.container_of("only"), None);
    host.tasks.shutdown().await;
}
