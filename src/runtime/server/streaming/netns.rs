//! Opens sockets inside a pod's network namespace.
//!
//! `setns` affects the calling thread, and a tokio thread must never be left in a pod's namespace, so
//! each socket is created on a short-lived thread. A socket stays in the namespace it was created in, so
//! connecting is an ordinary async call.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;

/// No connection to a pod's port. The messages match those of upstream's container runtime.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum ConnectError {
    #[error("failed to execute portforward in network namespace {path:?}: {source}")]
    Namespace { path: String, source: io::Error },
    #[error(
        "failed to execute portforward in network namespace {path:?}: failed to connect to \
         localhost:{port} inside namespace {path:?}, IPv4: dial tcp4 127.0.0.1:{port}: {ipv4} \
         IPv6 dial tcp6 [::1]:{port}: {ipv6} "
    )]
    Dial { path: String, port: u16, ipv4: DialError, ipv6: DialError },
}

#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum DialError {
    #[error("socket: {}", go_error_text(.0))]
    Socket(#[source] io::Error),
    #[error("connect: {}", go_error_text(.0))]
    Connect(#[source] io::Error),
}

/// Creates an IPv4 and an IPv6 TCP socket in the network namespace at `path`.
async fn create_tcp_sockets(path: String) -> io::Result<[io::Result<OwnedFd>; 2]> {
    let (done, result) = oneshot::channel();
    let make = move || -> io::Result<_> {
        let namespace = File::open(path)?;
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;

        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = |family| {
            socket_with(family, SocketType::STREAM, flags, Some(ipproto::TCP))
                .map_err(io::Error::from)
        };
        Ok([socket(AddressFamily::INET), socket(AddressFamily::INET6)])
    };

    std::thread::Builder::new().name("pod socket".to_owned()).spawn(move || {
        // Ignore a send error: the task that waits for the sockets may have been cancelled.
        done.send(make()).ok();
    })?;
    result.await.map_err(io::Error::other)?
}

/// Connects to a loopback port in the network namespace of `pid`, trying IPv4 and then IPv6.
pub(in crate::runtime) async fn connect_loopback(
    pid: i64,
    port: u16,
) -> Result<TcpStream, ConnectError> {
    let path = format!("/proc/{pid}/ns/net");
    let [ipv4, ipv6] = match create_tcp_sockets(path.clone()).await {
        Ok(sockets) => sockets,
        Err(source) => return Err(ConnectError::Namespace { path, source }),
    };

    let ipv4 = match dial(ipv4, Ipv4Addr::LOCALHOST.into(), port).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    let ipv6 = match dial(ipv6, Ipv6Addr::LOCALHOST.into(), port).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };

    Err(ConnectError::Dial { path, port, ipv4, ipv6 })
}

async fn dial(socket: io::Result<OwnedFd>, ip: IpAddr, port: u16) -> Result<TcpStream, DialError> {
    let socket = socket.map_err(DialError::Socket)?;
    let socket = TcpSocket::from_std_stream(std::net::TcpStream::from(socket));

    let stream = socket.connect(SocketAddr::new(ip, port)).await.map_err(DialError::Connect)?;
    stream.set_nodelay(true).ok();
    Ok(stream)
}

/// Formats an OS error like Go: in lower case and without the error number.
fn go_error_text(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::testing::skip;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_refused_connection_has_the_upstream_error_message() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let pid = i64::from(std::process::id());
        if !skip::is_root() {
            return;
        }
        connect_loopback(pid, port).await.unwrap();
        drop(listener);
        let error = connect_loopback(pid, port).await.unwrap_err().to_string();
        let refused = format!(
            "IPv4: dial tcp4 127.0.0.1:{port}: connect: connection refused IPv6 dial tcp6 \
             [::1]:{port}: "
        );
        assert!(error.contains(&refused), "{error}");
    }
}
