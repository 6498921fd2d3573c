//! The value of `--host`, which is `SERVICE[:PORT]=HOST`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use super::Backend;
use crate::object::names;

/// One `--host` flag, which asks to publish a service under a host name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostFlag {
    pub host: String,
    pub backend: Backend,
}

/// Why a text is not a [`HostFlag`] or a host name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostError {
    #[error("write SERVICE=HOST or SERVICE:PORT=HOST, such as web=shop.example.com")]
    Malformed,
    #[error("{0:?} is not a port from 1 to 65535")]
    InvalidPort(String),
    #[error(
        "{0:?} is not a host name such as shop.example.com; leave out any scheme and port, and write \
         a path only in `hosts` of `x-clusterd`"
    )]
    InvalidHost(String),
    #[error("{0:?} is not a plain path such as /api; it covers all paths below it")]
    InvalidPath(String),
    #[error("{0} is an address, and a site needs a name; publish a port with `ports` instead")]
    Address(String),
}

/// Returns a host name in lower case, without a trailing dot.
pub(crate) fn parse_host_name(text: &str) -> Result<String, HostError> {
    let host = text.trim().trim_end_matches('.').to_lowercase();
    if host.parse::<IpAddr>().is_ok() {
        return Err(HostError::Address(host));
    }

    let name = host.strip_prefix("*.").unwrap_or(&host);
    if !names::validate_dns_subdomain(name).is_empty() {
        return Err(HostError::InvalidHost(text.to_owned()));
    }
    Ok(host)
}

impl FromStr for HostFlag {
    type Err = HostError;

    fn from_str(text: &str) -> Result<Self, HostError> {
        let (backend, host) = text.split_once('=').ok_or(HostError::Malformed)?;
        let (service, port) = match backend.split_once(':') {
            None => (backend, None),
            Some((service, port)) => match port.parse() {
                Ok(number @ 1..) => (service, Some(number)),
                _ => return Err(HostError::InvalidPort(port.to_owned())),
            },
        };
        if service.is_empty() {
            return Err(HostError::Malformed);
        }

        let backend = Backend { service: service.to_owned(), port };
        Ok(Self { host: parse_host_name(host)?, backend })
    }
}

impl fmt::Display for HostFlag {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Backend { service, port } = &self.backend;
        match port {
            Some(port) => write!(out, "{service}:{port}={}", self.host),
            None => write!(out, "{service}={}", self.host),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_is_written_as_it_is_read() {
        for text in ["web=shop.example.com", "my_api:8080=*.example.com"] {
            assert_eq!(text.parse::<HostFlag>().unwrap().to_string(), text);
        }
        for text in [
            "a.com",
            "=a.com",
            "web:0=a.com",
            "web=https://a.com",
            "web=a.com,b.com",
            "web=192.0.2.1",
        ] {
            assert!(text.parse::<HostFlag>().is_err(), "{text}");
        }
    }
}
