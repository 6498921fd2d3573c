//! Label sets, each held in one string of length-prefixed names and values.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The label that holds the name of a metric.
pub(crate) const METRIC_NAME: &str = "__name__";
/// The label that decides who may see a series.
pub(crate) const NAMESPACE: &str = "namespace";

/// A length is written in digits of six bits, so that the prefix is ASCII. This bit marks all but the last.
const MORE_DIGITS: u8 = 0x40;

/// An immutable label set, sorted by name and without empty values. Clones share their memory.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Labels(Arc<str>);

impl Labels {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        find_value(&self.0, name)
    }

    /// Returns the value of a label, or "" if it is absent.
    pub(crate) fn value(&self, name: &str) -> &str {
        self.get(name).unwrap_or("")
    }

    /// Returns the name of the metric, or "" if it is absent.
    pub(crate) fn metric_name(&self) -> &str {
        self.value(METRIC_NAME)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        pairs(&self.0)
    }

    /// The size of the names and values in memory.
    pub(crate) fn byte_len(&self) -> usize {
        self.0.len()
    }

    /// Returns a copy with one label set, or removed if `value` is empty.
    pub(crate) fn with(&self, name: &str, value: &str) -> Self {
        self.iter().chain([(name, value)]).collect()
    }

    pub(crate) fn without(&self, name: &str) -> Self {
        match self.get(name) {
            Some(_) => self.filtered(|own| own != name),
            None => self.clone(),
        }
    }

    /// Returns a copy with the labels whose name `keep` accepts.
    pub(crate) fn filtered(&self, mut keep: impl FnMut(&str) -> bool) -> Self {
        let mut text = String::with_capacity(self.0.len());
        for (name, value) in self.iter().filter(|(name, _)| keep(name)) {
            push_pair(&mut text, name, value);
        }
        Self(text.into())
    }

    pub(super) fn encoded(&self) -> &str {
        &self.0
    }

    /// Applies encoded pairs: each sets a label, or removes it if its value is empty.
    pub(super) fn overlaid(&self, encoded: &str) -> Self {
        Self::from_unsorted(self.iter().chain(pairs(encoded)).collect())
    }

    /// Appends the pairs that [`Self::overlaid`] needs to turn `base` into these labels.
    pub(super) fn push_difference(&self, base: &Self, out: &mut String) {
        let mut inherited = base.iter().peekable();
        for (name, value) in self.iter() {
            while let Some((removed, _)) = inherited.next_if(|(other, _)| *other < name) {
                push_pair(out, removed, "");
            }
            if inherited.next_if(|(other, _)| *other == name) != Some((name, value)) {
                push_pair(out, name, value);
            }
        }

        for (removed, _) in inherited {
            push_pair(out, removed, "");
        }
    }

    fn from_unsorted(mut all: Vec<(&str, &str)>) -> Self {
        all.sort_by_key(|(name, _)| *name);

        let size = all.iter().map(|(name, value)| name.len() + value.len() + 3).sum();
        let mut text = String::with_capacity(size);
        for equal_names in all.chunk_by(|a, b| a.0 == b.0) {
            if let Some((name, value)) = equal_names.last().filter(|(_, value)| !value.is_empty()) {
                push_pair(&mut text, name, value);
            }
        }
        Self(text.into())
    }
}

/// Of several pairs with one name the last wins. An empty value removes the label.
impl<N: AsRef<str>, V: AsRef<str>> FromIterator<(N, V)> for Labels {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(pairs: I) -> Self {
        let owned: Vec<(N, V)> = pairs.into_iter().collect();
        Self::from_unsorted(owned.iter().map(|pair| (pair.0.as_ref(), pair.1.as_ref())).collect())
    }
}

impl Ord for Labels {
    fn cmp(&self, other: &Self) -> Ordering {
        strings(&self.0).cmp(strings(&other.0))
    }
}

impl PartialOrd for Labels {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("{")?;
        for (index, (name, value)) in self.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            match name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
                true => write!(out, "{separator}{name}={value:?}")?,
                false => write!(out, "{separator}{name:?}={value:?}")?,
            }
        }
        out.write_str("}")
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

impl Serialize for Labels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Labels {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::<String, String>::deserialize(deserializer)?.into_iter().collect())
    }
}

/// Appends a string with its length.
pub(super) fn push_string(out: &mut String, text: &str) {
    let mut length = text.len();
    while length >= usize::from(MORE_DIGITS) {
        out.push(char::from(MORE_DIGITS | (length & 0x3f) as u8));
        length >>= 6;
    }
    out.push(char::from(length as u8));
    out.push_str(text);
}

fn push_pair(out: &mut String, name: &str, value: &str) {
    push_string(out, name);
    push_string(out, value);
}

fn take_string<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let mut length = 0;
    for (index, byte) in rest.bytes().take(5).enumerate() {
        length |= usize::from(byte & 0x3f) << (6 * index);
        if byte < MORE_DIGITS {
            let (text, after) = rest.get(index + 1..)?.split_at_checked(length)?;
            *rest = after;
            return Some(text);
        }
    }
    None
}

/// Iterates over strings that [`push_string`] wrote.
pub(super) fn strings(mut encoded: &str) -> impl Iterator<Item = &str> + Clone {
    std::iter::from_fn(move || take_string(&mut encoded))
}

pub(super) fn pairs(mut encoded: &str) -> impl Iterator<Item = (&str, &str)> + Clone {
    std::iter::from_fn(move || Some((take_string(&mut encoded)?, take_string(&mut encoded)?)))
}

pub(super) fn find_value<'a>(encoded: &'a str, name: &str) -> Option<&'a str> {
    pairs(encoded).find(|(own, _)| *own == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_sorted_and_the_last_value_wins() {
        let long = "值".repeat(2000);
        let labels =
            Labels::from_iter([("b", "1"), ("c", "x"), ("a", &*long), ("b", "2"), ("c", "")]);
        assert_eq!(labels.iter().collect::<Vec<_>>(), [("a", &*long), ("b", "2")]);
        assert_eq!(labels.without("a").with("x.y", "\"").to_string(), r#"{b="2", "x.y"="\""}"#);
        let json = serde_json::to_string(&labels).unwrap();
        assert_eq!(serde_json::from_str::<Labels>(&json).unwrap(), labels);
    }

    #[test]
    fn order_is_by_text_and_not_by_length() {
        assert!(Labels::from_iter([("a", "10")]) < Labels::from_iter([("a", "9")]));
        assert!(Labels::from_iter([("a", "1")]) < Labels::from_iter([("a", "1"), ("b", "1")]));
    }

    #[test]
    fn a_difference_restores_added_changed_and_removed_labels() {
        let base = Labels::from_iter([("a", "1"), ("c", "1"), ("d", "1"), ("z", "1")]);
        let labels = Labels::from_iter([("b", "2"), ("c", "1"), ("d", "2")]);
        let mut difference = String::new();
        labels.push_difference(&base, &mut difference);
        let expected = [("a", ""), ("b", "2"), ("d", "2"), ("z", "")];
        assert_eq!(pairs(&difference).collect::<Vec<_>>(), expected);
        assert_eq!(base.overlaid(&difference), labels);
    }
}
