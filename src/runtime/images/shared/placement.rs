//! Which nodes keep a pushed image even if no pod of theirs uses it.
//!
//! They are those whose names' hashes are nearest to the ID. Masters and nodes agree on them without stored
//! state, and a node that joins or leaves changes little.

use sha2::{Digest, Sha256};

use crate::model::shared_images::ImageId;

pub(super) const COPIES: usize = 3;

#[derive(Clone, Copy)]
pub(super) struct Position(u64);

impl Position {
    pub(super) fn of(name: &str) -> Self {
        let hash = Sha256::digest(name);
        Self(hash.iter().take(8).fold(0, |number, &byte| (number << 8) | u64::from(byte)))
    }

    fn distance(self, other: Self) -> u64 {
        self.0 ^ other.0
    }
}

/// Orders nodes by how likely they are to have the image.
pub(super) fn ranked(nodes: Vec<String>, id: &ImageId) -> Vec<String> {
    let image = Position::of(id.as_str());
    let with_distance = nodes.into_iter().map(|node| (Position::of(&node).distance(image), node));

    let mut nodes: Vec<_> = with_distance.collect();
    nodes.sort_unstable();
    nodes.into_iter().map(|(_, node)| node).collect()
}

pub(super) fn is_keeper(node: Position, all: &[Position], id: &ImageId) -> bool {
    let image = Position::of(id.as_str());
    let mut nearer = all.iter().filter(|other| other.distance(image) < node.distance(image));
    nearer.nth(COPIES - 1).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keepers_are_the_nodes_that_a_master_asks_first() {
        let names: Vec<String> = (0..10).map(|index| format!("node{index}")).collect();
        let all: Vec<Position> = names.iter().map(|name| Position::of(name)).collect();

        for seed in 0..20 {
            let id = ImageId::of_config(&[seed]);
            for (rank, name) in ranked(names.clone(), &id).iter().enumerate() {
                assert_eq!(is_keeper(Position::of(name), &all, &id), rank < COPIES);
            }
        }
    }
}
