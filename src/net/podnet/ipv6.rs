//! The IPv6 settings of links in this thread's network namespace. Netlink cannot change them.

use std::path::Path;
use std::{fs, io};

const SETTINGS: &str = "/proc/sys/net/ipv6/conf";
/// The `addr_gen_mode` of a link that gets no link-local address.
const NO_GENERATED_ADDRESS: &str = "1";

/// The smallest MTU of a link that carries IPv6.
pub(in crate::net) const MTU_MIN: u32 = 1280;

pub(in crate::net) fn is_supported() -> bool {
    Path::new(SETTINGS).exists()
}

pub(in crate::net) fn require_support() -> anyhow::Result<()> {
    anyhow::ensure!(
        is_supported(),
        "the cluster uses IPv6, but this kernel has none: remove ipv6.disable=1 from its command \
         line, or load the kernel module (modprobe ipv6)"
    );
    Ok(())
}

/// Returns false also if the link has no IPv6 settings.
pub(super) fn has_setting(link: &str, setting: &str, value: &str) -> bool {
    fs::read_to_string(format!("{SETTINGS}/{link}/{setting}"))
        .is_ok_and(|text| text.trim() == value)
}

/// Writes only a value that differs, because some settings act on every write.
pub(super) fn set(link: &str, setting: &str, value: &str) -> io::Result<()> {
    if has_setting(link, setting, value) {
        return Ok(());
    }

    let path = format!("{SETTINGS}/{link}/{setting}");
    fs::write(&path, value)
        .map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))
}

pub(in crate::net) fn enable(link: &str) -> io::Result<()> {
    set(link, "disable_ipv6", "0")
}

/// Keeps the other end of a link from changing the routes.
pub(in crate::net) fn ignore_routers(link: &str) -> io::Result<()> {
    set(link, "accept_ra", "0")?;
    set(link, "accept_redirects", "0")
}

/// Enables IPv6 on a link that has only the addresses and routes that we give it.
pub(super) fn enable_without_autoconfiguration(link: &str) -> io::Result<()> {
    ignore_routers(link)?;
    set(link, "addr_gen_mode", NO_GENERATED_ADDRESS)?;
    enable(link)
}

/// Returns whether the settings of [`enable_without_autoconfiguration`] hold. It leaves out `addr_gen_mode`,
/// which the kernel changes on all links when a `stable_secret` is set.
pub(in crate::net) fn is_without_autoconfiguration(link: &str) -> bool {
    let settings = ["accept_ra", "accept_redirects", "disable_ipv6"];
    settings.iter().all(|setting| has_setting(link, setting, "0"))
}

/// Turns IPv6 off, as on the host's end of an IPv4 pod's link. Otherwise that pod could reach the host at
/// its link-local address, which no policy filters.
pub(in crate::net) fn disable_ipv6(link: &str) {
    // The file does not exist if the kernel has no IPv6.
    if let Err(error) = set(link, "disable_ipv6", "1")
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(link, %error, "failed to disable IPv6 on a link");
    }
}
