//! Saves the flags of `clusterd install` in the configuration file, without losing its old content.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::{Map, Value};

use super::service::{BACKUP_INFIX, HEADER, write_private_file};
use crate::cli::commands::configuration;
use crate::config;
use crate::stdx::encoding::text;

type Settings = Map<String, Value>;

/// Pairs of a clusterd configuration key and its k3s equivalent.
const ALIASES: [(&str, &str); 7] = [
    ("join", "server"),
    ("token-file", "token"),
    ("https-port", "https-listen-port"),
    ("pod-network", "flannel-backend"),
    ("snapshot-retention", "etcd-snapshot-retention"),
    ("snapshot-dir", "etcd-snapshot-dir"),
    ("snapshot-schedule", "etcd-snapshot-schedule-cron"),
];

/// A prepared change of the configuration file.
pub(super) struct ConfigUpdate {
    path: PathBuf,
    /// The new content, or `None` if the file already has all settings.
    text: Option<String>,
}

impl ConfigUpdate {
    /// Computes the file's new content. Fails if a drop-in would override one of the `settings`, or if
    /// `role` would refuse the result.
    pub(super) fn prepare(role: &str, path: &Path, settings: &Settings) -> anyhow::Result<Self> {
        for drop_in in config::files(path)?.iter().filter(|file| *file != path) {
            let theirs = parse(&read(drop_in)?).with_context(|| drop_in.display().to_string())?;
            let overrides = |key: &str, value| {
                has_alias(&theirs, key) || theirs.get(key).is_some_and(|old| !is_same(old, value))
            };
            if let Some((key, _)) = settings.iter().find(|(key, value)| overrides(key, *value)) {
                let problem =
                    format!("--{key} is also set in {}: change it there", drop_in.display());
                return Err(config::Error::Value(problem).into());
            }
        }

        let text = match path.exists() {
            true => merge(&read(path)?, settings).with_context(|| path.display().to_string())?,
            false => {
                let hint = "# The keys are the flags of `clusterd server` or `clusterd agent`.";
                Some(format!("{HEADER}\n{hint}\n{}", to_yaml(settings)?))
            }
        };

        // A flag overrides the keys that set it, but a saved flag can conflict with them.
        let content = text.clone().map_or_else(|| read(path), Ok)?;
        configuration::validate_file(role, path, &content).map_err(|error| {
            config::Error::Value(format!(
                "nothing was installed, because the service would refuse its configuration once the \
                 flags are saved: {error}"
            ))
        })?;

        Ok(Self { path: path.to_owned(), text })
    }

    /// Writes the new content, after copying the old file to a backup.
    pub(super) fn write(self) -> anyhow::Result<()> {
        let Some(text) = self.text else { return Ok(()) };

        if self.path.exists() {
            let mut names = (1..u32::MAX).map(|number| {
                let mut name = self.path.clone().into_os_string();
                name.push(format!("{BACKUP_INFIX}{number}"));
                PathBuf::from(name)
            });
            let backup = names.find(|name| !name.exists()).context("too many backups")?;
            write_private_file(&backup, &std::fs::read(&self.path)?)?;
        }

        // If the configuration file is a symlink, write to its target and keep the link.
        write_private_file(&self.path.canonicalize().unwrap_or(self.path), text.as_bytes())
    }
}

fn read(path: &Path) -> anyhow::Result<String> {
    text::read(path).with_context(|| format!("cannot read {}", path.display()))
}

fn parse(text: &str) -> anyhow::Result<Settings> {
    let settings: Option<Settings> = serde_yaml::from_str(text).map_err(|error| {
        let hint = text::syntax_hint(text, error.location().map(|place| place.line()));
        anyhow::anyhow!("invalid YAML{hint}")
    })?;
    Ok(settings.unwrap_or_default())
}

fn to_yaml(settings: &Settings) -> anyhow::Result<String> {
    Ok(if settings.is_empty() { String::new() } else { serde_yaml::to_string(settings)? })
}

fn alias(key: &str) -> Option<&'static str> {
    ALIASES.iter().find(|(name, _)| *name == key).map(|(_, alias)| *alias)
}

fn has_alias(settings: &Settings, key: &str) -> bool {
    alias(key).is_some_and(|alias| settings.contains_key(alias))
}

/// Compares two values as flags, for which `1`, `"1"` and `["1"]` are equal.
fn is_same(left: &Value, right: &Value) -> bool {
    fn words(value: &Value) -> Vec<String> {
        match value {
            Value::Array(items) => items.iter().flat_map(words).collect(),
            Value::String(text) => vec![text.clone()],
            other => vec![other.to_string()],
        }
    }
    words(left) == words(right)
}

