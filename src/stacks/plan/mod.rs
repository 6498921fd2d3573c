//! Decides the next steps of a prepared deployment. Pure functions.
//!
//! The planner changes the status as if its steps had been taken. The caller stores that status only after it
//! has taken them, so a step may be planned again after a failure or a restart.
//!
//! | module | purpose |
//! |---|---|
//! | [`services`] | applies the services in the order of `depends_on` |
//! | [`progress`] | the state of a service that has been applied |
//! | [`network`] | Services and policies that suit both versions |
//! | [`routes`] | keeps a host name on the old version until the new one serves |
//! | [`stopping`] | stops services in the reverse order of `depends_on` |
//! | [`clocks`] | for how long something has been seen |

pub(super) mod clocks;
mod network;
mod progress;
pub(super) mod routes;
mod services;
pub(super) mod stopping;

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use self::clocks::Clocks;
pub(super) use self::progress::SETTLE_TIME;
use super::history::{self, add_line};
use super::live::{Live, service_of};
use super::objects::{
    NETWORK, PVC, ROUTES, WORKLOADS, display_name, is_among, kind, service_label,
};
use super::pending_builds;
use crate::compose::names::label_value;
use crate::compose::record::{Record, Untouched};
use crate::compose::submission::start_timeout;
use crate::model::stack::claims;
use crate::model::stack::images::PUSH_TIME_MAX;
use crate::model::stack::kind::{Outcome, Phase, Rollout, StackStatus, Stage};
use crate::object::stack::VOLUMES_FROM;
use crate::object::{Value, meta, time};
use crate::reconcile::Object;

/// The time in which the nodes learn of a changed endpoint or route.
const PROPAGATION: Duration = Duration::from_secs(1);
/// The events about health checks are not watched.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) enum Step {
    /// Applies an object that is not a workload.
    Apply(Value),
    /// Applies the workload of a service.
    Deploy { service: String, manifest: Value },
    /// Deletes a live object. A workload stays until its pods are gone.
    Delete(Value),
    /// Marks a pod that the next step ends, and whose requests no other pod takes.
    SkipDrain(Box<Pod>),
    /// Restarts a pod's container in place.
    Restart(Box<Pod>),
    /// Looks for the ports that routes lack. At the last try, a port that is still unclear is a failure.
    FindPorts { is_last_try: bool },
}

/// What the planner sees.
#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    pub record: &'a Record,
    pub live: &'a Live,
    pub is_rollback: bool,
    /// Whether the data has been replaced, so that no service runs.
    pub is_restore: bool,
    /// The names of the builds that the client has yet to push.
    pub unstored_builds: &'a [String],
    pub now: Timestamp,
}

struct Planner<'a> {
    facts: Facts<'a>,
    rollout: &'a mut Rollout,
    clocks: &'a mut Clocks,
    steps: Vec<Step>,
}

/// Returns the next steps, and advances the status.
pub(super) fn plan(facts: Facts<'_>, status: &mut StackStatus, clocks: &mut Clocks) -> Vec<Step> {
    let Some(rollout) = &mut status.deployment else { return Vec::new() };
    if rollout.outcome == Outcome::Deploying {
        rollout.message.clear();
        clocks.wake_within(POLL_INTERVAL);
    }

    let stage = rollout.stage;
    let mut planner = Planner { facts, rollout, clocks, steps: Vec::new() };
    let serving = planner.follow_services();
    let mut failure = None;
    match stage {
        Stage::Configuring => planner.configure(),
        Stage::Routing => planner.route(),
        Stage::Updating => failure = planner.update(&serving),
        // The earlier version stays if a service of the new one has stopped running since the last pass.
        Stage::Retiring
            if planner.rollout.services.values().any(|progress| !progress.is_settled) =>
        {
            planner.rollout.stage = Stage::Updating;
        }
        Stage::Retiring => planner.retire(),
        Stage::Preparing | Stage::Ended => return Vec::new(),
    }
    if planner.rollout.stage != Stage::Ended {
        planner.unsettle_unstored();
    }

    let Planner { rollout, clocks, steps, .. } = planner;
    if rollout.stage != stage || steps.iter().any(|step| matches!(step, Step::Deploy { .. })) {
        clocks.wake_within(Duration::ZERO);
    }

    if rollout.stage == Stage::Ended {
        history::succeed(status, time::seconds(facts.now));
    } else if let Some(message) = failure {
        status.conclude(Outcome::Failed, &message);
    }
    steps
}

