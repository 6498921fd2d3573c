//! Parses a flag that names a time in the past.

use jiff::Timestamp;

use crate::object::time;
use crate::stdx::encoding::duration;

pub(super) fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    let ago = duration::parse_with_days(text);
    let time = time::parse(text).or_else(|| Timestamp::now().checked_sub(ago?).ok());
    time.ok_or("use a duration like 15m or 2d, or a time like 2026-01-31T12:00:00Z")
}
