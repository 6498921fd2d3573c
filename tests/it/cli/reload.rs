//! `clusterd reload`: what clients see, failures of the new process, and what a supervisor is told.

use std::fs;
use std::io::{BufRead as _, BufReader, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::{self, curl, in_namespace};
use crate::support::process::{CLUSTERD, test_command};
use crate::support::wait::{eventually, text};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Asks for the address of kubernetes.default.svc.cluster.local.
const DNS_QUERY: &[u8] =
    b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x0akubernetes\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";

fn current_pid(data_dir: &Path) -> i32 {
    fs::read_to_string(data_dir.join("clusterd.pid")).unwrap().trim().parse().unwrap()
}

fn reload(data_dir: &Path) -> Result<(), String> {
    let mut command = test_command(&*CLUSTERD);
    let output = command.args(["reload", "--data-dir"]).arg(data_dir).output().unwrap();
    match output.status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(text(&output)),
        _ => panic!("{}: {}", output.status, text(&output)),
    }
}

/// Sends requests on one connection until a response announces its end. Any other end is a failure.
fn use_connection(is_done: &AtomicBool) {
    let mut stream = BufReader::new(TcpStream::connect((NODE_IP, 80)).unwrap());
    stream.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();

    while !is_done.load(Ordering::Relaxed) {
        stream.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").unwrap();
        let lines = (&mut stream).lines().map(|line| line.unwrap().to_lowercase());
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        assert_eq!(head.first().map(String::as_str), Some("http/1.1 200 ok"));

        let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
        stream.read_exact(&mut vec![0; length.unwrap().parse().unwrap()]).unwrap();
        if head.iter().any(|line| line == "connection: close") {
            return;
        }
        std::thread::park_timeout(Duration::from_millis(5));
    }
}

fn resolve_once() {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.send_to(DNS_QUERY, "10.43.0.10:53").unwrap();

    let mut response = [0; 512];
    let length = socket.recv(&mut response).unwrap();
    assert!(response[..length].ends_with(&[10, 43, 0, 1]), "{:?}", &response[..length]);
    std::thread::park_timeout(Duration::from_millis(5));
}

/// Ends the clients, also when the test panics.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `work` while clients use the ingress and DNS. None of their requests may fail.
fn under_load(work: impl FnOnce()) {
    let is_done = &AtomicBool::new(false);
    let clients: [fn(&AtomicBool); 3] = [
        use_connection,
        |_| resolve_once(),
        |_| assert_eq!(curl("http://web/", &["--http2-prior-knowledge"]).backend(), "web"),
    ];

    std::thread::scope(|scope| {
        for client in clients {
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    client(is_done);
                }
            });
        }
        let _done = Done(is_done);
        work();
    });
}

#[test]
fn no_request_fails_in_a_reload_even_if_the_new_process_does() {
    in_namespace(|| {
        let settings = tempfile::NamedTempFile::new().unwrap();
        let mut cluster =
            Cluster::start("reload", &["--config", settings.path().to_str().unwrap()]);
        let data_dir = cluster.path("data");
        let _backend = cluster.backend("web");
        cluster.apply(&[ingress::ingress("web", "web", "/", "web")]);
        ingress::wait_for_backend("http://web/", "web");

        under_load(|| {
            let first = current_pid(&data_dir);
            let slow = std::thread::spawn(|| curl("http://web/", &["-H", "echo-delay-ms: 10000"]));
            reload(&data_dir).unwrap();
            let second = current_pid(&data_dir);
            assert_ne!(second, first);

            fs::write(&settings, "no-such-key: 1\n").unwrap();
            let reason = reload(&data_dir).unwrap_err();
            assert!(reason.contains("no-such-key"), "{reason}");
            assert_eq!(current_pid(&data_dir), second);

            let _occupant = TcpListener::bind("0.0.0.0:8080").unwrap();
            fs::write(&settings, "ingress-http-port: 8080\n").unwrap();
            let reason = reload(&data_dir).unwrap_err();
            assert!(
                reason.contains("port 8080") && reason.contains("previous version"),
                "{reason}"
            );
            cluster.ctl("create configmap after-the-fallback");

            assert_eq!(slow.join().unwrap().backend(), "web");
        });

        reload(&data_dir).unwrap();
        assert_eq!(curl("http://web:8080/", &[]).backend(), "web");
        eventually("the former port closes", || TcpStream::connect((NODE_IP, 80)).err());

        // The first process still stands for the service.
        cluster.stop();
        assert!(reload(&data_dir).unwrap_err().contains("no server or agent is running"));
        assert!(!data_dir.join("clusterd.pid").exists());
    });
}

