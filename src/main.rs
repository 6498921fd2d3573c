//! The executable's entry point, and the only place that exits the process.

use tikv_jemallocator::Jemalloc;

/// One allocator for Rust and RocksDB's C++. jemalloc returns freed memory to the operating system.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() {
    // The scripts set this. For other builds, `build.rs` asks git.
    if let Some(commit) = option_env!("CLUSTERD_COMMIT") {
        clusterd::roles::set_commit(commit);
    }

    std::process::exit(clusterd::roles::main(std::env::args_os().collect()));
}
