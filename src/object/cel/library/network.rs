//! IP addresses and CIDR ranges.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{
    Function, FunctionCostModel, Result, UNIT, Val, define_strict_function, evaluation_error,
};

const TEST: &str = ".IP > bool";

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function(
        "ip",
        "string > IP; .CIDR > IP",
        FunctionCostModel::Scan,
        |a, _| match &a[0] {
            Val::Cidr(network) => Ok(Val::Ip(network.addr())),
            other => value_to_ip(other).map(Val::Ip),
        },
    ),
    define_strict_function("isIP", "string > bool", FunctionCostModel::Scan, |a, _| {
        Ok(parse_ip(a[0].try_as_str()?).is_ok().into())
    }),
    define_strict_function(
        "ip.isCanonical",
        "string > bool",
        FunctionCostModel::Rewrite,
        |a, _| Ok((value_to_ip(&a[0])?.to_string() == a[0].try_as_str()?).into()),
    ),
    define_strict_function("family", ".IP > int", UNIT, |a, _| {
        Ok(Val::Int(if value_to_ip(&a[0])?.is_ipv4() { 4 } else { 6 }))
    }),
    define_strict_function("isUnspecified", TEST, UNIT, |a, _| {
        Ok(value_to_ip(&a[0])?.is_unspecified().into())
    }),
    define_strict_function("isLoopback", TEST, UNIT, |a, _| {
        Ok(value_to_ip(&a[0])?.is_loopback().into())
    }),
    define_strict_function("isLinkLocalUnicast", TEST, UNIT, |a, _| {
        Ok(is_link_local(value_to_ip(&a[0])?).into())
    }),
    define_strict_function("isLinkLocalMulticast", TEST, UNIT, |a, _| match value_to_ip(&a[0])? {
        IpAddr::V4(address) => Ok(matches!(address.octets(), [224, 0, 0, _]).into()),
        IpAddr::V6(address) => Ok((address.segments()[0] & 0xff0f == 0xff02).into()),
    }),
    define_strict_function("isGlobalUnicast", TEST, UNIT, |a, _| {
        let it = value_to_ip(&a[0])?;
        let special = it.is_unspecified() || it.is_loopback() || it.is_multicast();
        Ok((!special && !is_link_local(it) && it != std::net::Ipv4Addr::BROADCAST).into())
    }),
    define_strict_function("cidr", "string > CIDR", FunctionCostModel::Scan, |a, _| {
        value_to_cidr(&a[0]).map(Val::Cidr)
    }),
    define_strict_function("isCIDR", "string > bool", FunctionCostModel::Scan, |a, _| {
        Ok(parse_cidr(a[0].try_as_str()?).is_some().into())
    }),
    define_strict_function(
        "containsIP",
        ".CIDR string > bool; .CIDR IP > bool",
        FunctionCostModel::Network,
        |a, _| Ok(value_to_cidr(&a[0])?.contains(&value_to_ip(&a[1])?).into()),
    ),
    define_strict_function(
        "containsCIDR",
        ".CIDR string > bool; .CIDR CIDR > bool",
        FunctionCostModel::Network,
        |a, _| Ok(value_to_cidr(&a[0])?.contains(&value_to_cidr(&a[1])?).into()),
    ),
    define_strict_function("masked", ".CIDR > CIDR", UNIT, |a, _| {
        Ok(Val::Cidr(value_to_cidr(&a[0])?.trunc()))
    }),
    define_strict_function("prefixLength", ".CIDR > int", UNIT, |a, _| {
        Ok(Val::Int(value_to_cidr(&a[0])?.prefix_len().into()))
    }),
];

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn value_to_ip(value: &Val) -> Result<IpAddr> {
    match value {
        Val::Ip(address) => Ok(*address),
        _ => parse_ip(value.try_as_str()?),
    }
}

fn parse_ip(text: &str) -> Result<IpAddr> {
    match text.parse::<IpAddr>() {
        Ok(address) if address.to_canonical() == address => Ok(address),
        Ok(_) => Err(evaluation_error(format!("IPv4-mapped IPv6 address {text:?} is not allowed"))),
        Err(cause) => Err(evaluation_error(format!(
            "IP Address {text:?} parse error during conversion from string: {cause}"
        ))),
    }
}

fn value_to_cidr(value: &Val) -> Result<IpNet> {
    if let Val::Cidr(network) = value {
        return Ok(*network);
    }
    let text = value.try_as_str()?;
    parse_cidr(text).ok_or_else(|| {
        evaluation_error(format!(
            "network address parse error during conversion from string: {text:?}"
        ))
    })
}

/// Parses a CIDR. Unlike `IpNet`'s parser, this rejects leading zeros.
fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, prefix) = text.split_once('/')?;
    let length = prefix.parse::<u8>().ok().filter(|length| length.to_string() == prefix)?;
    IpNet::new(parse_ip(address).ok()?, length).ok()
}