/// The socket on which systemd receives notifications.
struct Systemd(UnixDatagram);

struct Notification {
    text: String,
    descriptor: Option<OwnedFd>,
}

impl Systemd {
    /// Skips notifications until one starts with `prefix`.
    fn expect(&self, prefix: &str) -> Notification {
        loop {
            let mut bytes = [0; 256];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let buffers = &mut [IoSliceMut::new(&mut bytes)];
            let received =
                rustix::net::recvmsg(&self.0, buffers, &mut control, RecvFlags::CMSG_CLOEXEC);

            let text =
                String::from_utf8_lossy(&bytes[..received.expect(prefix).bytes]).into_owned();
            let descriptor = control.drain().find_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
                _ => None,
            });
            if text.starts_with(prefix) {
                return Notification { text, descriptor };
            }
        }
    }
}

/// Kills the process that the data directory names.
struct KillOnDrop<'a>(&'a Path);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        if self.0.join("clusterd.pid").exists() {
            let _ = kill_process(Pid::from_raw(current_pid(self.0)).unwrap(), Signal::KILL);
        }
    }
}

/// Returns the command that starts a master as systemd would, after the shell commands in `setup`.
fn service(directory: &Path, setup: &str) -> Command {
    let flags = "--disable-agent --data-dir data --write-kubeconfig kubeconfig --config /dev/null";
    let mut command = test_command("sh");
    command.args([
        "-c",
        &format!("{setup} exec \"$0\" server {flags} --node-ip {NODE_IP}"),
        &CLUSTERD,
    ]);
    command.current_dir(directory).stdin(Stdio::null());
    command.env("NOTIFY_SOCKET", directory.join("notify")).env("FDSTORE", "8");
    command
}

#[test]
fn systemd_follows_a_reload_and_keeps_the_api_port_open_after_a_crash() {
    in_namespace(|| {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path().join("data");
        let systemd = Systemd(UnixDatagram::bind(directory.path().join("notify")).unwrap());
        systemd.0.set_read_timeout(Some(TIMEOUT)).unwrap();

        let mut first = service(directory.path(), "").spawn().unwrap();
        let running = KillOnDrop(&data_dir);
        let stored = systemd.expect("FDSTORE=1");
        let name = stored.text.split_once("FDNAME=").unwrap().1;
        systemd.expect("READY=1");

        reload(&data_dir).unwrap();
        assert_eq!(systemd.expect("MAINPID=").text, format!("MAINPID={}", current_pid(&data_dir)));
        assert!(first.wait().unwrap().success());

        drop(running);
        eventually("it has died", || reload(&data_dir).err().filter(|it| it.contains("no server")));
        let waiting = std::thread::spawn(|| curl("https://api:6443/livez", &["-k"]));

        // The shell moves the socket from its standard input to the first descriptor that systemd passes.
        let mut restarted =
            service(directory.path(), "exec 3<&0 </dev/null; export LISTEN_PID=$$;");
        restarted.env("LISTEN_FDS", "1").env("LISTEN_FDNAMES", name);
        let mut third = restarted.stdin(stored.descriptor.unwrap()).spawn().unwrap();
        let _running = KillOnDrop(&data_dir);
        let reply = waiting.join().unwrap();
        assert_ne!(reply.status, 0, "{}", reply.error);

        kill_process(Pid::from_child(&third), Signal::TERM).unwrap();
        assert!(systemd.expect("FDSTOREREMOVE=1").text.ends_with(name));
        assert!(third.wait().unwrap().success());
    });
}
