//! Tests of what configuration files mean, with the real flags of servers and agents.

use super::*;
use crate::config::SnapshotSchedule;
use crate::net::options::PodNetworkBackend;

const PIN: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// Loads a role with a configuration file. Errors name the file `FILE`.
fn load_role(role: &str, file: &str, flags: &[&str]) -> Result<Configuration, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.yaml").display().to_string();
    std::fs::write(&path, file).unwrap();
    let flags: Vec<OsString> =
        ["--config", &path].iter().chain(flags).map(OsString::from).collect();
    load_for_install(role, &flags).map_err(|error| match error {
        LoadError::Config(error) => error.to_string().replace(&path, "FILE"),
        error => panic!("{error}"),
    })
}

fn server_flags(file: &str, flags: &[&str]) -> ServerOptions {
    match load_role("server", file, flags).unwrap().role {
        RoleOptions::Server(server) => *server,
        RoleOptions::Agent(_) => unreachable!(),
    }
}

fn server(file: &str) -> ServerOptions {
    server_flags(file, &[])
}

fn refusal(role: &str, file: &str) -> String {
    load_role(role, file, &[]).err().unwrap_or_else(|| panic!("accepted: {file}"))
}

#[test]
fn scalars_mean_what_was_typed() {
    assert_eq!(server("node-name: 1.10").node_name.unwrap(), "1.10");
    assert_eq!(server("node-name: no").node_name.unwrap(), "no");
    assert_eq!(server("node-name: Web-1").node_name.unwrap(), "web-1");
    for (value, expected) in
        [("yes", true), ("\"true\"", true), ("On", true), ("no", false), ("", false)]
    {
        assert_eq!(server(&format!("disable-agent: {value}")).disable_agent, expected, "{value}");
    }
    for port in ["7443", "\"7443\"", "[7443]", "0x1d13", "\"7443 \""] {
        assert_eq!(server(&format!("https-port: {port}")).https_port, 7443, "{port}");
    }
    assert_eq!(server("snapshot-schedule: false").snapshot_schedule, Some(SnapshotSchedule::Off));
    assert_eq!(server("node-ip: \"\"\nadvertise-address: 0.0.0.0").advertise_address, None);
    assert_eq!(server("log-format: JSON").log_format, config::LogFormat::Json);
}

#[test]
fn snapshots_are_on_unless_they_are_turned_off() {
    for (file, flags, is_off) in [
        ("", &[][..], false),
        ("", &["--snapshot-schedule", "off"], true),
        ("snapshot-schedule: off", &[], true),
        ("snapshot-schedule: false", &[], true),
        ("etcd-disable-snapshots: true", &[], true),
        ("etcd-disable-snapshots: false", &[], false),
        ("snapshot-schedule: false", &["--snapshot-schedule", "6h"], false),
        ("etcd-disable-snapshots: true\nsnapshot-schedule: 6h", &[], false),
    ] {
        assert_eq!(
            server_flags(file, flags).snapshot_schedule == Some(SnapshotSchedule::Off),
            is_off,
            "{file} {flags:?}"
        );
    }
}

#[test]
fn names_urls_and_paths_are_completed() {
    let names =
        server("tls-san: [\"a.org, b.org.\", \"https://c.org:6443/\", \"[::1]\", '*.d']").tls_san;
    assert_eq!(names, ["a.org", "b.org", "c.org", "::1", "*.d"]);
    for (written, url) in [
        ("m1", "https://m1:6443"),
        ("10.0.0.1:7443", "https://10.0.0.1:7443"),
        ("HTTPS://m1/", "https://m1/"),
    ] {
        assert_eq!(server(&format!("join: {written}")).join.unwrap(), url);
    }
    assert_eq!(server("cluster-domain: Example.Org.").cluster_domain, "example.org");
    let (home, cwd) = (std::env::var("HOME").unwrap(), std::env::current_dir().unwrap());
    assert_eq!(server("data-dir: ~/data").data_dir, PathBuf::from(home).join("data"));
    assert_eq!(server("data-dir: data").data_dir, cwd.join("data"));
    let docker = server_flags("", &["--docker-host=/run/d.sock"]).docker_host;
    assert_eq!(docker, "unix:///run/d.sock");
}

