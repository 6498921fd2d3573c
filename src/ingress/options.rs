//! The flags of the built-in ingress, which servers and agents share.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use ipnet::IpNet;

use super::addresses;

const DEFAULT_HTTP_PORT: u16 = 80;
const DEFAULT_HTTPS_PORT: u16 = 443;

/// The ingress flags. `Default` must equal the flags' defaults.
#[derive(Args, Clone, Debug)]
pub(crate) struct IngressOptions {
    /// Address on which the ingress listens; :: accepts IPv6 and IPv4 clients [default: all addresses,
    /// but no IPv6 in an IPv4 cluster whose firewall is closed only for IPv4]
    #[arg(long, value_name = "IP")]
    pub ingress_bind_address: Option<IpAddr>,
    /// Port on which the ingress serves HTTP
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_HTTP_PORT)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub ingress_http_port: u16,
    /// Port on which the ingress serves HTTPS
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_HTTPS_PORT)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub ingress_https_port: u16,
    /// Ranges of the proxies whose X-Forwarded-* headers the ingress trusts
    #[arg(long, value_name = "CIDRS", value_delimiter = ',', value_parser = parse_range)]
    pub ingress_trusted_proxies: Vec<IpNet>,
    /// Ranges of the load balancers that begin each connection to the ingress with a PROXY protocol header
    #[arg(long, value_name = "CIDRS", value_delimiter = ',', value_parser = parse_range)]
    pub ingress_proxy_protocol_from: Vec<IpNet>,
    /// File for the ingress's access log, in JSON lines; - for standard output [default: no access log]
    #[arg(long, value_name = "FILE")]
    pub ingress_access_log: Option<PathBuf>,
}

impl Default for IngressOptions {
    fn default() -> Self {
        Self {
            ingress_bind_address: None,
            ingress_http_port: DEFAULT_HTTP_PORT,
            ingress_https_port: DEFAULT_HTTPS_PORT,
            ingress_trusted_proxies: Vec::new(),
            ingress_proxy_protocol_from: Vec::new(),
            ingress_access_log: None,
        }
    }
}

fn parse_range(text: &str) -> Result<IpNet, String> {
    addresses::parse_range(text.trim())
        .ok_or_else(|| "use an address or a range like 192.168.1.0/24".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        options: IngressOptions,
    }

    #[test]
    fn the_default_equals_the_flags_defaults() {
        let parsed = Flags::parse_from(["clusterd"]).options;
        assert_eq!(format!("{parsed:?}"), format!("{:?}", IngressOptions::default()));
    }

    #[test]
    fn ranges_are_cidrs_or_addresses() {
        let flag = "--ingress-trusted-proxies=10.0.0.0/8, 192.0.2.1,fd00::/8";
        let ranges = Flags::parse_from(["clusterd", flag]).options.ingress_trusted_proxies;
        let ranges: Vec<String> = ranges.iter().map(ToString::to_string).collect();
        assert_eq!(ranges, ["10.0.0.0/8", "192.0.2.1/32", "fd00::/8"]);
        for invalid in ["", "10.0.0.0/33", "010.0.0.0/8", "example.com"] {
            assert!(parse_range(invalid).is_err(), "{invalid}");
        }
    }
}
