//! The executable's entry point, and the only place that exits the process.

use tikv_jemallocator::Jemalloc;

/// One allocator for Rust and RocksDB's C++. jemalloc returns freed memory to the operating system.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() {
    std::process::exit(clusterd::roles::main(std::env::args_os().collect()));
}
