//! A restored cluster beside its original: its identity, its volumes and the take-over.

use super::*;

const UNVERIFIED: &str = "volume.clusterd.io/unverified";

fn record(host: &Host) -> Value {
    host.json("ctl get --raw /clusterd/v1/identity")["cluster"].take()
}

fn copy_of(original: &Host, restore_flags: &str, server_flags: &str) -> Host {
    let name = original.must(&format!("snapshot save {PHRASE}"));
    let file = format!("{}/{}", original.text("kept"), name.trim());

    let mut copy = Host::new();
    let printed =
        copy.must(&format!("snapshot restore {file} --data-dir data {PHRASE} {restore_flags}"));
    assert!(printed.contains("Inherited volume backups"), "{printed}");
    copy.start("data", "kubeconfig", server_flags);
    copy
}

fn is_unverified(host: &Host) -> bool {
    host.json("ctl get pv data -o json")["metadata"]["annotations"][UNVERIFIED] == "true"
}

#[test]
fn a_copy_yields_to_its_original_until_it_takes_over() {
    let mut original = Host::new();
    original.start("data", "kubeconfig", "");
    let volume = json!({"metadata": {"name": "data"}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
        "claimRef": {"namespace": "default", "name": "data"},
        "csi": {"driver": "local-path.clusterd.io", "volumeHandle": "data"}}});
    original.post("/api/v1/persistentvolumes", volume);
    let pod =
        json!({"restartPolicy": "Never", "containers": [{"name": "main", "image": "report"}]});
    let cron_job = json!({"metadata": {"name": "report"},
        "spec": {"schedule": "0 0 1 1 *", "jobTemplate": {"spec": {"template": {"spec": pod}}}}});
    original.post("/apis/batch/v1/namespaces/default/cronjobs", cron_job);
    assert!(text(&original.run("snapshot take-over")).contains("was not restored"));

    let listing = original.json("ctl get --raw /clusterd/v1/snapshots");
    assert_eq!(listing["encrypted"], true);
    assert_eq!(listing["generatedPassphraseFile"], original.text("data/snapshots/passphrase"));

    let mut copy = copy_of(&original, "", "");
    let before = record(&copy);
    assert_eq!(before["identity"]["ancestors"], json!([record(&original)["identity"]["id"]]));
    assert_eq!(before["addresses"], "none");
    assert!(is_unverified(&copy));
    assert_eq!(copy.json("ctl get cronjob report -o json")["spec"]["suspend"], true);
    assert!(text(&copy.run("snapshot take-over")).contains("has a leader"));

    // A quorum recovery is no restore, and the original's silence allows nothing.
    copy.must(&format!("ctl annotate pv data {UNVERIFIED}-"));
    original.stop();
    copy.stop();
    copy.must("member recover --data-dir data --others-are-gone");
    copy.start("data", "kubeconfig", "");
    assert_eq!(record(&copy), before);
    assert!(!is_unverified(&copy));

    assert_eq!(copy.json("snapshot take-over -o json")["hasTakenOver"], true);
    assert_eq!(record(&copy)["addresses"], "all");
    assert_eq!(copy.json("ctl get cronjob report -o json")["spec"]["suspend"], false);
}

#[test]
fn a_rehearsal_keeps_its_snapshots_to_itself_and_never_takes_over() {
    let mut original = Host::new();
    original.start("data", "kubeconfig", "");
    let shared = format!("--snapshot-dir {}", original.text("kept"));
    let rehearsal = copy_of(&original, "--rehearsal", &shared);
    original.stop();

    assert_eq!(record(&rehearsal)["identity"]["isRehearsal"], true);
    let listing = rehearsal.json("ctl get --raw /clusterd/v1/snapshots");
    assert_eq!(listing["location"], rehearsal.text("data/snapshots"));
    assert!(text(&rehearsal.run("snapshot take-over --force")).contains("a rehearsal cannot"));

    // A running rehearsal is no reason to hold back.
    let real = record(&copy_of(&rehearsal, "", ""));
    assert_eq!(real["identity"]["isRehearsal"], false);
    assert_eq!(real["addresses"], "all");
}
