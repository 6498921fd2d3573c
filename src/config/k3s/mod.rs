//! Translates the keys of k3s's `config.yaml` into clusterd's flags.
//!
//! A key that is also the name of a flag never gets here. Any other key is translated, or describes what
//! clusterd always does, or is refused with advice.

mod advice;
pub(crate) mod arguments;
mod kubelet_file;
mod snapshots;

use super::file::Entry;
use super::flags::{self, Flags, parse_boolean};
use super::interfaces;
use super::merge::{Merged, Origin, RoleFlags, VERBOSITY};
use crate::cluster::membership::token::JoinToken;
use crate::stdx::encoding::text::closest_name;
use crate::stdx::os::files::memory_file;

pub(super) use snapshots::{Refusal, snapshot_location};

/// k3s configuration keys that map directly to a clusterd flag with a different name.
const RENAMED: [(&str, &str); 6] = [
    ("server", "join"),
    ("flannel-external-ip", "wireguard-external-ip"),
    ("https-listen-port", "https-port"),
    ("flannel-backend", "pod-network"),
    ("etcd-snapshot-retention", "snapshot-retention"),
    ("etcd-s3-retention", "snapshot-retention"),
];

/// Boolean k3s keys that need no translation: `true` asks for what clusterd always does, and `false` is
/// k3s's default.
const ALWAYS_SATISFIED: [&str; 7] = [
    "cluster-init",
    "docker",
    "secrets-encryption",
    "etcd-snapshot-compress",
    "disable-cloud-controller",
    "prefer-bundled-bin",
    "disable-apiserver-lb",
];

/// k3s configuration keys that need custom translation code.
const TRANSLATED: [&str; 12] = [
    "token",
    "debug",
    "v",
    "kubelet-arg",
    "kube-apiserver-arg",
    "kube-proxy-arg",
    "kube-scheduler-arg",
    "kube-controller-manager-arg",
    "kube-controller-arg",
    "disable-kube-proxy",
    "disable-network-policy",
    "disable-helm-controller",
];

/// Upstream flags in `kube-proxy-arg` that clusterd has under the same name.
const PROXY_ARGUMENTS: [&str; 6] = [
    "proxy-mode",
    "ipvs-scheduler",
    "conntrack-max-per-core",
    "conntrack-min",
    "conntrack-tcp-timeout-established",
    "conntrack-tcp-timeout-close-wait",
];

/// Upstream kubelet flags in `kubelet-arg` that map to clusterd's own server or agent flags.
const KUBELET_ARGUMENTS: [(&str, &str); 10] = [
    ("config", "kubelet-config"),
    ("node-labels", "node-label"),
    ("register-with-taints", "node-taint"),
    ("hostname-override", "node-name"),
    ("node-ip", "node-ip"),
    ("port", "kubelet-port"),
    ("cni-conf-dir", "cni-conf-dir"),
    ("cni-bin-dir", "cni-bin-dir"),
    ("cluster-dns", "cluster-dns"),
    ("cluster-domain", "cluster-domain"),
];

/// Upstream flags in `kube-apiserver-arg` that map to clusterd's own server flags.
const API_SERVER_ARGUMENTS: [(&str, &str); 4] = [
    ("secure-port", "https-port"),
    ("bind-address", "bind-address"),
    ("advertise-address", "advertise-address"),
    ("service-cluster-ip-range", "service-cidr"),
];

/// Upstream flags in `kube-controller-manager-arg` that map to clusterd's own server flags.
const CONTROLLER_ARGUMENTS: [(&str, &str); 2] =
    [("cluster-cidr", "cluster-cidr"), ("service-cluster-ip-range", "service-cidr")];

/// Flags whose names are clusterd's own. An upstream flag of the same name, such as `config`, means
/// something else or is listed above.
const OWN_NAMES: [&str; 28] = [
    "join",
    "token-file",
    "data-dir",
    "node-name",
    "node-ip",
    "bind-address",
    "advertise-address",
    "https-port",
    "kubelet-port",
    "tls-san",
    "disable-agent",
    "write-kubeconfig",
    "cluster-cidr",
    "service-cidr",
    "cluster-dns",
    "cluster-domain",
    "docker-host",
    "proxy-mode",
    "pod-network",
    "snapshot-schedule",
    "snapshot-retention",
    "snapshot-dir",
    "snapshot-passphrase-file",
    "etcd-listen",
    "config",
    "log-format",
    "node-label",
    "node-taint",
];

const SERVERS_ONLY: &str = "only servers have this setting: remove it from an agent's file";

