//! Tells whether another namespace may have named a host, without reading all routes for each write.
//!
//! The index can answer yes wrongly, but never no: it has every word that looks like a host, and keeps those
//! of deleted objects until it is rebuilt. It reads the store's changes when it is asked, so it needs no
//! task.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use super::stored::{Scope, Stored, route_resources};
use crate::store::{Entry, Watcher};

/// The most words in the index. They take about 2 MB.
const WORDS_MAX: usize = 100_000;

#[derive(Default)]
pub(super) struct Mentions {
    /// The watches of the route kinds. They are opened for the first question.
    watchers: Vec<Watcher>,
    words: Words,
}

#[derive(Default)]
struct Words {
    hasher: RandomState,
    /// Maps the hash of each word to the hash of its namespace, or to 0 if several namespaces have the word.
    namespaces: HashMap<u64, u64>,
}

impl Mentions {
    /// Whether a namespace other than `namespace` may have named one of `hosts`. Blocks while it reads what
    /// has changed.
    pub(super) fn may_be_contested(
        &mut self,
        stored: &Stored,
        namespace: &str,
        hosts: &[String],
    ) -> bool {
        if !self.catch_up() && !self.rebuild(stored) {
            *self = Self::default();
            return true;
        }

        hosts.iter().any(|host| self.words.may_occur_outside(namespace, host))
    }

    /// Adds the changes since the last call. Returns whether the index is complete.
    fn catch_up(&mut self) -> bool {
        for watcher in &mut self.watchers {
            loop {
                match watcher.take() {
                    Ok(events) if events.is_empty() => break,
                    Ok(events) if events.iter().all(|event| self.words.add(&event.entry)) => {}
                    _ => return false,
                }
            }
        }

        !self.watchers.is_empty()
    }

    /// Builds the index anew from the stored routes. Returns whether the index is complete.
    fn rebuild(&mut self, stored: &Stored) -> bool {
        *self = Self::default();
        route_resources().all(|resource| {
            // The watch starts first, so that no write falls between the two.
            let Some(watcher) = stored.watch(resource) else { return false };
            self.watchers.push(watcher);

            stored.scan_while(resource, Scope::All, &mut |entry| self.words.add(entry))
        })
    }
}

impl Words {
    /// Adds the words of a stored route. Returns false if the index is full.
    fn add(&mut self, entry: &Entry) -> bool {
        let namespace = entry.key.split(|byte| *byte == b'/').nth(1).unwrap_or_default();
        let namespace = self.hasher.hash_one(namespace);

        let mut rest = &entry.value[..];
        while let Some(word) = next_word(&mut rest) {
            if self.namespaces.len() >= WORDS_MAX {
                return false;
            }

            let known = self.namespaces.entry(self.hasher.hash_one(word)).or_insert(namespace);
            if *known != namespace {
                *known = 0;
            }
        }
        true
    }

    fn may_occur_outside(&self, namespace: &str, host: &str) -> bool {
        let Some(word) = next_word(&mut host.trim_start_matches("www.").as_bytes()) else {
            return true;
        };

        let known = self.namespaces.get(&self.hasher.hash_one(word));
        known.is_some_and(|known| *known != self.hasher.hash_one(namespace.as_bytes()))
    }
}

/// Takes the next word with a dot or an asterisk out of JSON, in the same form for all spellings of a host.
pub(super) fn next_word(json: &mut &[u8]) -> Option<String> {
    let is_boundary =
        |byte: &u8| !(byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'*'));
    let text = *json;
    let inside = memchr::memchr2(b'.', b'*', text)?;

    let start = match text[..inside].iter().rposition(is_boundary) {
        // The letter of an escape such as `\n` is no part of the word.
        Some(before) if text[before] == b'\\' => before + 2,
        Some(before) => before + 1,
        None => 0,
    };
    let end = text[inside..].iter().position(is_boundary).map_or(text.len(), |it| inside + it);
    *json = &text[end..];

    // `from-to-www-redirect` adds or removes this label.
    let word = String::from_utf8_lossy(&text[start..end]).to_ascii_lowercase();
    Some(word.trim_start_matches("www.").trim_end_matches('.').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_a_host_are_one_word() {
        let mut json = &br#"{"alias":"a.test,\nwww.a.test","match":"Host(`A.test.`)"}"#[..];
        let words: Vec<String> = std::iter::from_fn(|| next_word(&mut json)).collect();
        assert_eq!(words, ["a.test"; 3]);
    }
}
