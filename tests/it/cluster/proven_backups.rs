//! From `backup enable` over restore tests to a restore from the recovery kit, with the real restic.
//!
//! The steps share one cluster, because starting it takes longer than most of them.

use super::*;
use crate::support::cluster::DevCluster;
use crate::support::installed;
use crate::support::process::output;
use crate::support::wait::eventually;

/// Makes an image of the host's shell, which declares a `VOLUME` below the PVC's mount and one beside it.
const MAKE_IMAGE: &str = r#"
    mkdir -p image/db/data image/other; echo seed >image/db/data/seed; chown -R 1000 image/db/data image/other
    programs="/bin/sh /bin/cat /bin/ls /bin/sleep"
    cp -L --parents $programs $(ldd $programs | grep -o '/[^ :]* ' | sort -u) image
    tar -C image -c . | docker import -c 'ENV PATH=/bin' -c 'VOLUME /db/data /other' - db:1"#;

const CHECK: &str = r#"set -ex; test "$(cat /db/data/row)" = tea; echo spoilt >/db/data/row
    test ! -e /sys/class/net/eth0; test ! -e /var/run/secrets"#;
const RESULT: &str = "get pvc data -o jsonpath={.status.conditions[*].message}";

struct Site(DevCluster);

impl Site {
    /// Runs a shell script in the host's directory, and returns its standard output and error.
    fn on_host(&self, script: &str) -> String {
        let script = format!("cd \"$CLUSTERD_DATA_DIR/..\"; {{ {script}\n}} 2>&1");
        self.0.script(&["exec", "host1", "sh", "-ec", &script])
    }

    fn in_pod(&self, script: &str) -> String {
        self.0.wait_for_output("exec db-0 -- ls /db", "data");
        output(self.0.clusterd("ctl").args(["exec", "db-0", "--", "sh", "-ec", script])).unwrap()
    }

    fn status(&self) -> String {
        self.on_host("clusterd ctl status --all || true")
    }

    fn wait_for_risk(&self, text: &str) {
        eventually(text, || self.status().contains(text).then_some(()));
    }

    fn assert_not_verified(&self, reason: &str) {
        let message = self.0.try_ctl("volume verify data").unwrap_err();
        assert!(message.contains(reason), "{message}");
    }
}

#[test]
fn backups_are_turned_on_tested_and_restored_from_the_kit() {
    if !installed("restic") {
        return;
    }
    let Some(site) = DevCluster::start("proven", "1", "").map(Site) else { return };

    start_database(&site);
    enable_backups(&site);
    test_on_request(&site);
    back_up_unchanged_data(&site);
    keep_to_the_budget(&site);
    restore_from_the_kit(&site);
}

#[test]
fn a_backup_on_request_never_counts_on_data_that_the_repository_has_lost() {
    if !installed("restic") {
        return;
    }
    let Some(site) = DevCluster::start("lost-pack", "1", "").map(Site) else { return };
    start_database(&site);
    enable_backups(&site);
    site.on_host("head -c 300000 /dev/urandom >\"$(echo data/storage/pvc-*/data)/large\"");

    eventually("a backup is reused", || {
        site.0.ctl("volume backup data").contains("nothing has changed").then_some(())
    });
    site.on_host("find backups/volumes/data -type f -size +100k -delete");

    assert!(!site.0.ctl("volume backup data").contains("nothing has changed"));
    assert!(site.0.ctl("volume verify data").contains("has passed the pod's check"));
}

fn start_database(site: &Site) {
    site.on_host(MAKE_IMAGE);
    site.on_host("clusterd ctl image push db:1");

    let labels = json!({"app": "db"});
    site.0.apply(&[json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}}})]);
    site.0.apply(&[json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
        "spec": {"selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels, "annotations": {"backup.clusterd.io/restore-check": CHECK}},
            "spec": {"terminationGracePeriodSeconds": 1, "securityContext": {"runAsUser": 1000},
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
                "containers": [{"name": "db", "image": "db:1", "command": ["sleep", "3600"],
                    "volumeMounts": [{"name": "data", "mountPath": "/db"}]}]}}}})]);

    assert_eq!(site.in_pod("cd /db/data; cat seed; echo own >seed; echo tea >row"), "seed\n");
    assert_eq!(site.on_host("cat data/storage/pvc-*/data/row"), "tea\n");

    site.in_pod(": >/other/shop.sqlite");
    site.wait_for_risk("container db on node host1 has data in /other");
}

