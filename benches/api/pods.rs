//! Measures pod startup, from create until a watch reports Running, against starting the same two
//! containers directly in Docker.
//!
//! Docker accounts for most of the time, so clusterd's overhead is the difference at equal concurrency.
//! The two are measured alternately.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bollard::Docker;
use bollard::models::{ContainerCreateBody, HostConfig, HostConfigLogConfig};
use bollard::query_parameters as query;
use clusterd::client::http::Http;
use clusterd::client::{Client, DeleteOptions, ListOptions, Target, WatchEvent, WriteOptions};
use clusterd::object::{Gvr, Value, meta};
use clusterd::stdx::tasks::Tasks;
use futures::StreamExt;
use serde_json::json;
use tokio::sync::mpsc;

use crate::meter;

const ROUNDS: usize = 5;
/// The numbers of pods started concurrently. The last is a node's pod limit.
const WIDTHS: [usize; 4] = [1, 10, 50, 110];
const PAUSE: &str = clusterd::runtime::images::embedded::PAUSE_IMAGE;
const SAMPLE: &str = "clusterd.invalid/sample:v1";
/// The timeout for pods to start or to be removed.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of containers removed concurrently between rounds.
const REMOVALS: usize = 8;
const NAMESPACE: &str = "default";
/// Containers with the same value share a shim, as those of a pod do. Docker ignores it before 24.
const SHIM_GROUP: &str = "io.containerd.runc.v2.group";

fn api_error(status: clusterd::object::status::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message)
}

/// Starts a watch on the pods of `NAMESPACE` at the current revision.
async fn watch(client: &dyn Client) -> anyhow::Result<clusterd::client::Watch> {
    let pods = Target::all(&Gvr::new("", "v1", "pods"), NAMESPACE);
    let list = client.list(&pods, &ListOptions::default()).await.map_err(api_error)?;
    let from = list.resource_version.to_string();
    let options = ListOptions { resource_version: from, ..ListOptions::default() };
    client.watch(&pods, &options).await.map_err(api_error)
}

/// Calls `on_event` with each added or changed pod, until it returns true.
async fn watch_until(
    watch: &mut clusterd::client::Watch,
    mut on_event: impl FnMut(&Value) -> bool,
) -> anyhow::Result<()> {
    let watch_until = async {
        loop {
            let bytes = match watch.next().await.context("the watch ended")? {
                Ok(WatchEvent::Added(bytes) | WatchEvent::Modified(bytes)) => bytes,
                Ok(WatchEvent::Deleted(_) | WatchEvent::Bookmark { .. }) => continue,
                Err(status) => return Err(api_error(status)),
            };
            if on_event(&serde_json::from_slice(&bytes)?) {
                return Ok(());
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, watch_until).await.context("timed out waiting for pods")?
}

/// Creates `width` pods concurrently. Returns each pod's time to Running and the total time.
async fn start_pods(
    client: &Arc<Http>,
    tasks: &Tasks,
    prefix: &str,
    width: usize,
) -> anyhow::Result<(Vec<Duration>, Duration)> {
    let mut pods = watch(&**client).await?;
    let began = Instant::now();
    let (failed, mut failures) = mpsc::channel(width);
    for i in 0..width {
        let (client, failed) = (client.clone(), failed.clone());
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("{prefix}-{i}")},
            "spec": {
                "terminationGracePeriodSeconds": 0,
                "containers": [{"name": "sample", "image": SAMPLE}],
            },
        });
        tasks.spawn_once("create", async move {
            let target = Target::all(&Gvr::new("", "v1", "pods"), NAMESPACE);
            if let Err(status) = client.create(&target, pod, &WriteOptions::default()).await {
                let _ = failed.send(api_error(status)).await;
            }
        });
    }
    drop(failed);
    let mut times: HashMap<String, Duration> = HashMap::new();
    let running = watch_until(&mut pods, |pod| {
        if pod["status"]["phase"] == "Running" && meta::name(pod).starts_with(prefix) {
            times.entry(meta::name(pod).to_owned()).or_insert_with(|| began.elapsed());
        }
        times.len() == width
    });
    tokio::select! {
        done = running => done?,
        Some(error) = failures.recv() => return Err(error),
    }
    let total = began.elapsed();
    for name in times.keys() {
        let target = Target::object(&Gvr::new("", "v1", "pods"), NAMESPACE, name);
        let options = DeleteOptions { grace_period_seconds: Some(0), ..Default::default() };
        client.delete(&target, &options).await.map_err(api_error)?;
    }
    wait_for_removal(&times).await?;
    Ok((times.into_values().collect(), total))
}