/// Returns the live workloads, Services and policies that a deployment removes, and those that it leaves
/// although the record lacks them.
pub(super) fn obsolete<'a>(
    record: &Record,
    live: &'a Live,
    prune: bool,
) -> (Vec<&'a Value>, Vec<&'a Value>) {
    let manifests = record.services.values().map(|service| &service.manifest);
    let wanted = BTreeSet::from_iter(manifests.chain(&record.objects).map(display_name));
    let names = record.services.keys().chain(&record.replaced);
    let services = BTreeSet::from_iter(names.map(|name| label_value(name)));

    let all = live.workloads().chain(live.of_kinds(&NETWORK));
    let unwanted = all.filter(|object| {
        // Without its policy, the pod of a one-off command would be open to every other pod.
        let is_needed = kind(object) == "NetworkPolicy"
            && !services.contains(service_label(object))
            && live.one_offs.iter().any(|pod| service_of(pod) == service_label(object));
        !wanted.contains(&display_name(object)) && !is_untouched(record, object) && !is_needed
    });
    unwanted.partition(|object| prune || services.contains(service_label(object)))
}

/// Whether a deployment of chosen services leaves an object as it is.
fn is_untouched(record: &Record, object: &Value) -> bool {
    let Untouched { services, objects } = &record.untouched;
    services.contains(service_label(object)) || objects.contains(&display_name(object))
}

