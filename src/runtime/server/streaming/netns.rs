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

/// Connects to a loopback port in the network namespace of `pid`, trying IPv4 and then IPv6. The error
/// message matches that of upstream's container runtime.
pub async fn connect(pid: i64, port: u16) -> Result<TcpStream, String> {
    let path = format!("/proc/{pid}/ns/net");
    let failed = |error: String| {
        format!("failed to execute portforward in network namespace {path:?}: {error}")
    };
    let [ipv4, ipv6] =
        create_tcp_sockets(path.clone()).await.map_err(|error| failed(error.to_string()))?;
    let ipv4 = match dial(ipv4, Ipv4Addr::LOCALHOST.into(), port).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    let ipv6 = match dial(ipv6, Ipv6Addr::LOCALHOST.into(), port).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    Err(failed(format!(
        "failed to connect to localhost:{port} inside namespace {path:?}, IPv4: dial tcp4 \
         127.0.0.1:{port}: {ipv4} IPv6 dial tcp6 [::1]:{port}: {ipv6} "
    )))
}

async fn dial(socket: io::Result<OwnedFd>, ip: IpAddr, port: u16) -> Result<TcpStream, String> {
    let socket = socket.map_err(|error| format!("socket: {}", go_error_text(&error)))?;
    let socket = TcpSocket::from_std_stream(std::net::TcpStream::from(socket));
    let stream = socket
        .connect(SocketAddr::new(ip, port))
        .await
        .map_err(|error| format!("connect: {}", go_error_text(&error)))?;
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
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_refused_connection_has_the_upstream_error_message() {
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
