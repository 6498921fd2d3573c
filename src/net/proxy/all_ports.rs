//! The endpoints of cluster IPs that forward all ports.
//!
//! They are planned like others, with the port 0. The kernel has them in a map without ports, because nft
//! could not parse a saved `dnat` rule that looks up a constant port.

use super::layout::Set;
use super::plan::ElementKey;
use crate::net::netlink::{Result, Socket, default_if_unreadable};
use crate::net::nft::DataType::{Address, Number, Protocol};
use crate::net::nft::{self, Data, SetSpec, SetValue, TABLE};

/// Maps a cluster IP, protocol and slot to an endpoint's address.
pub(super) const MAP: SetSpec = SetSpec {
    name: "all-ports",
    key: &[Address, Protocol, Number],
    value: SetValue::Data(&[Address]),
    dynamic: None,
};

/// Converts a planned element to its form in [`MAP`], if it belongs there.
pub(super) fn encode((set, key): &ElementKey, data: &Data) -> Option<(Vec<u8>, Data)> {
    if *set != Set::Endpoints || key.get(8..12)? != [0; 4] {
        return None;
    }

    let data = match data {
        Data::Bytes(endpoint) => Data::Bytes(endpoint.get(..4)?.to_vec()),
        other => other.clone(),
    };
    Some(([&key[..8], &key[12..]].concat(), data))
}

/// Reads the elements of a set from the kernel, in their planned form.
pub(super) fn read_set(socket: &mut Socket, set: Set) -> Result<Vec<(Vec<u8>, Data)>> {
    let mut elements = nft::elements(socket, TABLE, set.name())?;
    if set == Set::Endpoints {
        // The table of an earlier release lacks the map.
        for (key, data) in default_if_unreadable(nft::elements(socket, TABLE, MAP.name)) {
            if let (Some((frontend, slot)), Data::Bytes(address)) = (key.split_at_checked(8), data)
            {
                let port = [0; 4].as_slice();
                let endpoint = [address.as_slice(), port].concat();
                elements.push(([frontend, port, slot].concat(), Data::Bytes(endpoint)));
            }
        }
    }

    Ok(elements)
}