/// Returns `text` with the `settings`, or `None` if it already has them.
fn merge(text: &str, settings: &Settings) -> anyhow::Result<Option<String>> {
    let mut merged = parse(text)?;
    let mut changed = settings.clone();
    changed.retain(|key, value| !merged.get(key).is_some_and(|old| is_same(old, value)));
    if changed.is_empty() {
        return Ok(None);
    }

    let replaced: Vec<&str> =
        changed.keys().flat_map(|key| [Some(key.as_str()), alias(key)]).flatten().collect();
    merged.retain(|key, _| !replaced.contains(&key.as_str()));
    merged.extend(changed.clone());

    // Editing lines keeps comments. It works for block style, so the result is verified.
    let edited = remove_keys(text, &replaced) + &to_yaml(&changed)?;
    if parse(&edited).is_ok_and(|parsed| parsed == merged) {
        return Ok(Some(edited));
    }
    to_yaml(&merged).map(Some)
}

/// Removes top-level keys with their values from YAML in block style.
fn remove_keys(text: &str, keys: &[&str]) -> String {
    let mut kept = String::new();
    let mut is_removed = false;
    for line in text.lines() {
        let is_comment = line.trim_start().starts_with('#') || line.trim().is_empty();
        if !is_comment && !line.starts_with([' ', '-']) {
            is_removed = line.split_once(':').is_some_and(|(key, _)| keys.contains(&key.trim()));
        }
        if is_comment || !is_removed {
            kept.extend([line, "\n"]);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn merged(text: &str, settings: &Value) -> Option<String> {
        merge(text, settings.as_object().unwrap()).unwrap()
    }

    #[test]
    fn a_file_that_has_the_settings_is_left_alone() {
        let settings = json!({"https-port": "7443", "tls-san": ["a"], "disable-agent": true});
        assert_eq!(merged("https-port: 7443\ntls-san: a\ndisable-agent: true\n", &settings), None);
    }

    #[test]
    fn comments_and_other_keys_survive_a_change() {
        let old =
            "# rack 4\r\ntls-san:\r\n- a\r\n- b\r\n# why\r\nnode-name: n1 # short\r\nserver: x";
        let new = merged(old, &json!({"tls-san": ["c"], "join": "https://m"})).unwrap();
        assert_eq!(new, "# rack 4\n# why\nnode-name: n1 # short\njoin: https://m\ntls-san:\n- c\n");
        assert_eq!(merged("# empty\n", &json!({"a": "b"})).unwrap(), "# empty\na: b\n");
    }

    #[test]
    fn a_flag_replaces_its_k3s_key() {
        for (k3s_key, flag) in [
            ("server", "join"),
            ("token", "token-file"),
            ("https-listen-port", "https-port"),
            ("flannel-backend", "pod-network"),
            ("etcd-snapshot-retention", "snapshot-retention"),
            ("etcd-snapshot-dir", "snapshot-dir"),
            ("etcd-snapshot-schedule-cron", "snapshot-schedule"),
        ] {
            let new = merged(&format!("{k3s_key}: old\na: b\n"), &json!({flag: "new"}));
            assert_eq!(new.unwrap(), format!("a: b\n{flag}: new\n"));
        }
    }

    #[test]
    fn a_flag_that_conflicts_with_a_kept_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let prepare = |flag: &str, value: &str| {
            ConfigUpdate::prepare("server", &path, json!({flag: value}).as_object().unwrap())
        };
        prepare("kubelet-port", "10252").unwrap();
        assert!(!path.exists());
        for (key, old, flag, value) in [
            ("kubelet-arg", "[port=10251]", "kubelet-port", "10252"),
            ("etcd-s3-retention", "3", "snapshot-retention", "5"),
        ] {
            std::fs::write(&path, format!("{key}: {old}\n")).unwrap();
            let error = prepare(flag, value).err().unwrap();
            let message = error.to_string();
            assert!(error.is::<config::Error>(), "{message}");
            assert!(message.contains(key) && message.contains(flag), "{message}");
            assert!(prepare("node-name", "n1").unwrap().text.is_some());
        }
    }

    #[test]
    fn flow_style_is_rewritten_with_all_its_keys() {
        assert_eq!(merged("{a: x, b: y}", &json!({"b": "z"})).unwrap(), "a: x\nb: z\n");
    }
}
