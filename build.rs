//! Compiles the embedded programs (`embedded/`) into static executables, and generates the protobuf
//! messages of the etcd endpoint.
//!
//! Building the embedded images from source avoids a registry, a download and binaries in the repository.

use std::path::Path;
use std::process::Command;

fn main() {
    let base = ["--edition=2024", "--crate-type=bin", "-Copt-level=s", "-Cstrip=symbols"];
    let pause = [
        "-Cpanic=abort",
        "-Crelocation-model=static",
        "-Clink-arg=-nostartfiles",
        "-Clink-arg=-nostdlib",
        "-Clink-arg=-static",
    ];
    compile("pause", &[&base[..], &pause].concat());
    let sample = ["-Cpanic=abort", "-Ctarget-feature=+crt-static", "-Crelocation-model=static"];
    compile("sample", &[&base[..], &sample].concat());
    compile_messages("src/etcd/rpc.proto", "src/etcd");
}

/// Uses `Bytes` instead of `Vec<u8>`, so that values are not copied to or from the store.
fn compile_messages(file: &str, folder: &str) {
    println!("cargo::rerun-if-changed={file}");
    let made = prost_build::Config::new().bytes(["."]).compile_protos(&[file], &[folder]);
    if let Err(error) = made {
        panic!("compiling {file}: {error}");
    }
}

/// Compiles `embedded/NAME/main.rs` for the target architecture into `OUT_DIR`.
fn compile(name: &str, options: &[&str]) {
    let variable = |name: &str| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
    let source = format!("embedded/{name}/main.rs");
    println!("cargo::rerun-if-changed={source}");
    let output = Path::new(&variable("OUT_DIR")).join(name);
    // Cargo sets this if a linker is configured for the target, as in a cross build.
    let linker = std::env::var("RUSTC_LINKER").ok().map(|linker| format!("-Clinker={linker}"));
    let status = Command::new(variable("RUSTC"))
        .args(options)
        .args(linker)
        .args(["--target", &variable("TARGET"), "--crate-name", name, "-o"])
        .arg(&output)
        .arg(&source)
        .status();
    match status {
        Ok(status) if status.success() => {}
        other => panic!("compiling {source}: {other:?}"),
    }
}
