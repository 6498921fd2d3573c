//! Limits a deployment to the services that it names, and to their dependencies.
//!
//! The record of such a deployment still describes the whole stack: it has the chosen services from the new
//! files, and the others as they were deployed. So a rollback to it restores what really ran.

use std::collections::{BTreeMap, BTreeSet};

use super::Preparation;
use crate::compose::convert::External;
use crate::compose::names::label_value;
use crate::compose::record::{ImageRecord, Record, ServiceRecord, Untouched};
use crate::object::{Value, meta};
use crate::stacks::error::{Error, Result};
use crate::stacks::history::{Acceptance, last_success_before};
use crate::stacks::objects::{
    ROUTES, SERVICE, display_name, is_among, items, kind, service_label, texts_in,
};
use crate::stacks::plan::routes::{by_service, rules_of};

impl Preparation<'_> {
    /// Returns the record of a deployment that applies only the `chosen` services of `rendered`.
    pub(super) async fn limit(
        &self,
        mut rendered: Record,
        mut chosen: BTreeSet<String>,
        declared: &BTreeSet<String>,
        latest: Option<&Record>,
        found: &mut Acceptance,
    ) -> Result<Record> {
        let spec = &self.stack.spec;
        let deployed = self.deployed(latest).await?;
        let present = BTreeSet::from_iter(self.live.workloads().map(service_label));

        let mut dormant = BTreeSet::new();
        if spec.variables_only {
            chosen = self.takers_of_variables(&rendered, &deployed, found)?;
            let recorded = deployed.services.iter();
            dormant.extend(recorded.filter(|(_, own)| own.is_dormant).map(|(name, _)| name));
        } else if spec.prepares_only {
            chosen.retain(|name| {
                !(spec.services.contains(name) && present.contains(label_value(name).as_str()))
            });
            dormant.extend(&spec.services);
        }
        for (name, service) in &mut rendered.services {
            service.is_dormant = dormant.contains(name) && chosen.contains(name);
        }

        // `--prune` removes only what no file has, whatever the profiles.
        let names = declared.iter().chain(rendered.services.keys());
        let mut untouched = BTreeSet::from_iter(names.map(|name| label_value(name)));
        if !spec.prune {
            untouched.extend(present.iter().map(|&label| label.to_owned()));
            untouched.extend(deployed.services.keys().map(|name| label_value(name)));
        }
        for name in chosen.iter().chain(&rendered.replaced) {
            untouched.remove(&label_value(name));
        }

        let status = &self.stack.status;
        found.expected = &status.expected_services & &untouched;
        if let Some(revision) = status.latest_accepted() {
            found.tasks = &revision.tasks & &untouched;
            found.long_tasks = &revision.long_tasks & &untouched;
        }
        combine(rendered, &deployed, &chosen, untouched)
    }

    /// Returns the latest record. A service that has never kept running in that form has the form of the
    /// last success instead, or a later rollback would restore a version that does not work.
    async fn deployed(&self, latest: Option<&Record>) -> Result<Record> {
        let status = &self.stack.status;
        let mut record = latest.cloned().unwrap_or_default();
        let Some(revision) = status.latest_accepted().filter(|own| !own.unsettled.is_empty())
        else {
            return Ok(record);
        };

        let success = last_success_before(&status.history, revision.number);
        let parts = success.and_then(|success| success.record.as_ref());
        let success = self.scope().read_record_if_whole(parts).await?.unwrap_or_default();

        let labels = BTreeSet::from_iter(revision.unsettled.iter().map(|name| label_value(name)));
        record.services.retain(|name, _| !revision.unsettled.contains(name));
        record.objects.retain(|object| !labels.contains(service_label(object)));
        copy_services(&success, &labels, &mut record);
        Ok(record)
    }

    /// Returns the services that a change of variables applies to, which are those that have been deployed.
    fn takers_of_variables(
        &self,
        rendered: &Record,
        deployed: &Record,
        found: &mut Acceptance,
    ) -> Result<BTreeSet<String>> {
        for (name, service) in deployed.services.iter().filter(|(_, own)| !own.is_dormant) {
            if !rendered.services.contains_key(name) {
                let text = format!("{name} keeps its variables until it is deployed again");
                found.warnings.push(text);
            } else if service.is_outdated {
                return Err(Error::Refused(format!(
                    "the stack's files have changes for {name} that have not been deployed; deploy \
                     {name} first"
                )));
            }
        }

        let taking = rendered.services.iter().filter(|(name, service)| {
            deployed.services.contains_key(*name) || self.live.get(&service.manifest).is_some()
        });
        Ok(taking.map(|(name, _)| name.clone()).collect())
    }
}

