//! What to use instead of the settings of k3s that clusterd does not have.

/// Space-separated keys of k3s, and the advice for them.
const KEYS: &[(&str, &str)] = &[
    (
        "agent-token agent-token-file",
        "remove it, and create agent tokens with `clusterd token create`",
    ),
    ("node-internal-dns", "use node-name, and tls-san for further names of the API"),
    ("with-node-id", "give each node its own node-name"),
    ("advertise-port supervisor-port apiserver-port", "the API has one port: use https-port"),
    ("apiserver-bind-address", "use bind-address"),
    ("lb-server-port", "remove it: agents connect to the masters directly"),
    ("tls-san-security", "remove it: the certificate has only the node's names and tls-san"),
    (
        "flannel-ipv6-masq flannel-external-ip",
        "set it on the servers, which pass it on to the agents",
    ),
    ("flannel-iface", "set node-ip to the address of that interface"),
    (
        "flannel-conf flannel-cni-conf vpn-auth vpn-auth-file",
        "the pod network is built in: use pod-network and node-ip",
    ),
    ("egress-selector-mode", "remove it: masters always reach nodes through the nodes' tunnels"),
    ("servicelb-namespace", "remove it: load balancers need no pods"),
    ("disable-scheduler", "remove it: another scheduler can run beside it, under its own name"),
    (
        "kube-cloud-controller-manager-arg kube-cloud-controller-arg helm-job-image helm-controller-arg",
        "remove it: there is no cloud controller, and the Helm controller is built in",
    ),
    (
        "disable-apiserver disable-controller-manager disable-etcd",
        "every server runs the whole control plane: use an agent, or disable-agent",
    ),
    (
        "datastore-endpoint datastore-cafile datastore-certfile datastore-keyfile kine-tls etcd-arg",
        "remove it: the store is built in; add masters with join",
    ),
    ("enable-pprof", "remove it: there is no profiling endpoint"),
    (
        "etcd-expose-metrics supervisor-metrics",
        "remove it: the metrics are at /metrics on the API port",
    ),
    ("cluster-reset", "run `clusterd member recover`"),
    ("cluster-reset-restore-path", "run `clusterd snapshot restore`"),
    ("etcd-snapshot-name", "remove it: snapshots are named by cluster, time and revision"),
    ("etcd-snapshot-reconcile-interval", "remove it: `clusterd snapshot ls` reads the storage"),
    ("etcd-s3-skip-ssl-verify", "name the server's CA certificate in etcd-s3-endpoint-ca"),
    ("etcd-s3-config-secret", "use etcd-s3-bucket, etcd-s3-access-key and etcd-s3-secret-key"),
    ("etcd-s3-proxy", "set HTTPS_PROXY in the server's environment"),
    ("etcd-s3-timeout etcd-s3-bucket-lookup-type", "remove it: the S3 client chooses it"),
    ("secrets-encryption-provider", "remove it: all stored values are encrypted with AES-256-GCM"),
    (
        "container-runtime-endpoint image-service-endpoint",
        "pods run on Docker: use docker-host for its socket",
    ),
    (
        "default-runtime nonroot-devices",
        "pods run on Docker: configure it in /etc/docker/daemon.json",
    ),
    (
        "snapshotter",
        "remove it: pods run on Docker, with storage-driver in /etc/docker/daemon.json",
    ),
    ("selinux", "remove it: pods run on Docker, with selinux-enabled in /etc/docker/daemon.json"),
    ("pause-image system-default-registry", "remove it: clusterd pulls no images of its own"),
    (
        "airgap-extra-registry \
         image-credential-provider-bin-dir image-credential-provider-config",
        "use private-registry for mirrors and credentials, or images/ in the data directory",
    ),
    (
        "default-local-storage-path",
        "volumes are in the data directory: mount a disk at its storage/",
    ),
    ("protect-kernel-defaults", "remove it, and run `clusterd check` for the kernel's settings"),
    ("no-deploy", "use disable"),
    ("rootless", "run clusterd as root"),
    ("log alsologtostderr vmodule", "logs go to standard error: use log-format and debug"),
];

/// Space-separated flags of upstream's kubelet and API server, and the advice for them.
const ARGUMENTS: &[(&str, &str)] = &[
    ("config config-dir", "write each setting as its own key; see --help"),
    ("feature-gates runtime-config", "remove it: the features are those that are on by default"),
    ("v", "use debug: true"),
    (
        "bind-address metrics-bind-address",
        "remove it: the metrics are at /metrics on the API port and the kubelet port",
    ),
    (
        "cloud-provider",
        "remove it, and set node-ip and node-external-ip: no node waits for a cloud controller",
    ),
    (
        "provider-id",
        "remove it, and run `clusterd ctl patch node NAME -p '{\"spec\":{\"providerID\":\"ID\"}}'`",
    ),
    ("flex-volume-plugin-dir", "remove it, and set volume-plugin-dir on the nodes"),
    ("root-dir", "use data-dir"),
    ("cgroup-driver", "remove it: the driver is Docker's"),
    ("cluster-dns cluster-domain", "remove it: agents get it from the servers"),
    ("encryption-provider-config", "remove it: all stored values are encrypted"),
    ("manifest-url-header", "put the headers in a file, and name it in manifest-url-headers-file"),
];

/// Flags of upstream's kubelet and API server, with the value that clusterd always has.
const SATISFIED_ARGUMENTS: [(&str, &str); 3] =
    [("fail-swap-on", "false"), ("read-only-port", "0"), ("profiling", "false")];

fn find(table: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    let row = table.iter().find(|(names, _)| names.split_whitespace().any(|known| known == name));
    row.map(|(_, advice)| *advice)
}

/// Returns the advice for a key that k3s has and clusterd does not.
pub(super) fn for_key(key: &str) -> Option<&'static str> {
    find(KEYS, key)
}

/// Returns the advice for an item of `kubelet-arg` or `kube-apiserver-arg`.
pub(super) fn for_argument(name: &str) -> Option<&'static str> {
    find(ARGUMENTS, name)
}

/// Returns whether an item of `kubelet-arg` or `kube-apiserver-arg` asks for what clusterd always does.
pub(super) fn is_satisfied(name: &str, value: &str) -> bool {
    SATISFIED_ARGUMENTS.contains(&(name, value))
}
