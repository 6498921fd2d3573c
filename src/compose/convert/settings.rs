//! Converts the limits for which a pod has no field to its [`ContainerSettings`].
//!
//! A wrong value of a key that release 0.4.0 ignored gets only a warning, so that the file still deploys.

use std::collections::BTreeMap;

use super::{Converter, annotate, unique};
use crate::compose::project::model::Service;
use crate::object::container_settings::{
    CONTAINER_SETTINGS, CPU_PERIODS, CPU_SHARES, CPU_WEIGHTS, CgroupNamespace, ContainerSettings,
    UNLIMITED, Ulimit, is_cpuset, is_device_rule, is_plain_name,
};

/// Docker's defaults. The period is in microseconds.
const DEFAULT_CPU_SHARES: u32 = 1024;
const DEFAULT_CPU_PERIOD: u32 = 100_000;
const DEFAULT_OOM_SCORE: i32 = 0;

/// What the services that step back behind the others need from those.
///
/// A pod that reserves nothing already has the lowest CPU weight and the highest OOM score. So a service can
/// only come last if the others move up.
#[derive(Default)]
pub(super) struct Ranking {
    /// The lowest `cpu_shares` of all services, if any has the key.
    lowest_cpu_shares: Option<u32>,
    has_raised_oom_score: bool,
}

impl Ranking {
    pub(super) fn new(services: &BTreeMap<String, Service>) -> Self {
        let lowest = services.values().filter_map(cpu_shares).min();
        let mut scores = services.values().filter_map(|service| service.oom_score_adj);

        Self {
            lowest_cpu_shares: lowest.map(|shares| shares.min(DEFAULT_CPU_SHARES)),
            has_raised_oom_score: scores.any(|score| score > DEFAULT_OOM_SCORE),
        }
    }
}

/// As in Docker, 0 is the default, and the kernel's range bounds other values.
fn cpu_shares(service: &Service) -> Option<u32> {
    let shares = service.cpu_shares.filter(|shares| *shares > 0)?;
    Some(shares.clamp(*CPU_SHARES.start(), *CPU_SHARES.end()))
}

fn cpu_period(service: &Service) -> Option<u32> {
    service.cpu_period.filter(|period| CPU_PERIODS.contains(period))
}

/// Returns the number of CPUs that `cpu_quota` allows.
pub(super) fn cpus_of_quota(service: &Service) -> Option<f64> {
    let quota = service.cpu_quota.filter(|quota| *quota > 0)?;
    Some(quota as f64 / f64::from(cpu_period(service).unwrap_or(DEFAULT_CPU_PERIOD)))
}

