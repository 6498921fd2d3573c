//! Tests that the executable's settings reach jemalloc.

use std::process::Command;

use crate::support::process::CLUSTERD;

#[test]
fn jemalloc_accepts_the_settings_that_reuse_freed_memory() {
    let mut command = Command::new(&*CLUSTERD);
    let output = command.arg("--version").env("MALLOC_CONF", "confirm_conf:true").output().unwrap();

    let report = String::from_utf8_lossy(&output.stderr);
    let settings = [
        "narenas_ratio:1",
        "oversize_threshold:0",
        "lg_extent_max_active_fit:63",
        "slab_sizes:1-640:1",
    ];
    for setting in settings {
        assert!(report.contains(&format!("Set conf value: {setting}\n")), "{report}");
    }
}
