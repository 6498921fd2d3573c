//! Collects the keys of a ConfigMap or Secret from literals and files, and generates ConfigMaps.
//!
//! Errors never quote a value, because it may be a secret.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::fields::escape_like_go;
use crate::object::{Value, names};
use crate::stdx::encoding::text;
use crate::stdx::ids;

/// The number of characters that `--append-hash` adds.
const HASH_LENGTH: usize = 10;

/// The flags that say where the keys come from.
#[derive(Args, Clone, Debug)]
pub(super) struct Sources {
    /// Key and literal value to store (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    from_literal: Vec<String>,
    /// File to store under its name or under KEY, or a directory of such files (repeatable)
    #[arg(long, value_name = "[KEY=]PATH", value_delimiter = ',')]
    from_file: Vec<String>,
    /// File of KEY=VALUE lines (repeatable)
    #[arg(long, value_name = "PATH", value_delimiter = ',',
          conflicts_with_all = ["from_literal", "from_file"])]
    from_env_file: Vec<String>,
}

impl Sources {
    pub(super) fn read(&self) -> anyhow::Result<Entries> {
        let mut entries = Entries::default();

        for literal in &self.from_literal {
            let pair = literal.split_once('=').filter(|(key, _)| !key.is_empty());
            let (key, value) = pair.context("--from-literal: expected KEY=VALUE")?;
            entries.add(key, value.into())?;
        }
        for source in &self.from_file {
            entries.add_path(source)?;
        }
        for path in &self.from_env_file {
            let lines = text::read(path).with_context(|| format!("cannot read {path}"))?;
            entries.add_env_lines(&lines).with_context(|| path.clone())?;
        }

        Ok(entries)
    }
}

/// Valid, distinct keys with their content.
#[derive(Default)]
pub(super) struct Entries(BTreeMap<String, Vec<u8>>);

impl Entries {
    pub(super) fn add(&mut self, key: &str, content: Vec<u8>) -> anyhow::Result<()> {
        let problems = names::validate_config_map_key(key);
        anyhow::ensure!(problems.is_empty(), "{key:?} is not a valid key: {}", problems.join("; "));

        let previous = self.0.insert(key.to_owned(), content);
        anyhow::ensure!(previous.is_none(), "the key {key:?} is given twice");
        Ok(())
    }

    /// Adds `PATH`, `KEY=PATH` or a directory.
    pub(super) fn add_path(&mut self, source: &str) -> anyhow::Result<()> {
        if let Some((key, path)) = source.split_once('=') {
            let path = Path::new(path);
            anyhow::ensure!(!path.is_dir(), "{source}: a directory cannot be given a key");
            return self.add(key, read_file(path)?);
        }

        let path = Path::new(source);
        if !path.is_dir() {
            return self.add_under_its_name(path);
        }

        for entry in std::fs::read_dir(path).with_context(|| format!("cannot list {source}"))? {
            let entry = entry?;

            // As in kubectl, subdirectories and symbolic links are left out.
            if entry.file_type()?.is_file() {
                self.add_under_its_name(&entry.path())?;
            }
        }
        Ok(())
    }

    fn add_under_its_name(&mut self, path: &Path) -> anyhow::Result<()> {
        let content = read_file(path)?;
        self.add(&path.file_name().unwrap_or_default().to_string_lossy(), content)
    }

    /// Quotes are part of a value, and a name alone takes its value from the environment.
    fn add_env_lines(&mut self, lines: &str) -> anyhow::Result<()> {
        // In a file that has line feeds, a lone carriage return belongs to its value, as for kubectl.
        let lines = match lines.trim_end().contains('\n') {
            true => lines.to_owned(),
            false => lines.replace('\r', "\n"),
        };

        for (number, line) in (1..).zip(lines.lines().map(str::trim_start)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            // The line is not quoted: it may be the continuation of a secret value.
            let key = line.split('=').next().unwrap_or(line);
            anyhow::ensure!(
                names::validate_config_map_key(key).is_empty(),
                "line {number}: expected KEY=VALUE, with only letters, digits, '-', '_' and '.' in KEY"
            );

            let value = match line.split_once('=') {
                Some((_, value)) => value.into(),
                None => std::env::var_os(key).unwrap_or_default().into_encoded_bytes(),
            };
            self.add(key, value).with_context(|| format!("line {number}"))?;
        }
        Ok(())
    }

    pub(super) fn to_base64(&self) -> BTreeMap<&str, String> {
        self.0.iter().map(|(key, content)| (key.as_str(), STANDARD.encode(content))).collect()
    }
}

/// Reads a file that is stored byte for byte.
pub(super) fn read_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Appends kubectl's hash of `content`, whose keys must be in alphabetical order.
pub(super) fn name_with_hash(name: &str, content: &Value) -> String {
    let digest = ids::hex(&Sha256::digest(escape_like_go(&content.to_string())));

    // Without vowels and the digits that look like them, the suffix spells no word.
    let suffix = digest.chars().take(HASH_LENGTH).map(|digit| match digit {
        '0' => 'g',
        '1' => 'h',
        '3' => 'k',
        'a' => 'm',
        'e' => 't',
        other => other,
    });
    format!("{name}-{}", suffix.collect::<String>())
}

/// Arguments of `ctl create configmap`.
#[derive(Args, Clone, Debug)]
pub(super) struct ConfigMap {
    /// Name of the ConfigMap
    name: String,
    #[command(flatten)]
    sources: Sources,
    /// Append a hash of the content to the name
    #[arg(long)]
    append_hash: bool,
}

impl ConfigMap {
    pub(super) fn manifest(&self) -> anyhow::Result<Value> {
        let mut data = BTreeMap::new();
        let mut binary = BTreeMap::new();
        for (key, content) in self.sources.read()?.0 {
            match String::from_utf8(content) {
                Ok(text) => data.insert(key, text),
                Err(error) => binary.insert(key, STANDARD.encode(error.as_bytes())),
            };
        }
        let binary = (!binary.is_empty()).then_some(binary);

        let mut name = self.name.clone();
        if self.append_hash {
            let mut content =
                json!({"binaryData": binary, "data": data, "kind": "ConfigMap", "name": name});
            crate::object::remove_nulls(&mut content);
            name = name_with_hash(&name, &content);
        }

        Ok(json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name},
            "data": data,
            "binaryData": binary,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_lines_keep_quotes_and_trailing_spaces() {
        let mut entries = Entries::default();
        entries.add_env_lines("# note\r\n\r\n  A=\"b=c\" \r\nEMPTY=\r\n").unwrap();

        assert_eq!(entries.0.len(), 2);
        assert_eq!(entries.0["A"], b"\"b=c\" ");
        assert_eq!(entries.0["EMPTY"], b"");
    }

    #[test]
    fn env_lines_may_end_with_a_carriage_return_alone() {
        let mut entries = Entries::default();
        entries.add_env_lines("# note\rA=1\rB=2\r").unwrap();

        assert_eq!(entries.0["A"], b"1");
        assert_eq!(entries.0["B"], b"2");
    }

    #[test]
    fn errors_name_the_line_but_not_its_content() {
        let error = Entries::default().add_env_lines("A=1\nhunter2 hunter2\n").unwrap_err();
        let message = format!("{error:#}");
        assert!(message.starts_with("line 2:") && !message.contains("hunter2"), "{message}");

        let error = Entries::default().add_env_lines("A=1\nA=2\n").unwrap_err();
        assert_eq!(format!("{error:#}"), "line 2: the key \"A\" is given twice");
    }
}
