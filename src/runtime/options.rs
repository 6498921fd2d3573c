//! The kubelet's flags, which servers and agents share.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::cgroups::CgroupOptions;
use super::eviction::EvictionOptions;
use super::images::options::ImageOptions;
use super::node::addresses::ExternalAddresses;
use super::pod::shims::ShimGrouping;
use super::shutdown::ShutdownOptions;
use super::static_pods::ManifestUrlOptions;
use super::worker::plan::RESTART_DELAY_MAX;
use crate::stdx::encoding::duration;

/// The default maximum number of pods on a node (as upstream).
const DEFAULT_MAX_PODS: u16 = 110;
/// Where the installers of FlexVolume drivers put them.
const DEFAULT_VOLUME_PLUGIN_DIR: &str = "/usr/libexec/kubernetes/kubelet-plugins/volume/exec";

/// The kubelet's flags. `Default` must equal the flags' defaults.
#[derive(Args, Clone, Debug)]
pub(crate) struct KubeletOptions {
    #[command(flatten)]
    pub external: ExternalAddresses,
    /// Maximum number of pods on this node
    #[arg(long, value_name = "NUMBER", default_value_t = DEFAULT_MAX_PODS)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub max_pods: u16,
    /// Longest delay before a crashed container restarts, from 1s to 5m
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    #[arg(value_parser = parse_restart_period)]
    pub max_container_restart_period: Duration,
    /// Directory or file with static pod manifests [default: pod-manifests in the data directory]
    #[arg(long, value_name = "PATH")]
    pub pod_manifest_path: Option<PathBuf>,
    #[command(flatten)]
    pub manifest_url: ManifestUrlOptions,
    /// resolv.conf file for pods and the cluster DNS; "" for none [default: the host's]
    #[arg(long, value_name = "FILE", value_parser = parse_resolv_conf)]
    pub resolv_conf: Option<PathBuf>,
    /// Unsafe sysctls that pods may set: names, or prefixes followed by *
    #[arg(long, value_name = "PATTERNS", value_delimiter = ',')]
    #[arg(value_parser = super::pod::sysctls::parse_pattern)]
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Which containers share a containerd shim process, with Docker 24 or later
    #[arg(long, value_name = "SCOPE", value_enum, default_value_t)]
    pub shim_grouping: ShimGrouping,

    /// Directory of FlexVolume drivers
    #[arg(long, value_name = "DIR", default_value = DEFAULT_VOLUME_PLUGIN_DIR)]
    pub volume_plugin_dir: PathBuf,
    // The configuration loader has already turned the file's fields into the other flags.
    /// KubeletConfiguration file; flags and configuration keys override its fields
    #[arg(long, value_name = "FILE")]
    pub kubelet_config: Option<PathBuf>,

    #[command(flatten)]
    pub cgroups: CgroupOptions,
    #[command(flatten)]
    pub eviction: EvictionOptions,
    #[command(flatten)]
    pub images: ImageOptions,
    #[command(flatten)]
    pub shutdown: ShutdownOptions,
}

impl Default for KubeletOptions {
    fn default() -> Self {
        Self {
            external: ExternalAddresses::default(),
            max_pods: DEFAULT_MAX_PODS,
            max_container_restart_period: RESTART_DELAY_MAX,
            pod_manifest_path: None,
            manifest_url: ManifestUrlOptions::default(),
            resolv_conf: None,
            allowed_unsafe_sysctls: Vec::new(),
            shim_grouping: ShimGrouping::default(),
            volume_plugin_dir: DEFAULT_VOLUME_PLUGIN_DIR.into(),
            kubelet_config: None,
            cgroups: CgroupOptions::default(),
            eviction: EvictionOptions::default(),
            images: ImageOptions::default(),
            shutdown: ShutdownOptions::default(),
        }
    }
}

impl KubeletOptions {
    /// Checks the rules that involve several flags or the host's files.
    pub fn validate(&self) -> Result<(), String> {
        if let Some(path) = self.resolv_conf.as_ref().filter(|path| !path.as_os_str().is_empty()) {
            let read = crate::stdx::encoding::text::read(path);
            read.map_err(|error| format!("--resolv-conf {}: {error}", path.display()))?;
        }
        self.manifest_url.validate().map_err(|error| format!("{error:#}"))?;
        self.images.validate()?;
        self.eviction.validate()?;
        self.shutdown.validate()
    }
}