#[test]
fn the_dns_address_follows_the_service_range() {
    assert_eq!(server("service-cidr: 10.96.0.0/12").cluster_dns.to_string(), "10.96.0.10");
    let wide = server("service-cidr: 10.0.0.0/8\ncluster-cidr: 172.20.0.0/16");
    assert_eq!(wide.cluster_dns.to_string(), "10.43.0.10");
    let warnings = load_role("server", "cluster-cidr: 10.42.1.0/16", &[]).unwrap().warnings;
    assert_eq!(warnings, ["cluster-cidr 10.42.1.0/16 has host bits set; using 10.42.0.0/16"]);
}

#[test]
fn refusals_name_the_file_the_key_and_the_cause() {
    for (file, cause) in [
        ("https-port: 0", "port 0"),
        ("https-port: 70000", "65535"),
        ("https-port: 10250", "both use port 10250"),
        ("https-port: [1, 2]", "takes one value"),
        ("https-port: true", "not a switch"),
        ("https-port: 1\nhttps-port: 2", "set twice"),
        ("etcd-listen: 127.0.0.1:6443", "both use port 6443"),
        ("disable-agent: maybe", "true or false"),
        ("data-dir: \"\"", "must not be empty"),
        ("data-dir: {a: b}", "not a map"),
        ("data-dir: ~nobody/x", "full path"),
        ("data-dir: /dev/null", "not a directory"),
        ("write-kubeconfig: /", "is a directory"),
        ("write-kubeconfig-mode: rw", "octal"),
        ("node-ip: 224.0.0.1", "single machine"),
        ("node-ip: [10.0.0.1, 10.0.0.2]", "two IPv4 values"),
        ("node-ip: 10.0.0.1,fe80::1", "link-local"),
        ("node-ip: ::ffff:10.0.0.1", "write it as 10.0.0.1"),
        ("node-ip: 10.0.0.1\ncluster-cidr: fd00:42::/56", "needs an IPv6 address"),
        ("advertise-address: fd00::1", "needs an IPv4 address"),
        (
            "node-ip: fd00::1\ncluster-cidr: 10.42.0.0/16,fd01::/56\nadvertise-address: 10.0.0.1",
            "--node-ip fd00::1: a master needs an IPv4 address",
        ),
        ("cluster-cidr: fd00:42::/56\nservice-cidr: 10.43.0.0/16", "same IP families"),
        ("cluster-cidr: 10.42.0.0/16,fd00:43::/56", "overlap"),
        ("cluster-cidr: fe80::/56", "link-local"),
        ("service-cidr: fd00:43::/56", "between /64 and /124"),
        ("cluster-dns: 10.43.0.10,fd00:43::a", "no IPv6 range"),
        ("node-cidr-mask-size: 64", "between /16 and /28"),
        ("node-cidr-mask-size: 25\nnode-cidr-mask-size-ipv4: 26", "keep one"),
        ("node-cidr-mask-size-ipv6: 80\ncluster-cidr: fd00:42::/56", "at most 16 more"),
        ("join: https://fd00::1:6443", "needs brackets"),
        ("node-name: a_b", "RFC 1123"),
        ("node-label: a b", "key=value"),
        ("cluster-dns: 10.43.0.0", "network address"),
        ("cluster-dns: 10.43.0.1", "API's address"),
        ("cluster-dns: 10.43.255.255", "broadcast"),
        ("cluster-cidr: 127.0.0.0/16", "loopback"),
        ("cluster-domain: a b", "DNS name"),
        ("tls-san: 10.0.0.256", "host name or an IP"),
        ("tls-san: 10.0.0.0/24", "host name or an IP"),
        ("join: http://m1:6443", "https://HOST:6443"),
        ("join: m1:99999", "https://HOST:6443"),
        ("snapshot-dir: gs://bucket", "s3://"),
        ("flannel-backend: ipsec", "one of vxlan, host-gw, wireguard"),
        ("ipvs-scheduler: lc", "needs --proxy-mode ipvs"),
        ("kube-proxy-arg: [masquerade-all=true]", "masquerade-all is not supported"),
        ("service-node-port-range: 9-1", "the lower one first"),
        ("manifest-url: http://a:b@localhost", "without credentials"),
        ("kube-scheduler-arg: [bind-address=0.0.0.0]", "bind-address is not supported"),
        ("https_port: 1", "did you mean \"https-port\""),
        ("nodeName: a", "did you mean \"node-name\""),
        ("https-port: 1\nhttps-listen-port: 2", "keep one"),
        ("kube-apiserver-arg: [audit-log-path=-]", "--audit-policy-file"),
        ("etcd-s3-bucket: b", "etcd-s3: true"),
    ] {
        let (error, key) = (refusal("server", file), file.split(':').next().unwrap());
        assert!(error.contains("FILE") && error.contains(key) && error.contains(cause), "{error}");
    }
    assert!(refusal("agent", "server: m1\ntls-san: a").contains("only servers"));
}

