//! Sockets inside a pod's network namespace.
//!
//! Why a thread of its own: a namespace belongs to a thread, and one of the runtime's must never be
//! left in a foreign one. Only the socket is made there; it stays in its namespace wherever it is
//! used, so connecting is an ordinary asynchronous call.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;

/// A TCP socket of each family in the namespace at `path`.
async fn sockets(path: String) -> io::Result<[io::Result<OwnedFd>; 2]> {
    let (done, made) = oneshot::channel();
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
        // The caller may have gone away.
        done.send(make()).ok();
    })?;
    made.await.map_err(io::Error::other)?
}

/// Connects to a port on the loopback of the process `pid`, by IPv4 or else by IPv6. The error is
/// in the words of upstream's runtime.
pub async fn connect(pid: i64, port: u16) -> Result<TcpStream, String> {
    let path = format!("/proc/{pid}/ns/net");
    let failed = |error: String| {
        format!("failed to execute portforward in network namespace {path:?}: {error}")
    };
    let [four, six] = sockets(path.clone()).await.map_err(|error| failed(error.to_string()))?;
    let four = match dial(four, Ipv4Addr::LOCALHOST.into(), port).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    let six = match dial(six, Ipv6Addr::LOCALHOST.into(), port).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    Err(failed(format!(
        "failed to connect to localhost:{port} inside namespace {path:?}, IPv4: dial tcp4 \
         127.0.0.1:{port}: {four} IPv6 dial tcp6 [::1]:{port}: {six} "
    )))
}

async fn dial(socket: io::Result<OwnedFd>, ip: IpAddr, port: u16) -> Result<TcpStream, String> {
    let socket = socket.map_err(|error| format!("socket: {}", words(&error)))?;
    let socket = TcpSocket::from_std_stream(std::net::TcpStream::from(socket));
    let stream = socket
        .connect(SocketAddr::new(ip, port))
        .await
        .map_err(|error| format!("connect: {}", words(&error)))?;
    stream.set_nodelay(true).ok();
    Ok(stream)
}

/// The error as C, and Go, say it: in lower case and without its number.
fn words(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_refused_connection_is_told_in_upstreams_words() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let pid = i64::from(std::process::id());
        if !rustix::process::geteuid().is_root() {
            return;
        }
        connect(pid, port).await.unwrap();
        drop(listener);
        let error = connect(pid, port).await.unwrap_err();
        let refused = format!(
            "IPv4: dial tcp4 127.0.0.1:{port}: connect: connection refused IPv6 dial tcp6 \
             [::1]:{port}: "
        );
        assert!(error.contains(&refused), "{error}");
    }
}
