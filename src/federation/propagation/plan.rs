//! Decides what each cluster should have of one hub object.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::copy::{self, LiveCopy, Progress};
use super::divide::{self, Free};
use super::key::Resource;
use super::manifest::{self, Manifest, OverrideError};
use crate::federation::hub::{self, HubShare, MemberCopy, Placed};
use crate::federation::view::{Counter, status_of};
use crate::object::federation::{
    self, Override, PropagationSpec, ReplicaMode, RolloutMode, workload,
};
use crate::object::selector::Selector;
use crate::object::{Map, Value, meta};

/// The reason of the problem that a selected cluster does not answer.
pub(super) const CLUSTER_LOST: &str = "ClusterLost";

/// Why a cluster does not have the copy that it should have.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Problem {
    /// "" if the problem concerns no single cluster.
    pub cluster: String,
    pub reason: &'static str,
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cluster.as_str() {
            "" => out.write_str(&self.message),
            cluster => write!(out, "cluster {cluster}: {}", self.message),
        }
    }
}

/// What is known of one object in one member.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    pub copy: Option<Arc<LiveCopy>>,
    /// Whether an object that is placed there names this one.
    pub is_needed: bool,
    /// Whether a copy there may still use this one. That only delays a deletion: a member must not be able
    /// to ask for the hub's Secrets.
    pub is_used: bool,
    /// The last failure to write the copy.
    pub problem: Option<Problem>,
}

/// A cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Site<'a> {
    pub name: &'a str,
    pub labels: Option<&'a BTreeMap<String, String>>,
    pub is_hub: bool,
    /// Whether the cluster is being removed, together with its copies.
    pub is_leaving: bool,
    pub lost_for: Option<Duration>,
    /// `None` until the cluster has been probed.
    pub free: Option<Free>,
    pub view: View,
}

impl Site<'_> {
    fn matches(&self, selector: &Selector) -> bool {
        selector.matches_by(|key| match key {
            federation::NAME_LABEL => Some(self.name),
            _ => self.labels?.get(key).map(String::as_str),
        })
    }

    fn problem(&self, reason: &'static str, message: String) -> Problem {
        Problem { cluster: self.name.to_owned(), reason, message }
    }
}

pub(super) struct Snapshot<'a> {
    pub resource: &'a Resource,
    pub object: &'a Value,
    /// `None` for an object that can only be a dependency.
    pub policy: Option<&'a PropagationSpec>,
    /// The overrides of this object in order, each with the name of its policy.
    pub overrides: &'a [(&'a str, &'a Override)],
    pub namespace_labels: Option<&'a Map>,
    /// In the order of a rollout.
    pub sites: &'a [Site<'a>],
}

/// What happens in one cluster.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    Remove,
    /// The copy stays as it is, if there is one.
    Keep,
    Run(Arc<Manifest>, Option<i64>),
    /// It is not this cluster's turn yet. Only the replicas of its copy change.
    Wait(Arc<Manifest>, Option<i64>),
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// One for each site.
    pub steps: Vec<Step>,
    /// The value of [`workload::PLACEMENT`], for shares that cannot be computed again.
    pub placement: Option<String>,
    pub problems: Vec<Problem>,
    /// Whether a selected cluster does not have its copy yet.
    pub is_pending: bool,
    /// When the next lost cluster fails over.
    pub recheck: Option<Duration>,
    /// The sites that are selected and have not failed over.
    active: Vec<usize>,
    is_incomplete: bool,
}

pub(super) fn plan(snapshot: &Snapshot) -> Plan {
    let sites = snapshot.sites;
    let mut plan = Plan::default();
    let selected = snapshot.policy.map_or(Vec::new(), |policy| plan.select(policy, sites));

    let total = manifest::replicas(snapshot.object);
    let mut shares = vec![total; sites.len()];
    let mut is_frozen = copy::is_finished(snapshot.resource.built_in(), snapshot.object);
    if let Some((policy, total)) = snapshot.policy.zip(total)
        && policy.replicas != ReplicaMode::Duplicated
    {
        match plan.divide(snapshot, policy, total) {
            Some(divided) => shares = divided.into_iter().map(Some).collect(),
            None => {
                is_frozen = true;
                plan.is_pending = true;
                plan.is_incomplete = true;
            }
        }
    }

    let mut manifests = Manifests::new(snapshot);
    for (at, site) in sites.iter().enumerate() {
        let is_wanted = selected.binary_search(&at).is_ok() || site.view.is_needed;
        let step = if site.is_leaving || !(is_wanted || site.view.is_used) {
            Step::Remove
        } else if !is_wanted || is_frozen {
            Step::Keep
        } else {
            match manifests.for_site(site) {
                Ok(manifest) => {
                    let share =
                        shares[at].filter(|_| manifest::replicas(&manifest.value).is_some());
                    let replicas = manifest.fixed_replicas.or(share);
                    Step::Run(manifest, replicas)
                }
                Err(error) => {
                    plan.refuse(site.problem("CopyRefused", error.to_string()));
                    Step::Keep
                }
            }
        };
        plan.steps.push(step);
    }

    if let Some(policy) = snapshot.policy {
        plan.take_turns(snapshot, policy.rollout);
    }
    plan
}

