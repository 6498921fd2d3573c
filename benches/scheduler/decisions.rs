//! Measures scheduling cycles in memory, without an API server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clusterd::object::Value;
use clusterd::scheduler::cluster::Cluster;
use clusterd::scheduler::cycle::{Decision, Rules, schedule};
use clusterd::scheduler::framework::Plugin;
use clusterd::scheduler::plugins;
use clusterd::scheduler::pod::PodInfo;
use serde_json::json;

use crate::shapes::{self, LABEL, NAMESPACE, Shape};

const REPLICAS: usize = 30;

pub struct Scheduler {
    cluster: Cluster,
    plugins: Vec<Box<dyn Plugin>>,
    cycles: u64,
    /// The time spent on everything but building and decoding the pods.
    busy: Duration,
}

impl Scheduler {
    pub fn new(shape: &Shape) -> Result<Self> {
        let mut cluster = Cluster::default();
        for node in shape.node_objects() {
            cluster.set_node(Arc::new(serde_json::from_value(node)?));
        }
        let labels = BTreeMap::from([(LABEL.0.to_owned(), LABEL.1.to_owned())]);
        for name in shape.namespace_names() {
            cluster.set_namespace(&name, Some(labels.clone()));
        }
        cluster.workloads.set_service(NAMESPACE, "bench", shape.has_service.then_some(&labels));
        Ok(Self { cluster, plugins: plugins::all(), cycles: 0, busy: Duration::ZERO })
    }

    /// Schedules a pod, after removing its victims if it has any. Returns its node.
    fn place(&mut self, pod: &Value) -> Result<Option<String>> {
        let mut pod = pod.clone();
        pod["metadata"]["uid"] = pod["metadata"]["name"].clone();
        let pod = Arc::new(serde_json::from_value(pod)?);
        let start = Instant::now();
        let pod = Arc::new(PodInfo::new(pod));
        let node = loop {
            self.cycles += 1;
            match schedule(&pod, &mut self.cluster, &Rules::new(&self.plugins), self.cycles) {
                Decision::Bind(node) => break Some(node),
                Decision::Unschedulable(why) if why.victims.is_empty() => break None,
                Decision::Unschedulable(why) => {
                    why.victims.iter().for_each(|it| drop(self.cluster.remove_pod(&it.uid)));
                }
            }
        };
        if let Some(node) = &node {
            self.cluster.add_pod(pod, node);
        }
        self.busy += start.elapsed();
        Ok(node)
    }

    /// Places the pods that exist before the measurement, and returns them with their nodes.
    pub fn place_existing(&mut self, shape: &Shape) -> Result<Vec<Value>> {
        let mut pods = shape.existing_pods();
        for pod in pods.iter_mut().filter(|pod| pod["spec"]["schedulingGates"].is_null()) {
            let node = self.place(pod)?;
            ensure!(node.is_some(), "{}: an existing pod is unschedulable", shape.name);
            pod["spec"]["nodeName"] = json!(node);
        }
        self.busy = Duration::ZERO;
        Ok(pods)
    }

    /// Returns the measured pods per second.
    pub fn measure(mut self, shape: &Shape) -> Result<f64> {
        for (at, pod) in shape.measured_pods().enumerate() {
            if let Some((churn, period)) = shape.churn_with_period()
                && at.is_multiple_of(period)
            {
                let name = format!("churn-{at}");
                self.place(&shapes::named(&churn.pod, NAMESPACE, &name))?;
                if churn.deletes {
                    self.cluster.remove_pod(&name);
                }
            }
            ensure!(self.place(&pod)?.is_some(), "{}: pod {at} is unschedulable", shape.name);
        }
        Ok(shape.measured.0 as f64 / self.busy.as_secs_f64())
    }
}

/// Returns the time per pod to fill a cluster with one Deployment of 30 pods, and its Service, per node.
pub fn deployments(nodes: usize) -> Result<Duration> {
    let mut scheduler = Scheduler::new(&Shape { nodes, zones: 3, ..Shape::default() })?;
    for app in (0..nodes).map(|at| format!("app-{at}")) {
        let selector = BTreeMap::from([(LABEL.0.to_owned(), app.clone())]);
        scheduler.cluster.workloads.set_service(NAMESPACE, &app, Some(&selector));
        let template = shapes::pod(&app, "100m", json!({}));
        for at in 0..REPLICAS {
            let pod = shapes::named(&template, NAMESPACE, &format!("{app}-{at}"));
            ensure!(scheduler.place(&pod)?.is_some(), "a pod of {app} is unschedulable");
        }
    }
    Ok(scheduler.busy.div_f64((nodes * REPLICAS) as f64))
}
