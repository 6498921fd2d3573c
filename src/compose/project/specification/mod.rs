//! Compares the keys in `schema` with those of the Compose specification, which `keys.txt` lists.

use std::collections::BTreeSet;

use super::schema::{PROJECT, Shape, is_inherited_by_step};
use super::source::join;

/// The older spellings that are rewritten before a document is checked against `schema`.
const REWRITTEN: [&str; 4] = [
    "configs.*.external.name",
    "networks.*.external.name",
    "secrets.*.external.name",
    "volumes.*.external.name",
];

/// The keys that clusterd takes although the specification lacks them.
const ADDITIONS: [&str; 3] = ["configs.*.driver", "configs.*.driver_opts", "secrets.*.content"];

#[derive(Default)]
struct Keys {
    known: BTreeSet<String>,
    /// The keys with one verdict for everything below them.
    closed: BTreeSet<String>,
}

impl Keys {
    fn collect(&mut self, shape: &Shape, path: &str) {
        match shape {
            Shape::Fields(fields) => {
                for (key, shape) in fields.iter().filter(|(key, _)| !key.starts_with("x-")) {
                    self.known.insert(join(path, key));
                    self.collect(shape, &join(path, key));
                }
            }
            Shape::Map(inner) | Shape::Names(inner, _) => self.collect(inner, &join(path, "*")),
            Shape::List(inner) | Shape::Short(_, inner) | Shape::Then(inner, _) => {
                self.collect(inner, path);
            }
            Shape::Ignored | Shape::Warn(_) | Shape::Refuse(_) | Shape::Judged(_) => {
                self.closed.insert(path.to_owned());
            }
            _ => {}
        }
    }

    fn covers(&self, path: &str) -> bool {
        let mut parents = path.match_indices('.').map(|(end, _)| &path[..end]);
        self.known.contains(path) || parents.any(|parent| self.closed.contains(parent))
    }
}

fn ours() -> Keys {
    let mut keys = Keys::default();
    keys.collect(&PROJECT, "");
    keys
}

fn specified() -> BTreeSet<&'static str> {
    include_str!("keys.txt").lines().filter(|line| !line.starts_with('#')).collect()
}

#[test]
fn each_key_of_the_specification_takes_effect_warns_or_is_refused() {
    let ours = ours();
    let is_refused_in_step = |path: &str| {
        let key =
            path.strip_prefix("services.*.pre_start.").and_then(|rest| rest.split('.').next());
        key.is_some_and(|key| {
            !ours.covers(&join("services.*.pre_start", key))
                && is_inherited_by_step("pre_start[0]", key)
        })
    };

    let unknown =
        specified().into_iter().filter(|path| !ours.covers(path) && !is_refused_in_step(path));
    assert_eq!(Vec::from_iter(unknown), REWRITTEN);
}

#[test]
fn each_of_our_keys_is_in_the_specification() {
    let specified = specified();
    let additions = ours().known.into_iter().filter(|path| !specified.contains(path.as_str()));
    assert_eq!(Vec::from_iter(additions), ADDITIONS);
}
