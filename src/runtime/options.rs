//! The kubelet's flags, which servers and agents share.

use clap::Args;

use super::cgroups::CgroupOptions;
use super::images::options::ImageOptions;

/// The kubelet's flags. `Default` must equal the flags' defaults.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct KubeletOptions {
    #[command(flatten)]
    pub cgroups: CgroupOptions,
    #[command(flatten)]
    pub images: ImageOptions,
}
