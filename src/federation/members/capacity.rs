//! Measures a cluster's capacity from paged lists of its nodes and pods, which are not kept.

use std::collections::HashSet;

use serde::Deserialize;
use serde_json::json;

use crate::client::pages::Pages;
use crate::client::{ListOptions, SharedClient, Target};
use crate::federation::view::{self, Condition, spec_of, status_of};
use crate::object::pod_resources::{ResourceField, reserved_amounts};
use crate::object::quantity::Quantity;
use crate::object::quota::{Amounts, amounts};
use crate::object::status::Result;
use crate::object::{Gvr, Status, Value, meta};

/// Small enough that decoding a page does not hold up an async worker.
const PAGE_OBJECTS: u64 = 200;
const UNFINISHED_PODS: &str = "status.phase!=Succeeded,status.phase!=Failed";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Capacity {
    pub cpu_millis: i64,
    pub memory_bytes: i64,
    pub pods: i64,
}

impl Capacity {
    fn of(amounts: &Amounts) -> Self {
        Self {
            cpu_millis: amounts.get("cpu").map_or(0, Quantity::millis),
            memory_bytes: amounts.get("memory").map_or(0, Quantity::units),
            pods: amounts.get("pods").map_or(0, Quantity::units),
        }
    }

    /// Returns `allocatable` minus `requested` of a Cluster's status.
    pub(super) fn free_in_status(status: &Value) -> Self {
        let [all, used] = ["allocatable", "requested"].map(|it| Self::of(&amounts(status.get(it))));
        Self {
            cpu_millis: all.cpu_millis.saturating_sub(used.cpu_millis).max(0),
            memory_bytes: all.memory_bytes.saturating_sub(used.memory_bytes).max(0),
            pods: all.pods.saturating_sub(used.pods).max(0),
        }
    }

    fn add(&mut self, more: Self) {
        self.cpu_millis = self.cpu_millis.saturating_add(more.cpu_millis);
        self.memory_bytes = self.memory_bytes.saturating_add(more.memory_bytes);
        self.pods = self.pods.saturating_add(more.pods);
    }

    fn to_resource_list(self) -> Value {
        json!({
            "cpu": Quantity::from_millis(self.cpu_millis).to_string(),
            "memory": Quantity::from_bytes(self.memory_bytes).to_string(),
            "pods": self.pods.to_string(),
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec<'a> {
    node_name: &'a str,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSpec<'a> {
    unschedulable: Option<bool>,
    #[serde(borrow)]
    taints: Option<Vec<Taint<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Taint<'a> {
    effect: &'a str,
}

/// Returns the fields of a Cluster's status that describe its nodes and capacity.
pub(super) async fn measure(client: &SharedClient) -> Result<Value> {
    let mut nodes = 0_u64;
    let mut ready_nodes = 0_u64;
    let mut usable = HashSet::new();
    let mut allocatable = Capacity::default();
    for_each(client, "nodes", "", &mut |node| {
        nodes += 1;
        ready_nodes += u64::from(is_ready(node));
        if is_ready(node) && accepts_pods(node) {
            allocatable.add(Capacity::of(&amounts(status_of(node).get("allocatable"))));
            usable.insert(meta::name(node).to_owned());
        }
    })
    .await?;

    let mut requested = Capacity::default();
    if !usable.is_empty() {
        for_each(client, "pods", UNFINISHED_PODS, &mut |pod| {
            if usable.contains(view::read::<PodSpec>(spec_of(pod)).node_name) {
                let requests = Capacity::of(&reserved_amounts(pod, ResourceField::Requests));
                requested.add(Capacity { pods: 1, ..requests });
            }
        })
        .await?;
    }

    Ok(json!({"nodes": nodes, "readyNodes": ready_nodes,
        "allocatable": allocatable.to_resource_list(), "requested": requested.to_resource_list()}))
}

fn is_ready(node: &Value) -> bool {
    Condition::all(status_of(node)).any(|it| it.kind == "Ready" && it.status == "True")
}

fn accepts_pods(node: &Value) -> bool {
    let spec: NodeSpec = view::read(spec_of(node));
    let mut taints = spec.taints.iter().flatten();
    spec.unschedulable != Some(true) && taints.all(|taint| taint.effect == "PreferNoSchedule")
}

async fn for_each(
    client: &SharedClient,
    resource: &str,
    field_selector: &str,
    visit: &mut (dyn FnMut(&Value) + Send),
) -> Result<()> {
    let target = Target::all(&Gvr::new("", "v1", resource), "");
    let field_selector = field_selector.to_owned();
    let options = ListOptions { field_selector, limit: PAGE_OBJECTS, ..ListOptions::default() };

    let mut pages = Pages::new(&**client, &target, options);
    while let Some(page) = pages.next_page().await? {
        for item in &page.items {
            visit(&serde_json::from_slice(item).map_err(Status::internal)?);
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
