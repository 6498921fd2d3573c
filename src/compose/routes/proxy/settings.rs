//! Traefik's settings as flat keys in lower case, such as `http.routers.web.rule`.
//!
//! Traefik takes the same settings as labels, flags, variables, YAML and TOML, and ignores the case of keys.
//!
//! Reading a value marks it as used, also in the settings that it was copied from. Whatever stays unmarked
//! gets a warning, so nothing is dropped in silence.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::LocalFile;
use crate::object::Value;

/// Ends each item of a list from a file. Such items may contain commas, which separate the items of a label.
const ITEM_END: char = '\n';

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Settings(BTreeMap<String, Rc<Entry>>);

#[derive(Debug)]
struct Entry {
    /// The whole key, as the user has written it.
    written: String,
    value: String,
    is_used: Cell<bool>,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

/// A configuration file is neither YAML nor TOML as Traefik's examples write it.
#[derive(Debug, thiserror::Error)]
#[error("{name} cannot be understood: {reason}")]
pub(super) struct SyntaxError {
    name: String,
    reason: String,
}

impl Settings {
    pub(super) fn set(&mut self, key: &str, value: impl Into<String>) {
        let written = key.trim().to_owned();
        let entry = Entry { written, value: value.into(), is_used: Cell::new(false) };
        self.0.insert(entry.written.to_lowercase(), Rc::new(entry));
    }

    fn read(&self, key: &str) -> Option<&str> {
        let entry = self.0.get(key)?;
        entry.is_used.set(true);
        Some(&entry.value)
    }

    /// Returns a value that is not empty.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.read(key).map(str::trim).filter(|value| !value.is_empty())
    }

    /// Returns the items of a list.
    pub(super) fn list(&self, key: &str) -> Vec<&str> {
        self.read(key).map(split_list).unwrap_or_default()
    }

    /// Marks a key and all below it as used. That is for a setting whose work the cluster does anyway, or
    /// which another message reports.
    pub(super) fn accept(&self, key: &str) {
        self.read(key);
        self.below(key).accept_all();
    }

    pub(super) fn accept_all(&self) {
        self.0.values().for_each(|entry| entry.is_used.set(true));
    }

    /// Marks a key as unused, although it has been read.
    pub(super) fn reject(&self, key: &str) {
        if let Some(entry) = self.0.get(key) {
            entry.is_used.set(false);
        }
    }

