//! Parses the flags that limit disk space.

use crate::object::quantity::Quantity;

const SIZE_MIN: u64 = 1024 * 1024;

pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let bytes = Quantity::parse(text.trim()).ok().and_then(|it| u64::try_from(it.units()).ok());
    let bytes = bytes.filter(|bytes| *bytes >= SIZE_MIN);
    bytes.ok_or_else(|| "use a size of at least 1Mi, like 500Mi or 10Gi".to_owned())
}
