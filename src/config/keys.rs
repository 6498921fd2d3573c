//! Decides what each key of the configuration files is: a flag, a key of k3s, or a mistake.

use super::file::{Entry, Form};
use super::k3s;
use super::merge::{Merged, RoleFlags, Settings};
use crate::stdx::encoding::text::{closest_name, key_hint};

/// Adds the keys of the configuration files to `given`, which takes precedence.
pub(crate) fn merge_keys(given: Settings, entries: &[Entry], role: &RoleFlags) -> Merged {
    let mut merged = Merged::new(given);

    for entry in entries {
        if entry.form == Form::Nested {
            merged.refuse(entry, "must be a value or a list of values");
        } else if entry.key == "config" {
            merged.refuse(entry, "cannot name another file: use a drop-in directory, FILE.d");
        } else if role.own.contains(&entry.key) {
            merged.set_from_entry(&entry.key, entry, &role.own);
        } else if !k3s::translate_key(entry, role, &mut merged) {
            merged.refuse_in_file(entry, describe_unknown_key(entry, role));
        }
    }

    k3s::translate_key_groups(entries, role, &mut merged);
    merged
}

fn describe_unknown_key(entry: &Entry, role: &RoleFlags) -> String {
    // A line such as `token=SECRET: x` makes a secret part of the key.
    let key = entry.key.split('=').next().unwrap_or_default();
    if let Some(hint) = key_hint(key) {
        return format!("unknown key {:?}{hint}", key.trim_start());
    }

    let known = role.own.names().chain(k3s::keys()).filter(|name| *name != "config");
    let advice = match closest_name(key, known) {
        _ if role.other.contains(key) && role.is_server => "only agents have it".to_owned(),
        _ if role.other.contains(key) => "only servers have it".to_owned(),
        Some(name) => format!("did you mean {name:?}?"),
        None => "see --help for the flags, which are also the keys".to_owned(),
    };
    format!("unknown key {key:?}: {advice}")
}
