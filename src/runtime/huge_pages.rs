//! The huge pages that the host's administrator has reserved.

use std::path::Path;

use crate::object::quantity::Quantity;
use crate::object::well_known::HUGE_PAGES_PREFIX;
use crate::stdx::os::optional_io::or_log;

/// The host's pages of one size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pool {
    pub page_bytes: i64,
    pub pages: i64,
}

impl Pool {
    pub(super) fn resource_name(&self) -> String {
        format!("{HUGE_PAGES_PREFIX}{}", Quantity::from_bytes(self.page_bytes))
    }

    pub(super) fn bytes(&self) -> i64 {
        self.page_bytes.saturating_mul(self.pages)
    }
}

/// Returns a pool, possibly empty, for each page size of the kernel. Their sizes can change at any time.
pub(super) fn pools() -> Vec<Pool> {
    let dir = "/sys/kernel/mm/hugepages";
    let entries = or_log(std::fs::read_dir(dir), dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| read_pool(&entry.path())).collect()
}

/// Reads a directory such as `hugepages-2048kB`.
fn read_pool(dir: &Path) -> Option<Pool> {
    let (_, size) = dir.file_name()?.to_str()?.split_once('-')?;
    let kibibytes: i64 = size.strip_suffix("kB")?.parse().ok()?;

    let pages = or_log(std::fs::read_to_string(dir.join("nr_hugepages")), dir)?;
    Some(Pool { page_bytes: kibibytes << 10, pages: pages.trim().parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_is_read_from_the_directory_of_its_page_size() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("hugepages-1048576kB");
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("nr_hugepages"), "3\n").unwrap();

        let pool = read_pool(&dir).unwrap();
        assert_eq!(pool.resource_name(), "hugepages-1Gi");
        assert_eq!(pool.bytes(), 3 << 30);
    }
}