#[test]
fn the_command_line_overrides_the_file_and_becomes_keys() {
    let file = "https-listen-port: nonsense\ntls-san: [a]\nnode-name: file";
    let flags =
        ["--https-port=1", "--tls-san=b,c", "--disable-agent", "--service-cidr=10.9.0.0/16", "-v"];
    let server = server_flags(file, &flags);
    assert_eq!((server.https_port, server.node_name.as_deref()), (1, Some("file")));
    assert_eq!(server.tls_san, ["b", "c"]);
    let mut given = load_role("server", file, &flags).unwrap().given;
    // These keys come from the environment of the test run.
    for key in ["docker-host", "eviction-hard", "shutdown-grace-period"] {
        given.remove(key);
    }
    let expected = serde_json::json!({"https-port": "1", "tls-san": ["b", "c"], "debug": true,
        "disable-agent": true, "service-cidr": "10.9.0.0/16"});
    assert_eq!(Value::Object(given), expected);
}

#[test]
fn network_settings_are_read_from_flags_and_k3s_keys() {
    for (file, flags, backend) in [
        ("", &[][..], PodNetworkBackend::Vxlan),
        ("pod-network: host-gw", &[], PodNetworkBackend::HostGw),
        ("pod-network: WireGuard", &[], PodNetworkBackend::Wireguard),
        ("pod-network: host-gw", &["--pod-network", "wireguard"], PodNetworkBackend::Wireguard),
        ("flannel-backend: wireguard-native", &[], PodNetworkBackend::Wireguard),
    ] {
        assert_eq!(server_flags(file, flags).pod_network, backend, "{file}");
    }
    let flags = server_flags("kube-proxy-arg: [proxy-mode=ipvs, ipvs-scheduler=lc]", &[]);
    let scheduler = flags.proxy_mode.ipvs_scheduler(&flags.network);
    assert_eq!(scheduler, Some(crate::net::options::IpvsScheduler::Lc));
    let file = "kube-proxy-arg: [conntrack-max-per-core=0, conntrack-tcp-timeout-established=0s]";
    let conntrack = server_flags(file, &[]).network.conntrack;
    assert_eq!(conntrack.conntrack_max_per_core, Some(0));
    assert_eq!(conntrack.conntrack_tcp_timeout_established, Some(std::time::Duration::ZERO));
    let flags = server_flags("disable: [servicelb]\ndisable-network-policy: true", &[]);
    let disabled = format!("{:?}", flags.disable);
    assert!(disabled.contains("servicelb") && disabled.contains("network-policy"), "{disabled}");
}

