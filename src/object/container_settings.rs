//! The pod annotation with the settings of Docker for which a pod has no field.
//!
//! The annotation is as binding as the pod's spec. The API server validates it and lets nobody change it, Pod
//! Security examines it, and a node rejects a pod whose annotation it does not understand completely.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::well_known::NAMESPACED_SYSCTLS;
use super::{Value, names};

/// On a pod: its [`ContainerSettings`], as JSON.
pub(crate) const CONTAINER_SETTINGS: &str = "clusterd.io/container-settings";
const ANNOTATION_BYTES_MAX: usize = 128 * 1024;

/// The value of a [`Ulimit`] or of `memswap_limit` that sets no limit.
pub(crate) const UNLIMITED: i64 = -1;
/// The limit of open files that a node gives to containers.
pub(crate) const OPEN_FILES_DEFAULT: i64 = 1 << 20;
/// The values that the kernel accepts. The period is in microseconds.
pub(crate) const CPU_SHARES: RangeInclusive<u32> = 2..=262_144;
pub(crate) const CPU_PERIODS: RangeInclusive<u32> = 1_000..=1_000_000;
pub(crate) const CPU_WEIGHTS: RangeInclusive<u32> = 1..=10_000;
const OOM_SCORES: RangeInclusive<i32> = -1000..=1000;

/// The only sysctl of the UTS namespace that Docker sets.
pub(crate) const DOMAIN_NAME_SYSCTL: &str = "kernel.domainname";

/// The ulimits that restrain only the container itself.
const OWN_ULIMITS: [&str; 10] =
    ["core", "cpu", "data", "fsize", "locks", "nofile", "nproc", "rss", "rttime", "stack"];
/// The ulimits that guard the host's memory and its scheduler.
const HOST_ULIMITS: [&str; 5] = ["memlock", "msgqueue", "nice", "rtprio", "sigpending"];

/// The settings of all containers of a pod. A field that has the name of a Compose key has its meaning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ContainerSettings {
    pub ulimits: BTreeMap<String, Ulimit>,
    pub pids_limit: Option<i64>,
    pub cpu_shares: Option<u32>,
    /// How many times the CPU time of a pod without a request this pod gets, at least. `cpu_shares` compares
    /// only the containers of one pod.
    pub cpu_weight: Option<u32>,
    pub cpuset: Option<String>,
    /// The period over which the containers' CPU limits are enforced.
    pub cpu_period: Option<u32>,
    pub memswap_limit: Option<i64>,
    pub oom_score_adj: Option<i32>,
    pub device_cgroup_rules: Vec<String>,
    pub cgroup: Option<CgroupNamespace>,
    /// Whether the containers have the host's UTS namespace, and so its host name.
    pub host_uts: bool,
    /// The names of further groups in the image's `/etc/group`.
    pub group_add: Vec<String>,
    /// The variables of the image that the containers do not get.
    pub unset_variables: Vec<String>,
    /// The names that `/etc/hosts` gives to the pod's node.
    pub host_gateway: Vec<String>,
    /// The owners and modes of the `emptyDir` volumes in memory, by the volume's name.
    pub tmpfs: BTreeMap<String, TmpfsAccess>,
    /// The ports to which host ports really lead, by the `containerPort` that stands in for them. Server-side
    /// apply accepts only one entry for each `containerPort`.
    pub port_targets: BTreeMap<u16, u16>,
    /// The namespaces that the pod takes from other services of its stack.
    pub joins: BTreeMap<SharedNamespace, Join>,
    /// The namespaces that other services of its stack may join.
    pub shares: BTreeSet<SharedNamespace>,
}

/// A limit on a resource of each process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Ulimit {
    pub soft: i64,
    pub hard: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum CgroupNamespace {
    Host,
    Private,
}

/// The owner and the permission bits of a tmpfs. Without them, it is root's, and every user can write to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TmpfsAccess {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

/// A Linux namespace that two services can have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SharedNamespace {
    Network,
    Ipc,
    Pid,
}

/// The service whose namespace a pod joins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Join {
    /// The value of the service's label.
    pub service: String,
    /// Whether the pod waits until the service is healthy, each time that it joins.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub when_healthy: bool,
}

/// Why a value of [`CONTAINER_SETTINGS`] is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error("the settings take more than {ANNOTATION_BYTES_MAX} bytes")]
    TooLarge,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{key} must be {expected}")]
    Value { key: &'static str, expected: &'static str },
}

