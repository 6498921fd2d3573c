//! Keeps the results of the checks in step with the history, and decides what may be updated. Pure functions.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};

use super::registries::Newest;
use crate::compose::names::label_value;
use crate::compose::record::{Pull, Record, ServiceRecord};
use crate::model::shared_images::reference::Reference;
use crate::model::stack::images::{Pin, repository_of_build};
use crate::model::stack::kind::{Outcome, Revision, StackStatus};
use crate::model::stack::new_images::{ImageCheck, ImageChecks, ImageState, Notice};
use crate::model::stack::update_window::AutoUpdate;
use crate::stdx::encoding::excerpt;

/// The status must fit into one object.
const IMAGES_MAX: usize = 100;
const TRIED_MAX: usize = 10;
const NAMED_MAX: usize = 3;
/// `sha256:` and twelve digits, which tell the notices of one tag apart.
const SHOWN_DIGEST_BYTES: usize = 19;
pub(super) const DAY: SignedDuration = SignedDuration::from_hours(24);
const HOUR: SignedDuration = SignedDuration::from_hours(1);

/// Returns the revision whose images serve. After a failed deployment, that is an earlier one.
pub(in crate::stacks) fn running(status: &StackStatus) -> Option<&Revision> {
    let mut accepted = status.history.iter().filter(|revision| revision.record.is_some());
    accepted.rfind(|revision| revision.outcome == Outcome::Succeeded).or(status.latest_accepted())
}

/// Returns the services by the names of their images. A service that has been left with an earlier image of
/// its name needs a deployment of its files first, and is left out.
pub(in crate::stacks) fn users(record: &Record) -> BTreeMap<&String, Vec<&ServiceRecord>> {
    let mut users = BTreeMap::<_, Vec<_>>::new();
    for service in record.services.values() {
        if !service.is_dormant && service.own_image.is_none() && !service.image.is_empty() {
            users.entry(&service.image).or_default().push(service);
        }
    }
    users
}

/// An image of a revision, and whether there is a tag to compare it with.
pub(in crate::stacks) enum Source<'a> {
    Registry(&'a Pin),
    /// With the reason.
    Skipped(&'static str),
}

pub(in crate::stacks) fn source<'a>(
    record: &'a Record,
    name: &str,
    users: &[&ServiceRecord],
) -> Source<'a> {
    match record.images.get(name).map(|image| &image.pin) {
        _ if repository_of_build(name).is_some() => Source::Skipped("It is a build."),
        _ if Reference::parse(name).has_digest() => Source::Skipped("The file names its digest."),
        _ if users.iter().any(|service| service.pull == Pull::Never) => {
            Source::Skipped("It is never pulled.")
        }
        Some(pin) if !pin.digest.is_empty() => Source::Registry(pin),
        _ => Source::Skipped("It has not come from a registry."),
    }
}

/// Lists the images of `running`, with what is known of them. Returns whether a result has become void.
pub(super) fn follow(checks: &mut ImageChecks, running: &Record, latest: &Record) -> bool {
    let mut earlier = std::mem::take(&mut checks.images);
    let users = users(running);
    checks.left_out = users.len().saturating_sub(IMAGES_MAX);

    let mut is_void = false;
    for (name, users) in users.into_iter().take(IMAGES_MAX) {
        let services = Vec::from_iter(users.iter().map(|own| own.workload.service.clone()));
        let mut image = ImageCheck { services, ..earlier.remove(name).unwrap_or_default() };
        let pin = match source(running, name, &users) {
            Source::Registry(pin) => pin,
            Source::Skipped(reason) => {
                let skipped = ImageCheck {
                    state: ImageState::Skipped,
                    message: reason.to_owned(),
                    services: image.services,
                    ..ImageCheck::default()
                };
                checks.images.insert(name.clone(), skipped);
                continue;
            }
        };

        let of_latest = latest.images.get(name).map_or(pin, |image| &image.pin);
        image.is_half_updated = !of_latest.is_same_image(pin);
        if image.running != pin.digest {
            image.running.clone_from(&pin.digest);
            image.update = None;
            if image.newest != pin.digest {
                is_void |= !std::mem::take(&mut image.newest).is_empty();
            }
        }

        let needs = users.iter().flat_map(|own| own.depends_on.keys()).chain(&image.services);
        image.needs = needs.map(|service| label_value(service)).collect();
        image.windows = users.iter().map(|own| own.workload.auto_update.clone()).collect();
        if image.windows.iter().all(Option::is_none) {
            image.windows.clear();
        }
        checks.images.insert(name.clone(), image);
    }
    is_void
}