impl Plan {
    fn refuse(&mut self, problem: Problem) {
        self.is_incomplete = true;
        self.problems.push(problem);
    }

    /// Returns the selected sites, and finds those among them that have not failed over.
    fn select(&mut self, policy: &PropagationSpec, sites: &[Site]) -> Vec<usize> {
        let selector = federation::selector(&policy.cluster_selector);
        let is_selected = |at: &usize| !sites[*at].is_leaving && sites[*at].matches(&selector);
        let selected: Vec<usize> = (0..sites.len()).filter(is_selected).collect();

        for at in selected.iter().copied() {
            let site = &sites[at];
            if let Some(lost_for) = site.lost_for {
                self.problems.push(site.problem(CLUSTER_LOST, "the cluster is not ready".into()));
                let left = Duration::from_secs(policy.failover_seconds).saturating_sub(lost_for);
                if left.is_zero() {
                    continue;
                }
                self.recheck = Some(self.recheck.map_or(left, |other| other.min(left)));
            }
            self.active.push(at);
        }

        if selected.is_empty() {
            let message = "no Cluster matches the policy's clusterSelector".to_owned();
            self.refuse(Problem { cluster: String::new(), reason: "NoCluster", message });
        } else if self.active.is_empty() {
            // There is nowhere to move to.
            self.active.clone_from(&selected);
        }
        selected
    }

    /// Returns each site's share, or `None` while that depends on a capacity that is not known yet.
    fn divide(
        &mut self,
        snapshot: &Snapshot,
        policy: &PropagationSpec,
        total: i64,
    ) -> Option<Vec<i64>> {
        let sites: Vec<&Site> = self.active.iter().map(|at| &snapshot.sites[*at]).collect();

        // The name decides ties, so that small workloads do not all go to the same cluster.
        let name = meta::name(snapshot.object).bytes();
        let first = name.fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));

        let divided = if policy.replicas == ReplicaMode::Weighted {
            divide::by_weight(total, &weights(policy, &sites), first as usize)
        } else {
            let stored =
                meta::text(snapshot.object, &["metadata", "annotations", workload::PLACEMENT]);
            self.placement = (!stored.is_empty()).then(|| stored.to_owned());
            let divided = by_capacity(snapshot, &sites, stored, total, first as usize)?;
            let held = sites.iter().zip(&divided).filter(|(_, share)| **share > 0);
            let held: Vec<_> = held.map(|(site, share)| format!("{}={share}", site.name)).collect();
            self.placement = (!held.is_empty()).then(|| held.join(","));
            divided
        };

        if !sites.is_empty() && total > 0 && divided.iter().all(|share| *share == 0) {
            let message = "no ready cluster has a weight above 0".to_owned();
            self.refuse(Problem { cluster: String::new(), reason: "NoCluster", message });
        }

        let mut shares = vec![0; snapshot.sites.len()];
        self.active.iter().zip(divided).for_each(|(at, share)| shares[*at] = share);
        Some(shares)
    }

    /// Notes how far each cluster is. In a rollout by turns, holds back the clusters after the first one that
    /// is not done.
    fn take_turns(&mut self, snapshot: &Snapshot, mode: RolloutMode) {
        let mut is_held = false;
        for at in self.active.clone() {
            let site = &snapshot.sites[at];
            let Step::Run(manifest, replicas) = self.steps[at].clone() else {
                is_held = true;
                continue;
            };

            let copy = site.view.copy.as_ref().filter(|copy| copy.has_revision(&manifest));
            let progress = match copy {
                _ if site.is_hub => progress_on_hub(snapshot, &manifest.with_replicas(replicas)),
                Some(copy) if copy.replicas == replicas => copy.progress.clone(),
                _ => {
                    self.is_pending = true;
                    Progress::Underway
                }
            };

            if mode == RolloutMode::ClusterByCluster && is_held && copy.is_none() {
                self.steps[at] = Step::Wait(manifest, replicas);
            }
            is_held |= progress != Progress::Done;

            if let Some(problem) = &site.view.problem {
                self.refuse(problem.clone());
            } else if let Progress::Failed(message) = progress {
                self.problems.push(site.problem("RolloutFailed", message));
            }
        }
    }

    /// Returns the hub's share and the states of the members' copies.
    pub(super) fn placed(&self, snapshot: &Snapshot) -> Placed {
        let mut hub = HubShare::Excluded;
        let mut members = Vec::new();
        let mut are_members_done = true;
        for at in self.active.iter().copied() {
            let site = &snapshot.sites[at];
            let step = &self.steps[at];
            if site.is_hub {
                hub = match step {
                    Step::Run(manifest, replicas) => {
                        HubShare::Run(manifest.with_replicas(*replicas))
                    }
                    _ => HubShare::Keep,
                };
                continue;
            }

            let copy =
                site.view.copy.as_deref().filter(|it| it.origin == meta::uid(snapshot.object));
            let (replicas, current) = match step {
                Step::Run(manifest, replicas) | Step::Wait(manifest, replicas) => (
                    *replicas,
                    copy.filter(|it| it.has_revision(manifest) && it.replicas == *replicas),
                ),
                // A finished Job or Pod has nothing left to change.
                _ => (copy.and_then(|it| it.replicas), copy.filter(|_| !self.is_incomplete)),
            };

            are_members_done &= current.is_some_and(|it| it.progress == Progress::Done);
            members.push(MemberCopy {
                cluster: site.name.to_owned(),
                replicas,
                is_current: current.is_some_and(|it| it.is_observed),
                status: copy
                    .and_then(|it| serde_json::from_str(&it.status).ok())
                    .unwrap_or_default(),
            });
        }

        // A workload that served on the hub before it had a policy does so until the members take over.
        let object = snapshot.object;
        let counters = [Counter::ReadyReplicas, Counter::NumberReady];
        let is_serving = counters.iter().any(|it| it.get(status_of(object)) > Some(0));
        if is_serving && !workload::is_claimed(object) && (!are_members_done || self.is_incomplete)
        {
            hub = HubShare::Keep;
        }
        Placed { hub, members, is_complete: !self.is_incomplete }
    }
}