#[test]
fn a_k3s_file_works_and_its_secrets_stay_in_memory() {
    let token = format!("K10{PIN}::abcdef.0123456789abcdef");
    let file = format!(
        "server: https://m1:6443\ntoken: {token}\ncluster-init: true\ndocker: true\ndebug: true\n\
         selinux: false\nsecrets-encryption: true\nflannel-backend: host-gw\n\
         write-kubeconfig-mode: 0644\nnode-label: {{tier: edge}}\nnode-taint: [\"a=b:NoSchedule\"]\n\
         kubelet-arg: [\"node-labels=x=1,y=2\", --port=10260, fail-swap-on=false]\n\
         kube-apiserver-arg: [secure-port=7443]\netcd-snapshot-retention: 3\netcd-s3: true\n\
         etcd-s3-bucket: b\netcd-s3-folder: f\netcd-s3-endpoint: 127.0.0.1:9\n\
         etcd-s3-access-key: id\netcd-s3-secret-key: hidden\n"
    );
    let flags = server_flags(&file, &[]);
    let described = format!("{flags:?}");
    assert!(!described.contains("hidden") && !described.contains(&token), "{described}");
    let server = flags;
    assert_eq!(server.join.unwrap(), "https://m1:6443");
    assert_eq!(std::fs::read_to_string(server.token_file.unwrap()).unwrap(), token);
    assert_eq!((server.https_port, server.kubelet_port, server.verbose), (7443, 10260, 1));
    assert_eq!(server.pod_network, PodNetworkBackend::HostGw);
    assert!(server.machine.labels().unwrap().into_keys().eq(["tier", "x", "y"]));
    assert_eq!(server.machine.taints().unwrap()[0].key, "a");
    assert_eq!(
        (server.snapshot_schedule.unwrap(), server.snapshot_retention),
        (SnapshotSchedule::At("0 */12 * * *".to_owned()), 3)
    );
    let location = url::Url::parse(&server.snapshot_dir.unwrap()).unwrap();
    let query: std::collections::BTreeMap<_, _> = location.query_pairs().collect();
    assert_eq!((location.host_str(), location.path()), (Some("b"), "/f"));
    assert_eq!(query["endpoint"], "https://127.0.0.1:9");
    assert!(std::fs::read_to_string(&*query["credentials"]).unwrap().contains("=hidden\n"));
}

#[test]
fn a_node_cidr_must_fit_into_the_cluster_cidr_and_should_hold_all_pods() {
    for (file, lengths) in [
        ("node-cidr-mask-size: 25", "25"),
        ("node-cidr-mask-size: 25\ncluster-cidr: 10.42.0.0/16,fd00:42::/56", "25,64"),
        ("node-cidr-mask-size: 60\ncluster-cidr: fd00:42::/56", "60"),
        ("cluster-cidr: fd00:42::/64", "72"),
    ] {
        let pools = server(file).pod_cidr_pools();
        assert_eq!(pools.map(|pool| pool.node_prefix_length).to_string(), lengths, "{file}");
    }

    let problem = refusal("server", "cluster-cidr: 10.42.0.0/22\nnode-cidr-mask-size: 20");
    assert!(problem.contains("at least the prefix length of --cluster-cidr"), "{problem}");
    let warnings = load_role("server", "node-cidr-mask-size: 26", &[]).unwrap().warnings;
    assert!(warnings.iter().any(|it| it.contains("addresses for 61 pods")), "{warnings:?}");
}

#[test]
fn kubelet_arguments_set_the_flags_with_that_name_or_alias() {
    let file =
        "kubelet-arg: [max-pods=1, minimum-image-ttl-duration=1h]\nkubelet-arg+: max-pods=200";
    let kubelet = server_flags(file, &[]).kubelet;
    assert_eq!((kubelet.max_pods, kubelet.images.image_minimum_gc_age.as_secs()), (200, 3600));
    assert!(refusal("server", "kube-apiserver-arg: max-pods=1").contains("not supported"));
}

/// Writes a KubeletConfiguration as an editor on Windows saves it. Returns the key that names it.
fn kubelet_file_key(dir: &tempfile::TempDir, fields: &str) -> String {
    let path = dir.path().join("kubelet.yaml");
    let head = "\u{feff}---\napiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration";
    std::fs::write(&path, format!("{head}\n{fields}").replace('\n', "\r\n")).unwrap();

    format!("kubelet-arg: config={}", path.display())
}

