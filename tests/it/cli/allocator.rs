//! Tests that the executable's settings reach jemalloc.

use std::process::Command;

use crate::support::process::CLUSTERD;

#[test]
fn jemalloc_accepts_one_arena_for_each_core() {
    let mut command = Command::new(&*CLUSTERD);
    let output = command.arg("--version").env("MALLOC_CONF", "confirm_conf:true").output().unwrap();

    let report = String::from_utf8_lossy(&output.stderr);
    assert!(report.contains("Set conf value: narenas_ratio:1\n"), "{report}");
}
