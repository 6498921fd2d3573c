//! Reports the keys of a project that a cluster ignores or cannot honor.

use super::model::{AddressUse, Project, Remark};
use super::schema::{PROJECT, Shape};
use super::source::{Content, Node, join};
use std::collections::BTreeMap;

pub(super) fn report(root: &Node, project: &mut Project) {
    visit(root, &PROJECT, "", project);
    check_fixed_addresses(root, project);
}

/// False, null or empty, which asks for nothing.
fn is_off(node: &Node) -> bool {
    match &node.content {
        Content::Null => true,
        Content::Scalar(value) => *value == false || *value == "",
        Content::Millis(_) | Content::Bytes(_) => false,
        Content::List(items) => items.is_empty(),
        Content::Map(map) => map.is_empty(),
    }
}

/// What it means for a service that a key has no effect.
pub(super) enum Verdict {
    /// The value asks for what a cluster does anyway.
    Same,
    Differs(&'static str),
    Unsupported(&'static str),
}

impl Verdict {
    fn report(self, node: &Node, path: &str, project: &mut Project) {
        let place = node.at.describe(path);
        match self {
            Self::Same => {}
            Self::Differs(why) => {
                project.warnings.push(Remark::new(path, format!("{place}: has no effect: {why}")))
            }
            Self::Unsupported(why) => {
                project.unsupported.push(Remark::new(path, format!("{place}: {why}")))
            }
        }
    }
}

pub(super) fn recursive_bind(node: &Node) -> Verdict {
    match node.text().as_deref() {
        Some("" | "enabled" | "writable") => Verdict::Same,
        _ => Verdict::Unsupported(
            "a bind includes the mounts below it, and they stay writable; bind only what the \
             service needs",
        ),
    }
}

pub(super) fn logging(node: &Node) -> Verdict {
    match node.text_of("driver").as_deref() {
        None | Some("" | "json-file" | "local") if node.entries("options").next().is_none() => {
            Verdict::Same
        }
        None | Some("" | "json-file" | "local") => {
            Verdict::Differs("the node's own limits decide how much of the log is kept")
        }
        Some("none") => Verdict::Differs("the node keeps the log all the same"),
        Some(_) => Verdict::Differs("the node keeps the log, and does not send it to this driver"),
    }
}

pub(super) fn user_namespace(node: &Node) -> Verdict {
    match node.text().as_deref() {
        Some("" | "host") => Verdict::Same,
        _ => Verdict::Differs("a pod is in the node's user namespace"),
    }
}

pub(super) fn ipv4(node: &Node) -> Verdict {
    match node.text().as_deref() {
        Some("false") => Verdict::Differs("a pod has an address of each family of the cluster"),
        _ => Verdict::Same,
    }
}

pub(super) fn service_name_alias(node: &Node) -> Verdict {
    match node.text().as_deref() {
        Some("false") => Verdict::Differs("a service's name resolves on each of its networks"),
        _ => Verdict::Same,
    }
}

pub(super) fn address_management(node: &Node) -> Verdict {
    let is_default = node.text_of("driver").is_none_or(|driver| driver == "default");
    match is_default && node.items("config").is_empty() {
        true => Verdict::Same,
        false => Verdict::Differs("pods get their addresses from the cluster's range"),
    }
}

/// A link without an alias adds nothing to the network that the two containers must share.
pub(super) fn external_links(node: &Node) -> Verdict {
    let links = match &node.content {
        Content::List(links) if !links.is_empty() => links,
        _ => return Verdict::Same,
    };
    let has_alias = |link: String| link.split_once(':').is_some_and(|(name, alias)| name != alias);

    match links.iter().filter_map(Node::text).any(has_alias) {
        true => Verdict::Unsupported(
            "the alias would not resolve; name one network in both files, and give the other \
             service the alias there",
        ),
        false => Verdict::Differs("the name resolves only if a stack on a shared network has it"),
    }
}

fn visit(node: &Node, shape: &Shape, path: &str, project: &mut Project) {
    match (shape, &node.content) {
        (_, Content::Null) => {}
        (Shape::Judged(judge), _) => judge(node).report(node, path, project),
        _ if is_off(node) => {}
        (Shape::Warn(reason), _) => Verdict::Differs(reason).report(node, path, project),
        (Shape::Refuse(reason), _) => Verdict::Unsupported(reason).report(node, path, project),
        (Shape::Short(_, inner) | Shape::Then(inner, _), _) => visit(node, inner, path, project),
        (Shape::Fields(fields), Content::Map(map)) => {
            for (key, shape) in *fields {
                if let Some(value) = map.get(*key) {
                    visit(value, shape, &join(path, key), project);
                }
            }
        }
        (Shape::Map(inner) | Shape::Names(inner, _), Content::Map(map)) => {
            for (key, value) in map {
                visit(value, inner, &join(path, key), project);
            }
        }
        (Shape::List(inner), Content::List(items)) => {
            for (index, item) in items.iter().enumerate() {
                visit(item, inner, &format!("{path}[{index}]"), project);
            }
        }
        _ => {}
    }
}

/// A fixed address is harmless to drop, unless a service is configured to connect to it.
fn check_fixed_addresses(root: &Node, project: &mut Project) {
    let mut fixed = BTreeMap::new();
    for (name, service) in root.entries("services") {
        for (_, network) in service.entries("networks") {
            let addresses = ["ipv4_address", "ipv6_address"].map(|key| network.text_of(key));
            fixed.extend(addresses.into_iter().flatten().map(|address| (address, name)));
        }
    }
    fixed.remove("");
    if fixed.is_empty() {
        return;
    }

    for (name, service) in root.entries("services") {
        let keys = ["command", "entrypoint", "dns", "extra_hosts", "healthcheck"];
        let settings = keys.iter().filter_map(|key| Some(((*key).to_owned(), service.get(key)?)));
        let variables =
            service.entries("environment").map(|(key, node)| (join("environment", key), node));

        for (key, node) in settings.chain(variables) {
            let text = node.to_json().to_string();
            let ipv4 = text.split(|letter: char| !letter.is_ascii_digit() && letter != '.');
            let ipv6 = text.split(|letter: char| !letter.is_ascii_hexdigit() && letter != ':');
            if let Some((address, owner)) = ipv4.chain(ipv6).find_map(|w| fixed.get_key_value(w)) {
                let path = format!("services.{name}.{key}");
                project.address_uses.push(AddressUse {
                    place: node.at.describe(&path),
                    path,
                    address: address.to_string(),
                    owner: owner.to_string(),
                });
            }
        }
    }
}
