//! The executable's entry point, and the only place that exits the process.

use tikv_jemallocator::Jemalloc;

/// One allocator for Rust and RocksDB's C++. jemalloc returns freed memory to the operating system.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Makes jemalloc reuse the memory that was just freed. The variable `MALLOC_CONF` overrides these settings.
///
/// jemalloc keeps freed memory for ten seconds. Unless the next step of a large request can use that memory,
/// the peak is closer to the sum of all steps than to the largest one.
///
/// - `narenas_ratio` gives each core one arena instead of four, because arenas do not share memory.
/// - `oversize_threshold` removes the separate arena for allocations from 8 MiB.
/// - `lg_extent_max_active_fit` lets a small allocation take a part of a much larger freed block.
///
/// `slab_sizes` puts allocations of up to 640 bytes into groups of one page instead of up to seven. jemalloc
/// can return a group only when all of it is free, so one string that outlives its neighbours keeps less.
// SAFETY: jemalloc reads this symbol as a pointer to a C string.
#[allow(unsafe_code)]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 84] =
    b"narenas_ratio:1,oversize_threshold:0,lg_extent_max_active_fit:63,slab_sizes:1-640:1\0";

fn main() {
    // The scripts set this. For other builds, `build.rs` asks git.
    if let Some(commit) = option_env!("CLUSTERD_COMMIT") {
        clusterd::roles::set_commit(commit);
    }

    std::process::exit(clusterd::roles::main(std::env::args_os().collect()));
}