    pub(super) fn used_keys(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(_, entry)| entry.is_used.get()).map(|(key, _)| key.as_str())
    }

    /// Returns the unused keys, in lower case and as they were written. A section's heading is no setting.
    pub(super) fn unused(&self) -> impl Iterator<Item = (&str, &str)> {
        let unused = self.0.iter().filter(|(key, entry)| {
            !entry.is_used.get() && (!entry.value.is_empty() || self.below(key).is_empty())
        });
        unused.map(|(key, entry)| (key.as_str(), entry.written.as_str()))
    }

    /// Returns the settings whose keys meet a condition.
    pub(super) fn only(&self, is_wanted: impl Fn(&str) -> bool) -> Self {
        let mut chosen = self.clone();
        chosen.0.retain(|key, _| is_wanted(key));
        chosen
    }

    pub(super) fn flag(&self, key: &str) -> Option<bool> {
        self.get(key).map(|value| matches!(value.to_lowercase().as_str(), "true" | "1" | "t"))
    }

    /// Whether a section is turned on, by its own key or by a key in it.
    pub(super) fn has_section(&self, key: &str) -> bool {
        self.flag(key).unwrap_or_else(|| self.0.contains_key(key) || !self.below(key).is_empty())
    }

    /// Returns the settings in a section, without its prefix.
    pub(super) fn below(&self, section: &str) -> Self {
        let prefix = format!("{section}.");
        let entries = self.0.range(prefix.clone()..);
        let entries = entries.map_while(|(key, value)| Some((key.strip_prefix(&prefix)?, value)));
        Self(entries.map(|(key, value)| (key.to_owned(), value.clone())).collect())
    }

    /// Returns the first parts of all keys.
    pub(super) fn names(&self) -> BTreeSet<&str> {
        self.0.keys().filter_map(|key| key.split('.').next()).collect()
    }

    /// Returns all keys and values, and marks none of them as used.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, entry)| (key.as_str(), entry.value.as_str()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Adds the settings of a YAML or TOML file.
    pub(super) fn add_file(&mut self, file: &LocalFile) -> Result<(), SyntaxError> {
        let failed = |reason: String| SyntaxError { name: file.name.clone(), reason };
        if file.name.ends_with(".toml") {
            return self.add_toml(&file.text).map_err(|line| failed(format!("see line {line}")));
        }

        let mut document: serde_yaml::Value =
            serde_yaml::from_str(&file.text).map_err(|error| failed(error.to_string()))?;
        document.apply_merge().map_err(|error| failed(error.to_string()))?;
        let document = serde_json::to_value(document).map_err(|error| failed(error.to_string()))?;
        self.add_tree("", &document);
        Ok(())
    }

    fn add_tree(&mut self, key: &str, value: &Value) {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match value {
            Value::Object(map) if !map.is_empty() => {
                for (name, value) in map {
                    self.add_tree(format!("{key}.{name}").trim_start_matches('.'), value);
                }
            }
            Value::Object(_) | Value::Null => self.set(key, ""),
            Value::Array(items) => {
                let items = items.iter().map(|item| text(item) + &ITEM_END.to_string());
                self.set(key, items.collect::<String>());
            }
            scalar => self.set(key, text(scalar)),
        }
    }

    /// Reads the sections, scalars and lists of TOML, whose values are also valid YAML. Anything else, such
    /// as an inline table, fails with its line number, so that no setting is overlooked.
    fn add_toml(&mut self, text: &str) -> Result<(), usize> {
        let mut section = String::new();
        let mut lines = (1..).zip(text.lines().map(str::trim));

        while let Some((number, line)) = lines.next() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if line.starts_with('[') {
                let name = line.trim_start_matches('[').split(']').next().unwrap_or_default();
                section = name.replace(['"', ' '], "");
                self.set(&section, "");
                continue;
            }

            let (key, value) = line.split_once('=').ok_or(number)?;
            let mut value = value.trim().to_owned();
            let parsed = loop {
                match serde_yaml::from_str::<Value>(&value) {
                    Ok(Value::Object(map)) if !map.is_empty() => return Err(number),
                    Ok(parsed) => break parsed,
                    // A list may continue on the next lines.
                    Err(_) if value.starts_with('[') => {
                        value = format!("{value}\n {}", lines.next().ok_or(number)?.1);
                    }
                    Err(_) => return Err(number),
                }
            };

            let key = format!("{section}.{}", key.trim().replace('"', ""));
            self.add_tree(key.trim_start_matches('.'), &parsed);
        }
        Ok(())
    }
}

/// Splits the value of a label at its commas, and that of a file into its items.
pub(super) fn split_list(value: &str) -> Vec<&str> {
    let is_from_file = value.ends_with(ITEM_END);
    let items = value.split(|letter| letter == ITEM_END || (letter == ',' && !is_from_file));
    items.map(str::trim).filter(|item| !item.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, text: &str) -> Result<Settings, SyntaxError> {
        let mut settings = Settings::default();
        settings.add_file(&LocalFile { name: name.to_owned(), text: text.to_owned() })?;
        Ok(settings)
    }

    #[test]
    fn yaml_and_toml_give_the_same_keys() {
        let yaml = "entryPoints: {web: {address: ':80', http: {tls: {}, middlewares: ['a,b', c]}}}";
        let toml = "[entryPoints.web]\naddress = \":80\" # HTTP\n[entryPoints.web.http.tls]\n\
                    [entryPoints.web.http]\nmiddlewares = [\n\"a,b\",\n\"c\",\n]";

        for settings in [read("traefik.yml", yaml), read("traefik.toml", toml)] {
            let web = settings.unwrap().below("entrypoints.web");
            assert_eq!(web.get("address"), Some(":80"));
            assert_eq!(web.list("http.middlewares"), ["a,b", "c"]);
            assert!(web.has_section("http.tls") && !web.has_section("http.redirections"));
        }
        assert!(read("traefik.toml", "http = {middlewares = [\"auth\"]}").is_err());
    }
}
