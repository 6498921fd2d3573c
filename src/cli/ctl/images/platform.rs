//! Chooses the platform of a build, and warns about an image that nodes cannot run.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::Method;

use super::Images;
use crate::model::shared_images::PLATFORMS;

impl Images<'_> {
    /// Returns the platform to build for, such as `linux/arm64`, or `None` if that of the nodes is unknown.
    pub(in crate::cli::ctl) async fn node_platform(&self) -> Option<String> {
        choose(&self.node_platforms().await, own_platform()).cloned()
    }

    /// Returns the platforms of the nodes, or none if the cluster does not tell this user.
    pub(super) async fn node_platforms(&self) -> BTreeSet<String> {
        self.call(Method::GET, PLATFORMS, &[], Bytes::new()).await.unwrap_or_default()
    }
}

fn own_platform() -> &'static str {
    if cfg!(target_arch = "aarch64") { "linux/arm64" } else { "linux/amd64" }
}

/// Chooses one of the nodes' platforms. In a mixed cluster, this machine's own platform comes first, because
/// its build needs no emulator.
fn choose<'a>(nodes: &'a BTreeSet<String>, own: &str) -> Option<&'a String> {
    nodes.get(own).or_else(|| nodes.first())
}

fn can_run(node: &str, image: &str) -> bool {
    node == image || (node == "linux/amd64" && image == "linux/386")
}

/// Returns a warning if some or all of the `nodes` cannot run an image of this platform.
pub(super) fn warning(name: &str, image: &str, nodes: &BTreeSet<String>) -> Option<String> {
    let others: Vec<&str> =
        nodes.iter().map(String::as_str).filter(|node| !can_run(node, image)).collect();
    let first = others.first()?;
    let listed = others.join(" and ");

    if others.len() == nodes.len() {
        return Some(format!(
            "no node can run {name}: it is built for {image}, and the nodes are {listed}. Build it \
             again with `docker build --platform {first}`."
        ));
    }

    let architecture = image.trim_start_matches("linux/");
    Some(format!(
        "{name} is built for {image}, so the {listed} nodes cannot run it. Keep its pods off them \
         with `platform: {image}` in a Compose file, or with the nodeSelector \
         `kubernetes.io/arch: {architecture}`."
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AMD: &str = "linux/amd64";
    const ARM: &str = "linux/arm64";

    fn nodes(platforms: &[&str]) -> BTreeSet<String> {
        platforms.iter().map(|&platform| platform.to_owned()).collect()
    }

    #[test]
    fn a_build_is_native_only_if_a_node_can_run_that() {
        assert_eq!(choose(&nodes(&[AMD]), ARM).unwrap(), AMD);
        assert_eq!(choose(&nodes(&[AMD, ARM]), ARM).unwrap(), ARM);
        assert_eq!(choose(&nodes(&[]), ARM), None);
    }

    #[test]
    fn the_warning_tells_no_node_from_some_nodes() {
        let none = warning("web", ARM, &nodes(&[AMD])).unwrap();
        assert!(none.contains("no node") && none.contains("--platform linux/amd64"), "{none}");

        let some = warning("web", ARM, &nodes(&[AMD, ARM])).unwrap();
        assert!(some.contains("the linux/amd64 nodes cannot run it"), "{some}");

        assert_eq!(warning("web", AMD, &nodes(&[AMD])), None);
        assert_eq!(warning("web", "linux/386", &nodes(&[AMD])), None);
        assert_eq!(warning("web", ARM, &nodes(&[])), None);
    }
}
