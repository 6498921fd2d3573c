//! Runs the executable on data that another one has written. `tests/fixtures/releases` has the real data of
//! the earlier releases.

use std::fs;

use crate::snapshot::Host;
use crate::support::wait::text;

/// Returns a stopped host whose directory `data` has the ConfigMap `earlier`.
fn host_with_data() -> Host {
    let mut host = Host::new();
    host.start("data", "kubeconfig", "");
    host.must("ctl create configmap earlier --from-literal a=b");
    host.stop();
    host
}

#[test]
fn the_first_start_of_a_new_release_saves_a_snapshot_to_roll_back_to() {
    let mut host = host_with_data();
    let saved = |host: &Host| {
        let listed = host.json("snapshot ls --dir data/upgrade-snapshots -o json");
        listed["snapshots"].as_array().unwrap().clone()
    };
    assert!(saved(&host).is_empty(), "a new cluster needs no snapshot");

    fs::write(host.path("data/last-executable"), "another executable\n").unwrap();
    host.start("data", "kubeconfig", "");
    host.must("ctl create configmap later");
    host.stop();
    host.start("data", "kubeconfig", "");
    host.stop();
    let [snapshot] = &saved(&host)[..] else { panic!("expected exactly one snapshot") };
    let file = format!("data/upgrade-snapshots/{}", snapshot["name"].as_str().unwrap());
    let report = host.json(&format!("snapshot inspect {file} -o json"));
    assert_eq!(report["encrypted"], true);

    fs::rename(host.path("data/store"), host.path("store.newer")).unwrap();
    let passphrase = "--passphrase-file data/pki/snapshot-passphrase";
    host.must(&format!("snapshot restore {file} --data-dir data {passphrase}"));
    host.start("data", "kubeconfig", "");
    assert_eq!(host.json("ctl get configmap earlier -o json")["data"]["a"], "b");
    assert!(text(&host.run("ctl get configmap later")).contains("not found"));
    host.stop();
    assert_eq!(saved(&host).len(), 1);
}

#[test]
fn data_of_a_newer_release_is_refused_and_left_unchanged() {
    let port = crate::support::ports::free_port();
    let server = format!("server --disable-agent --bind-address 127.0.0.1 --https-port {port}");
    let agent = format!("agent --join https://127.0.0.1:{port}");
    let host = host_with_data();
    // The reserved disk space would make the comparison slow.
    for reserved in ["data/store/ballast", "data/store/reserve"] {
        fs::write(host.path(reserved), "").unwrap();
    }

    for (file, content, command) in [
        ("data/store/format-version", "99\n", &*server),
        ("data/store/format-version", "99\n", "member recover --others-are-gone"),
        ("data/format-version", "99\n", &*server),
        ("data/format-version", "99\n", &*agent),
        ("backup", "clusterd snapshot, format 2\n", "snapshot restore ./backup"),
    ] {
        fs::write(host.path(file), content).unwrap();
        let contents = || {
            let mut archive = tar::Builder::new(Vec::new());
            archive.append_dir_all(".", host.path("")).unwrap();
            archive.into_inner().unwrap()
        };
        let before = contents();
        let data = host.path(if file == "backup" { "new" } else { "data" });
        let output = host.run(&format!("{command} --data-dir {}", data.display()));
        assert!(text(&output).contains("written by a newer release"), "{}", text(&output));
        assert_eq!(output.status.code(), Some(1));
        assert!(contents() == before, "{command} changed the directory");
        fs::remove_file(host.path(file)).unwrap();
    }
}
