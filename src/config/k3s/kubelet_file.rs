//! Reads the KubeletConfiguration of `--kubelet-config` into the flags that nothing else has set.

use std::path::{Path, PathBuf};

use crate::config::file::{Entry, Form};
use crate::config::flags::{self, Flags};
use crate::config::merge::Merged;
use crate::object::Value;
use crate::object::schema::decode;
use crate::runtime::options::fixed_settings;
use crate::stdx::encoding::duration;
use crate::stdx::encoding::text::{self, closest_name};

const FLAG: &str = "kubelet-config";
const API_VERSION: &str = "kubelet.config.k8s.io/v1beta1";

/// The fields, each with the flag that it sets.
const FIELDS: [(&str, &str); 28] = [
    ("allowedUnsafeSysctls", "allowed-unsafe-sysctls"),
    ("clusterDNS", "cluster-dns"),
    ("clusterDomain", "cluster-domain"),
    ("crashLoopBackOff", "max-container-restart-period"),
    ("evictionHard", "eviction-hard"),
    ("evictionMaxPodGracePeriod", "eviction-max-pod-grace-period"),
    ("evictionMinimumReclaim", "eviction-minimum-reclaim"),
    ("evictionPressureTransitionPeriod", "eviction-pressure-transition-period"),
    ("evictionSoft", "eviction-soft"),
    ("evictionSoftGracePeriod", "eviction-soft-grace-period"),
    ("httpCheckFrequency", "http-check-frequency"),
    ("imageGCHighThresholdPercent", "image-gc-high-threshold"),
    ("imageGCLowThresholdPercent", "image-gc-low-threshold"),
    ("imageMaximumGCAge", "image-maximum-gc-age"),
    ("imageMinimumGCAge", "image-minimum-gc-age"),
    ("kubeReserved", "kube-reserved"),
    ("maxPods", "max-pods"),
    ("podPidsLimit", "pod-max-pids"),
    ("port", "kubelet-port"),
    ("registerWithTaints", "node-taint"),
    ("resolvConf", "resolv-conf"),
    ("shutdownGracePeriod", "shutdown-grace-period"),
    ("shutdownGracePeriodByPodPriority", "shutdown-grace-period-by-pod-priority"),
    ("shutdownGracePeriodCriticalPods", "shutdown-grace-period-critical-pods"),
    ("staticPodPath", "pod-manifest-path"),
    ("staticPodURL", "manifest-url"),
    ("systemReserved", "system-reserved"),
    ("volumePluginDir", "volume-plugin-dir"),
];

#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error("cannot read the file: {0}")]
    Read(#[from] std::io::Error),
    #[error("invalid YAML: {0}")]
    Yaml(String),
    #[error("the file must hold one KubeletConfiguration of {API_VERSION}")]
    OtherKind,
}

pub(super) fn apply(flags: &Flags, merged: &mut Merged) {
    let Some(path) = configured_path(flags, merged) else { return };
    let entry = |key: &str| Entry {
        key: key.to_owned(),
        items: Vec::new(),
        form: Form::Pairs,
        path: path.clone(),
        file_index: 0,
    };

    let document = match read(&path) {
        Ok(document) => document,
        Err(error) => return merged.refuse(&entry(FLAG), error),
    };

    let fixed = fixed_settings();
    for (field, value) in document.as_object().into_iter().flatten() {
        if matches!(field.as_str(), "apiVersion" | "kind")
            || is_unset(field, value)
            || is_satisfied(value, &fixed[field])
        {
            continue;
        }

        let entry = entry(field);
        match FIELDS.iter().find(|(known, _)| known == field) {
            Some((_, flag)) if merged.settings.contains_key(*flag) => {}
            Some((_, flag)) if flags.contains(flag) => {
                merged.set(flag, flag_values(field, value), &entry, flags);
            }
            Some(_) => merged.refuse(&entry, "remove it: agents get it from the servers"),
            None if !fixed[field].is_null() => {
                merged.refuse(&entry, format!("not supported: it is always {}", fixed[field]));
            }
            None => match closest_name(field, FIELDS.iter().map(|(known, _)| *known)) {
                Some(name) => merged.refuse(&entry, format!("not supported: did you mean {name}?")),
                None => merged.refuse(&entry, "not supported: remove it"),
            },
        }
    }
}

/// An invalid value is reported later, with those of all other flags.
fn configured_path(flags: &Flags, merged: &Merged) -> Option<PathBuf> {
    let values = flags::normalize(flags.get(FLAG)?, &merged.settings.get(FLAG)?.values).ok()?;
    values.first().map(PathBuf::from)
}

fn read(path: &Path) -> Result<Value, FileError> {
    let text = text::read(path)?;
    let documents = decode::yaml_documents(text.as_bytes()).map_err(FileError::Yaml)?;
    let [document] = <[Value; 1]>::try_from(documents).map_err(|_| FileError::OtherKind)?;

    if document["apiVersion"] != API_VERSION || document["kind"] != "KubeletConfiguration" {
        return Err(FileError::OtherKind);
    }
    Ok(document)
}

/// Generated files have `0s` for each duration that is not set. Only for a shutdown does it mean "off".
fn is_unset(field: &str, value: &Value) -> bool {
    match value {
        // In these maps, an empty list and a grace period of `0s` have a meaning.
        Value::Object(members) if !field.starts_with("eviction") => {
            members.iter().all(|(name, member)| is_unset(name, member))
        }
        _ => value.is_null() || (value == "0s" && field != "shutdownGracePeriod"),
    }
}

/// Returns whether a field asks only for what a node always does.
fn is_satisfied(value: &Value, fixed: &Value) -> bool {
    if let Some(members) = value.as_object()
        && fixed.is_object()
    {
        let mut stated = members.iter().filter(|(name, member)| !is_unset(name, member));
        return stated.all(|(name, member)| is_satisfied(member, &fixed[name]));
    }

    let period = value.as_str().and_then(duration::parse);
    let is_same_period = period.is_some() && period == fixed.as_str().and_then(duration::parse);
    !fixed.is_null() && (is_same_period || scalar(value) == scalar(fixed))
}

fn scalar(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn flag_values(field: &str, value: &Value) -> Vec<String> {
    match value {
        Value::Array(items) => items.iter().map(|item| list_item(field, item)).collect(),
        Value::Object(members) if field == "crashLoopBackOff" => {
            // Any other member is passed on by name, so that the flag refuses it.
            let flag_value = |(name, member): (&String, &Value)| match name.as_str() {
                "maxContainerRestartPeriod" => scalar(member),
                _ => name.clone(),
            };
            members.iter().map(flag_value).collect()
        }
        Value::Object(pairs) => {
            let sign = if matches!(field, "evictionHard" | "evictionSoft") { '<' } else { '=' };
            let pairs: Vec<String> =
                pairs.iter().map(|(key, value)| format!("{key}{sign}{}", scalar(value))).collect();
            vec![pairs.join(",")]
        }
        _ => vec![scalar(value)],
    }
}

fn list_item(field: &str, item: &Value) -> String {
    let member = |key: &str| scalar(&item[key]);

    match field {
        "registerWithTaints" => {
            format!("{}={}:{}", member("key"), member("value"), member("effect"))
        }
        "shutdownGracePeriodByPodPriority" => {
            format!("{}={}s", member("priority"), member("shutdownGracePeriodSeconds"))
        }
        _ => scalar(item),
    }
}
