//! The series that tell which floating addresses this host has.

use std::collections::BTreeSet;
use std::net::IpAddr;

use parking_lot::Mutex;

use crate::stdx::metrics::ScrapeTimeFamily;

/// A master's API address and its node's addresses have separate speakers.
static OWNED: Mutex<BTreeSet<IpAddr>> = Mutex::new(BTreeSet::new());

pub(super) fn replace_owned(old: &BTreeSet<IpAddr>, new: &BTreeSet<IpAddr>) {
    let mut owned = OWNED.lock();
    owned.retain(|address| !old.contains(address));
    owned.extend(new);
}

/// Appends a series for each address that this host owns.
pub(crate) fn write(out: &mut String) {
    let mut family = ScrapeTimeFamily::new(
        "clusterd_floating_address_owned",
        "1 for each floating address that this host owns.",
    );
    for address in OWNED.lock().iter() {
        family.add_sample(&[("address", &address.to_string())], 1.0);
    }
    family.write(out);
}
