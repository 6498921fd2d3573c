//! Sends requests to the node with curl.

use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::cluster::NODE_IP;
use crate::support::wait::eventually;

/// The final response to a request.
#[derive(Debug, Default)]
pub struct Reply {
    /// 0 if there was no response.
    pub status: u16,
    /// "HTTP/1.1" or "HTTP/2".
    pub version: String,
    /// The names are in lower case.
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// curl's error message, or "".
    pub error: String,
}

impl Reply {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns the body as JSON, or null.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }

    /// Returns the name of the [`super::Backend`] that responded, or "".
    pub fn backend(&self) -> String {
        self.json()["backend"].as_str().unwrap_or_default().to_owned()
    }
}

/// Requests a URL as written, without following redirects. Every host is reached at the node's address,
/// unless `arguments` has its own `--connect-to`.
pub fn curl(url: &str, arguments: &[&str]) -> Reply {
    let output = Command::new("curl")
        .args(["-q", "-sSig", "--path-as-is", "--noproxy", "*", "--max-time", "60"])
        .args(arguments)
        .args(["--connect-to", &format!("::{NODE_IP}:"), url])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    let (mut reply, mut rest) = (Reply { error, ..Reply::default() }, &*text);
    while matches!(reply.status, 0 | 100)
        && let Some((head, body)) = rest.split_once("\r\n\r\n")
    {
        let mut lines = head.lines();
        let mut words = lines.next().unwrap().split(' ');
        reply.version = words.next().unwrap().to_owned();
        reply.status = words.next().unwrap().parse().unwrap();
        let headers = lines.filter_map(|line| line.split_once(':'));
        reply.headers =
            headers.map(|(name, value)| (name.to_lowercase(), value.trim().to_owned())).collect();
        rest = body;
    }
    Reply { body: rest.to_owned(), ..reply }
}

/// Repeats a request until its response meets a condition.
pub fn wait_for_reply(url: &str, arguments: &[&str], is_met: impl Fn(&Reply) -> bool) -> Reply {
    let mut last = None;
    eventually(&format!("{url} responds as expected"), || {
        let reply = curl(url, arguments);
        if is_met(&reply) {
            return Some(reply);
        }
        if last.replace(reply.status) != Some(reply.status) {
            println!("{url}: {reply:?}");
        }
        None
    })
}

/// Repeats a request until this backend responds. The certificate is not verified.
pub fn wait_for_backend(url: &str, backend: &str) -> Reply {
    wait_for_reply(url, &["-k"], |reply| reply.backend() == backend)
}