/// Remembers the new images that a revision has, in the same write that accepts it. Its rollback may come
/// before the next look at the stack.
pub(in crate::stacks) fn note_accepted(status: &mut StackStatus, record: &Record) {
    for (name, image) in status.new_images.iter_mut().flat_map(|checks| &mut checks.images) {
        note_if_tried(image, record.images.get(name).map(|own| &own.pin));
    }
}

/// Remembers that the new image has been deployed, if it is among `pins`. The history forgets that in time.
fn note_if_tried<'a>(image: &mut ImageCheck, pins: impl IntoIterator<Item = &'a Pin>) {
    let Some(update) = &image.update else { return };
    let mut identities = pins.into_iter().flat_map(Pin::identities);

    if identities.any(|own| *own == update.id || *own == image.newest) && !is_tried(image) {
        image.tried.push(update.id.clone());
        image.tried.drain(..image.tried.len().saturating_sub(TRIED_MAX));
    }
}

fn is_tried(image: &ImageCheck) -> bool {
    image.update.as_ref().is_some_and(|update| image.tried.contains(&update.id))
}

/// Records what a check has found.
pub(super) fn record(name: &str, image: &mut ImageCheck, newest: Newest, status: &StackStatus) {
    image.error.clear();
    image.newest = newest.digest;
    image.update = newest.update;
    note_if_tried(image, status.history.iter().filter_map(|revision| revision.images.get(name)));
}

/// Returns the window in which a new image is applied, or why it is not. Most images have neither.
fn verdict<'a>(image: &'a ImageCheck, status: &StackStatus) -> Option<Verdict<'a>> {
    let update = image.update.as_ref()?;
    let held = |reason: String| Some(Verdict::Held(reason));
    if !update.caution.is_empty() {
        return held(format!(
            "It is never applied automatically, because {}. Migrate the data, or name the service \
             in `stack update`.",
            update.caution
        ));
    }
    if is_tried(image) {
        return held(
            "It has failed or was rolled back, so it is not applied automatically.".into(),
        );
    }

    let window = image.windows.first()?;
    let stopped = image.needs.intersection(&status.stopped).next();
    match (window, stopped) {
        (Some(_), Some(service)) => {
            held(format!("It is not applied automatically while {service} is stopped."))
        }
        (Some(window), None) if image.windows.len() == 1 => Some(Verdict::Automatic(window)),
        _ => held(
            "It is not applied automatically, because its services differ in `auto_update`.".into(),
        ),
    }
}

enum Verdict<'a> {
    Automatic(&'a AutoUpdate),
    Held(String),
}

/// Returns the images that may be applied in their windows, by their names.
pub(super) fn automatic<'a>(
    checks: &'a ImageChecks,
    status: &StackStatus,
) -> BTreeMap<&'a String, &'a AutoUpdate> {
    let windows = checks.images.iter().filter_map(|(name, image)| match verdict(image, status)? {
        Verdict::Automatic(window) => Some((name, window)),
        Verdict::Held(_) => None,
    });
    windows.collect()
}

/// Whether an update of these images would deploy again what has failed. That is so unless only updates have
/// failed, and it replaces all their images.
pub(super) fn repeats_failure(
    checks: &ImageChecks,
    status: &StackStatus,
    is_replaced: impl Fn(&String) -> bool,
) -> bool {
    let accepted = status.history.iter().rev().filter(|revision| revision.record.is_some());
    let mut failed = accepted.take_while(|revision| revision.outcome != Outcome::Succeeded);

    failed.any(|revision| !revision.is_update)
        || checks.images.iter().any(|(name, image)| image.is_half_updated && !is_replaced(name))
}

/// Sets the states, the messages, the notices and the summary. `obstacle` holds up all automatic updates.
pub(super) fn explain(
    checks: &mut ImageChecks,
    status: &StackStatus,
    obstacle: Option<&str>,
    now: Timestamp,
) {
    for (name, image) in checks.images.iter_mut().filter(|(_, image)| !image.running.is_empty()) {
        let outlook = verdict(image, status).map(|verdict| match (verdict, obstacle) {
            (Verdict::Held(reason), _) => reason,
            (_, Some(obstacle)) => format!("Its automatic update waits, because {obstacle}."),
            (Verdict::Automatic(window), None) => {
                format!("It is applied automatically at {window}.")
            }
        });
        if let Some(update) = image.update.as_ref().filter(|_update| !is_tried(image))
            && status.copy.is_none()
            && image.notice.as_ref().is_none_or(|notice| notice.id != update.id)
        {
            let services = name_some(image.services.iter());
            let digest = excerpt::first_bytes(&image.newest, SHOWN_DIGEST_BYTES);
            let text = format!(
                "a new image of {name} for {services} ({digest}). {}",
                outlook.as_deref().unwrap_or("")
            );
            let text = text.trim_end().to_owned();
            image.notice = Some(Notice { id: update.id.clone(), time: now, text });
        }

        let error =
            (!image.error.is_empty()).then(|| format!("The check has failed: {}.", image.error));
        image.message = Vec::from_iter(outlook.into_iter().chain(error)).join(" ");
        image.state = match image {
            ImageCheck { update: Some(_), .. } => ImageState::NewImage,
            _ if !image.error.is_empty() => ImageState::CheckFailed,
            _ if image.newest.is_empty() => ImageState::NotChecked,
            _ => ImageState::UpToDate,
        };
    }
    checks.summary = summarize(checks);
}

