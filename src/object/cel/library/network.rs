//! IP addresses and CIDR ranges.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{Cost, Function, Result, UNIT, Val, failed, function};

const TEST: &str = ".IP > bool";

pub(super) const FUNCTIONS: &[Function] = &[
    function("ip", "string > IP; .CIDR > IP", Cost::Scan, |a, _| match &a[0] {
        Val::Cidr(network) => Ok(Val::Ip(network.addr())),
        other => ip(other).map(Val::Ip),
    }),
    function("isIP", "string > bool", Cost::Scan, |a, _| Ok(parse_ip(a[0].text()?).is_ok().into())),
    function("ip.isCanonical", "string > bool", Cost::Rewrite, |a, _| {
        Ok((ip(&a[0])?.to_string() == a[0].text()?).into())
    }),
    function("family", ".IP > int", UNIT, |a, _| {
        Ok(Val::Int(if ip(&a[0])?.is_ipv4() { 4 } else { 6 }))
    }),
    function("isUnspecified", TEST, UNIT, |a, _| Ok(ip(&a[0])?.is_unspecified().into())),
    function("isLoopback", TEST, UNIT, |a, _| Ok(ip(&a[0])?.is_loopback().into())),
    function("isLinkLocalUnicast", TEST, UNIT, |a, _| Ok(is_link_local(ip(&a[0])?).into())),
    function("isLinkLocalMulticast", TEST, UNIT, |a, _| match ip(&a[0])? {
        IpAddr::V4(address) => Ok(matches!(address.octets(), [224, 0, 0, _]).into()),
        IpAddr::V6(address) => Ok((address.segments()[0] & 0xff0f == 0xff02).into()),
    }),
    function("isGlobalUnicast", TEST, UNIT, |a, _| {
        let it = ip(&a[0])?;
        let special = it.is_unspecified() || it.is_loopback() || it.is_multicast();
        Ok((!special && !is_link_local(it) && it != std::net::Ipv4Addr::BROADCAST).into())
    }),
    function("cidr", "string > CIDR", Cost::Scan, |a, _| cidr(&a[0]).map(Val::Cidr)),
    function("isCIDR", "string > bool", Cost::Scan, |a, _| {
        Ok(parse_cidr(a[0].text()?).is_some().into())
    }),
    function("containsIP", ".CIDR string > bool; .CIDR IP > bool", Cost::Network, |a, _| {
        Ok(cidr(&a[0])?.contains(&ip(&a[1])?).into())
    }),
    function("containsCIDR", ".CIDR string > bool; .CIDR CIDR > bool", Cost::Network, |a, _| {
        Ok(cidr(&a[0])?.contains(&cidr(&a[1])?).into())
    }),
    function("masked", ".CIDR > CIDR", UNIT, |a, _| Ok(Val::Cidr(cidr(&a[0])?.trunc()))),
    function("prefixLength", ".CIDR > int", UNIT, |a, _| {
        Ok(Val::Int(cidr(&a[0])?.prefix_len().into()))
    }),
];

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn ip(value: &Val) -> Result<IpAddr> {
    match value {
        Val::Ip(address) => Ok(*address),
        _ => parse_ip(value.text()?),
    }
}

fn parse_ip(text: &str) -> Result<IpAddr> {
    match text.parse::<IpAddr>() {
        Ok(address) if address.to_canonical() == address => Ok(address),
        Ok(_) => Err(failed(format!("IPv4-mapped IPv6 address {text:?} is not allowed"))),
        Err(cause) => Err(failed(format!(
            "IP Address {text:?} parse error during conversion from string: {cause}"
        ))),
    }
}

fn cidr(value: &Val) -> Result<IpNet> {
    if let Val::Cidr(network) = value {
        return Ok(*network);
    }
    let text = value.text()?;
    parse_cidr(text).ok_or_else(|| {
        failed(format!("network address parse error during conversion from string: {text:?}"))
    })
}

/// Unlike `IpNet`'s parser, this rejects leading zeros.
fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, prefix) = text.split_once('/')?;
    let length = prefix.parse::<u8>().ok().filter(|length| length.to_string() == prefix)?;
    IpNet::new(parse_ip(address).ok()?, length).ok()
}
