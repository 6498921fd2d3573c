//! Asks whether a node could take a pod if others came or left: all filters, by one rule.
//!
//! Why apart from the plain scan: nominated pods and preemption ask "what if" about single nodes.
//! Changes are made to the table and to the plug-ins' preparations in place and taken back; nothing
//! is copied.

use std::sync::Arc;

use super::class::{Class, Refused};
use super::cluster::Cluster;
use super::framework::{Plugin, Span};
use super::pod::PodInfo;

/// One pod's questions to the nodes.
pub struct Trial<'a> {
    /// The pod.
    pub pod: &'a Arc<PodInfo>,
    /// The cluster.
    pub cluster: &'a mut Cluster,
    plugins: &'a [Box<dyn Plugin>],
    spans: Vec<(&'static str, Box<dyn Span>)>,
}

impl<'a> Trial<'a> {
    /// Lets the plug-ins that look at other nodes prepare.
    pub fn new(
        pod: &'a Arc<PodInfo>,
        cluster: &'a mut Cluster,
        plugins: &'a [Box<dyn Plugin>],
        class: &Class,
    ) -> Self {
        let mut spans = Vec::new();
        for plugin in plugins {
            if let Some(span) = plugin.span(pod, cluster, class) {
                spans.push((plugin.name(), span));
            }
        }
        Self { pod, cluster, plugins, spans }
    }

    /// Goes on as if `other` ran on the node at `row`.
    pub fn add(&mut self, row: usize, other: &PodInfo) {
        self.shift(row, other, 1);
    }

    /// Goes on as if `other` did not run on the node at `row`.
    pub fn lift(&mut self, row: usize, other: &PodInfo) {
        self.shift(row, other, -1);
    }

    fn shift(&mut self, row: usize, other: &PodInfo, sign: i64) {
        self.cluster.table.weigh(row, other, sign);
        for (_, span) in &mut self.spans {
            span.shift(self.cluster, row, other, sign);
        }
    }

    /// What the plug-ins that look at other nodes say to a node.
    pub fn across(&self, row: usize) -> Result<(), Refused> {
        for (plugin, span) in &self.spans {
            span.filter(self.cluster, row).map_err(|refusal| Refused { plugin, refusal })?;
        }
        Ok(())
    }

    fn filter(&self, row: usize) -> Result<(), Refused> {
        let node = self.cluster.table.row(row);
        for plugin in self.plugins {
            let answer = plugin.filter(self.pod, &node);
            answer.map_err(|refusal| Refused { plugin: plugin.name(), refusal })?;
        }
        self.across(row)
    }

    /// All filters, with the pods that are nominated for the node counted in and then without: the
    /// pod must leave them their room, and must not rely on them either.
    pub fn fits(&mut self, row: usize) -> Result<(), Refused> {
        let name = self.cluster.table.row(row).name();
        let ahead = self.cluster.nominated.before(self.pod, name);
        if !ahead.is_empty() {
            ahead.iter().for_each(|other| self.add(row, other));
            let answer = self.filter(row);
            ahead.iter().for_each(|other| self.lift(row, other));
            answer?;
        }
        self.filter(row)
    }
}
