//! The address and TLS mode of the etcd endpoint.
//!
//! Without TLS, anyone who can reach the port can change every key, so plain HTTP is allowed only on
//! loopback.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

/// The value of `--etcd-listen`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdListen {
    /// The address to listen on.
    pub address: SocketAddr,
    /// Whether to serve TLS and require a client certificate signed by the cluster CA.
    pub tls: bool,
}

impl FromStr for EtcdListen {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let address: SocketAddr =
            rest.parse().map_err(|_| format!("{rest:?} is not an address and port"))?;

        let tls = match scheme {
            "https" => true,
            "http" => false,
            "" => !address.ip().is_loopback(),
            other => return Err(format!("{other:?} is neither http nor https")),
        };

        if !tls && !address.ip().is_loopback() {
            return Err(format!(
                "http on {address} would let anyone who can reach it change every key: use \
                 https://{address}, or a loopback address"
            ));
        }
        Ok(Self { address, tls })
    }
}

impl fmt::Display for EtcdListen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.tls { "https" } else { "http" }, self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_may_be_plain() {
        let url = |text: &str| text.parse::<EtcdListen>().map(|listen| listen.to_string());
        assert_eq!(url("127.0.0.1:2379").unwrap(), "http://127.0.0.1:2379");
        assert_eq!(url("https://127.0.0.1:2379").unwrap(), "https://127.0.0.1:2379");
        assert_eq!(url("10.0.0.1:2379").unwrap(), "https://10.0.0.1:2379");
        assert_eq!(url("[::1]:2379").unwrap(), "http://[::1]:2379");
        for refused in ["http://10.0.0.1:2379", "http://0.0.0.0:2379", "ftp://127.0.0.1:1", "2379"]
        {
            assert!(url(refused).is_err(), "{refused}");
        }
    }
}