fn summarize(checks: &ImageChecks) -> String {
    let images = || checks.images.values();
    let has = |state| images().any(|image| image.state == state);
    let has_error = images().any(|image| !image.error.is_empty());

    let new = images().filter(|image| image.update.is_some()).flat_map(|image| &image.services);
    let new = name_some(BTreeSet::from_iter(new).into_iter());
    match (new.is_empty(), has_error) {
        (false, false) => format!("new: {new}"),
        (false, true) => format!("new: {new}; check failed"),
        (true, true) => "check failed".to_owned(),
        _ if has(ImageState::NotChecked) || checks.left_out > 0 => "not checked".to_owned(),
        _ if has(ImageState::UpToDate) => "up to date".to_owned(),
        _ => String::new(),
    }
}

fn name_some<'a>(names: impl ExactSizeIterator<Item = &'a String>) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    let named = Vec::from_iter(names.take(NAMED_MAX).map(String::as_str)).join(", ");
    if more == 0 { named } else { format!("{named} and {more} more") }
}

/// Returns when to check next. `slot` is the stack's time of day, in seconds since midnight UTC.
///
/// A failed check is repeated after an hour, and then ever more rarely.
pub(super) fn next_check(now: Timestamp, slot: i64, failures: u32) -> Timestamp {
    let earliest = now + HOUR;
    let wait = (slot - earliest.as_second()).rem_euclid(DAY.as_secs());
    let daily = earliest + SignedDuration::from_secs(wait);

    match failures {
        1..=4 => daily.min(now + HOUR * (1 << (failures - 1))),
        _ => daily,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::record::ImageRecord;
    use crate::model::stack::new_images::NewImage;

    const NAME: &str = "web:1";

    fn revision(digest: &str) -> Record {
        let mut service = ServiceRecord { image: NAME.to_owned(), ..ServiceRecord::default() };
        service.workload.service = "web".to_owned();
        service.workload.auto_update = Some(AutoUpdate::default());

        let pin = Pin { digest: digest.to_owned(), ..Pin::default() };
        Record {
            services: [("web".to_owned(), service)].into(),
            images: [(NAME.to_owned(), ImageRecord { pin, ..ImageRecord::default() })].into(),
            ..Record::default()
        }
    }

    fn find(checks: &mut ImageChecks, digest: &str, id: &str) {
        let update = Some(NewImage { id: id.to_owned(), ..NewImage::default() });
        let newest = Newest { digest: digest.to_owned(), update };
        record(NAME, checks.images.get_mut(NAME).unwrap(), newest, &StackStatus::default());
    }

    #[test]
    fn an_image_that_was_rolled_back_is_not_applied_under_another_digest_either() {
        let [old, new] = ["old", "new"].map(revision);
        let checks = &mut ImageChecks::default();
        let status = &StackStatus::default();
        follow(checks, &old, &old);
        find(checks, "new", "second");
        assert_eq!(automatic(checks, status).len(), 1);

        let mut accepted = StackStatus { new_images: Some(checks.clone()), ..status.clone() };
        note_accepted(&mut accepted, &new);
        *checks = accepted.new_images.unwrap();
        assert!(!follow(checks, &new, &new));
        assert!(follow(checks, &old, &old));
        find(checks, "index with another platform", "second");
        assert!(automatic(checks, status).is_empty());

        find(checks, "fixed", "third");
        assert_eq!(automatic(checks, status).len(), 1);
    }

    #[test]
    fn the_next_check_is_at_the_stacks_time_unless_one_has_failed() {
        let at = |hours: i64| Timestamp::from_second(hours * 3600).unwrap();
        let slot = 10 * 3600;
        assert_eq!(next_check(at(2), slot, 0), at(10));
        assert_eq!(next_check(at(10), slot, 0), at(34));
        assert_eq!(next_check(at(10), slot, 3), at(14));
        assert_eq!(next_check(at(10), slot, 9), at(34));
    }
}