#[test]
fn a_kubelet_configuration_sets_what_flags_and_keys_leave_open() {
    let dir = tempfile::tempdir().unwrap();
    let fields = "
maxPods: 200
failSwapOn: false
syncFrequency: 0s
serializeImagePulls: false
nodeStatusReportFrequency: 5m
authentication: {anonymous: {enabled: false}, webhook: {cacheTTL: 0s, enabled: true}, x509: {}}
memorySwap: {}
crashLoopBackOff: {maxContainerRestartPeriod: 30s}
resolvConf: ''
evictionHard: {memory.available: 1Gi, nodefs.available: 3%}
systemReserved: {cpu: 1, memory: 1Gi}
registerWithTaints: [{key: a, effect: NoSchedule}]
shutdownGracePeriodByPodPriority:
- {priority: 0, shutdownGracePeriodSeconds: 9}
- {priority: 5, shutdownGracePeriodSeconds: 3}";
    let key = kubelet_file_key(&dir, fields);
    let flags = [
        "--max-pods=200",
        "--max-container-restart-period=30s",
        "--resolv-conf=",
        "--system-reserved=cpu=1,memory=1Gi",
        "--shutdown-grace-period-by-pod-priority=0=9s,5=3s",
        "--eviction-hard=memory.available<1Gi,nodefs.available<3%",
    ];
    let expected = server_flags("", &flags);

    let mut loaded = server(&key);
    loaded.kubelet.kubelet_config = None;
    assert_eq!(format!("{:?}", loaded.kubelet), format!("{:?}", expected.kubelet));

    assert_eq!(server(&format!("{key}\nmax-pods: 7")).kubelet.max_pods, 7);
    assert_eq!(server_flags(&key, &["--max-pods=8"]).kubelet.max_pods, 8);

    let flag = format!("--{}", key.replace(": ", "="));
    assert_eq!(server_flags("", &[&flag]).kubelet.max_pods, 200);
}

#[test]
fn a_kubelet_configuration_has_no_field_without_effect() {
    let dir = tempfile::tempdir().unwrap();
    for (fields, reason) in [
        ("maxPod: 1", "did you mean maxPods?"),
        ("maxPods: many", "maxPods (max-pods)"),
        ("cpuManagerPolicy: static", "cpuManagerPolicy: not supported"),
        ("seccompDefault: true", "it is always false"),
        ("authentication: {anonymous: {enabled: true}}", "authentication: not supported"),
        ("authentication: {webhook: {cacheTTL: 2m}}", "authentication: not supported"),
        ("crashLoopBackOff: {maxPeriod: 1m}", "crashLoopBackOff"),
        ("---\nkind: Pod", "must hold one KubeletConfiguration"),
    ] {
        let error = refusal("server", &kubelet_file_key(&dir, fields));
        assert!(error.contains("kubelet.yaml") && error.contains(reason), "{error}");
    }
}

#[test]
fn one_message_lists_every_unsupported_key_without_its_value() {
    let file = "token: hidden\ndatastore-endpoint: mysql://a:hidden@b\nflannel-iface: eth1\n\
                kubelet-arg: [config-dir=hidden, feature-gates=A=true]\nhttps-port: none\nwhatever: hidden";
    let error = refusal("server", file);
    assert!(error.starts_with("the configuration has 7 problems\nin FILE:"), "{error}");
    for words in [
        "token: the first server",
        "datastore-endpoint",
        "set node-ip",
        "feature-gates",
        "whatever",
    ] {
        assert!(error.contains(words), "{error}");
    }
    assert!(!error.contains("hidden"), "{error}");
}

#[test]
fn uninstall_uses_the_file_of_either_role() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.yaml");
    std::fs::write(&path, "join: [a, b]\nnode-name: n\nvolumes: true\nservice-cidr: 10.9.0.0/16")
        .unwrap();
    let arguments = ["clusterd".into(), "uninstall".into(), "--config".into(), path.into()];
    let Command::Uninstall(options) = load(&arguments).unwrap().cli.command else { panic!() };
    assert_eq!((options.host.node_name.as_str(), options.volumes), ("n", false));
    assert_eq!(options.host.cluster_dns.to_string(), "10.9.0.10");
}

#[tokio::test]
async fn a_node_ip_behind_nat_is_accepted() {
    let mut options = server("node-ip: 203.0.113.77");
    config::address::resolve_server_addresses(&mut options).await.unwrap();
    assert_eq!(options.node_ips().to_string(), "203.0.113.77");
}

#[test]
fn ingress_and_acme_settings_are_checked_before_startup() {
    for (file, message) in [
        ("ingress-http-port: 443", "must differ"),
        ("ingress-https-port: 10250", "must differ"),
        ("acme-email: a@example.test", "--acme-server"),
        ("acme-server: http://ca.test/dir", "https://HOST/DIRECTORY"),
        ("acme-server: https://ca.test/dir\nacme-ca-file: /dev/null", "no PEM certificate"),
        ("acme-server: https://ca.test/dir\nacme-eab-key-id: a", "--acme-eab-key-file"),
    ] {
        let error = refusal("server", file);
        assert!(error.contains(message), "{file}: {error}");
    }
}

