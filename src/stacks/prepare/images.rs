//! Finds the image for which each name of a revision stands, as `docker compose up` would.
//!
//! An image that a node has is used, and one that no node has is pulled. `pull_policy` and `--pull` ask the
//! registry more often. Services that name the same image get the same one.

use std::collections::BTreeMap;

use futures::{FutureExt, StreamExt, stream};

use super::Preparation;
use super::admission::Admitted;
use crate::compose::record::{ImageRecord, Pull, Record};
use crate::model::shared_images::reference::canonical_name;
use crate::model::stack::images::{Pin, familiar_name, repository_of_build};
use crate::model::stack::node_calls::{Answer, ImageAction, Question};
use crate::stacks::error::{Refusals, Result};
use crate::stacks::wanted::Wanted;
use crate::stacks::{left_images, nodes};

const CONCURRENT_PULLS: usize = 4;

/// What the nodes have under a name, in the order of preference.
type Sightings = Vec<(String, Pin)>;

impl Preparation<'_> {
    /// Adds the images that `record` lacks. One that no node can resolve stays without an entry.
    pub(super) async fn resolve_images(
        &self,
        record: &mut Record,
        pods: &BTreeMap<String, Admitted>,
        latest: Option<&Record>,
    ) -> Result<()> {
        let mut known = left_images::read(&self.live);
        for (name, image) in latest.iter().flat_map(|latest| &latest.images) {
            known.insert(canonical_name(name), image.clone());
        }
        let earlier = |name: &str| {
            let same = latest.and_then(|latest| latest.images.get(name));
            same.or_else(|| known.get(&canonical_name(name)))
        };

        let mut images = BTreeMap::new();
        let mut requests = BTreeMap::new();

        for (service_name, admitted) in pods {
            let service = &record.services[service_name];
            let name = service.image.as_str();
            if record.images.contains_key(name) {
                continue;
            }
            if admitted.refusal.is_some() {
                images.extend(earlier(name).map(|image| (name.to_owned(), image.clone())));
                continue;
            }

            let running = self.live.running_pods(&service.manifest);
            let wanted = Wanted { service: service_name, pod: &admitted.pod, running, name };
            let pull = self.policy(name, service.pull);
            let (_, most_eager) = requests.entry(name).or_insert((wanted, pull));
            *most_eager = more_eager(*most_eager, pull);
        }

        let builds = self.pushed_builds(requests.keys().copied()).await?;
        let mut searches = Vec::new();
        for (name, (wanted, pull)) in &requests {
            match builds.get(familiar_name(name)) {
                Some(image) => drop(images.insert((*name).to_owned(), image.clone())),
                None => searches.push(
                    self.resolve(wanted, *pull, earlier(name)).map(|found| (*name, found)).boxed(),
                ),
            }
        }

        let mut refusals = Refusals::default();
        for (name, found) in
            stream::iter(searches).buffered(CONCURRENT_PULLS).collect::<Vec<_>>().await
        {
            images.extend(refusals.note(found)?.flatten().map(|image| (name.to_owned(), image)));
        }
        for (name, (wanted, _)) in &requests {
            if let Some((old, new)) = earlier(name).zip(images.get(*name)) {
                refusals.note(self.check_unattended(wanted, &old.pin, &new.pin).await)?;
            }
        }
        record.images.extend(images);
        refusals.finish()
    }

    fn policy(&self, name: &str, wanted: Pull) -> Pull {
        match repository_of_build(name) {
            // Docker Hub must not be asked for a build whose name has no registry.
            Some(repository) if !repository.contains('/') => Pull::Never,
            Some(_) => Pull::IfMissing,
            None if self.is_rollback() && wanted != Pull::Never => Pull::IfMissing,
            None => wanted,
        }
    }

    /// A node may not yet know of a build that has just been pushed, so the master's list decides. A build
    /// that is still being pushed gets the pin that it will have.
    async fn pushed_builds(
        &self,
        mut names: impl Iterator<Item = &str> + Send,
    ) -> Result<BTreeMap<String, ImageRecord>> {
        if !names.any(|name| repository_of_build(name).is_some()) {
            return Ok(BTreeMap::new());
        }

        let scope = self.scope();
        let pushed = scope.context.pushed_images.usable_in(&scope.namespace).await?.into_iter();
        let builds = pushed.filter(|image| {
            image.namespace == scope.namespace && repository_of_build(&image.name).is_some()
        });
        let stored = builds.map(|image| (image.name, image.id.to_string()));

        // A node ignores the ID in a pin unless the pod's namespace has that image, so any ID is harmless.
        let pending = self.stack.spec.pending_builds.clone();
        let entries = stored.chain(pending).map(|(name, pushed)| {
            let pin = Pin { pushed, ..Pin::default() };
            (familiar_name(&name).to_owned(), ImageRecord { pin, ..ImageRecord::default() })
        });
        Ok(entries.collect())
    }

    pub(super) fn nodes_for(&self, wanted: &Wanted<'_>) -> Vec<String> {
        wanted.nodes(&self.nodes)
    }

    pub(super) async fn ask_for_image(
        &self,
        wanted: &Wanted<'_>,
        nodes: &[String],
        action: ImageAction,
    ) -> Result<BTreeMap<String, Answer>> {
        let scope = self.scope();
        let question = Question::Image(wanted.question(scope, action).await?);
        nodes::insist(&scope.context.nodes, nodes, &question)
            .await
            .map_err(|error| wanted.lacks_image(&error.to_string()))
    }

    async fn resolve(
        &self,
        wanted: &Wanted<'_>,
        pull: Pull,
        earlier: Option<&ImageRecord>,
    ) -> Result<Option<ImageRecord>> {
        let mut nodes = self.nodes_for(wanted);
        let mut answers = self.ask_for_image(wanted, &nodes, ImageAction::Look).await?;
        nodes.retain(|node| answers.contains_key(node));
        let Some(first_node) = nodes.first_chunk::<1>() else { return Ok(earlier.cloned()) };

        let sightings =
            Sightings::from_iter(nodes.iter().filter_map(|node| match answers.remove(node)? {
                Answer::Image(pin) => Some((node.clone(), pin)),
                _ => None,
            }));
        let seen =
            sightings.iter().filter_map(|(node, pin)| Some((node.clone(), id(pin)?.clone())));
        let pulled_at = earlier.and_then(|earlier| earlier.pulled_at);
        let mut image = ImageRecord { pin: Pin::default(), seen: seen.collect(), pulled_at };

        let now = self.scope().context.clock.now();
        let age = pulled_at.map(|time| now.duration_since(time).as_secs().unsigned_abs());
        let is_due = matches!(pull, Pull::After(period) if age.is_none_or(|age| age >= period));
        if !is_due {
            if let Some(earlier) = earlier.filter(|earlier| moved(earlier, &sightings).is_none())
                && self.can_get(wanted, first_node, &earlier.pin, &sightings).await?
            {
                return Ok(Some(ImageRecord { pin: earlier.pin.clone(), ..image }));
            }
            if let Some(pin) = choose(earlier, &sightings) {
                return Ok(Some(ImageRecord { pin, ..image }));
            }
        }
        if pull == Pull::Never {
            return Err(wanted.lacks_image("no node has it, and it is never pulled"));
        }

        (self.report)(format!("{}: pulling {}", wanted.service, wanted.name));
        match self.ask_for_image(wanted, first_node, ImageAction::Pull).await?.pop_first() {
            Some((node, Answer::Image(pin))) => {
                image.seen.extend(id(&pin).map(|id| (node, id.clone())));
                Ok(Some(ImageRecord { pin, pulled_at: Some(now), ..image }))
            }
            Some((_, Answer::No(reason))) => Err(wanted.lacks_image(&reason)),
            // Only the pod itself can pull the image. It is pinned once it runs.
            _ => Ok(None),
        }
    }

    /// Whether the image of the latest revision is still to be had, even if it has lost its tag.
    async fn can_get(
        &self,
        wanted: &Wanted<'_>,
        node: &[String],
        pin: &Pin,
        sightings: &Sightings,
    ) -> Result<bool> {
        if sightings.iter().any(|(_, seen)| seen.is_same_image(pin)) {
            return Ok(true);
        }
        if !pin.pushed.is_empty() {
            return Ok(false);
        }

        let answers = self.ask_for_image(wanted, node, wanted.get(Some(pin))).await?;
        Ok(answers.values().any(|answer| *answer == Answer::Yes))
    }
}

