//! The core API group. It also has the events.k8s.io Event, which shares storage with the core Event.

pub(super) mod configmap;
pub(super) mod endpoints;
pub(super) mod event;
mod key_pair;
pub(super) mod limitrange;
pub(super) mod namespace;
pub(super) mod node;
pub(super) mod persistentvolume;
pub(super) mod persistentvolumeclaim;
pub(super) mod pod;
pub(super) mod podtemplate;
pub(super) mod replicationcontroller;
pub(super) mod resourcequota;
pub(super) mod secret;
pub(super) mod service;
pub(super) mod serviceaccount;
