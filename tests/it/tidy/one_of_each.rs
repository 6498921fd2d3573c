//! Checks that shared mechanisms and names are not written a second time.

use std::collections::BTreeMap;

use super::product_code;
use super::rule::{Sample, Source, enforce};

struct Mechanism {
    /// Text that shows an implementation of it.
    sign: &'static str,
    /// The only files or folders that may have one.
    owners: &'static [&'static str],
}

const MECHANISMS: &[Mechanism] = &[
    Mechanism { sign: "TcpStream::connect", owners: &["stdx/net/connector.rs"] },
    // The released `Connections` takes a connector, not a configuration.
    Mechanism { sign: "TlsConnector::from", owners: &["stdx/net/connector.rs", "client/"] },
    Mechanism { sign: "reqwest::Client::builder", owners: &["stdx/net/connector.rs"] },
    Mechanism { sign: "ClientConfig::builder", owners: &["stdx/net/tls/"] },
    Mechanism { sign: "load_native_certs", owners: &["stdx/net/tls/"] },
    // No profile would check it.
    Mechanism { sign: " debug_assert", owners: &["stdx/build_info.rs"] },
    // Kernels before 5.6 lack the call.
    Mechanism { sign: "openat2", owners: &["stdx/os/confined/"] },
    Mechanism { sign: ">>= 7", owners: &["stdx/encoding/varint.rs"] },
    Mechanism { sign: "\"application/grpc\"", owners: &["runtime/grpc", "ingress/", "etcd/"] },
];

/// The domains of the labels, annotations and taints of Kubernetes and of clusterd.
const NAME_DOMAINS: &[&str] = &["kubernetes.io/", "k8s.io/", "clusterd.io/"];

fn code_lines(code: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(code.lines()).filter(|(_, line)| super::is_code(line))
}

fn second_implementations(sources: &[Source]) -> Vec<String> {
    let mut errors = Vec::new();

    for Source { path, text: code } in product_code(sources) {
        for Mechanism { sign, owners } in MECHANISMS {
            if owners.iter().any(|owner| path.starts_with(owner)) {
                continue;
            }

            for (number, _) in code_lines(&code).filter(|(_, line)| line.contains(sign)) {
                errors.push(format!("{path}:{number}: {sign}: use {}", owners[0]));
            }
        }
    }

    errors
}

#[test]
fn each_mechanism_has_one_implementation() {
    let sample = Sample::of("use stdx/net/connector.rs").file("a.rs", "TcpStream::connect(a)");
    let recent_call = Sample::of("use stdx/os/confined/").file("a.rs", "fs::openat2(a)");
    enforce(second_implementations, [sample, recent_call]);
}

/// Whether a string is a name such as `kubernetes.io/hostname`, and not an API version or a path.
fn is_qualified_name(text: &str) -> bool {
    let Some((_, name)) = text.split_once('/') else { return false };
    let is_version = name.strip_prefix('v').is_some_and(|rest| rest.starts_with(char::is_numeric));

    NAME_DOMAINS.iter().any(|domain| text.contains(domain))
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "./-_".contains(c))
        && !(name.is_empty() || name.contains('/') || is_version)
}

fn repeated_names(sources: &[Source]) -> Vec<String> {
    let mut places: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Source { path, text: code } in product_code(sources) {
        for (number, line) in code_lines(&code) {
            for name in line.split('"').filter(|text| is_qualified_name(text)) {
                places.entry(name.to_owned()).or_default().push(format!("{path}:{number}"));
            }
        }
    }

    let mut errors = Vec::new();
    for (name, places) in places.iter().filter(|(_, places)| places.len() > 1) {
        for place in places.iter().filter(|place| !place.starts_with("object/well_known.rs")) {
            errors.push(format!("{place}: {name} is spelled twice; see object::well_known"));
        }
    }
    errors
}

#[test]
fn each_label_and_annotation_name_is_spelled_once() {
    let sample = Sample::of("is spelled twice")
        .file("a.rs", "\"kubernetes.io/hostname\"")
        .file("object/well_known.rs", "\"kubernetes.io/hostname\"");
    enforce(repeated_names, [sample]);
}