/// Copies the services with these labels, their own objects, and the Secrets and PVCs that those name.
/// What `target` already has stays.
fn copy_services(source: &Record, labels: &BTreeSet<String>, target: &mut Record) {
    let services = source.services.iter().filter(|(name, _)| labels.contains(&label_value(name)));
    let services = BTreeMap::from_iter(services);

    // A one-off command needs only its service's policy.
    let dormant = services.values().filter(|service| service.is_dormant);
    let dormant = BTreeSet::from_iter(dormant.map(|service| service_label(&service.manifest)));
    let own = Vec::from_iter(source.objects.iter().filter(|object| {
        let label = service_label(object);
        let is_active = matches!(kind(object), "Service" | "CronJob");
        labels.contains(label) && !(is_active && dormant.contains(label))
    }));

    let manifests = services.values().map(|service| &service.manifest);
    copy_objects(source, &own, manifests.collect(), target);

    for (name, service) in services {
        let mut service = service.clone();
        if let Some(image) = source.images.get(&service.image) {
            let present = target.images.entry(service.image.clone()).or_insert(image.clone());
            if !present.pin.is_same_image(&image.pin) {
                service.own_image.get_or_insert(image.pin.clone());
            }
        }
        target.services.insert(name.clone(), service);
    }
}

/// Copies `objects`, and the Secrets, PVCs and external objects that they or `users` name.
fn copy_objects(source: &Record, objects: &[&Value], users: Vec<&Value>, target: &mut Record) {
    let used = texts_in(objects.iter().copied().chain(users));
    let data = source.objects.iter().filter(|object| {
        matches!(kind(object), "Secret" | "ConfigMap" | "PersistentVolumeClaim")
            && used.contains(meta::name(object))
    });

    let mut present = BTreeSet::from_iter(target.objects.iter().map(display_name));
    let new =
        data.chain(objects.iter().copied()).filter(|object| present.insert(display_name(object)));
    target.objects.extend(new.cloned());

    for external in source.external.iter().filter(|own| used.contains(own.name.as_str())) {
        let is_same =
            |other: &External| other.name == external.name && other.location == external.location;
        if !target.external.iter().any(is_same) {
            target.external.push(external.clone());
        }
    }
}

fn copy_routes(source: &Record, target: &mut Record) {
    let routes = Vec::from_iter(source.objects.iter().filter(|object| is_among(object, &ROUTES)));
    copy_objects(source, &routes, Vec::new(), target);
    target.sites.clone_from(&source.sites);
    target.replaced.clone_from(&source.replaced);
}

