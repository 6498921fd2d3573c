//! Gives the latest revision the images that its tags stand for now, and changes nothing else.
//!
//! An image is pulled by the digest that was judged, and the node's tag stays. So no other stack gets the
//! image, and the next deployment of the files does not bring back one that has been rolled back.

use std::collections::{BTreeMap, BTreeSet};

use super::images::id;
use super::{Preparation, Prepared};
use crate::compose::names::label_value;
use crate::compose::record::{ImageRecord, Record, ServiceRecord};
use crate::model::shared_images::reference::Reference;
use crate::model::stack::images::Pin;
use crate::model::stack::kind::{Outcome, Stack};
use crate::model::stack::new_images::Update;
use crate::model::stack::node_calls::{Answer, ImageAction};
use crate::stacks::error::{Error, Refusals, Result};
use crate::stacks::history::Acceptance;
use crate::stacks::new_images::plan::{self, Source};
use crate::stacks::new_images::registries::{Newest, Registries, Round};
use crate::stacks::objects::{display_name, service_label};
use crate::stacks::wanted::Wanted;

impl Preparation<'_> {
    pub(super) async fn update(&self, update: &Update) -> Result<Prepared> {
        let Stack { spec, status, .. } = self.stack;
        if spec.project.is_some() || spec.rollback.is_some() {
            let text = "a spec with `update` can have no `project` and no `rollback`";
            return Err(Error::Refused(text.to_owned()));
        }
        let Some(revision) = status.latest_accepted() else {
            return Err(Error::Refused("there is no revision to update; deploy first".to_owned()));
        };
        let mut record: Record =
            self.author.read(&revision.record.clone().unwrap_or_default()).await?;
        record.add_missing_policies();
        check_names(update, &record)?;

        let mut found = Acceptance::default();
        let images = self.pull_new_images(update, &record, &mut found).await?;
        let mut chosen = takers(&record, &images);
        record.images.extend(images);

        let has_succeeded = revision.outcome == Outcome::Succeeded;
        if has_succeeded {
            record.untouched.objects = record.objects.iter().map(display_name).collect();
        } else {
            // What has failed is deployed again, or this would count as a success without it.
            chosen.extend(record.services.keys().filter(|name| record.is_applied(name)).cloned());
        }

        if has_succeeded || revision.is_update {
            self.keep_scale(&mut record, &chosen);
        }

        let untouched = &mut record.untouched.services;
        untouched.extend(record.services.keys().map(|name| label_value(name)));
        untouched.extend(self.live.workloads().map(|own| service_label(own).to_owned()));
        chosen.iter().for_each(|name| _ = untouched.remove(&label_value(name)));

        found.expected = &status.expected_services & untouched;
        found.tasks = &revision.tasks & untouched;
        found.long_tasks = &revision.long_tasks & untouched;
        Ok(Prepared { record, found })
    }

    /// An update must not undo `ctl scale`, which may also have stopped a service.
    fn keep_scale(&self, record: &mut Record, chosen: &BTreeSet<String>) {
        for (_, service) in record.services.iter_mut().filter(|(name, _)| chosen.contains(*name)) {
            let object = &mut service.workload.object;
            let Some(live) = self.live.get(object) else { continue };
            if object["spec"]["replicas"].is_number() {
                object["spec"]["replicas"] = live["spec"]["replicas"].clone();
            }
        }
    }

    async fn pull_new_images(
        &self,
        update: &Update,
        record: &Record,
        found: &mut Acceptance,
    ) -> Result<BTreeMap<String, ImageRecord>> {
        let mut images = BTreeMap::new();
        let mut refusals = Refusals::default();
        let registries = Registries::default();

        for (name, users) in plan::users(record) {
            let service = &users[0].workload.service;
            let is_named = users.iter().any(|own| update.services.contains(&own.workload.service));
            let is_listed = update.digests.is_empty() || update.digests.contains_key(name);
            if !(is_listed && (is_named || update.services.is_empty())) {
                continue;
            }

            let pin = match plan::source(record, name, &users) {
                Source::Registry(pin) => pin,
                Source::Skipped(reason) => {
                    found.notes.push(format!("{service}: {name} is left as it is. {reason}"));
                    continue;
                }
            };
            let newest = self.newest(update, &registries, users[0], pin).await;
            let Some(Newest { digest, update: image }) = refusals.note(newest)? else { continue };

            match image {
                None => found.notes.push(format!("{service}: {name} is up to date")),
                Some(image)
                    if !image.caution.is_empty() && (self.stack.spec.unattended || !is_named) =>
                {
                    found.warnings.push(format!(
                        "{service} does not get the new image of {name}, because {}. Migrate the \
                         data, or name {service} in `stack update`",
                        image.caution
                    ));
                }
                Some(_) => {
                    let pulled = refusals.note(self.pull_digest(users[0], digest).await)?;
                    images.extend(pulled.map(|image| (name.clone(), image)));
                }
            }
        }
        refusals.finish().map(|()| images)
    }

    /// Returns what the request names of the latest check, or else asks the registry.
    async fn newest(
        &self,
        update: &Update,
        registries: &Registries,
        service: &ServiceRecord,
        running: &Pin,
    ) -> Result<Newest> {
        let name = &service.image;
        let checked = self.stack.status.new_images.as_ref().and_then(|own| own.images.get(name));
        if let Some(digest) = update.digests.get(name) {
            let checked = checked.filter(|checked| checked.newest == *digest).ok_or_else(|| {
                Error::Refused(format!("the latest check has not found that digest for {name}"))
            })?;
            return Ok(Newest { digest: digest.clone(), update: checked.update.clone() });
        }

        self.round(registries).newest(service, running, checked).await.map_err(
            |error| match error {
                Error::Refused(reason) => Error::Refused(format!("cannot check {name}: {reason}")),
                passing => passing,
            },
        )
    }

    /// Fails if a deployment that nobody watches finds another major version of a database under a tag. That
    /// can come from `pull_policy`, or from another stack's pull.
    pub(super) async fn check_unattended(
        &self,
        wanted: &Wanted<'_>,
        old: &Pin,
        new: &Pin,
    ) -> Result<()> {
        let spec = &self.stack.spec;
        let is_unattended = (spec.unattended || spec.commit.is_some()) && spec.project.is_some();
        if !is_unattended
            || old.is_same_image(new)
            || old.digest.is_empty()
            || new.digest.is_empty()
        {
            return Ok(());
        }

        let reason =
            match self.round(&Registries::default()).compare(wanted, old, &new.digest).await {
                Ok(Some(image)) if !image.caution.is_empty() => image.caution,
                Err(Error::Refused(reason)) => format!("it cannot be compared: {reason}"),
                other => return other.map(drop),
            };
        let Wanted { service, name, .. } = wanted;
        Err(Error::Refused(format!(
            "{service}: the new image of {name} needs a person, because {reason}; name a version \
             in the file, or name {service} in `stack update`"
        )))
    }

    fn round<'a>(&'a self, registries: &'a Registries) -> Round<'a> {
        Round {
            registries,
            scope: self.scope(),
            live: &self.live,
            nodes: &self.nodes,
            is_fresh: true,
        }
    }

    async fn pull_digest(&self, service: &ServiceRecord, digest: String) -> Result<ImageRecord> {
        let admitted = self.admit(&service.workload.object).await?;
        let wanted = Wanted {
            service: &service.workload.service,
            pod: &admitted.pod,
            running: self.live.running_pods(&service.manifest),
            name: &service.image,
        };
        if let Some(refusal) = &admitted.refusal {
            return Err(Error::Refused(format!("{}: {refusal}", wanted.service)));
        }

        // The tags that the nodes have now are older than this image, and must not replace it later.
        let mut nodes = self.nodes_for(&wanted);
        let tags = self.ask_for_image(&wanted, &nodes, ImageAction::Look).await?;
        nodes.retain(|node| tags.contains_key(node));
        nodes.truncate(1);
        let seen = tags.into_iter().filter_map(|(node, answer)| match answer {
            Answer::Image(pin) => Some((node, id(&pin)?.clone())),
            _ => None,
        });
        let seen = BTreeMap::from_iter(seen);

        (self.report)(format!("{}: pulling {}", wanted.service, wanted.name));
        let name = &format!("{}@{digest}", Reference::parse(wanted.name).repository());
        let exact = Wanted { name, ..wanted };
        match self.ask_for_image(&exact, &nodes, ImageAction::Pull).await?.into_values().next() {
            Some(Answer::Image(pin)) => {
                let pulled_at = Some(self.scope().context.clock.now());
                Ok(ImageRecord { pin: Pin { digest, ..pin }, seen, pulled_at })
            }
            Some(Answer::No(reason)) => Err(exact.lacks_image(&reason)),
            _ => Err(exact.lacks_image("no node can pull it before its pod runs")),
        }
    }
}

fn check_names(update: &Update, record: &Record) -> Result<()> {
    if let Some(name) = update.services.iter().find(|name| !record.services.contains_key(*name)) {
        return Err(Error::Refused(format!("the stack has no service {name:?}")));
    }
    match update.digests.keys().find(|name| !record.images.contains_key(*name)) {
        Some(name) => Err(Error::Refused(format!("the stack has no image {name:?}"))),
        None => Ok(()),
    }
}

/// Returns the services that have one of `images`, and those that restart with them.
fn takers(record: &Record, images: &BTreeMap<String, ImageRecord>) -> BTreeSet<String> {
    let users = plan::users(record).into_iter().filter(|(name, _)| images.contains_key(*name));
    let users = users.flat_map(|(_, users)| users).map(|own| own.workload.service.clone());
    let mut takers = BTreeSet::from_iter(users);

    let followers = record.services.iter().filter(|(_, service)| {
        let mut dependencies = service.depends_on.iter();
        !service.is_dormant && dependencies.any(|(name, own)| own.restart && takers.contains(name))
    });
    let followers = Vec::from_iter(followers.map(|(name, _)| name.clone()));
    takers.extend(followers);
    takers
}