#[test]
fn flags_in_the_spelling_of_k3s_override_the_file_and_become_keys() {
    let flags = [
        "--kubelet-arg",
        "--max-pods=7",
        "--kube-apiserver-arg=service-node-port-range=80-90",
        "--kube-controller-manager-arg=node-cidr-mask-size-ipv4=25",
        "--flannel-backend=host-gw",
        "--disable-helm-controller",
        "--disable-network-policy=false",
    ];
    let given = load_role("server", "max-pods: 9\ndisable: servicelb", &flags).unwrap().given;
    assert_eq!(given["max-pods"], "7");
    assert_eq!(given["service-node-port-range"], "80-90");
    assert_eq!(given["node-cidr-mask-size-ipv4"], "25");
    assert_eq!(given["pod-network"], "host-gw");
    assert_eq!(given["disable"], serde_json::json!(["servicelb", "helm-controller"]));

    for (flag, message) in [
        ("--kubelet-arg", "--kubelet-arg needs a value"),
        (
            "--kubelet-arg=max-pod=1",
            "--kubelet-arg: max-pod is not supported: did you mean max-pods?",
        ),
    ] {
        assert_eq!(load_role("server", "", &[flag]).err().unwrap(), message);
    }
}

#[test]
fn two_families_are_given_with_a_comma_as_a_list_or_by_repetition() {
    for (file, flags) in [
        ("cluster-cidr: fd00:1::/56, 10.1.0.0/16", &[][..]),
        ("cluster-cidr: ['FD00:1:0::/56', 10.1.0.0/16]", &[]),
        ("", &["--cluster-cidr=fd00:1::/56", "--cluster-cidr=10.1.0.0/16"]),
    ] {
        let server = server_flags(file, flags);
        assert_eq!(server.cluster_cidr.to_string(), "fd00:1::/56,10.1.0.0/16");
        assert_eq!(server.service_cidr.to_string(), "fd00:43::/112,10.43.0.0/16");
        assert!(load_role("server", file, flags).unwrap().warnings.is_empty());
    }

    let server = server("service-cidr: 10.43.0.0/16,fd00:9::/108\ncluster-dns: 10.43.0.53");
    assert_eq!(server.stacks().map(|stack| stack.dns).to_string(), "10.43.0.53,fd00:9::a");
}

#[test]
fn an_ipv6_node_address_selects_ipv6_and_gets_brackets() {
    let server = server("node-ip: fd00::1\nbind-address: fd00::1");

    assert_eq!(server.cluster_cidr.to_string(), "fd00:42::/56");
    assert_eq!(server.local_url(), "https://[fd00::1]:6443");
    assert_eq!(server.quoted_join_url(), "'https://[fd00::1]:6443'");
}

#[test]
fn ipv6_masquerading_is_a_switch_that_can_be_turned_off() {
    assert_eq!(server("").flannel_ipv6_masq, None);
    assert_eq!(server("flannel-ipv6-masq: false").flannel_ipv6_masq, Some(false));
    assert_eq!(server_flags("", &["--flannel-ipv6-masq"]).flannel_ipv6_masq, Some(true));
}

#[test]
fn the_flags_of_k3s_installers_work_or_name_their_replacement() {
    let load = |role, line: &str| load_role(role, "", &Vec::from_iter(line.split(' ')));
    load("server", "--cluster-init --tls-san a.test --docker --disable traefik").unwrap();
    let agent = load("agent", "--server https://a.test:6443 --docker=true --debug").unwrap();
    assert!(agent.given["join"].to_string().contains("a.test"));

    for (line, replacement) in [
        ("--cluster-init --token hidden", "--token-file FILE"),
        ("--flannel-iface none0", "set node-ip"),
        ("--selinux --docker", "selinux-enabled"),
        ("--etcd-s3-secret-key=hidden", "`etcd-s3-secret-key: VALUE`"),
        ("--kube-scheduler-arg bind-address=0.0.0.0", "/metrics"),
        ("--kubelet-arg=provider-id=hidden", "ctl patch node"),
    ] {
        let error = load("server", line).err().unwrap();
        assert!(error.contains(replacement) && !error.contains("hidden"), "{error}");
    }
}