impl Ulimit {
    /// Whether Docker knows the name, and the soft limit is within the hard one.
    pub(crate) fn is_valid(self, name: &str) -> bool {
        let is_known = OWN_ULIMITS.contains(&name) || HOST_ULIMITS.contains(&name);
        let is_ordered = match self.hard {
            UNLIMITED => self.soft >= UNLIMITED,
            hard => (0..=hard).contains(&self.soft),
        };
        is_known && is_ordered
    }

    /// Whether the limit can let a container take more of its host than other containers can.
    pub(crate) fn reaches_host(self, name: &str) -> bool {
        match name {
            "nofile" => !(0..=OPEN_FILES_DEFAULT).contains(&self.hard),
            _ => HOST_ULIMITS.contains(&name) && self.hard != 0,
        }
    }
}

/// Whether a text lists CPUs, as `0-3,8` does.
pub(crate) fn is_cpuset(text: &str) -> bool {
    text.split(',').all(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        matches!([first, last].map(str::parse::<u16>), [Ok(first), Ok(last)] if first <= last)
    })
}

/// Whether a text is a rule of the device cgroup, such as `c 189:* rmw`.
pub(crate) fn is_device_rule(text: &str) -> bool {
    let [kind, numbers, access] = Vec::from_iter(text.split(' '))[..] else { return false };
    let is_number = |text: &str| text == "*" || text.parse::<u32>().is_ok();

    matches!(kind, "a" | "b" | "c")
        && numbers
            .split_once(':')
            .is_some_and(|(major, minor)| is_number(major) && is_number(minor))
        && (1..=3).contains(&access.len())
        && access.chars().all(|letter| "rwm".contains(letter))
}

/// Whether a name is one word in `/etc/hosts` or `/etc/group`, and assigns no value as a variable.
pub(crate) fn is_plain_name(name: &str) -> bool {
    let is_special = |letter: char| letter.is_whitespace() || letter.is_control() || letter == '=';
    !name.is_empty() && !name.contains(is_special)
}

/// Whether a sysctl belongs to one of a container's own namespaces.
pub(crate) fn is_sysctl_of_container(name: &str) -> bool {
    name == DOMAIN_NAME_SYSCTL || NAMESPACED_SYSCTLS.iter().any(|prefix| name.starts_with(prefix))
}

fn is_within<T: PartialOrd>(value: Option<T>, range: RangeInclusive<T>) -> bool {
    value.is_none_or(|value| range.contains(&value))
}

fn require(is_valid: bool, key: &'static str, expected: &'static str) -> Result<(), SettingsError> {
    if is_valid { Ok(()) } else { Err(SettingsError::Value { key, expected }) }
}

impl ContainerSettings {
    /// Returns a pod's settings. Its node has rejected it if they cannot be parsed.
    pub(crate) fn of(pod: &Pod) -> Self {
        let text = pod.metadata.annotations.as_ref().and_then(|all| all.get(CONTAINER_SETTINGS));
        text.and_then(|text| Self::parse(text).ok()).unwrap_or_default()
    }

    /// Parses and validates the value of [`CONTAINER_SETTINGS`].
    pub(crate) fn parse(text: &str) -> Result<Self, SettingsError> {
        if text.len() > ANNOTATION_BYTES_MAX {
            return Err(SettingsError::TooLarge);
        }

        let settings: Self = serde_json::from_str(text)?;
        settings.check_limits()?;
        settings.check_names()?;
        Ok(settings)
    }

    /// Returns the value of [`CONTAINER_SETTINGS`], unless nothing is set. The value has only the fields that
    /// are set, so that a later release with more fields writes the same text.
    pub(crate) fn to_annotation(&self) -> Option<String> {
        let defaults = json!(Self::default());
        let Value::Object(mut fields) = json!(self) else { return None };

        fields.retain(|name, value| *value != defaults[name]);
        (!fields.is_empty()).then(|| Value::Object(fields).to_string())
    }

    /// Names the settings that open the host, or take its resources from other pods without a request.
    pub(crate) fn reaching_host(&self) -> Vec<String> {
        let ulimits = self.ulimits.iter().filter(|(name, limit)| limit.reaches_host(name));
        let others = [
            ("cpu_weight", self.cpu_weight.is_some_and(|weight| weight > 1)),
            ("memswap_limit", self.memswap_limit.is_some()),
            ("oom_score_adj", self.oom_score_adj.is_some_and(|score| score < *OOM_SCORES.end())),
            ("device_cgroup_rules", !self.device_cgroup_rules.is_empty()),
            ("cgroup=host", self.cgroup == Some(CgroupNamespace::Host)),
            ("host_uts", self.host_uts),
        ];

        let others = others.into_iter().filter(|(_, is_set)| *is_set);
        let ulimits = ulimits.map(|(name, _)| format!("ulimits.{name}"));
        ulimits.chain(others.map(|(key, _)| key.to_owned())).collect()
    }

