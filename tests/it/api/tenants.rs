//! The quick part of `scripts/tenant-test`, on a master without a node.

use std::process::Command;

use crate::extensions::Master;
use crate::support::process::CLUSTERD;

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests");

#[tokio::test]
async fn each_kind_and_route_of_a_namespace_has_a_large_input() {
    let mut master = Master::stopped("m", "127.0.0.1");
    master.restart().await;

    let mut command = Command::new("python3");
    command.arg("-B").arg(format!("{TESTS}/suites/tenant-test/coverage.py"));
    command.env("PYTHONPATH", TESTS).env("CLUSTERD_BIN", &*CLUSTERD);
    let output = command.arg(master.path("kubeconfig")).arg(master.path("data/pki")).output();

    let output = output.expect("python3 is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