/// Returns a record with the `chosen` services of `rendered`, and the `untouched` ones of `deployed`.
fn combine(
    rendered: Record,
    deployed: &Record,
    chosen: &BTreeSet<String>,
    untouched: BTreeSet<String>,
) -> Result<Record> {
    let labels = BTreeSet::from_iter(chosen.iter().map(|name| label_value(name)));
    let mut record = Record::default();
    copy_services(&rendered, &labels, &mut record);

    // The sites are the stack's, and one object has them all. They change only if the deployment is about
    // them.
    let flags =
        |record: &Record| record.spec.as_ref().map_or(Vec::new(), |spec| spec.sites.clone());
    let is_applied = |name: &String| {
        let is_dormant = record.services.get(name).is_some_and(|service| service.is_dormant);
        !untouched.contains(&label_value(name)) && !is_dormant
    };
    let has_new_routes = flags(&rendered) != flags(deployed)
        || rendered.replaced != deployed.replaced
        || rendered.sites.iter().chain(&deployed.sites).any(|site| is_applied(&site.service));
    if has_new_routes {
        record.unrouted.extend(rendered.unrouted.iter().filter(|name| is_applied(name)).cloned());
        copy_routes(&rendered, &mut record);
    }

    let applied = record.objects.len();
    copy_services(deployed, &untouched, &mut record);
    if !has_new_routes {
        copy_routes(deployed, &mut record);
    }
    let objects = record.objects[applied..].iter().map(display_name).collect();

    for (name, service) in record.services.iter_mut().filter(|(name, _)| !chosen.contains(*name)) {
        let new = rendered.services.get(name);
        service.is_outdated = service.own_image.is_some()
            || (!service.is_dormant && has_other_routes(service, &rendered, deployed))
            || new.is_some_and(|new| new.workload.object != service.workload.object);
        if has_new_routes && !service.is_dormant {
            check_routes(name, service, &rendered, deployed)?;
        }
    }

    // A one-off command must not run with settings that the files no longer have.
    record.services.retain(|_, service| !(service.is_dormant && service.is_outdated));
    let untouched = Untouched { services: untouched, objects };
    let Record { spec, variables, copy, .. } = rendered;
    Ok(Record { spec, variables, copy, untouched, ..record })
}

/// Limits a project that has been converted again as `record` was.
pub(super) fn combine_again(mut rendered: Record, record: &Record) -> Result<Record> {
    let untouched = record.untouched.services.clone();
    let mut chosen = BTreeSet::from_iter(record.services.keys().cloned());
    chosen.retain(|name| !untouched.contains(&label_value(name)));

    for (name, service) in &mut rendered.services {
        service.is_dormant = !record.is_applied(name);
    }
    combine(rendered, record, &chosen, untouched)
}

fn has_other_routes(service: &ServiceRecord, rendered: &Record, deployed: &Record) -> bool {
    let name = meta::name(&service.manifest);
    rules_of(&rendered.objects, name) != rules_of(&deployed.objects, name)
}

/// Fails if the new routes would change the sites of a service that the deployment leaves alone. Its old
/// version may need the password that the new one does without.
fn check_routes(
    name: &str,
    service: &ServiceRecord,
    rendered: &Record,
    deployed: &Record,
) -> Result<()> {
    let object_name = meta::name(&service.manifest);
    let backends =
        |record: &Record| by_service(&record.objects).remove(object_name).unwrap_or_default();
    let old = backends(deployed);
    let new = backends(rendered);

    let own = deployed.objects.iter().filter(|object| SERVICE.matches(object));
    let own = own.filter(|object| meta::name(object) == object_name);
    let ports = Vec::from_iter(own.flat_map(|object| items(&object["spec"]["ports"])));
    let has_ports = new.iter().all(|backend| ports.iter().any(|port| port["port"] == backend.port));

    let is_routable = rendered.services.contains_key(name) && !rendered.unrouted.contains(name);
    let is_same = !has_other_routes(service, rendered, deployed);
    if is_same && has_ports && (old.is_empty() || is_routable) {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "this deployment changes the stack's sites, and those of {name} cannot be set without \
         deploying it; name {name} too"
    )))
}

/// Gives the untouched services their earlier images again, after those of the others have been resolved.
/// Two services may then have different images under one name.
pub(super) fn keep_images(record: &mut Record, earlier: &BTreeMap<String, ImageRecord>) {
    for (name, service) in &mut record.services {
        let Some(image) = earlier.get(&service.image) else { continue };
        let present = record.images.entry(service.image.clone()).or_insert(image.clone());
        if record.untouched.services.contains(&label_value(name))
            && !present.pin.is_same_image(&image.pin)
        {
            service.own_image.get_or_insert(image.pin.clone());
            service.is_outdated = true;
        }
    }
}
