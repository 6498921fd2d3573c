//! The executable's entry point, and the only place that exits the process.

use tikv_jemallocator::Jemalloc;

/// One allocator for Rust and RocksDB's C++. jemalloc returns freed memory to the operating system.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// jemalloc's settings: one arena for each core, instead of four. The variable `MALLOC_CONF` overrides them.
///
/// A large object passes through several threads, and no arena reuses the memory that another has just freed.
/// With more arenas, the peak is closer to the sum of all steps than to the largest one.
// SAFETY: jemalloc reads this symbol as a pointer to a C string.
#[allow(unsafe_code)]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 16] = b"narenas_ratio:1\0";

fn main() {
    // The scripts set this. For other builds, `build.rs` asks git.
    if let Some(commit) = option_env!("CLUSTERD_COMMIT") {
        clusterd::roles::set_commit(commit);
    }

    std::process::exit(clusterd::roles::main(std::env::args_os().collect()));
}
