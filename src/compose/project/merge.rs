//! Merges normalized trees, for several files and for `extends`.

use super::source::{Content, Node, Tag};
use std::collections::BTreeMap;

/// Lays `over` on `base`. Tags stay in the result, so that they also apply to earlier files.
pub(super) fn merge(base: &mut Node, over: Node) {
    if over.tag != Tag::Merge {
        *base = over;
        return;
    }

    match (&mut base.content, over.content) {
        (_, Content::Null) => {}
        (Content::Map(base), Content::Map(over)) => {
            for (key, value) in over {
                match base.get_mut(&key) {
                    Some(earlier) => merge(earlier, value),
                    None => drop(base.insert(key, value)),
                }
            }
        }
        (Content::List(base), Content::List(over)) => {
            base.extend(over);
            *base = unique(std::mem::take(base));
        }
        (_, content) => *base = Node { content, ..over },
    }
}

/// Replaces an item by a later one for the same mount point, port or file, or by an equal one.
pub(super) fn unique(items: Vec<Node>) -> Vec<Node> {
    let mut kept = Vec::new();
    let mut places = BTreeMap::new();
    for item in items {
        let identity = match item.text_of("target") {
            Some(target) => {
                let host_ip = item.text_of("host_ip").filter(|address| address != "0.0.0.0");
                let published = item.text_of("published");
                let protocol = item.text_of("protocol");
                format!("{target} {host_ip:?} {published:?} {protocol:?}")
            }
            None => item.text_of("path").unwrap_or_else(|| item.to_json().to_string()),
        };

        let place = *places.entry(identity).or_insert(kept.len());
        match kept.get_mut(place) {
            Some(earlier) => *earlier = item,
            None => kept.push(item),
        }
    }
    kept
}

/// Removes the keys that are tagged `!reset`, and forgets the tags.
pub(super) fn settle(node: &mut Node) {
    node.tag = Tag::Merge;
    if let Some(map) = node.map_mut() {
        map.retain(|_, value| value.tag != Tag::Reset);
        map.values_mut().for_each(settle);
    }
}
