//! Limits how much of the executable the kernel reads when a running service needs one page of its code.
//!
//! For each missing page, the kernel reads as much as the disk's `read_ahead_kb`, which is 128 KiB to several
//! MiB. The code that a node keeps running is spread thinly over the executable. So whenever a host that is
//! short of memory has dropped that code, the kernel would bring back several times as much.
//!
//! Since Linux 6.17, the kernel does not read code beyond the end of a mapping, so this module divides the
//! code into many short mappings. Older kernels still read ahead. They no longer map those pages, though,
//! and therefore drop them first.
//!
//! `MADV_RANDOM` is no alternative. Linux 6.17 ignores it for code. And from Linux 6.3 on, it hides the use
//! of a page from the kernel, which then drops the busiest code as readily as code that never runs.

use std::io;
use std::ops::Range;

/// The length of each mapping. A shorter one wastes less, but a mapping takes about 200 bytes in the kernel.
const MAPPING_BYTES: usize = 16 << 10;
/// Keeps a large development build far from `vm.max_map_count`, which is 65,530 by default.
const MAPPINGS_MAX: usize = 8192;

/// Limits the read-ahead of this process's code. Call it after start-up, which gains from long reads.
pub(crate) fn limit() {
    if let Err(error) = own_code().and_then(divide) {
        tracing::debug!(%error, "failed to limit the read-ahead of the executable");
    }
}

/// Returns the addresses of the mapping that holds this function.
fn own_code() -> io::Result<Range<usize>> {
    let address = (own_code as *const ()).addr();
    let maps = std::fs::read("/proc/self/maps")?;
    let maps = String::from_utf8_lossy(&maps);

    let code = maps.lines().filter_map(parse_addresses).find(|range| range.contains(&address));
    code.ok_or_else(|| io::Error::other("/proc/self/maps does not list the code"))
}

/// Parses the start of a line of `/proc/self/maps`, such as `1000-2000 r-xp`.
fn parse_addresses(line: &str) -> Option<Range<usize>> {
    let (start, end) = line.split_once(' ')?.0.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

/// Returns the length of the parts into which `code` is divided.
fn part_bytes(code: &Range<usize>) -> usize {
    code.len().div_ceil(MAPPINGS_MAX).next_power_of_two().max(MAPPING_BYTES)
}

/// Divides a mapping of code into short mappings.
///
/// The kernel joins neighbours that have the same flags, so every second one gets `MADV_DONTDUMP`. That flag
/// has no other effect here, because a core dump leaves out unmodified code by default.
fn divide(code: Range<usize>) -> io::Result<()> {
    let part = part_bytes(&code);
    for start in code.clone().step_by(part).skip(1).step_by(2) {
        let address = std::ptr::without_provenance_mut(start);
        let length = part.min(code.end - start);

        // SAFETY: this advice changes neither the contents nor the protection of any memory.
        #[allow(unsafe_code)]
        let result = unsafe { libc::madvise(address, length, libc::MADV_DONTDUMP) };
        if result != 0 {
            return Err(io::Error::last_os_error());
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_is_divided_into_short_mappings() {
        let code = own_code().unwrap();
        assert!(code.len() > 100 * MAPPING_BYTES, "{code:x?}");

        limit();

        let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
        let mappings = maps.lines().filter_map(parse_addresses);
        let parts: Vec<_> = mappings.filter(|part| code.contains(&part.start)).collect();
        assert!(parts.iter().all(|part| part.len() <= part_bytes(&code)));
        assert_eq!(parts.len(), code.len().div_ceil(part_bytes(&code)));
    }

    #[test]
    fn larger_code_gets_longer_mappings() {
        assert_eq!(part_bytes(&(0..100_000_000)), MAPPING_BYTES);
        assert_eq!(part_bytes(&(0..1_000_000_000)), 128 << 10);
    }
}
