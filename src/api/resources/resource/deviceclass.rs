//! DeviceClass.

use super::super::declarative::Declared;
use super::super::rules::Rule;

/// The DeviceClass's strategy.
pub(in super::super) const DEVICE_CLASS: Declared = Declared {
    rules: &[("spec", Rule::Check(super::devices::class))],
    generation: true,
    ..Declared::NONE
};
