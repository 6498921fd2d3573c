//! What a stack keeps of one revision: all that is needed to deploy it again without its files.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::convert::{External, Workload};
use super::names::label_value;
use super::project::forms;
use super::project::model::{Dependency, Service};
use super::project::stored::Variables;
use super::routes::Site;
use crate::model::stack::images::Pin;
use crate::model::stack::kind::StackSpec;
use crate::model::stack::staging::Original;
use crate::model::stack::system_paths::may_hold_data;
use crate::object::Value;

const DAY_SECONDS: u64 = 86_400;

/// One revision. It has the content of the stack's Secrets, so it is stored in Secrets too.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Record {
    /// What was submitted. A revision that the controller has taken over has no spec.
    pub spec: Option<StackSpec>,
    pub variables: Variables,
    /// The stack from which it is separated, if it is a revision of a staging copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<Original>,
    /// Everything but the workloads.
    pub objects: Vec<Value>,
    /// By the names in the Compose file.
    pub services: BTreeMap<String, ServiceRecord>,
    pub external: Vec<External>,
    /// The services of a reverse proxy, whose place the cluster's ingress takes.
    pub replaced: Vec<String>,
    pub sites: Vec<Site>,
    /// The services whose routes are missing, because their ports are still to be found.
    pub unrouted: BTreeSet<String>,
    /// By the names that the pods have for them.
    pub images: BTreeMap<String, ImageRecord>,
    /// What the deployment of chosen services has left as it was. A rollback to the revision applies all.
    pub untouched: Untouched,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Untouched {
    /// The labels of services, whether or not the record has them.
    pub services: BTreeSet<String>,
    /// The record's objects that only those services need, by names such as `service/web`.
    pub objects: BTreeSet<String>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceRecord {
    /// The workload as the project describes it.
    pub workload: Workload,
    /// The workload as it is applied, with the parts that depend on what ran before, such as a trial.
    pub manifest: Value,
    pub depends_on: BTreeMap<String, Dependency>,
    /// Whether the file has `update_config.order`.
    pub has_order: bool,
    /// Whether its failure in an update starts a rollback with data.
    pub rolls_back_data: bool,
    /// The time after which Docker calls a container unhealthy that never passed its check.
    pub health_seconds: u64,
    pub pull: Pull,
    /// The key of its image in [`Record::images`]. Admission may give pods another name than the file has.
    pub image: String,
    /// Its image, if another service has since been deployed with a newer one under the same name.
    pub own_image: Option<Pin>,
    /// Whether it has only been prepared for one-off commands, and gets no workload.
    pub is_dormant: bool,
    /// Whether the revision's files have changes for it that have not been deployed.
    pub is_outdated: bool,
}

/// The part of a [`Record`] that names its images. The workloads take far longer to decode.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RecordedImages {
    pub services: BTreeMap<String, ServiceImage>,
    pub images: BTreeMap<String, ImageRecord>,
}

/// The part of a [`ServiceRecord`] that names its image.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceImage {
    pub image: String,
    pub own_image: Option<Pin>,
}

/// When a deployment asks the registry for an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Pull {
    Never,
    #[default]
    IfMissing,
    /// If it is missing, or if the last pull was at least this many seconds ago.
    After(u64),
}

impl Pull {
    /// Returns a service's policy. `flag` is the value of `--pull`.
    pub(super) fn of(service: &Service, flag: Option<&str>) -> Self {
        let period = |text: &str| forms::period(text).map(|period| Self::After(period.as_secs()));
        let refresh = service.pull_refresh_after.as_deref().and_then(period);

        match flag.or(service.pull_policy.as_deref()).unwrap_or("refresh") {
            "never" => Self::Never,
            "always" => Self::After(0),
            "daily" => Self::After(DAY_SECONDS),
            "weekly" => Self::After(7 * DAY_SECONDS),
            "refresh" => refresh.unwrap_or_default(),
            other => other.strip_prefix("every_").and_then(period).unwrap_or_default(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ImageRecord {
    pub pin: Pin,
    /// The ID for which the name stood on each node. Only a change of that is a new image, so a node with an
    /// outdated tag never downgrades a service.
    pub seen: BTreeMap<String, String>,
    pub pulled_at: Option<Timestamp>,
}

impl Record {
    /// Whether two records differ in nothing but the text that tells their requests apart.
    pub(crate) fn has_content_of(mut self, other: &Self) -> bool {
        if let Some((own, other)) = self.spec.as_mut().zip(other.spec.as_ref()) {
            own.request.clone_from(&other.request);
        }
        self == *other
    }

    /// Returns the paths of hosts that the services bind, and that may hold data.
    pub(crate) fn bound_paths(&self) -> BTreeSet<&str> {
        let pods = self
            .services
            .values()
            .map(|service| &service.workload.object["spec"]["template"]["spec"]);
        let volumes = pods.filter_map(|pod| pod["volumes"].as_array()).flatten();
        let paths = volumes.filter_map(|volume| volume["hostPath"]["path"].as_str());
        paths.filter(|path| may_hold_data(std::path::Path::new(path))).collect()
    }

    pub(crate) fn pin_of<'a>(&'a self, service: &'a ServiceRecord) -> Option<&'a Pin> {
        service.own_image.as_ref().or(self.images.get(&service.image).map(|image| &image.pin))
    }

    /// Whether the deployment of this record applies a service's workload.
    pub(crate) fn is_applied(&self, name: &str) -> bool {
        let is_wanted = self.services.get(name).is_some_and(|service| !service.is_dormant);
        is_wanted && !self.untouched.services.contains(&label_value(name))
    }

    pub(crate) fn pins(&self) -> impl Iterator<Item = &Pin> {
        let own = self.services.values().filter_map(|service| service.own_image.as_ref());
        self.images.values().map(|image| &image.pin).chain(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::project::from_text;

    #[test]
    fn the_flag_replaces_the_pull_policy_of_the_file() {
        for (keys, flag, expected) in [
            ("", None, Pull::IfMissing),
            ("pull_policy: always", None, Pull::After(0)),
            ("pull_policy: always", Some("missing"), Pull::IfMissing),
            ("pull_policy: never", Some("always"), Pull::After(0)),
            ("pull_policy: every_1w2d", None, Pull::After(9 * DAY_SECONDS)),
            ("pull_policy: refresh, pull_refresh_after: 2h", None, Pull::After(7200)),
        ] {
            let project = from_text(&format!("services: {{web: {{image: web, {keys}}}}}")).unwrap();
            assert_eq!(Pull::of(&project.services["web"], flag), expected, "{keys}");
        }
    }
}