impl Planner<'_> {
    /// A restored version has worked before, so it may take its time.
    fn start_timeout(&self) -> Duration {
        let spec = self.facts.record.spec.as_ref().filter(|_spec| !self.facts.is_rollback);
        spec.map_or(Duration::MAX, start_timeout)
    }

    /// Applies those of the objects that the cluster does not have in that form.
    fn apply(&mut self, mut objects: Vec<Value>) {
        objects.retain(|object| !self.facts.live.has_applied(object));
        self.steps.extend(objects.into_iter().map(Step::Apply));
    }

    fn skip_drain(&mut self, workload: &Value) {
        let pods = self.facts.live.draining_pods(workload).into_iter();
        self.steps.extend(pods.map(|pod| Step::SkipDrain(Box::new(pod.clone()))));
    }

    fn delete(&mut self, object: &Value) {
        self.skip_drain(object);
        add_line(&mut self.rollout.notes, &format!("{} deleted", display_name(object)));
        self.steps.push(Step::Delete(object.clone()));
    }

    /// A PVC stays while any pod has it, also a pod of another service with `volumes_from`.
    fn delete_claim(&mut self, claim: &Value) {
        self.delete(claim);
        let borrowers = self.facts.live.all_pods().filter(|pod| {
            pod.annotation(VOLUMES_FROM).is_some()
                && claims::of_pod(pod).any(|name| name == meta::name(claim))
        });
        self.steps.extend(borrowers.map(|pod| Step::Delete(pod.to_value())));
    }

    /// Whether the changes of the stage before this one have reached the nodes.
    fn has_propagated(&mut self) -> bool {
        self.clocks.has_lasted(format!("{:?}", self.rollout.stage), PROPAGATION)
    }

    fn configure(&mut self) {
        let Facts { record, live, is_rollback, .. } = self.facts;
        for task in live.workloads() {
            if self.rollout.abandoned_tasks.contains(meta::uid(task)) {
                let note = format!("{}: stopped, because it had not finished", service_label(task));
                add_line(&mut self.rollout.notes, &note);
                self.steps.push(Step::Delete(task.clone()));
            }
        }

        // No other step of a rollout deletes a PVC. Either the user has asked for empty anonymous volumes, or
        // the PVC stands for a bound path, whose files its deletion leaves alone. The UIDs keep a repeated
        // step from deleting the new PVC of the same name.
        for claim in &live.claims {
            if self.rollout.renewed_claims.contains(meta::uid(claim)) {
                self.delete_claim(claim);
            }
        }
        let transition = network::Transition::new(record, live, &self.rollout.services);

        // A rollback must not make an empty volume in place of one that has been deleted.
        let objects = record.objects.iter().filter(|object| !routes::is_route(object));
        let objects = objects.filter(|object| !is_untouched(record, object));
        let objects = objects.filter(|object| !(is_rollback && PVC.matches(object)));
        self.apply(objects.filter_map(|object| transition.form_of(object)).collect());

        // A proxy holds the ports that the ingress needs, and a policy may keep the new version from
        // starting.
        let replaced = BTreeSet::from_iter(record.replaced.iter().map(|name| label_value(name)));
        let (removed, left) = obsolete(record, live, false);
        for object in removed {
            if replaced.contains(service_label(object)) || kind(object) == "NetworkPolicy" {
                self.delete(object);
            }
        }

        if !self.rollout.prune {
            let Rollout { services, abandoned_tasks, .. } = &*self.rollout;
            let going =
                services.values().flat_map(|progress| &progress.replaces).chain(abandoned_tasks);
            let going = BTreeSet::from_iter(going.map(String::as_str));
            let going = left.iter().filter(|object| going.contains(meta::uid(object)));
            let going = BTreeSet::from_iter(going.map(|workload| service_label(workload)));

            // The policy alone is what a one-off command leaves of its service.
            let left = left.iter().filter(|object| kind(object) != "NetworkPolicy");
            for object in left.filter(|object| !going.contains(service_label(object))) {
                let warning = format!(
                    "{} is no longer in the file; --prune removes it",
                    service_label(object)
                );
                add_line(&mut self.rollout.warnings, &warning);
            }
        }
        self.rollout.stage = Stage::Routing;
    }

    fn route(&mut self) {
        let Facts { record, live, .. } = self.facts;
        if routes::changes_backends(record, live) && !self.has_propagated() {
            return;
        }

        for host in routes::given_up_hosts(record, live) {
            add_line(&mut self.rollout.notes, &format!("{host} is no longer a site of the stack"));
        }
        self.rollout.waiting_hosts = routes::waiting_hosts(record, live);
        for awaited in self.rollout.waiting_hosts.values_mut() {
            awaited.retain(|name| record.is_applied(name));
        }
        self.apply_routes();
        self.rollout.stage = Stage::Updating;
    }

    fn apply_routes(&mut self) {
        let (wanted, unwanted) =
            routes::present_forms(self.facts.record, self.facts.live, &self.rollout.waiting_hosts);
        let wanted = wanted.into_iter().filter(|route| !is_untouched(self.facts.record, route));
        self.apply(wanted.collect());
        unwanted.into_iter().for_each(|route| self.delete(route));
    }

    /// Gives the waiting host names their new routes, once their services are among `serving`.
    fn move_hosts(&mut self, serving: &BTreeSet<String>) {
        let Facts { record, live, .. } = self.facts;
        let Rollout { waiting_hosts, services, .. } = self.rollout;
        let count = waiting_hosts.len();
        if count == 0 {
            return;
        }

        // A host name whose service had to make way for its successor has nothing to wait for.
        let served = routes::waiting_hosts(record, live);
        let has_replaced = |name: &String| {
            services.get(name).is_some_and(|progress| !progress.replaces.is_empty())
        };
        waiting_hosts.retain(|host, awaited| {
            let is_deserted = !served.contains_key(host) && awaited.iter().any(has_replaced);
            !(is_deserted || awaited.is_subset(serving)) || !awaited.is_disjoint(&record.unrouted)
        });

        if waiting_hosts.len() < count {
            self.apply_routes();
        }
    }

    /// Returns the cause, if the deployment has failed. The new versions of `serving` take requests.
    fn update(&mut self, serving: &BTreeSet<String>) -> Option<String> {
        self.start_services();

        self.move_hosts(serving);

        let unrouted = &self.facts.record.unrouted;
        let services = &self.rollout.services;
        let failed = services
            .iter()
            .filter(|(_, progress)| matches!(progress.phase, Phase::Failed | Phase::Skipped));
        let failed = Vec::from_iter(failed.map(|(name, _)| name.as_str()));
        if services.values().filter(|progress| progress.is_settled).count() + failed.len()
            < services.len()
        {
            return None;
        }
        if !failed.is_empty() {
            return Some(format!("failed to deploy {}", failed.join(", ")));
        }

        if !unrouted.is_empty() {
            let is_last_try = self.clocks.has_lasted("ports".to_owned(), self.start_timeout());
            self.clocks.wake_within(POLL_INTERVAL);
            self.steps.push(Step::FindPorts { is_last_try });
        } else if let Some(build) = self.facts.unstored_builds.first() {
            return self.await_build(build);
        } else if self.rollout.waiting_hosts.is_empty() {
            self.rollout.stage = Stage::Retiring;
        }
        None
    }

    /// Returns the cause of a failure, once the client has had enough time to push a build.
    fn await_build(&mut self, name: &str) -> Option<String> {
        if self.rollout.outcome == Outcome::Deploying {
            self.rollout.message = pending_builds::waiting_for(name);
            self.clocks.wake_within(POLL_INTERVAL);
        }
        let is_overdue = self.clocks.has_lasted("builds".to_owned(), PUSH_TIME_MAX);
        is_overdue.then(|| pending_builds::never_stored(name))
    }

    /// Reports a service as not settled while its build is not stored, so that a later deployment of other
    /// services does not record that version as a success. The next pass follows the service anew.
    fn unsettle_unstored(&mut self) {
        let Facts { record, unstored_builds, .. } = self.facts;
        for (name, service) in &record.services {
            if let Some(progress) = self.rollout.services.get_mut(name)
                && !progress.template.is_empty()
                && unstored_builds.contains(&service.image)
            {
                progress.is_settled = false;
            }
        }
    }

    /// Deletes what the earlier version alone needs. Every new service has settled by now. No PVC is deleted,
    /// and a rollback creates the other objects again from its record.
    fn retire(&mut self) {
        let Facts { record, live, now, .. } = self.facts;
        let (removed, _) = obsolete(record, live, self.rollout.prune);
        let narrowed = Vec::from_iter(record.objects.iter().filter(|object| {
            network::is_transitional(object, live) && !is_untouched(record, object)
        }));

        let wanted = BTreeSet::from_iter(record.objects.iter().map(display_name));
        let routes = live.of_kinds(&ROUTES).filter(|route| !wanted.contains(&display_name(route)));
        let (workloads, others): (Vec<_>, Vec<_>) =
            removed.into_iter().chain(routes).partition(|object| is_among(object, &WORKLOADS));

        if !(workloads.is_empty() && others.is_empty() && narrowed.is_empty()) {
            self.clocks.wake_within(POLL_INTERVAL);
            if !self.has_propagated() {
                return;
            }

            // A pod that is being stopped may still need its peers' old names and policies.
            let stopping = stopping::next(&workloads, live, now);
            stopping.due.into_iter().for_each(|workload| self.delete(workload));
            if !stopping.is_done || live.all_pods().any(|pod| stopping::is_stopping(pod, now)) {
                return;
            }
        }

        others.into_iter().for_each(|object| self.delete(object));
        self.steps.extend(narrowed.into_iter().cloned().map(Step::Apply));
        self.rollout.stage = Stage::Ended;
    }
}