fn enable_backups(site: &Site) {
    site.assert_not_verified("volume backups are off");
    site.on_host("HOME=$PWD clusterd backup enable $PWD/backups");
    site.wait_for_risk("NoVerifiedKit");

    // A second run changes no password, and reloads nothing.
    let state = "cat recovery-kit.json data/clusterd.pid";
    let before = site.on_host(state);
    site.on_host("HOME=$PWD clusterd backup enable $PWD/backups/");
    assert_eq!(site.on_host(state), before);

    assert!(
        site.on_host("! HOME=$PWD clusterd backup enable $PWD/elsewhere").contains("--relocate")
    );
    assert!(site.on_host("! clusterd backup kit --file config.yaml").contains("is no kit"));

    let mistyped =
        r#"! sed 's/"password": "/&x/' recovery-kit.json | clusterd backup kit --verify -"#;
    assert!(site.on_host(mistyped).contains("does not open"));
    site.on_host("clusterd backup kit --verify recovery-kit.json");
    assert!(!site.status().contains("NoVerifiedKit"));
}

fn test_on_request(site: &Site) {
    site.in_pod("echo wrong >/db/data/row");
    site.0.ctl("volume backup data");
    site.assert_not_verified("exit code 1");
    site.wait_for_risk("RestoreTestFailing");

    site.in_pod("echo tea >/db/data/row");
    site.0.ctl("volume backup data");
    site.0.ctl("label namespace default pod-security.kubernetes.io/enforce=restricted");
    site.assert_not_verified("PodSecurity");
    site.0.ctl("label namespace default pod-security.kubernetes.io/enforce-");

    assert!(site.0.ctl("volume verify data").contains("has passed the pod's check"));
    assert_eq!(site.in_pod("cat /db/data/row"), "tea\n");
    assert!(site.status().contains("Last restored:\n  default/data"));
    eventually("the restored files are gone", || {
        site.on_host("grep -rls spoilt data/storage || true").is_empty().then_some(())
    });
}

/// The later steps test and restore the last of these backups.
fn back_up_unchanged_data(site: &Site) {
    let is_new = || !site.0.ctl("volume backup --all").contains("unchanged");

    // A file that was written just now counts as changing.
    let printed = eventually("a backup is reused", || {
        Some(site.0.ctl("volume backup data")).filter(|text| text.contains("nothing has changed"))
    });
    let id = &printed.split_once("made backup ").unwrap().1[..8];

    site.on_host(&format!("rm backups/volumes/snapshots/{id}*"));
    assert!(is_new(), "a lost backup was reused");
    assert!(!is_new());

    site.0.ctl("label pvc data colour=green");
    assert!(is_new(), "a backup with other labels was reused");
}

fn keep_to_the_budget(site: &Site) {
    site.0.ctl("annotate namespace kube-system backup.clusterd.io/restore-test-budget=1");

    // In place of waiting for a week.
    let aged = json!({"status": {"conditions": [{"type": "RestoreTested", "lastProbeTime": "2020-01-01T00:00:00Z"}]}});
    let make_due = format!("clusterd ctl patch pvc data --subresource status -p '{aged}'");
    site.on_host(&make_due);
    site.0.wait_for_output(RESULT, "1 B left to download this month");

    site.0.ctl("annotate namespace kube-system backup.clusterd.io/restore-test-budget-");
    site.on_host(&make_due);
    site.0.wait_for_output(RESULT, "was restored and compared");
}

fn restore_from_the_kit(site: &Site) {
    site.on_host("clusterd snapshot save");
    site.0.script(&["kill", "host1"]);
    site.on_host(
        "clusterd uninstall --yes --volumes --snapshots; rm -r config.yaml.d shared-backup",
    );

    let printed = site.on_host("clusterd snapshot restore --kit recovery-kit.json");
    assert!(printed.contains("Pushed images come back by themselves"), "{printed}");

    site.0.script(&["start", "host1"]);
    site.0.wait_for_output("get events", "VolumeDataMissing");
    site.0.ctl("volume restore --missing -A");
    assert_eq!(site.in_pod("cat /db/data/seed /db/data/row"), "own\ntea\n");
}
