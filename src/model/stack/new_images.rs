//! What a Stack has about new images: the request to take them, and the results of the daily check.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::kind::is_default;
use super::update_window::AutoUpdate;

/// On a Stack: any text. Changing it asks for a check now, after which [`ImageChecks::request`] repeats it.
/// It is no part of the spec, because a check must not overtake a deployment.
pub(crate) const CHECK_IMAGES: &str = "stack.clusterd.io/check-images";

/// A request to deploy the latest revision with the images that its tags stand for now.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Update {
    /// The services whose images to update. Without any, it is all, except for the databases that would get
    /// another major version.
    #[serde(skip_serializing_if = "is_default")]
    pub services: Vec<String>,
    /// Limits the update to these results of the latest check, by the names of the images.
    #[serde(skip_serializing_if = "is_default")]
    pub digests: BTreeMap<String, String>,
}

/// What the checks have found about the images of the revision that runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ImageChecks {
    /// A few words for a list of stacks, such as `new: db, web`. It is empty if no image can be checked.
    pub summary: String,
    /// The value of [`CHECK_IMAGES`] that has been answered.
    #[serde(skip_serializing_if = "is_default")]
    pub request: String,
    #[serde(skip_serializing_if = "is_default")]
    pub checked_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "is_default")]
    pub next_at: Option<Timestamp>,
    /// How many checks in a row have had an error.
    #[serde(skip_serializing_if = "is_default")]
    pub failures: u32,
    /// Identifies the records from which `images` was made.
    pub records: String,
    /// By the names that the pods have for them.
    pub images: BTreeMap<String, ImageCheck>,
    /// The number of images for which the status has no room, and which are not checked.
    #[serde(skip_serializing_if = "is_default")]
    pub left_out: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ImageState {
    #[default]
    NotChecked,
    UpToDate,
    NewImage,
    CheckFailed,
    /// There is no tag in a registry to compare it with.
    Skipped,
}

/// One image of the revision that runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ImageCheck {
    pub state: ImageState,
    /// What a user should know besides the state, in whole sentences.
    #[serde(skip_serializing_if = "is_default")]
    pub message: String,
    /// The names of the services that have this image.
    pub services: Vec<String>,
    /// The digest in the revision. It is empty if the image is skipped.
    #[serde(skip_serializing_if = "is_default")]
    pub running: String,
    /// The digest that the tag had at the last check that succeeded.
    #[serde(skip_serializing_if = "is_default")]
    pub newest: String,
    /// The image of `newest`, unless that is the one that runs.
    #[serde(skip_serializing_if = "is_default")]
    pub update: Option<NewImage>,
    /// Why the latest check has failed.
    #[serde(skip_serializing_if = "is_default")]
    pub error: String,
    /// The distinct settings of `services`, where `None` stands for a service without automatic updates.
    #[serde(skip_serializing_if = "is_default")]
    pub windows: BTreeSet<Option<AutoUpdate>>,
    /// The labels of the services that must not be stopped during an automatic update.
    #[serde(skip_serializing_if = "is_default")]
    pub needs: BTreeSet<String>,
    /// Whether a deployment that has not succeeded has given the name another image.
    #[serde(skip_serializing_if = "is_default")]
    pub is_half_updated: bool,
    /// The IDs of the latest new images that have been deployed, oldest first. If one is new again, it has
    /// failed or was rolled back.
    #[serde(skip_serializing_if = "is_default")]
    pub tried: Vec<String>,
    /// The news about the latest new image. It outlasts the update, which may be faster than a message.
    #[serde(skip_serializing_if = "is_default")]
    pub notice: Option<Notice>,
}

/// An image that differs from the one that a service runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NewImage {
    /// The digest of its configuration. Unlike the digest of the tag, it does not change with the images of
    /// other platforms.
    pub id: String,
    /// Why it may be unable to use the data of a database. Only a person who names the service can take it.
    #[serde(skip_serializing_if = "is_default")]
    pub caution: String,
}

/// What the receivers of alerts are told, once, about a new image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Notice {
    /// See [`NewImage::id`].
    pub id: String,
    pub time: Timestamp,
    pub text: String,
}