/// Why the key `token` is refused.
#[derive(Debug, thiserror::Error)]
enum TokenError {
    #[error(
        "is not a join token of clusterd: copy /var/lib/clusterd/token from a server for an agent, \
         or run `clusterd token create --master` for a server"
    )]
    NotJoinToken,
    #[error(
        "the first server creates the join token, which includes the hash of its CA: remove the \
         key, and give agents the content of /var/lib/clusterd/token"
    )]
    OnFirstServer,
    #[error(
        "every user of the host can read an argument. Remove it on the first server, which writes \
         the agents' token to /var/lib/clusterd/token; a further server needs one from `clusterd \
         token create --master`. Pass it with --token-file FILE or in $CLUSTERD_TOKEN"
    )]
    InArgument,
    #[error(transparent)]
    MemoryFile(#[from] std::io::Error),
}

/// Lists the keys of k3s that clusterd understands.
pub(super) fn keys<'a>() -> impl Iterator<Item = &'a str> {
    let renamed = RENAMED.iter().map(|(key, _)| *key);
    let all: Vec<&str> =
        renamed.chain(ALWAYS_SATISFIED).chain(TRANSLATED).chain(snapshots::KEYS).collect();
    all.into_iter()
}

/// Returns whether a key of k3s is understood or has advice.
pub(super) fn has_key(key: &str) -> bool {
    advice::for_key(key).is_some() || keys().any(|known| known == key)
}

/// Returns whether the word after a flag is its value even if it starts with a dash.
pub(super) fn needs_value(key: &str) -> bool {
    key.ends_with("-arg") || key == "token" || RENAMED.iter().any(|(name, _)| *name == key)
}

/// Translates or refuses a key that is given as a flag.
pub(super) fn translate_flag(entry: &Entry, role: &RoleFlags, merged: &mut Merged) {
    let key = entry.key.as_str();

    if key == "token" {
        merged.refuse(entry, TokenError::InArgument);
    } else if snapshots::KEYS.contains(&key) {
        // They are translated together, and some of them are secrets.
        merged.refuse(entry, format!("write `{key}: VALUE` in the configuration file instead"));
    } else {
        translate_key(entry, role, merged);
    }
}

/// Translates or refuses one key. Returns false if k3s does not have it.
pub(super) fn translate_key(entry: &Entry, role: &RoleFlags, merged: &mut Merged) -> bool {
    let key = entry.key.as_str();
    let advice = advice::for_key(key);
    if !has_key(key) {
        return false;
    }
    if entry.items.iter().all(String::is_empty) {
        return true;
    }

    if let Some((_, name)) = RENAMED.iter().find(|(renamed, _)| *renamed == key) {
        match role.own.contains(name) {
            true => merged.set_from_entry(name, entry, &role.own),
            false => merged.refuse(entry, SERVERS_ONLY),
        }
        return true;
    }

    if key == "flannel-iface"
        && let Some(address) = entry.scalar().and_then(interfaces::on_link)
    {
        merged.refuse(entry, format!("remove it, and set node-ip to its address, {address}"));
        return true;
    }

    let verbosity = |count: u32| vec![count.to_string()];
    let switch = parse_boolean(&entry.items.join(","));
    match (key, switch) {
        ("token", _) => {}
        ("kube-proxy-arg", _) => translate_proxy_arguments(entry, role, merged),
        (_, _) if TRANSLATED.contains(&key) && key.ends_with("-arg") => {
            translate_arguments(entry, role, merged)
        }
        // As in k3s, the servers decide this for the whole cluster.
        ("disable-network-policy" | "disable-helm-controller", Ok(true)) if role.is_server => {
            let name = key.trim_start_matches("disable-").to_owned();
            match merged.settings.get_mut("disable") {
                Some(disabled) => disabled.values.push(name),
                None => merged.set("disable", vec![name], entry, &role.own),
            }
        }
        // A server has a flag of this name.
        ("disable-kube-proxy", Ok(true)) => merged.refuse(entry, SERVERS_ONLY),

        ("debug", Ok(true)) => merged.set(VERBOSITY, verbosity(1), entry, &role.own),
        ("v", _) => match entry.scalar().and_then(|level| level.parse::<u32>().ok()) {
            Some(0) => {}
            Some(level) => {
                merged.set(VERBOSITY, verbosity(1 + u32::from(level > 5)), entry, &role.own)
            }
            None => merged.refuse(entry, "must be a whole number"),
        },
        (_, _) if snapshots::KEYS.contains(&key) && role.is_server => {}
        (_, _) if snapshots::KEYS.contains(&key) => merged.refuse(entry, SERVERS_ONLY),
        (_, Ok(false)) => {}
        (_, switch) => match (advice, switch) {
            (Some(advice), _) => merged.refuse(entry, format!("not supported: {advice}")),
            (None, Err(reason)) => merged.refuse(entry, reason),
            (None, Ok(_)) => {}
        },
    }
    true
}

/// Translates the keys whose meaning depends on other keys.
pub(super) fn translate_key_groups(entries: &[Entry], role: &RoleFlags, merged: &mut Merged) {
    if let Some(entry) = entries.iter().find(|entry| entry.key == "token")
        && let Err(reason) = translate_token(entry, role, merged)
    {
        merged.refuse(entry, reason);
    }
    if role.is_server {
        snapshots::translate(entries, &role.own, merged);
    }

    kubelet_file::apply(&role.own, merged);
}

