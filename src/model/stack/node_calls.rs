//! What the stack controller asks a node: about images, about room for a pod, about ports, and about files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Secret};
use serde::{Deserialize, Serialize};

use super::images::Pin;
use super::new_images::NewImage;
use crate::stdx::net::port_holds::PortUser;

/// The node service that takes a [`Question`], and returns an [`Answer`].
pub(crate) const NODE_SERVICE: &str = "stacks";

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Question {
    Image(ImageQuestion),
    /// Would the node admit `pod`, once the pods with the UIDs in `replaces` are gone?
    Admit {
        pod: Box<Pod>,
        replaces: BTreeSet<String>,
    },
    /// What is the digest of the files at these paths? It is empty if one has changed after `since`.
    Files {
        paths: BTreeSet<String>,
        since: Option<Timestamp>,
    },
    /// Which of these paths exist, and which of those have any content?
    Paths(BTreeSet<String>),
    /// Replaces the IDs and digests of the images that garbage collection leaves alone.
    Keep(BTreeSet<String>),
    /// Which of these ports are in use on the host?
    Ports(BTreeSet<PublishedPort>),
}

/// A port that a stack publishes on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PublishedPort {
    pub number: u16,
    pub is_udp: bool,
    /// The address of a host port. A load balancer's port is at the node's addresses and at 127.0.0.1.
    pub address: Option<IpAddr>,
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.number, if self.is_udp { "udp" } else { "tcp" })
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ImageQuestion {
    pub namespace: String,
    pub name: String,
    pub action: ImageAction,
    /// The pull secrets that the service's pods have. The node tells only of images that those pods may use.
    pub pull_secrets: Vec<Secret>,
    /// A pod of the service on this node. A credential provider may need the token of a pod.
    pub pod: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ImageAction {
    /// Find what the name stands for on the node.
    Look,
    /// Pull the name from its registry.
    Pull,
    /// Get the image as a pod with this pin and this `imagePullPolicy` would.
    Get { pin: Option<Pin>, policy: String },
    /// Find the image that the question's pod runs.
    OfPod,
    /// Ask the name's registry, and pull nothing.
    Ask(TagQuestion),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum TagQuestion {
    /// For which digest does the tag stand?
    Digest,
    /// Is the image of `digest` the same as `running`, on the node's platform?
    Compare { running: Pin, digest: String },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Answer {
    Yes,
    /// The node lacks the image, or would not admit the pod, for this reason.
    No(String),
    Image(Pin),
    /// The image can be pulled only with the token of a pod, and the service has none on this node.
    NeedsPod,
    Digest(String),
    NewImage(NewImage),
    /// The registry wants no request for so many seconds, or has not said for how long if it is 0.
    RateLimited {
        seconds: u64,
    },
    /// The paths that exist, each with whether it is more than an empty directory.
    Paths(BTreeMap<String, bool>),
    PortsInUse(Vec<(PublishedPort, PortUser)>),
}
