//! Accepts some keys of k3s as flags too, because the instructions of add-ons give them in that form.

use std::ffi::OsString;
use std::path::PathBuf;

use super::file::{Entry, Form};
use super::merge::{Merged, Origin, RoleFlags, Setting, Settings};
use super::{Error, k3s};

/// No key that holds a secret belongs here.
const WITH_VALUE: [&str; 7] = [
    "flannel-backend",
    "kube-apiserver-arg",
    "kube-controller-arg",
    "kube-controller-manager-arg",
    "kube-proxy-arg",
    "kube-scheduler-arg",
    "kubelet-arg",
];
const SWITCHES: [&str; 2] = ["disable-helm-controller", "disable-network-policy"];
const DISABLE: &str = "disable";

/// What the flags in k3s's spelling set, under clusterd's names.
#[derive(Default)]
pub(crate) struct K3sFlags(Settings);

impl K3sFlags {
    /// Removes the flags from `arguments`, and translates them.
    pub(crate) fn take(arguments: &mut Vec<OsString>, role: &RoleFlags) -> Result<Self, Error> {
        let mut merged = Merged::new(Settings::new());

        let mut rest = std::mem::take(arguments).into_iter();
        while let Some(argument) = rest.next() {
            match read_flag(argument.to_str().unwrap_or_default(), &mut rest)? {
                Some(entry) => {
                    k3s::translate_key(&entry, role, &mut merged);
                }
                None => arguments.push(argument),
            }
        }

        merged.into_flags().map(Self)
    }

    /// Adds the settings to those of the command line, which replace those of the files.
    pub(crate) fn add_to_given(&self, given: &mut Settings) {
        for (name, setting) in self.0.iter().filter(|(name, _)| *name != DISABLE) {
            given.retain(|other, old| other != name || old.origin == Origin::CommandLine);
            append(given, name, &setting.values);
        }
    }

    /// Adds the switches after the files are read. Unlike `--disable`, they leave the files' list in effect.
    pub(crate) fn add_disabled(&self, settings: &mut Settings) {
        if let Some(disabled) = self.0.get(DISABLE) {
            append(settings, DISABLE, &disabled.values);
        }
    }
}

fn append(settings: &mut Settings, name: &str, new: &[String]) {
    let mut values = settings.remove(name).map(|old| old.values).unwrap_or_default();
    values.retain(|value| !new.contains(value));
    values.extend_from_slice(new);

    settings.insert(name.to_owned(), Setting { values, origin: Origin::CommandLine });
}

/// Returns `None` if `argument` is not one of the flags. Its value may be the next argument.
fn read_flag(
    argument: &str,
    rest: &mut impl Iterator<Item = OsString>,
) -> Result<Option<Entry>, Error> {
    let flag = argument.strip_prefix("--").unwrap_or_default();
    let key = flag.split('=').next().unwrap_or_default();
    if !WITH_VALUE.contains(&key) && !SWITCHES.contains(&key) {
        return Ok(None);
    }

    let value = match flag.split_once('=') {
        Some((_, value)) => Some(value.to_owned()),
        None if SWITCHES.contains(&key) => Some("true".to_owned()),
        None => rest.next().and_then(|value| value.into_string().ok()),
    };
    let value = value.ok_or_else(|| Error::Value(format!("--{key} needs a value")))?;

    Ok(Some(Entry {
        key: key.to_owned(),
        items: vec![value],
        form: Form::Scalars,
        path: PathBuf::new(),
        file_index: 0,
    }))
}
