//! Reads the configuration file and its drop-in files into one list of keys.
//!
//! Scalars keep the spelling that the user typed: `0644` and `1.10` are not numbers until a flag's parser
//! says so.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, Visitor};

use super::{Error, yaml_deserializer};
use crate::stdx::encoding::text::{pasting_hint, syntax_hint};

/// The drop-in file that `clusterd backup enable` has each master write.
const SHARED_BACKUP_FILE: &str = "shared-backup.yaml";
/// The keys for which that file has only defaults. An operator's own value counts, in whichever file it is.
pub(crate) const BACKUP_SCHEDULE_KEYS: [&str; 6] = [
    "snapshot-schedule",
    "snapshot-retention",
    "snapshot-max-size",
    "volume-backup-schedule",
    "volume-backup-retention",
    "volume-backup-verify-schedule",
];

/// The YAML shape of a value in the configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// An unquoted `true` or `false`.
    Boolean,
    /// Null, a scalar or a list of scalars.
    Scalars,
    /// A map, or a list of maps. Each item is `key=value`.
    Pairs,
    /// Anything that is nested more deeply.
    Nested,
}

/// A key of the configuration. It has no `Debug`, because the value may be a secret.
pub(crate) struct Entry {
    pub(super) key: String,
    /// The value as a list. It is empty for null.
    pub(super) items: Vec<String>,
    pub(super) form: Form,
    /// The last file that set the key.
    pub(super) path: PathBuf,
    /// The index of the file that last set the key, in the order in which configuration files are read.
    pub(super) file_index: usize,
}

impl Entry {
    /// Returns the value if it is a single scalar that is not empty.
    pub(super) fn scalar(&self) -> Option<&str> {
        match (self.form, self.items.as_slice()) {
            (Form::Boolean | Form::Scalars, [item]) if !item.is_empty() => Some(item),
            _ => None,
        }
    }
}

/// Lists the configuration file, if it exists, and then `PATH.d/*.yaml` and `*.yml` in name order.
pub(crate) fn files(path: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut directory = path.as_os_str().to_owned();
    directory.push(".d");

    let list = || -> std::io::Result<Vec<PathBuf>> {
        std::fs::read_dir(&directory)?.map(|entry| Ok(entry?.path())).collect()
    };
    let mut found = match list() {
        Ok(found) => found,
        // Users other than root may be unable to look into the directory of the default file.
        Err(error) if error.kind() == ErrorKind::NotFound || !Path::new(&directory).exists() => {
            Vec::new()
        }
        Err(source) => return Err(Error::Read { path: directory.into(), source }),
    };

    found.retain(|file| {
        let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        !name.starts_with('.') && (name.ends_with(".yaml") || name.ends_with(".yml"))
    });
    found.sort();
    Ok(path.exists().then(|| path.to_owned()).into_iter().chain(found).collect())
}

/// Reads and merges the files. A later key replaces an earlier one, and `key+` appends to it.
pub(crate) fn read_entries(path: &Path, must_exist: bool) -> Result<Vec<Entry>, Error> {
    let mut paths = files(path)?;
    if paths.is_empty() && must_exist {
        paths.push(path.to_owned());
    }
    merge_entries(paths, |file| crate::stdx::encoding::text::read(file))
}

/// Returns the values of each key that the files set.
pub(crate) fn read_values(path: &Path) -> Result<BTreeMap<String, Vec<String>>, Error> {
    Ok(read_entries(path, false)?.into_iter().map(|entry| (entry.key, entry.items)).collect())
}

/// Like [`read_entries`], as if the file at `path` had the content `text`.
pub(crate) fn read_entries_with_text(path: &Path, text: &str) -> Result<Vec<Entry>, Error> {
    let drop_ins = files(path)?.into_iter().filter(|file| file != path);
    let paths = std::iter::once(path.to_owned()).chain(drop_ins).collect();
    merge_entries(paths, |file| match file == path {
        true => Ok(text.to_owned()),
        false => crate::stdx::encoding::text::read(file),
    })
}