fn progress_on_hub(snapshot: &Snapshot, wanted: &Value) -> Progress {
    let object = snapshot.object;
    if !workload::is_workload(&snapshot.resource.gvr) {
        return Progress::Done;
    }

    let is_current = !workload::is_claimed(object) || hub::is_running(object, wanted);
    match hub::current_copy(object).filter(|_| is_current) {
        Some(copy) => copy::progress(snapshot.resource.built_in(), &copy),
        None => Progress::Underway,
    }
}

fn weights(policy: &PropagationSpec, sites: &[&Site]) -> Vec<i64> {
    let rules = policy.weights.iter();
    let rules: Vec<_> =
        rules.map(|it| (federation::selector(&it.cluster_selector), it.weight)).collect();
    let weight = |site: &&Site| {
        rules.iter().find(|(selector, _)| site.matches(selector)).map_or(1, |it| i64::from(it.1))
    };
    sites.iter().map(weight).collect()
}

fn by_capacity(
    snapshot: &Snapshot,
    sites: &[&Site],
    stored: &str,
    total: i64,
    first: usize,
) -> Option<Vec<i64>> {
    let stored: BTreeMap<&str, u32> = (stored.split(','))
        .filter_map(|pair| pair.split_once('='))
        .filter_map(|(name, share)| Some((name, share.parse().ok()?)))
        .collect();
    let present: Vec<i64> =
        sites.iter().map(|site| stored.get(site.name).map_or(0, |it| i64::from(*it))).collect();

    let is_unknown = |site: &&Site| site.free.is_none() && site.lost_for.is_none();
    if present.iter().sum::<i64>() < total && sites.iter().any(is_unknown) {
        return None;
    }

    let pod = Free::per_pod(&snapshot.object["spec"]["template"]["spec"]);
    let fits = |site: &&Site| site.free.filter(|_| site.lost_for.is_none()).map(|it| it.fits(pod));
    let mut room: Vec<i64> = sites.iter().map(|site| fits(site).unwrap_or(0)).collect();
    if room.iter().all(|room| *room == 0) {
        // The pods will be pending, which is what a cluster's autoscaler waits for.
        let are_all_lost = sites.iter().all(|site| site.lost_for.is_some());
        room =
            sites.iter().map(|site| i64::from(are_all_lost || site.lost_for.is_none())).collect();
    }

    Some(divide::by_room(total, &present, &room, first))
}

/// Builds one manifest for each combination of overrides that a cluster has.
struct Manifests<'a> {
    snapshot: &'a Snapshot<'a>,
    selectors: Vec<Selector>,
    built: BTreeMap<Vec<usize>, Result<Arc<Manifest>, OverrideError>>,
}

impl<'a> Manifests<'a> {
    fn new(snapshot: &'a Snapshot<'a>) -> Self {
        let overrides = snapshot.overrides.iter();
        let selectors = overrides.map(|it| federation::selector(&it.1.cluster_selector)).collect();
        Self { snapshot, selectors, built: BTreeMap::new() }
    }

    fn for_site(&mut self, site: &Site) -> Result<Arc<Manifest>, OverrideError> {
        let Snapshot { resource, object, overrides, namespace_labels, .. } = *self.snapshot;
        let matching = (0..overrides.len()).filter(|at| site.matches(&self.selectors[*at]));
        let built = self.built.entry(matching.collect()).or_insert_with_key(|matching| {
            let patch = |at: &usize| (overrides[*at].0, &overrides[*at].1.patch);
            let patches: Vec<_> = matching.iter().map(patch).collect();
            let manifest = Manifest::new(resource, object, &patches)?;
            hub::check_copy(object, &manifest.value, namespace_labels)?;
            Ok(Arc::new(manifest))
        });
        built.clone()
    }
}
