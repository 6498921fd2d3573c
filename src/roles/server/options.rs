//! The server's flags that are not part of the public configuration type.

use clap::Args;

use super::components::Feature;
use crate::runtime::options::KubeletOptions;

/// The server's flags that are not part of the public configuration type.
#[derive(Args, Clone, Debug)]
pub struct AdditionalOptions {
    /// Built-in features to disable; use the same list on every master
    #[arg(long, value_name = "FEATURE", value_enum, value_delimiter = ',')]
    pub disable: Vec<Feature>,
    #[command(flatten)]
    pub machine: crate::config::MachineOptions,
    #[command(flatten)]
    pub kubelet: KubeletOptions,
}