impl Converter<'_> {
    pub(super) fn convert_settings(&mut self) {
        let service = self.service;
        self.convert_ulimits();
        self.convert_cpu_settings();
        self.convert_swap();
        self.convert_ranking();
        self.settings.pids_limit = service.deploy.resources.limits.pids.filter(|limit| *limit > 0);

        for rule in &service.device_cgroup_rules {
            if is_device_rule(rule) {
                self.settings.device_cgroup_rules.push(rule.clone());
            } else {
                let text = format!("{rule:?} is no rule; write one such as \"c 189:* rmw\"");
                self.refuse("device_cgroup_rules", &text);
            }
        }

        self.settings.host_uts = service.uts.as_deref() == Some("host");
        self.settings.cgroup = match service.cgroup.as_deref() {
            Some("host") => Some(CgroupNamespace::Host),
            Some("private") => Some(CgroupNamespace::Private),
            _ => None,
        };

        let names = service.unset_variables.iter().filter(|name| is_plain_name(name));
        self.settings.unset_variables = unique(names.cloned());
    }

    /// Writes the annotation, once all parts of the conversion have added their settings.
    pub(super) fn annotate_settings(&mut self) {
        let mut of_file = self.pod_metadata.annotations.iter().flatten();
        if of_file.any(|(key, _)| key == CONTAINER_SETTINGS) {
            let text = format!("{CONTAINER_SETTINGS} is made from the service's keys; remove it");
            self.refuse("annotations", &text);
        }

        let Some(text) = self.settings.to_annotation() else { return };
        match ContainerSettings::parse(&text) {
            Ok(_) => annotate(&mut self.pod_metadata, CONTAINER_SETTINGS, &text),
            Err(error) => self.refuse("", &error.to_string()),
        }
    }

    /// Whether a key may give the service more of its host's resources than other pods get. If not, the
    /// service runs without it, with a warning.
    fn may_take_from_host(&mut self, key: &str) -> bool {
        if self.inputs.is_guarded {
            let text = "has no effect, because the namespace's Pod Security level lets no pod take \
                        more of its host than others";
            self.warn(key, text);
        }
        !self.inputs.is_guarded
    }

    fn convert_ulimits(&mut self) {
        for (name, given) in &self.service.ulimits {
            let key = format!("ulimits.{name}");
            let limit = Ulimit { soft: given.soft, hard: given.hard };

            if !limit.is_valid(name) {
                let text = "has no effect; name a limit such as nofile, with a soft value that is \
                            within the hard one";
                self.warn(&key, text);
            } else if !limit.reaches_host(name) || self.may_take_from_host(&key) {
                self.settings.ulimits.insert(name.clone(), limit);
            }
        }
    }

    fn convert_cpu_settings(&mut self) {
        let service = self.service;
        match service.cpuset.as_deref() {
            None | Some("") => {}
            Some(list) if is_cpuset(list) => self.settings.cpuset = Some(list.to_owned()),
            Some(_) => self.warn("cpuset", "has no effect; list the CPUs as in 0-3 or 0,2"),
        }

        self.settings.cpu_period = cpu_period(service).filter(|time| *time != DEFAULT_CPU_PERIOD);
        if service.cpu_period > Some(0) && cpu_period(service).is_none() {
            self.warn("cpu_period", "has no effect; give from 1000 to 1000000 microseconds");
        }
        if cpus_of_quota(service).is_some() && service.deploy.resources.limits.cpus > Some(0.0) {
            self.warn("cpu_quota", "has no effect, because `cpus` sets the limit");
        }
    }

    fn convert_swap(&mut self) {
        let service = self.service;
        let Some(total) = service.memswap_limit.filter(|total| *total != 0) else { return };
        let memory = service.deploy.resources.limits.memory.filter(|bytes| *bytes > 0);
        let memory = memory.and_then(|bytes| i64::try_from(bytes).ok());

        match memory {
            // These are the defaults: no swap with a limit on memory, and unlimited swap without one.
            Some(memory) if total == memory => {}
            None if total == UNLIMITED => {}
            Some(memory) if total == UNLIMITED || total > memory => {
                if self.may_take_from_host("memswap_limit") {
                    self.settings.memswap_limit = Some(total);
                }
            }
            _ => self.warn("memswap_limit", "has no effect without a mem_limit that is lower"),
        }
    }

    fn convert_ranking(&mut self) {
        let service = self.service;
        let ranking = &self.index.ranking;
        let shares = cpu_shares(service);
        let score = service.oom_score_adj;

        if shares.is_some() && self.may_take_from_host("cpu_shares") {
            self.settings.cpu_shares = shares;
        }
        if score.is_some() && self.may_take_from_host("oom_score_adj") {
            self.settings.oom_score_adj = score;
        }
        if self.inputs.is_guarded {
            return;
        }

        if let Some(lowest) = ranking.lowest_cpu_shares {
            let weight = (shares.unwrap_or(DEFAULT_CPU_SHARES) + lowest / 2) / lowest;
            self.settings.cpu_weight = (weight > 1).then_some(weight.min(*CPU_WEIGHTS.end()));
        }
        if ranking.has_raised_oom_score {
            self.settings.oom_score_adj.get_or_insert(DEFAULT_OOM_SCORE);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;
    use crate::compose::convert::{Inputs, Manifests, convert};
    use crate::compose::project::from_text;
    use crate::object::{Value, meta, pod_security};

    fn inputs() -> Inputs {
        Inputs { stack: "app".to_owned(), ..Inputs::default() }
    }

    pub fn try_convert(services: &str) -> anyhow::Result<Manifests> {
        convert(&from_text(&format!("services: {{{services}}}")).unwrap(), &inputs())
    }

    pub fn object<'a>(manifests: &'a Manifests, kind: &str, name: &str) -> &'a Value {
        manifests.all().find(|object| object["kind"] == kind && meta::name(object) == name).unwrap()
    }

    pub fn template<'a>(manifests: &'a Manifests, service: &str) -> &'a Value {
        &object(manifests, "Deployment", service)["spec"]["template"]
    }

    pub fn settings(manifests: &Manifests, service: &str) -> Value {
        let text =
            template(manifests, service)["metadata"]["annotations"][CONTAINER_SETTINGS].as_str();
        text.map_or(Value::Null, |text| serde_json::from_str(text).unwrap())
    }

    fn web(keys: &str) -> Manifests {
        try_convert(&format!("web: {{image: web, {keys}}}")).unwrap()
    }

    #[test]
    fn each_key_becomes_a_setting_without_a_warning() {
        for (keys, expected) in [
            ("ulimits: {nproc: 9}", json!({"ulimits": {"nproc": {"soft": 9, "hard": 9}}})),
            ("pids_limit: 7, cpuset: 0-1", json!({"pids_limit": 7, "cpuset": "0-1"})),
            ("mem_limit: 1k, memswap_limit: 2k", json!({"memswap_limit": 2048})),
            ("uts: host, cgroup: host", json!({"host_uts": true, "cgroup": "host"})),
            ("device_cgroup_rules: ['c 1:* r']", json!({"device_cgroup_rules": ["c 1:* r"]})),
            ("group_add: [audio, 7]", json!({"group_add": ["audio"]})),
            ("environment: [SITE_MODE]", json!({"unset_variables": ["SITE_MODE"]})),
            ("extra_hosts: ['host:host-gateway']", json!({"host_gateway": ["host"]})),
            (
                "mem_limit: 1k, memswap_limit: 1k, pids_limit: -1, tmpfs: '/a:mode=1777'",
                Value::Null,
            ),
            ("sysctls: {net.core.somaxconn: 1024, net.ipv4.ip_forward: 1}", Value::Null),
        ] {
            let manifests = web(keys);
            assert_eq!(settings(&manifests, "web"), expected, "{keys}");
            assert_eq!(manifests.warnings, [""; 0], "{keys}");
        }
    }

    #[test]
    fn a_value_that_docker_would_refuse_is_left_out_with_a_warning() {
        for keys in [
            "ulimits: {files: 9}",
            "cpuset: all",
            "cpu_period: 5",
            "memswap_limit: 1g",
            "tmpfs: '/a:uid=www,size=50%'",
        ] {
            let manifests = web(keys);
            assert_eq!(settings(&manifests, "web"), Value::Null, "{keys}");
            assert_eq!(manifests.warnings.len(), 1, "{keys}");
        }
    }

    #[test]
    fn a_tmpfs_has_its_owner_and_mode_in_either_syntax() {
        for (keys, expected) in [
            ("tmpfs: '/a:uid=5,gid=6,mode=750'", json!({"uid": 5, "gid": 6, "mode": 0o750})),
            ("volumes: [{type: tmpfs, target: /a, tmpfs: {mode: 0o700}}]", json!({"mode": 0o700})),
        ] {
            let manifests = web(keys);
            let volume = meta::text(&template(&manifests, "web")["spec"]["volumes"][0], &["name"]);
            assert_eq!(settings(&manifests, "web")["tmpfs"][volume], expected);
        }
    }

    #[test]
    fn a_tmpfs_has_dockers_restrictions_unless_the_file_lifts_them() {
        for (keys, expected) in [
            ("tmpfs: /a", &["noexec", "nosuid", "nodev"][..]),
            ("volumes: [{type: tmpfs, target: /a}]", &["noexec", "nosuid", "nodev"]),
            ("tmpfs: '/a:exec,suid'", &["nodev"]),
        ] {
            let manifests = web(keys);
            let path = ["metadata", "annotations", "clusterd.io/mount-flags"];
            let entries = meta::text(template(&manifests, "web"), &path).split(',');
            let flags = entries.filter_map(|entry| entry.split('=').nth(1));
            assert_eq!(Vec::from_iter(flags), expected, "{keys}");
        }
    }

    #[test]
    fn a_quota_becomes_the_limit_of_the_container() {
        let manifests = web("cpu_quota: 25000, cpu_period: 50000");
        let container = &template(&manifests, "web")["spec"]["containers"][0];

        assert_eq!(container["resources"]["limits"]["cpu"], "500m");
        assert_eq!(settings(&manifests, "web"), json!({"cpu_period": 50_000}));
    }

    #[test]
    fn the_other_services_move_ahead_of_one_that_steps_back() {
        let services = "job: {image: x, cpu_shares: 256, oom_score_adj: 500}, web: {image: x}";
        let manifests = try_convert(services).unwrap();

        assert_eq!(settings(&manifests, "job"), json!({"cpu_shares": 256, "oom_score_adj": 500}));
        assert_eq!(settings(&manifests, "web"), json!({"cpu_weight": 4, "oom_score_adj": 0}));
    }

    #[test]
    fn a_guarded_namespace_admits_a_service_without_its_claims_on_the_host() {
        let project = from_text(
            "services: {web: {image: x, ulimits: {memlock: -1, nofile: 65536}, cpu_shares: 4096,
                              oom_score_adj: -500, mem_limit: 1g, memswap_limit: -1}}",
        );
        let project = project.unwrap();
        let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
        let admit =
            |manifests| pod_security::enforce(labels.as_object(), template(manifests, "web"));

        let unguarded = convert(&project, &inputs()).unwrap();
        let keys = "ulimits.memlock, cpu_weight, memswap_limit, oom_score_adj";
        assert!(admit(&unguarded).unwrap_err().to_string().contains(keys));

        let guarded = convert(&project, &Inputs { is_guarded: true, ..inputs() }).unwrap();
        admit(&guarded).unwrap();
        assert_eq!(guarded.warnings.len(), 4);
        assert_eq!(settings(&guarded, "web")["ulimits"]["nofile"]["hard"], 65_536);
    }

    #[test]
    fn one_port_is_published_on_two_addresses() {
        let manifests = web("ports: ['127.0.0.1:80:80', '10.0.0.5:80:80', '10.0.0.5:9:65535']");
        let ports = template(&manifests, "web")["spec"]["containers"][0]["ports"].as_array();
        let numbers = ports.unwrap().iter().map(|port| port["containerPort"].clone());

        assert_eq!(Vec::from_iter(numbers), [80, 65_534, 65_535]);
        assert_eq!(settings(&manifests, "web"), json!({"port_targets": {"65534": 80}}));
    }

    #[test]
    fn the_name_of_composes_container_is_an_alias() {
        let aliases = |keys| {
            let service = object(&web(keys), "Service", "web").clone();
            service["metadata"]["annotations"]["clusterd.io/dns-aliases"].clone()
        };
        assert_eq!(aliases(""), "app-web-1");
        assert_eq!(aliases("container_name: site"), "site");
    }
}