fn merge_entries(
    paths: Vec<PathBuf>,
    read: impl Fn(&Path) -> std::io::Result<String>,
) -> Result<Vec<Entry>, Error> {
    let mut entries: Vec<Entry> = Vec::new();
    for (file_index, path) in paths.into_iter().enumerate() {
        let text = read(&path).map_err(|source| Error::Read { path: path.clone(), source })?;
        let keys = parse_keys(&text)
            .map_err(|error| Error::File { path: path.clone(), what: error.to_string() })?;

        for (written, node) in keys {
            let key = written.trim_end_matches('+').to_owned();
            let (mut items, form) = node.into_items();
            if let Some(index) = entries.iter().position(|entry| entry.key == key) {
                if path.ends_with(SHARED_BACKUP_FILE)
                    && BACKUP_SCHEDULE_KEYS.contains(&key.as_str())
                {
                    continue;
                }

                let earlier = entries.remove(index);
                if written.ends_with('+') {
                    items = earlier.items.into_iter().chain(items).collect();
                }
            }
            entries.push(Entry { key, items, form, path: path.clone(), file_index });
        }
    }
    Ok(entries)
}

/// Why the text of a configuration file is refused.
#[derive(Debug, thiserror::Error)]
enum SyntaxError {
    #[error("invalid YAML: {error}{hint}")]
    Yaml { error: Box<dyn std::error::Error + Send + Sync>, hint: &'static str },
    #[error("the line {line} is not a setting{hint}")]
    Pasted { line: usize, hint: &'static str },
    #[error("must be a map of flag names to values, such as `https-port: 6443`")]
    NotMap,
    #[error("{0} is set twice, with different values: keep one, or write one list")]
    DuplicateKey(String),
}

fn parse_keys(text: &str) -> Result<Vec<(String, Node)>, SyntaxError> {
    let parsed = Node::deserialize(yaml_deserializer(text)).and_then(|shape| match shape {
        Node::Map(_) => WithSpelling(&shape).deserialize(yaml_deserializer(text)),
        other => Ok(other),
    });

    let root = parsed.map_err(|error| {
        let hint = syntax_hint(text, error.location().map(|place| place.line()));
        SyntaxError::Yaml { hint, error: error.into() }
    })?;

    let keys = match root {
        Node::Null => Vec::new(),
        Node::Map(keys) => keys,
        _ => {
            // `key: value` with a non-breaking space is valid YAML, but is one text.
            let mut lines = (1..).zip(text.lines());
            let pasted = lines.find_map(|(line, text)| {
                Some(SyntaxError::Pasted { line, hint: pasting_hint(text)? })
            });
            return Err(pasted.unwrap_or(SyntaxError::NotMap));
        }
    };

    for (index, (key, node)) in keys.iter().enumerate() {
        let conflicts = |(other, value): &(String, Node)| other == key && value != node;
        if !key.ends_with('+') && keys[..index].iter().any(conflicts) {
            return Err(SyntaxError::DuplicateKey(key.clone()));
        }
    }
    Ok(keys)
}

/// A YAML value. Maps keep their order and their duplicate keys.
#[derive(Clone, PartialEq)]
enum Node {
    Null,
    Boolean(bool),
    Scalar(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

impl Node {
    fn into_items(self) -> (Vec<String>, Form) {
        let mut form = Form::Scalars;
        let elements = match self {
            Self::Boolean(value) => return (vec![value.to_string()], Form::Boolean),
            Self::List(elements) => elements,
            other => vec![other],
        };

        let mut items = Vec::new();
        for element in elements {
            match element {
                Self::Null => {}
                Self::Boolean(value) => items.push(value.to_string()),
                Self::Scalar(text) => items.push(text),
                Self::List(_) => return (Vec::new(), Form::Nested),
                Self::Map(pairs) => {
                    form = Form::Pairs;
                    for (key, value) in pairs {
                        // YAML reads an unquoted `prefix=oidc:` as a map, but the colon is part of it.
                        let separator = if key.contains('=') { ':' } else { '=' };
                        items.push(match value {
                            Self::Null => format!("{key}{separator}"),
                            Self::Boolean(value) => format!("{key}{separator}{value}"),
                            Self::Scalar(text) => format!("{key}{separator}{text}"),
                            Self::List(_) | Self::Map(_) => return (Vec::new(), Form::Nested),
                        });
                    }
                }
            }
        }

        (items, form)
    }
}

/// Reads the structure of a document. Its scalars are empty; [`WithSpelling`] fills them in.
struct StructureVisitor;

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(StructureVisitor)
    }
}

macro_rules! visit_scalars {
    ($($method:ident: $type:ty),*) => {$(
        fn $method<E: de::Error>(self, _: $type) -> Result<Node, E> {
            Ok(Node::Scalar(String::new()))
        }
    )*};
}

impl<'de> Visitor<'de> for StructureVisitor {
    type Value = Node;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a value without a tag (quote values that start with `!`)")
    }

    visit_scalars!(visit_str: &str, visit_f64: f64, visit_i64: i64, visit_u64: u64);
    visit_scalars!(visit_i128: i128, visit_u128: u128);

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Boolean(value))
    }

    fn visit_unit<E: de::Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E: de::Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let elements = std::iter::from_fn(|| list.next_element().transpose());
        elements.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let pairs = std::iter::from_fn(|| map.next_entry().transpose());
        pairs.collect::<Result<_, _>>().map(Node::Map)
    }
}

