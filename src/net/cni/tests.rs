//! Tests of the protocol, with shell scripts as plug-ins. `tests/it/net/cni/` runs the reference plug-ins.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use super::attachment::Attachment;
use super::capabilities;
use super::chain::Chain;
use super::wiring::check_addresses;
use crate::interfaces::node::PodRef;
use crate::net::options::CniOptions;

/// Logs its calls and requests, and runs the file `NAME.COMMAND` if there is one.
const PLUGIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/cni-plugin");

/// A directory with a configuration and the plug-ins `first` and `second`.
struct Host(tempfile::TempDir);

impl Host {
    fn new(version: &str) -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        for name in ["first", "second"] {
            symlink(PLUGIN, host.path(name)).unwrap();
            host.write(&format!("{name}.ADD"), &format!("echo '{{\"from\": \"{name}\"}}'"));
        }
        host.write("netns", "");

        let plugins =
            json!([{"type": "first"}, {"type": "second", "capabilities": {"bandwidth": true}}]);
        let list = json!({"cniVersion": version, "name": "pods", "plugins": plugins});
        host.write("10-pods.conflist", &list.to_string());
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn options(&self) -> CniOptions {
        CniOptions {
            cni_conf_dir: Some(self.path("")),
            cni_bin_dir: vec![self.path("absent"), self.path("")],
            cni_timeout: None,
        }
    }

    fn attachment(&self) -> Attachment {
        let pod = PodRef { namespace: "ns".into(), name: "web".into(), uid: "u".into() };
        let chain = Chain::load(&self.options()).unwrap();
        let values = json!({"bandwidth": 1, "portMappings": 2});
        Attachment::new(&pod, &self.path("netns"), &[], chain, values).unwrap()
    }

    fn take_calls(&self) -> String {
        let calls = fs::read_to_string(self.path("calls")).unwrap();
        self.write("calls", "");
        calls.trim().replace('\n', " ")
    }

    fn request(&self, call: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path(&format!("{call}.request"))).unwrap()).unwrap()
    }

    async fn run_all_commands(&self) {
        let mut attachment = self.attachment();
        let chain = attachment.chain.clone();

        chain.status().await.unwrap();
        attachment.result = Some(chain.add(&attachment.call()).await.unwrap());
        chain.check(&attachment.call()).await.unwrap();
        chain.collect_garbage(&["kept".to_owned()]).await.unwrap();
        chain.delete(&attachment.call()).await.unwrap();
    }
}

#[tokio::test]
async fn each_version_gets_the_commands_that_it_has() {
    for (version, expected) in [
        ("0.3.1", "first.ADD second.ADD"),
        ("1.0.0", "first.ADD second.ADD first.CHECK second.CHECK"),
        (
            "1.1.0",
            "first.STATUS second.STATUS first.ADD second.ADD first.CHECK second.CHECK \
             first.GC second.GC",
        ),
    ] {
        let host = Host::new(version);
        host.run_all_commands().await;

        assert_eq!(host.take_calls(), format!("{expected} second.DEL first.DEL"));
        assert_eq!(host.request("first.DEL")["prevResult"].is_null(), version == "0.3.1");
    }
}

#[tokio::test]
async fn requests_have_the_previous_result_and_only_declared_capabilities() {
    let host = Host::new("1.1.0");
    host.run_all_commands().await;

    let plain = json!({"cniVersion": "1.1.0", "name": "pods", "type": "first"});
    assert_eq!(host.request("first.ADD"), plain);
    assert_eq!(host.request("second.ADD")["prevResult"]["from"], "first");
    assert_eq!(host.request("first.CHECK")["prevResult"]["from"], "second");
    assert_eq!(host.request("second.DEL")["runtimeConfig"], json!({"bandwidth": 1}));

    let valid = json!([{"containerID": "kept", "ifname": "eth0"}]);
    assert_eq!(host.request("second.GC")["cni.dev/valid-attachments"], valid);
}

#[tokio::test]
async fn a_failed_delete_goes_on_only_after_a_failed_add() {
    let host = Host::new("1.0.0");
    host.write("second.DEL", "exit 1");
    let mut attachment = host.attachment();

    attachment.chain.delete(&attachment.call()).await.unwrap_err();
    assert_eq!(host.take_calls(), "second.DEL first.DEL");

    attachment.result = Some(json!({}));
    attachment.chain.delete(&attachment.call()).await.unwrap_err();
    assert_eq!(host.take_calls(), "second.DEL");
}