    fn check_limits(&self) -> Result<(), SettingsError> {
        let are_valid = self.ulimits.iter().all(|(name, limit)| limit.is_valid(name));
        require(are_valid, "ulimits", "known limits whose soft value is within the hard one")?;
        require(is_within(self.pids_limit, 1..=i64::MAX), "pids_limit", "positive")?;

        require(is_within(self.cpu_shares, CPU_SHARES), "cpu_shares", "from 2 to 262144")?;
        require(is_within(self.cpu_weight, CPU_WEIGHTS), "cpu_weight", "from 1 to 10000")?;
        require(is_within(self.cpu_period, CPU_PERIODS), "cpu_period", "from 1000 to 1000000")?;
        require(self.cpuset.as_deref().is_none_or(is_cpuset), "cpuset", "a list such as 0-3,8")?;

        let is_valid = self.memswap_limit.is_none_or(|bytes| bytes > 0 || bytes == UNLIMITED);
        require(is_valid, "memswap_limit", "positive, or -1")?;
        require(is_within(self.oom_score_adj, OOM_SCORES), "oom_score_adj", "from -1000 to 1000")?;

        let are_valid = self.device_cgroup_rules.iter().all(|rule| is_device_rule(rule));
        require(are_valid, "device_cgroup_rules", "rules such as `c 189:* rmw`")
    }

    fn check_names(&self) -> Result<(), SettingsError> {
        for (key, list) in [
            ("group_add", &self.group_add),
            ("unset_variables", &self.unset_variables),
            ("host_gateway", &self.host_gateway),
        ] {
            require(list.iter().all(|name| is_plain_name(name)), key, "names without spaces or =")?;
        }

        let are_valid = self.tmpfs.values().all(|access| is_within(access.mode, 0..=0o7777));
        require(are_valid, "the mode of a tmpfs", "at most 0o7777")?;
        require(self.port_targets.values().all(|port| *port > 0), "port_targets", "port numbers")?;

        let is_service =
            |name: &str| !name.is_empty() && names::validate_label_value(name).is_empty();
        let are_valid = self.joins.values().all(|join| is_service(&join.service));
        require(are_valid, "the service in joins", "the value of a label")?;

        let is_passed_on = self.shares.iter().any(|kind| self.joins.contains_key(kind));
        require(!is_passed_on, "shares", "namespaces that the pod has not joined itself")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_annotation_has_only_what_is_set() {
        let text = r#"{"joins":{"network":{"service":"vpn"}},"oom_score_adj":0,"port_targets":{"65535":80}}"#;
        assert_eq!(ContainerSettings::parse(text).unwrap().to_annotation().unwrap(), text);
        assert_eq!(ContainerSettings::default().to_annotation(), None);
    }

    #[test]
    fn an_invalid_value_is_named() {
        for (settings, expected) in [
            (json!({"privileged": true}), "unknown field `privileged`"),
            (json!({"ulimits": {"files": {"soft": 1, "hard": 1}}}), "ulimits must"),
            (json!({"ulimits": {"nofile": {"soft": -1, "hard": 5}}}), "ulimits must"),
            (json!({"pids_limit": -1}), "pids_limit must"),
            (json!({"cpuset": "3-1"}), "cpuset must"),
            (json!({"cpu_period": 10}), "cpu_period must"),
            (json!({"device_cgroup_rules": ["c 1 rw"]}), "device_cgroup_rules must"),
            (json!({"unset_variables": ["A=b"]}), "unset_variables must"),
            (json!({"host_gateway": ["a\nb"]}), "host_gateway must"),
            (json!({"joins": {"ipc": {"service": ""}}}), "joins must"),
            (json!({"joins": {"ipc": {"service": "a"}}, "shares": ["ipc"]}), "shares must"),
            (json!({"cpuset": "0,".repeat(ANNOTATION_BYTES_MAX)}), "more than"),
        ] {
            let error = ContainerSettings::parse(&settings.to_string()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_some_ulimits_reach_the_host() {
        let reaches = |name, hard| Ulimit { soft: 0, hard }.reaches_host(name);

        assert!(!reaches("nofile", 65_536) && !reaches("nproc", -1) && !reaches("rtprio", 0));
        assert!(reaches("nofile", -1) && reaches("memlock", -1) && reaches("rtprio", 99));
    }
}
