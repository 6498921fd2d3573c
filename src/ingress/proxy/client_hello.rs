//! Finds the server name of a TLS connection, and leaves all bytes in the socket.

use std::io;

use rustix::net::{RecvFlags, recv};
use rustls::server::Acceptor;
use tokio::io::Interest;
use tokio::net::TcpStream;

/// A full TLS record. Clients send about 2 KiB.
const HELLO_BYTES_MAX: usize = 5 + 16 * 1024;

/// Waits for the ClientHello. Returns its name in lower case, "" if it has none, and `None` if it is invalid.
pub(super) async fn peek_server_name(socket: &TcpStream) -> io::Result<Option<String>> {
    let mut parser = HelloParser::default();
    loop {
        let readiness = socket.ready(Interest::READABLE).await?;

        // `WouldBlock` makes the next wait last until more bytes arrive, even with unread ones.
        match socket.try_io(Interest::READABLE, || parser.advance(socket)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if readiness.is_read_closed() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            result => return result,
        }
    }
}

#[derive(Default)]
struct HelloParser {
    acceptor: Acceptor,
    /// How many of the socket's bytes `acceptor` has got.
    position: usize,
}

impl HelloParser {
    /// Fails with `WouldBlock` while the message is incomplete.
    fn advance(&mut self, socket: &TcpStream) -> io::Result<Option<String>> {
        let mut buffer = [0; HELLO_BYTES_MAX];
        let (length, _) = recv(socket, &mut buffer[..], RecvFlags::PEEK)?;

        while self.position < length {
            self.position += self.acceptor.read_tls(&mut &buffer[self.position..length])?;
            match self.acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    let hello = accepted.client_hello();
                    let name = hello.server_name().unwrap_or_default();
                    return Ok(Some(name.trim_end_matches('.').to_ascii_lowercase()));
                }
                // The handshake that follows sends the alert.
                Err(_) => return Ok(None),
            }
        }

        if length == HELLO_BYTES_MAX {
            return Err(io::Error::other("the ClientHello is too long"));
        }
        Err(io::ErrorKind::WouldBlock.into())
    }
}