#[tokio::test]
async fn errors_name_the_plugin_and_the_cause() {
    let host = Host::new("1.0.0");
    let attachment = host.attachment();

    for (script, expected) in [
        (r#"echo '{"code": 11, "msg": "busy", "details": "later"}'; exit 1"#, "busy; later"),
        ("echo crashed >&2; exit 2", "exit status: 2; crashed"),
        ("head -c 3000000 /dev/zero", "its result is not a JSON object"),
    ] {
        host.write("second.ADD", script);
        let error = attachment.chain.add(&attachment.call()).await.unwrap_err();
        assert_eq!(error.to_string(), format!("the CNI plug-in second failed (ADD): {expected}"));
    }

    host.write("second.ADD", "seq 1000 >&2; echo the cause >&2; exit 1");
    let error = attachment.chain.add(&attachment.call()).await.unwrap_err().to_string();
    assert!(error.len() < 700 && error.ends_with("the cause"), "{error}");

    host.write("first.ADD", "sleep 600");
    let options = CniOptions { cni_timeout: Some(Duration::from_millis(50)), ..host.options() };
    let error = Chain::load(&options).unwrap().add(&attachment.call()).await.unwrap_err();
    assert!(error.to_string().contains("first failed (ADD): it did not finish"), "{error}");
}

#[test]
fn the_first_file_is_used_even_if_it_is_invalid() {
    let host = Host::new("1.0.0");

    for (text, expected) in [
        ("{", "05.conf: EOF while parsing"),
        ("[]", "`name` must"),
        (r#"{"name": "n", "cniVersion": "0.2.0"}"#, "must be one of 0.3.0"),
        (r#"{"name": "n", "cniVersion": "1.0.0", "plugins": []}"#, "a list of `plugins`"),
        (r#"{"name": "n", "cniVersion": "1.0.0", "plugins": [7]}"#, "plug-in 1 needs"),
        (r#"{"name": "n", "cniVersion": "1.0.0", "type": "../first"}"#, "plug-in 1 needs"),
        (r#"{"name": "n", "cniVersion": "1.0.0", "type": "third"}"#, "third is not in"),
    ] {
        host.write("05.conf", text);
        let error = Chain::load(&host.options()).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }

    let single = json!({"name": "n", "cniVersions": ["1.1.0", "9.0.0", "0.4.0"], "type": "first"});
    host.write("05.conf", &format!("\u{feff}{single}\r\n"));
    let described = super::describe_configuration(&host.options()).unwrap();
    assert!(described.starts_with("network n (1.1.0) with first;"), "{described}");
}

#[test]
fn plugins_in_the_directory_of_the_network_are_appended() {
    let host = Host::new("1.1.0");
    fs::create_dir(host.path("pods")).unwrap();
    host.write("pods/more.conf", r#"{"type": "first"}"#);

    assert_eq!(host.attachment().chain.list.plugins[2..], [json!({"type": "first"})]);
}

#[tokio::test]
async fn a_path_that_leads_to_another_namespace_is_not_passed_on() {
    let host = Host::new("1.0.0");
    let attachment = host.attachment();
    host.write("first.DEL", r#"test -z "$CNI_NETNS""#);
    attachment.chain.delete(&attachment.call()).await.unwrap_err();

    host.write("other", "");
    fs::rename(host.path("other"), host.path("netns")).unwrap();
    attachment.chain.delete(&attachment.call()).await.unwrap();
}

#[test]
fn a_record_is_in_use_until_a_reboot_and_a_newer_format_is_refused() {
    let host = Host::new("1.0.0");
    let mut attachment = host.attachment();
    attachment.wiring = Some(Default::default());
    let load = || Attachment::load_all(&host.path("state"));

    attachment.save(&host.path("state")).unwrap();
    host.write("state/damaged.json", "{");
    assert!(load().unwrap()[0].wiring.is_some());

    let mut record = json!(attachment);
    record["sandbox"]["boot_id"] = json!("earlier");
    host.write("state/u.json", &record.to_string());
    let loaded = load().unwrap().remove(0);
    assert!(loaded.wiring.is_none() && !loaded.has_namespace());

    host.write("state/u.json", r#"{"version": 2}"#);
    assert!(load().unwrap_err().to_string().contains("newer clusterd"));
}

#[test]
fn a_pod_gets_one_address_of_each_family_from_eth0() {
    let mut attachment = Host::new("1.0.0").attachment();
    attachment.result = Some(json!({"interfaces": [{"name": "net1"}, {"name": "eth0"}], "ips": [
        {"address": "10.9.0.2/24", "interface": 0}, {"address": "fd00::2/64", "interface": 1},
        {"address": "10.42.0.2/24"}, {"address": "10.42.0.3/24"}]}));

    assert_eq!(json!(attachment.addresses()), json!(["10.42.0.2", "fd00::2"]));
}

#[test]
fn bandwidth_annotations_are_converted_or_refused() {
    let list = Host::new("1.0.0").attachment().chain.list;
    let values = |rate: &str| {
        let pod = json!({"metadata": {"annotations": {"kubernetes.io/egress-bandwidth": rate}}});
        capabilities::values(&list, &serde_json::from_value(pod).unwrap(), &[], None)
    };

    let limits = json!({"egressRate": 10_000_000, "egressBurst": 1_000_000});
    assert_eq!(values("10M").unwrap(), json!({"bandwidth": limits}));
    let unlimited = capabilities::values(&list, &Default::default(), &[], None);
    assert_eq!(unlimited.unwrap(), json!({"bandwidth": {}}));

    for rate in ["fast", "999", "2P", "-1M"] {
        assert!(values(rate).is_err(), "{rate}");
    }
}

#[test]
fn policies_need_at_most_one_address_in_each_cluster_cidr() {
    let mut attachment = Host::new("1.0.0").attachment();
    let dual = "10.42.0.0/16,fd00:42::/56";

    for (cluster, addresses, is_enforceable) in [
        (dual, "10.42.0.2 fd00:42::2", true),
        (dual, "10.42.0.2", true),
        (dual, "fd00:42::2 fd00:42::3", false),
        (dual, "10.42.0.2 fd00:9::2", false),
        ("10.42.0.0/16", "10.42.0.2 fd00:42::2", false),
    ] {
        let ips: Value = addresses.split(' ').map(|ip| json!({"address": ip})).collect();
        let result = json!({"ips": ips});
        attachment.result = Some(result.clone());

        let checked = check_addresses(&result, &attachment.addresses(), cluster.parse().unwrap());
        assert_eq!(checked.is_ok(), is_enforceable, "{addresses} in {cluster}");
    }
}
