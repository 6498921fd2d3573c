//! The program in the soak test's pods. It counts the probes and hooks that reach it, so that the test
//! does not rely on the kubelet's own counters.
//!
//! - `http PORT`, `grpc PORT`: accepts startup, readiness and liveness probes and hooks on the four ports
//!   after PORT. PORT itself reports the uptime in seconds and the connections to each of them.
//! - `connect PORT`: opens one connection, for exec probes and hooks.
//! - `read FILE...`, `write FILE`: fail unless that works.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

const SIGTERM: i32 = 15;
static COUNTS: [AtomicU64; 4] = [const { AtomicU64::new(0) }; 4];

unsafe extern "C" {
    fn signal(number: i32, handler: extern "C" fn(i32)) -> usize;
    safe fn _exit(code: i32) -> !;
}

extern "C" fn terminate(_signal: i32) {
    _exit(0)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The first process of a container ignores signals that it does not handle.
    unsafe { signal(SIGTERM, terminate) };
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["http", port] => serve(port.parse()?, |stream| http(stream, "ok"))?,
        ["grpc", port] => serve(port.parse()?, grpc)?,
        ["connect", port] => drop(TcpStream::connect(("127.0.0.1", port.parse()?))?),
        ["read", ref files @ ..] => {
            files.iter().try_for_each(|file| std::fs::read(file).map(drop))?;
        }
        ["write", file] => std::fs::write(file, "soak")?,
        _ => return Err(format!("unknown command {arguments:?}").into()),
    }
    Ok(())
}

fn serve(port: u16, respond: fn(TcpStream) -> io::Result<()>) -> io::Result<()> {
    let started = Instant::now();
    // The startup probe's port opens last.
    for (port, count) in (port + 1..port + 5).zip(&COUNTS).rev() {
        let listener = TcpListener::bind(("0.0.0.0", port))?;
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                count.fetch_add(1, Ordering::SeqCst);
                respond(stream).ok();
            }
        });
    }
    println!("listening on {port}");
    for stream in TcpListener::bind(("0.0.0.0", port))?.incoming().flatten() {
        let [startup, readiness, liveness, hooks] =
            COUNTS.each_ref().map(|count| count.load(Ordering::SeqCst));
        let uptime = started.elapsed().as_secs_f64();
        http(stream, &format!("{uptime} {startup} {readiness} {liveness} {hooks}")).ok();
    }
    Ok(())
}

fn http(mut stream: TcpStream, body: &str) -> io::Result<()> {
    let mut reader = BufReader::new(&stream);
    while reader.read_line(&mut String::new())? > 2 {}
    let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes())
}

/// Just enough HTTP/2 to answer each call with a health status of SERVING.
fn grpc(mut stream: TcpStream) -> io::Result<()> {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const ACK: u8 = 1;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    let frame = |kind: u8, flags: u8, id: &[u8], payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags], id, payload].concat()
    };
    let (mut preface, mut head) = ([0; 24], [0; 9]);
    stream.read_exact(&mut preface)?;
    stream.write_all(&frame(SETTINGS, 0, &[0; 4], &[]))?;
    loop {
        stream.read_exact(&mut head)?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream.read_exact(&mut vec![0; length as usize])?;
        let id = &head[5..];
        let response = match (head[3], head[4]) {
            (SETTINGS, 0) => frame(SETTINGS, ACK, id, &[]),
            (DATA, END_STREAM) => [
                frame(HEADERS, END_HEADERS, id, b"\x88\0\x0ccontent-type\x10application/grpc"),
                frame(DATA, 0, id, b"\0\0\0\0\x02\x08\x01"),
                frame(HEADERS, END_HEADERS | END_STREAM, id, b"\0\x0bgrpc-status\x010"),
            ]
            .concat(),
            _ => continue,
        };
        stream.write_all(&response)?;
    }
}