pub(super) fn id(pin: &Pin) -> Option<&String> {
    pin.identities().next()
}

fn more_eager(first: Pull, second: Pull) -> Pull {
    match (first, second) {
        (Pull::After(first), Pull::After(second)) => Pull::After(first.min(second)),
        (Pull::After(_), _) | (_, Pull::Never) => first,
        _ => second,
    }
}

/// Returns the image to which a node's tag has moved since the latest revision.
fn moved<'a>(earlier: &ImageRecord, sightings: &'a Sightings) -> Option<&'a Pin> {
    let is_any_known = sightings.iter().any(|(node, _)| earlier.seen.contains_key(node));
    let changed = sightings.iter().find(|(node, pin)| match earlier.seen.get(node) {
        Some(seen) => Some(seen) != id(pin) && !pin.is_same_image(&earlier.pin),
        None => !is_any_known,
    });
    changed.map(|(_, pin)| pin).filter(|pin| !pin.is_same_image(&earlier.pin))
}

/// Returns the pin of the image that the nodes have now.
fn choose(earlier: Option<&ImageRecord>, sightings: &Sightings) -> Option<Pin> {
    let moved = earlier.and_then(|earlier| moved(earlier, sightings));
    let mut pin = moved.or(sightings.first().map(|(_, pin)| pin))?.clone();
    if !pin.digest.is_empty() || !pin.pushed.is_empty() {
        return Some(pin);
    }

    // Without a registry, each node may have built the image itself. One that still has the earlier image
    // must not run that in place of the new one.
    for (node, other) in sightings {
        let is_old = earlier.is_some_and(|earlier| {
            other.is_same_image(&earlier.pin) || earlier.seen.get(node) == id(other)
        });
        if !is_old && !other.is_same_image(&pin) {
            pin.ids.extend(other.ids.iter().cloned());
        }
    }
    Some(pin)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sightings(tags: &[(&str, &str)]) -> Sightings {
        let pin = |id: &str| Pin { ids: vec![id.to_owned()], ..Pin::default() };
        tags.iter().map(|&(node, id)| (node.to_owned(), pin(id))).collect()
    }

    #[test]
    fn only_a_tag_that_has_moved_is_a_new_image() {
        let seen =
            [("a", "v2"), ("b", "v1")].map(|(node, id)| (node.to_owned(), id.to_owned())).into();
        let earlier =
            ImageRecord { pin: sightings(&[("a", "v2")]).remove(0).1, seen, pulled_at: None };
        let chosen = |tags: &[(&str, &str)]| {
            let found = sightings(tags);
            moved(&earlier, &found)
                .and_then(|_pin| choose(Some(&earlier), &found))
                .map(|pin| pin.ids)
        };

        assert_eq!(chosen(&[("b", "v1"), ("a", "v2"), ("c", "v0")]), None);
        assert_eq!(chosen(&[("a", "v2"), ("b", "v2")]), None);
        assert_eq!(chosen(&[("a", "v2"), ("b", "v3")]), Some(vec!["v3".to_owned()]));
        assert_eq!(
            chosen(&[("c", "v3")]),
            Some(vec!["v3".to_owned()]),
            "the cluster has other nodes now"
        );
    }
}