/// Returns the fields of a KubeletConfiguration that no flag changes, with the values that a node always has.
/// `--kubelet-config` accepts them, and `/configz` reports them.
pub(crate) fn fixed_settings() -> Value {
    json!({
        "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true}},
        "authorization": {"mode": "Webhook"},
        "cgroupsPerQOS": true,
        "configMapAndSecretChangeDetectionStrategy": "Watch",
        "containerLogMaxFiles": 5,
        "cpuCFSQuota": true,
        "cpuCFSQuotaPeriod": "100ms",
        "cpuManagerPolicy": "none",
        "enableControllerAttachDetach": true,
        "enableDebuggingHandlers": true,
        "enableProfilingHandler": false,
        "enableSystemLogHandler": true,
        "enableSystemLogQuery": false,
        "enforceNodeAllocatable": ["pods"],
        "failCgroupV1": false,
        "failSwapOn": false,
        "healthzPort": 0,
        "imagePullCredentialsVerificationPolicy": "NeverVerifyPreloadedImages",
        "localStorageCapacityIsolation": true,
        "memoryManagerPolicy": "None",
        "mergeDefaultEvictionSettings": false,
        "nodeLeaseDurationSeconds": 40,
        "nodeStatusMaxImages": 50,
        "nodeStatusReportFrequency": "5m0s",
        "nodeStatusUpdateFrequency": "10s",
        "protectKernelDefaults": false,
        "readOnlyPort": 0,
        "registerNode": true,
        "rotateCertificates": true,
        "runtimeRequestTimeout": "2m0s",
        "seccompDefault": false,
        "serializeImagePulls": false,
        "topologyManagerPolicy": "none",
    })
}

fn parse_restart_period(text: &str) -> Result<Duration, String> {
    let period = duration::parse_flag(text)?;
    if !(Duration::from_secs(1)..=RESTART_DELAY_MAX).contains(&period) {
        return Err("use a duration from 1s to 5m".to_owned());
    }
    Ok(period)
}

/// Parses `--resolv-conf`, accepting the empty path, which clap's own parser refuses.
fn parse_resolv_conf(text: &str) -> Result<PathBuf, std::convert::Infallible> {
    Ok(text.into())
}

#[cfg(test)]
pub(super) mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        options: KubeletOptions,
    }

    /// Parses and validates flags that are separated by spaces.
    pub(in crate::runtime) fn parse_flags(flags: &str) -> Result<KubeletOptions, String> {
        let words = std::iter::once("clusterd").chain(flags.split_whitespace());
        let line = CommandLine::try_parse_from(words).map_err(|error| error.to_string())?;
        line.options.validate().map(|()| line.options)
    }

    #[test]
    fn bad_values_are_refused_with_the_cause() {
        for (flags, cause) in [
            ("--max-pods 0", "0 is not in 1.."),
            ("--max-container-restart-period 0", "from 1s to 5m"),
            ("--max-container-restart-period 6m", "from 1s to 5m"),
            ("--node-external-ip a.test", "node-external-dns"),
            ("--node-external-ip 127.0.0.1", "other machines"),
            ("--node-external-dns 192.0.2.1", "node-external-ip"),
            ("--manifest-url /pods.yaml", "http://"),
            ("--manifest-url http://localhost --manifest-url-headers-file /no/file", "/no/file"),
            ("--http-check-frequency 0", "at least 1s"),
            ("--shutdown-grace-period-by-pod-priority high=1m", "PRIORITY=DURATION"),
            ("--shutdown-grace-period-by-pod-priority 0=1m,0=2m", "0 is given twice"),
            ("--shutdown-grace-period-by-pod-priority 0=1m --shutdown-grace-period 1m", "replaces"),
            ("--shim-grouping all", "possible values: pool, pod, node"),
            ("--resolv-conf /no/such/file", "--resolv-conf /no/such/file: No such file"),
            ("--eviction-hard memory.available>1Gi", "SIGNAL<AMOUNT"),
            ("--eviction-hard memory.free<1Gi", "use one of memory.available, nodefs.available"),
            ("--eviction-hard memory.available<1GB", "\"1GB\""),
            ("--eviction-hard memory.available<500m", "\"500m\""),
            ("--eviction-hard nodefs.available<101%", "\"101%\""),
            ("--eviction-hard pid.available<1,pid.available<2", "pid.available is given twice"),
            ("--eviction-soft memory.available<1Gi", "needs --eviction-soft-grace-period"),
            (
                "--eviction-soft-grace-period pid.available=1m",
                "has no threshold in --eviction-soft",
            ),
            (
                "--shutdown-grace-period 10s --shutdown-grace-period-critical-pods 11s",
                "must not exceed",
            ),
        ] {
            let error = parse_flags(flags).unwrap_err();
            assert!(error.contains(cause), "{flags}: {error}");
        }
        let options = parse_flags("--resolv-conf= --eviction-hard= --max-pods 250").unwrap();
        assert_eq!((options.resolv_conf, options.max_pods), (Some(PathBuf::new()), 250));
        assert_eq!(options.eviction.thresholds(), []);
    }
}