/// Reads a document of known structure again, and asks for each scalar as a string. Only then does the
/// YAML parser return a number's original spelling.
struct WithSpelling<'a>(&'a Node);

impl<'de> DeserializeSeed<'de> for WithSpelling<'_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        match self.0 {
            Node::Scalar(_) => String::deserialize(deserializer).map(Node::Scalar),
            Node::List(_) => deserializer.deserialize_seq(self),
            Node::Map(_) => deserializer.deserialize_map(self),
            known => IgnoredAny::deserialize(deserializer).map(|_| known.clone()),
        }
    }
}

impl<'de> Visitor<'de> for WithSpelling<'_> {
    type Value = Node;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a list or a map")
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let Node::List(known) = self.0 else { return Err(de::Error::custom("unexpected list")) };
        let mut elements = Vec::new();
        for element in known {
            elements.extend(list.next_element_seed(WithSpelling(element))?);
        }
        Ok(Node::List(elements))
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let Node::Map(known) = self.0 else { return Err(de::Error::custom("unexpected map")) };
        let mut pairs = Vec::new();
        for (key, value) in known {
            map.next_key::<IgnoredAny>()?;
            pairs.push((key.clone(), map.next_value_seed(WithSpelling(value))?));
        }
        Ok(Node::Map(pairs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: &Path) -> Vec<String> {
        let entries = read_entries(path, true).unwrap();
        entries.iter().map(|entry| format!("{}: {}", entry.key, entry.items.join(" "))).collect()
    }

    #[test]
    fn scalars_keep_their_spelling() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let text = "a: 0644\r\nb: &x [1.10, 0x10, 1e3, yes]\r\nc:\r\nd: {e: 1.0}\r\nf: *x\r\n";
        std::fs::write(&path, text).unwrap();
        let list = "1.10 0x10 1e3 yes";
        assert_eq!(
            read(&path),
            ["a: 0644", &format!("b: {list}"), "c: ", "d: e=1.0", &format!("f: {list}")]
        );
        std::fs::write(&path, "a:\n- prefix=oidc:\n- b=c: NoSchedule\n").unwrap();
        assert_eq!(read(&path), ["a: prefix=oidc: b=c:NoSchedule"]);
        for empty in ["", "# nothing\n", "---\n"] {
            std::fs::write(&path, empty).unwrap();
            assert!(read(&path).is_empty());
        }
    }

    #[test]
    fn drop_in_files_replace_and_append_in_name_order() {
        let dir = tempfile::tempdir().unwrap();
        let (path, drop_ins) = (dir.path().join("config.yaml"), dir.path().join("config.yaml.d"));
        assert!(read_entries(&path, false).unwrap().is_empty());
        assert!(matches!(read_entries(&path, true), Err(Error::Read { .. })));
        std::fs::create_dir(&drop_ins).unwrap();
        std::fs::write(drop_ins.join("20.yml"), "a+: [3]\nb: 3\n").unwrap();
        std::fs::write(drop_ins.join("10.yaml"), "a+: 2\nb: 2\n").unwrap();
        std::fs::write(drop_ins.join("30.yaml.bak"), "a: old\n").unwrap();
        assert_eq!(read(&path), ["a: 2 3", "b: 3"]);
        std::fs::write(&path, "a: 1\nb: 1\nc: 1\n").unwrap();
        assert_eq!(read(&path), ["c: 1", "a: 1 2 3", "b: 3"]);
    }

    #[test]
    fn only_duplicate_keys_that_disagree_are_refused() {
        assert!(parse_keys("a: 1\na: 1\n").is_ok());
        assert!(
            parse_keys("a: 1\nb: 2\na: 3\n").err().unwrap().to_string().contains("a is set twice")
        );
    }
}
