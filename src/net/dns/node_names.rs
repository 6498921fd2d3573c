//! The names and addresses of the nodes, which are updated one node at a time.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;

use super::wire::{self, Name};

#[derive(Debug, Default)]
pub(super) struct NodeNames {
    addresses: HashMap<Name, Ipv4Addr>,
    by_address: BTreeSet<(Ipv4Addr, String)>,
}

impl NodeNames {
    /// Sets or removes the address of a node.
    pub(super) fn set(&mut self, node: &str, address: Option<Ipv4Addr>) {
        let Some(name) = wire::name(node) else { return };

        if let Some(old) = self.addresses.remove(&name) {
            self.by_address.remove(&(old, node.to_owned()));
        }
        if let Some(address) = address {
            self.addresses.insert(name, address);
            self.by_address.insert((address, node.to_owned()));
        }
    }

    pub(super) fn address_of(&self, name: &[u8]) -> Option<Ipv4Addr> {
        self.addresses.get(name).copied()
    }

    /// Iterates over the nodes that have an address, in alphabetical order.
    pub(super) fn names_of(&self, address: Ipv4Addr) -> impl Iterator<Item = Name> {
        self.by_address
            .range((address, String::new())..)
            .take_while(move |(other, _)| *other == address)
            .filter_map(|(_, node)| wire::name(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_passes_to_the_next_node_that_has_it() {
        let address = Ipv4Addr::new(192, 168, 0, 1);
        let mut nodes = NodeNames::default();
        nodes.set("b", Some(address));
        nodes.set("a", Some(address));
        assert_eq!(nodes.names_of(address).next(), wire::name("a"));

        nodes.set("a", Some(Ipv4Addr::new(192, 168, 0, 2)));
        assert_eq!(nodes.names_of(address).next(), wire::name("b"));

        nodes.set("b", None);
        assert_eq!(nodes.names_of(address).next(), None);
        assert_eq!(nodes.address_of(&wire::name("b").unwrap()), None);
    }
}
