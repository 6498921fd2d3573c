//! The address of a packet socket.

use socket2::{SockAddr, SockAddrStorage};

/// Returns the address for the frames of one EtherType on one link.
#[allow(unsafe_code)]
pub(super) fn packet_address(link: u32, ether_type: u16) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();

    // SAFETY: `sockaddr_ll` is a socket address type, and all zeros are a valid value of it.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = ether_type.to_be();
    address.sll_ifindex = link.cast_signed();

    // SAFETY: the storage holds an address of this family and length.
    unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) }
}
