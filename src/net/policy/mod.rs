//! NetworkPolicy enforcement in nftables.