/// Waits until the deleted pods' containers are removed, so that Docker is idle for the next round.
async fn wait_for_removal(pods: &HashMap<String, Duration>) -> anyhow::Result<()> {
    let docker = Docker::connect_with_defaults()?.negotiate_version().await?;
    let began = Instant::now();
    while began.elapsed() < WAIT_TIMEOUT {
        let options = query::ListContainersOptionsBuilder::default().all(true).build();
        let found = docker.list_containers(Some(options)).await?;
        let left = found
            .iter()
            .flat_map(|one| one.names.iter().flatten())
            .any(|name| pods.keys().any(|pod| name.contains(&format!("_{pod}_{NAMESPACE}_"))));
        if !left {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    anyhow::bail!("containers of deleted pods were not removed")
}

/// Returns the settings of a container that uses the network and the shim of the container `pause`.
fn sample_config(pause: &str) -> HostConfig {
    HostConfig {
        network_mode: Some(format!("container:{pause}")),
        annotations: Some(HashMap::from([(SHIM_GROUP.to_owned(), pause.to_owned())])),
        ..HostConfig::default()
    }
}

/// Returns the settings of a pause container, which has no log, like a pod's.
fn pause_config(name: &str) -> HostConfig {
    HostConfig {
        network_mode: Some("none".to_owned()),
        log_config: Some(HostConfigLogConfig { typ: Some("none".to_owned()), config: None }),
        ..sample_config(name)
    }
}

async fn container(
    docker: &Docker,
    name: &str,
    image: &str,
    config: HostConfig,
) -> anyhow::Result<()> {
    let body = ContainerCreateBody {
        image: Some(image.to_owned()),
        host_config: Some(config),
        ..ContainerCreateBody::default()
    };
    let options = query::CreateContainerOptionsBuilder::default().name(name).build();
    docker.create_container(Some(options), body).await?;
    docker.start_container(name, None::<query::StartContainerOptions>).await?;
    Ok(())
}

/// Measures the Docker baseline: a pause container, and a sample container in its network namespace.
async fn start_raw_containers(
    docker: &Docker,
    tasks: &Tasks,
    prefix: &str,
    width: usize,
) -> anyhow::Result<(Vec<Duration>, Duration)> {
    let began = Instant::now();
    let (done, mut all) = mpsc::channel(width);
    let pause = |i: usize| format!("bench-{prefix}-{i}-pause");
    let sample = |i: usize| format!("bench-{prefix}-{i}-sample");
    for i in 0..width {
        let (docker, done) = (docker.clone(), done.clone());
        let (pause, sample) = (pause(i), sample(i));
        tasks.spawn_once("raw", async move {
            let result = async {
                container(&docker, &pause, PAUSE, pause_config(&pause)).await?;
                container(&docker, &sample, SAMPLE, sample_config(&pause)).await
            };
            let result = result.await.map(|()| began.elapsed());
            let _ = done.send(result).await;
        });
    }
    drop(done);
    let mut times = Vec::new();
    while let Some(elapsed) = all.recv().await {
        times.push(elapsed);
    }
    let total = began.elapsed();
    let names = futures::stream::iter((0..width).flat_map(|i| [sample(i), pause(i)]));
    let remove = |name: String| async move {
        let options = query::RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        // Removal fails if creation failed, and that error is the one to report.
        let _ = docker.remove_container(&name, Some(options)).await;
    };
    names.for_each_concurrent(REMOVALS, remove).await;
    Ok((times.into_iter().collect::<anyhow::Result<_>>()?, total))
}

/// Measures clusterd and raw Docker alternately at each concurrency.
pub async fn run(client: Arc<Http>, tasks: &Tasks) -> anyhow::Result<()> {
    let docker = Docker::connect_with_defaults()?.negotiate_version().await?;
    // Warm up: the node becomes ready and loads its images.
    start_pods(&client, tasks, "warm", 1).await?;
    for width in WIDTHS {
        let (mut own, mut engine) = (Vec::new(), Vec::new());
        let (mut overhead, mut rates) = (Vec::new(), Vec::new());
        for round in 1..=ROUNDS {
            let prefix = format!("w{width}r{round}");
            let (mut times, total) = start_pods(&client, tasks, &prefix, width).await?;
            let (mut raw_times, raw_total) =
                start_raw_containers(&docker, tasks, &prefix, width).await?;
            let (ms, raw_ms) =
                (meter::percentile(&mut times, 0.5), meter::percentile(&mut raw_times, 0.5));
            let load = meter::load_averages();
            println!(
                "width {width}, round {round}: pod p50 {ms:.0} ms, all {:.0} ms; \
                 raw p50 {raw_ms:.0} ms, all {:.0} ms  load {load}",
                total.as_secs_f64() * 1000.0,
                raw_total.as_secs_f64() * 1000.0
            );
            own.push(ms);
            engine.push(raw_ms);
            overhead.push(ms - raw_ms);
            rates.push(raw_total.as_secs_f64() / total.as_secs_f64());
        }
        println!("RESULT width {width}, create to Running p50: {} ms", meter::spread(&own, 0));
        println!("RESULT width {width}, raw create + start p50: {} ms", meter::spread(&engine, 0));
        println!("RESULT width {width}, added: {} ms", meter::spread(&overhead, 0));
        println!("RESULT width {width}, rate beside raw: {}", meter::spread(&rates, 2));

        let label = format!("Start of the median pod of {width}");
        meter::print_figure(&label, "ms", "clusterd", &own);
        meter::print_figure(&label, "ms", "Docker", &engine);
    }
    Ok(())
}
