//! A kit becomes the configuration files of a new host.

use std::fs;

use serde_json::json;

use super::kit::Kit;
use super::settings::Destination;
use crate::config::cluster_settings::sharing::files::ConfigFiles;
use crate::config::read_values;

fn kit_text(format: u32) -> String {
    let kit = json!({
        "clusterdRecoveryKit": format,
        "cluster": "c",
        "snapshots": {
            "location": "s3://b/snapshots?region=r&endpoint=http://127.0.0.1:1",
            "password": "one",
            "accessKey": {"id": "key", "secret": "a+b/c="},
        },
        "volumes": {"location": "/mnt/a: \"b\" #c", "password": "two"},
        "schedules": {"snapshot-schedule": "1h", "snapshot-retention": "168"},
        "otherSettings": {"api-vip": ["192.0.2.1"], "tls-san": ["a", "b"], "join": ["x"]},
        "omittedSettings": [],
    });
    format!("{kit:#}")
}

#[test]
fn a_kit_configures_a_host_without_overriding_its_own_choices() {
    let directory = tempfile::Builder::new().prefix("a&b+c %41").tempdir().unwrap();
    let files = ConfigFiles::new(Some(directory.path().join("config.yaml")));
    fs::write(&files.main, "snapshot-schedule: 5m\nsnapshot-dir: /old\napi-vip: 192.0.2.2\n")
        .unwrap();

    let kit = Kit::parse(&kit_text(1)).unwrap();
    files.install_kit(&kit).unwrap();

    let values = read_values(&files.main).unwrap();
    assert_eq!(values["snapshot-schedule"], ["5m"]);
    assert_eq!(values["snapshot-retention"], ["168"]);
    assert_eq!(values["volume-backup-repository"], ["/mnt/a: \"b\" #c"]);
    assert_eq!(values["api-vip"], ["192.0.2.2"]);
    assert_eq!(values["tls-san"], ["a", "b"]);
    assert!(!values.contains_key("join"));

    let password = fs::read_to_string(&values["snapshot-passphrase-file"][0]).ok();
    let snapshots =
        Destination { password, ..Destination::resolve(&values["snapshot-dir"][0]).unwrap() };
    assert!(Some(snapshots) == kit.backups.snapshots);

    // Another kit leaves the first one's password on the disk.
    files.install_kit(&Kit::parse(&kit_text(1).replace("two", "three")).unwrap()).unwrap();
    assert_eq!(fs::read_to_string(&values["volume-backup-password-file"][0]).unwrap(), "two");
}

#[test]
fn a_damaged_or_later_kit_is_refused_without_quoting_it() {
    let refusal = |text: &str| Kit::parse(text).err().unwrap().to_string();

    assert!(refusal(&kit_text(1)[..200]).contains("is damaged in line"));
    assert!(!refusal(&kit_text(1).replace("[]", "\"sesame\"")).contains("sesame"));
    assert!(refusal(&kit_text(2)).contains("release"));
}
