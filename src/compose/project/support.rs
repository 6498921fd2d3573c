//! Reports the keys of a project that a cluster ignores or cannot honor.

use super::model::Project;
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

fn visit(node: &Node, shape: &Shape, path: &str, project: &mut Project) {
    match (shape, &node.content) {
        _ if is_off(node) => {}
        (Shape::Warn(reason), _) => {
            project.warnings.push(format!("{}: has no effect: {reason}", node.at.describe(path)));
        }
        (Shape::RefuseUnless(allowed, _), Content::Scalar(value))
            if allowed.iter().any(|text| *value == *text) => {}
        (Shape::Refuse(reason) | Shape::RefuseUnless(_, reason), _) => {
            project.unsupported.push(format!("{}: {reason}", node.at.describe(path)));
        }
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
                project.unsupported.push(format!(
                    "{}: {address} is the fixed address of {owner}, but the cluster assigns \
                     addresses: use the name {owner}",
                    node.at.describe(&format!("services.{name}.{key}"))
                ));
            }
        }
    }
}
