//! Reads all pods with one request in each format, and measures what that adds to the control plane.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::client::{Client, Verb, next_chunk};
use crate::cluster::Cluster;
use crate::steps::QUIET_RATE;
use crate::users::User;

const JSON: &str = "application/json";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
const METADATA: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const PODS: &str = "/api/v1/pods";
const WATCH: &str = "/api/v1/pods?watch=true&resourceVersion=0";

struct List {
    name: &'static str,
    path: &'static str,
    accept: &'static str,
}

const LISTS: [List; 8] = [
    List { name: "JSON", path: PODS, accept: JSON },
    List { name: "initial watch events", path: WATCH, accept: JSON },
    List { name: "a selector", path: "/api/v1/pods?labelSelector=app", accept: JSON },
    List { name: "converted Events", path: "/apis/events.k8s.io/v1/events", accept: JSON },
    List { name: "protobuf", path: PODS, accept: PROTOBUF },
    List { name: "Table", path: PODS, accept: TABLE },
    List { name: "metadata", path: PODS, accept: METADATA },
    List { name: "YAML", path: PODS, accept: "application/yaml" },
];

impl List {
    /// Reads the response, or a watch's first `pods` events, and returns the number of bytes.
    async fn read(&self, client: &Client, pods: usize) -> Result<usize> {
        let mut response = client.open(Verb::GetAs(self.accept), self.path, "").await?;
        ensure!(response.status().is_success(), "{}: {}", self.name, response.status());

        let is_watch = self.path == WATCH;
        let mut bytes = 0;
        let mut events = 0;
        while events < pods
            && let Some(chunk) = next_chunk(response.body_mut()).await?
        {
            bytes += chunk.len();
            if is_watch {
                events += memchr::memchr_iter(b'\n', &chunk).count();
            }
        }

        ensure!(!is_watch || events >= pods, "the watch ended after {events} events");
        Ok(bytes)
    }
}

impl Cluster<'_> {
    pub async fn lists(&self) -> Result<()> {
        let client = Client::new(self.user("lists")?);
        let lists = async {
            // One baseline for all, because a list could reuse the memory that an earlier one has freed.
            let resident_mb = self.plane.resident_mb();
            for list in &LISTS {
                self.measure_list(&client, list, resident_mb).await?;
            }
            Ok(())
        };
        self.phase("lists", Duration::ZERO, lists).await
    }

    async fn measure_list(&self, client: &Client, list: &List, resident_mb: f64) -> Result<()> {
        let quiet = User::quiet(self.user("quiet")?, QUIET_RATE);
        self.plane.reset_peak()?;
        let start_mb = self.plane.resident_mb();
        let before = self.read();

        let bytes = list.read(client, self.workload.pods()).await?;
        let after = self.read();
        let peak_mb = self.plane.peak_mb();
        let calls = quiet.finish().await?;

        let figures = format!(
            "{} MB in {:.1} s, CPU {:.1} s; peak {:+.0} MB from its start, {:+.0} MB from the first \
             list's; single-object calls: {calls}",
            bytes >> 20,
            (after.at - before.at).as_secs_f64(),
            after.cpu - before.cpu,
            peak_mb - start_mb,
            peak_mb - resident_mb,
        );
        self.report(&format!("list with {}", list.name), format_args!("{figures}"));
        Ok(())
    }
}
