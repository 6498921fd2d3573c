//! Decides which builds of a deployment run at the same time.
//!
//! A build waits for an earlier one if it may use that one's image or its cached steps. A build that
//! repeats an earlier one does not run at all.

use std::path::Path;

use crate::compose::project::builds::Build;
use crate::compose::project::model::Service;
use crate::model::stack::images::{familiar_name, repository};

/// The build of one service.
pub(super) struct Job<'a> {
    pub name: &'a str,
    pub service: &'a Service,
    pub build: &'a Build,
    pub image: String,
    /// An earlier service whose build gives the same image.
    pub twin: Option<&'a str>,
}

impl Job<'_> {
    fn repositories(&self) -> impl Iterator<Item = &str> {
        let names = self.build.tags.iter().chain([&self.image]);
        names.map(|name| repository(familiar_name(name)))
    }

    /// Returns the texts that may name other images, or `None` if those names cannot be known.
    fn sources(&self) -> Option<Vec<String>> {
        let build = self.build;
        let path =
            Path::new(&build.context).join(build.dockerfile.as_deref().unwrap_or("Dockerfile"));
        let text =
            build.dockerfile_inline.clone().or_else(|| std::fs::read_to_string(path).ok())?;

        let has_variable = |line: &str| line.to_lowercase().contains("from") && line.contains('$');
        if text.lines().any(has_variable) || build.bases().next().is_some() {
            return None;
        }
        Some(build.additional_contexts.values().cloned().chain([text]).collect())
    }

    fn may_depend_on(&self, other: &Job<'_>) -> bool {
        let shares_steps = self.build.context == other.build.context
            && self.build.dockerfile == other.build.dockerfile;
        shares_steps || self.may_use_names_of(other)
    }

    fn may_use_names_of(&self, other: &Job<'_>) -> bool {
        let Some(sources) = self.sources() else { return true };
        other.repositories().any(|name| {
            sources.iter().any(|text| text.contains(name))
                || self.repositories().any(|own| own == name)
        })
    }

    /// Returns the service of the last job that is the same, unless a job since may change the result.
    pub(super) fn find_twin<'a>(&self, earlier: &[Job<'a>]) -> Option<&'a str> {
        let is_same = |other: &Job<'_>| {
            self.build == other.build && self.service.platform == other.service.platform
        };
        let last = earlier.iter().rfind(|other| is_same(other) || self.may_use_names_of(other))?;
        is_same(last).then_some(last.name)
    }
}

/// Splits the jobs, in their order, into batches of at most `jobs_max` that do not affect each other.
pub(super) fn batches(jobs: Vec<Job<'_>>, jobs_max: usize) -> Vec<Vec<Job<'_>>> {
    let mut batches: Vec<Vec<Job<'_>>> = Vec::new();
    for job in jobs {
        let conflicts = |other: &Job<'_>| job.may_depend_on(other) || other.may_depend_on(&job);
        match batches.last_mut() {
            Some(last) if last.len() < jobs_max && !last.iter().any(conflicts) => last.push(job),
            _ => batches.push(vec![job]),
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_builds_that_cannot_affect_each_other_share_a_batch() {
        let project = crate::compose::project::from_text("services: {web: {build: .}}").unwrap();
        let service = &project.services["web"];
        let build = |context: &str, text: &str| Build {
            context: context.to_owned(),
            dockerfile_inline: Some(text.to_owned()),
            ..Build::default()
        };
        let first = build("/first", "FROM debian");

        for (second, image, jobs_max, expected) in [
            (build("/second", "FROM debian"), "shop-web", 2, 1),
            (build("/second", "FROM debian"), "shop-web", 1, 2),
            (build("/second", "FROM debian"), "shop-base:2", 2, 2),
            (build("/second", "FROM shop-base"), "shop-web", 2, 2),
            (build("/second", "FROM $BASE"), "shop-web", 2, 2),
            (build("/first", "FROM debian"), "shop-web", 2, 2),
        ] {
            let jobs = vec![
                Job {
                    name: "base",
                    service,
                    build: &first,
                    image: "shop-base".to_owned(),
                    twin: None,
                },
                Job { name: "web", service, build: &second, image: image.to_owned(), twin: None },
            ];
            assert_eq!(batches(jobs, jobs_max).len(), expected, "{image} of {second:?}");
        }
    }

    #[test]
    fn a_build_repeats_the_same_one_unless_its_base_is_built_between_them() {
        let text = "services:
          a: {build: &app {context: ., dockerfile_inline: FROM shop-d}}
          b: {build: {<<: *app, args: {LEVEL: '1'}}}
          c: {build: *app}
          d: {build: {context: ., dockerfile_inline: FROM debian}}
          e: {build: *app}
          f: {build: *app, platform: linux/arm64}";
        let project = crate::compose::project::from_text(text).unwrap();

        let mut jobs = Vec::new();
        for (name, service) in &project.services {
            let build = service.build.as_ref().unwrap();
            let job = Job { name, service, build, image: format!("shop-{name}"), twin: None };
            jobs.push(Job { twin: job.find_twin(&jobs), ..job });
        }
        let twins = Vec::from_iter(jobs.iter().map(|job| job.twin));
        assert_eq!(twins, [None, None, Some("a"), None, None, None]);
    }
}
