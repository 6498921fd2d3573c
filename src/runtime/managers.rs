//! The kubelet's node-wide managers and flags.

use std::sync::OnceLock;

use super::cgroups::CgroupManager;
use super::options::KubeletOptions;
use super::{Host, Node};

/// The kubelet's node-wide managers, kept out of the public [`Host`] struct.
#[derive(Default)]
pub(crate) struct Managers {
    options: OnceLock<KubeletOptions>,
    cgroups: CgroupManager,
}

impl Host {
    pub(crate) fn options(&self) -> &KubeletOptions {
        self.sources.managers.options.get_or_init(KubeletOptions::default)
    }

    pub(crate) fn cgroups(&self) -> &CgroupManager {
        &self.sources.managers.cgroups
    }
}

impl Node {
    /// Sets the kubelet's flags. Call it before [`Node::start`].
    pub(crate) fn set_options(&self, options: KubeletOptions) {
        self.host.sources.managers.options.get_or_init(|| options);
    }
}