/// Passes the token on as `--token-file`, through a file that exists only in this process's memory.
fn translate_token(entry: &Entry, role: &RoleFlags, merged: &mut Merged) -> Result<(), TokenError> {
    let token_file = merged.settings.get("token-file").map(|setting| &setting.origin);
    let is_overridden = token_file.is_some_and(|origin| !matches!(origin, Origin::File { .. }))
        || std::env::var_os("CLUSTERD_TOKEN").is_some_and(|token| !token.is_empty());
    if is_overridden || entry.items.iter().all(String::is_empty) {
        return Ok(());
    }

    let token = entry.scalar().filter(|token| JoinToken::parse(token).is_ok());
    let token = token.ok_or(match merged.settings.contains_key("join") {
        true => TokenError::NotJoinToken,
        false => TokenError::OnFirstServer,
    })?;

    let path = memory_file("token", token.as_bytes())?;
    merged.set("token-file", vec![path], entry, &role.own);
    Ok(())
}

/// Translates `NAME=VALUE` arguments for kube-proxy into the flags of the same name.
fn translate_proxy_arguments(entry: &Entry, role: &RoleFlags, merged: &mut Merged) {
    for argument in entry.items.iter().filter(|argument| !argument.is_empty()) {
        let argument = argument.trim().trim_start_matches('-');
        let (name, value) = argument.split_once(['=', ' ']).unwrap_or((argument, ""));
        if PROXY_ARGUMENTS.contains(&name) {
            merged.set(name, vec![value.to_owned()], entry, &role.own);
        } else if let Some(advice) = advice::for_argument(name) {
            merged.refuse(entry, format!("{name} is not supported: {advice}"));
        } else {
            let known = PROXY_ARGUMENTS.join(", ");
            merged.refuse(entry, format!("{name} is not supported: only {known} are"));
        }
    }
}

/// Returns the upstream flags that a key such as `kubelet-arg` takes, each with the flag that it sets.
fn known_arguments<'a>(own: &'a Flags, key: &str) -> Vec<(&'a str, &'a str)> {
    let renamed: &[_] = match key {
        "kube-scheduler-arg" => return vec![("config", "scheduler-config")],
        "kubelet-arg" => &KUBELET_ARGUMENTS,
        "kube-apiserver-arg" => &API_SERVER_ARGUMENTS,
        _ => &CONTROLLER_ARGUMENTS,
    };

    let is_kubelet = key == "kubelet-arg";
    let kubelet = Flags::kubelet();
    let same_name = own
        .names()
        .filter(|name| !OWN_NAMES.contains(name) && kubelet.contains(name) == is_kubelet);

    let mut known = Vec::new();
    for name in same_name {
        let aliases = own.get(name).and_then(clap::Arg::get_all_aliases).unwrap_or_default();
        known.extend(aliases.into_iter().chain([name]).map(|upstream| (upstream, name)));
    }

    known.extend_from_slice(renamed);
    known
}

/// Translates `NAME=VALUE` arguments for one of upstream's components into the flags of the same name.
fn translate_arguments(entry: &Entry, role: &RoleFlags, merged: &mut Merged) {
    if entry.key != "kubelet-arg" && !role.is_server {
        return merged.refuse(entry, SERVERS_ONLY);
    }

    let known = known_arguments(&role.own, &entry.key);
    for argument in entry.items.iter().filter(|argument| !argument.is_empty()) {
        let argument = argument.trim().trim_start_matches('-');
        let (name, value) = match argument.split_once(['=', ' ']) {
            Some((name, value)) => (name, Some(value)),
            None => (argument, None),
        };

        let target = known.iter().find(|(upstream, _)| *upstream == name);
        let target = target.and_then(|(_, own)| Some((*own, role.own.get(own)?)));
        match (target, value) {
            (Some((own, _)), Some(value)) => merged.set(own, vec![value.into()], entry, &role.own),
            (Some((own, flag)), None) if flags::is_boolean(flag) => {
                merged.set(own, vec!["true".to_owned()], entry, &role.own);
            }
            (Some(_), None) => merged.refuse(entry, format!("{name} needs a value: {name}=VALUE")),
            (None, _) if advice::is_satisfied(name, value.unwrap_or("true")) => {}
            (None, _) => {
                let others = known.iter().map(|(upstream, _)| *upstream).filter(|it| *it != name);
                let advice = match (advice::for_argument(name), closest_name(name, others)) {
                    (Some(advice), _) => advice.to_owned(),
                    (None, Some(closest)) => format!("did you mean {closest}?"),
                    (None, None) => "remove it; --help lists the flags that exist".to_owned(),
                };
                merged.refuse(entry, format!("{name} is not supported: {advice}"));
            }
        }
    }
}
