//! The CustomResourceDefinitions and ClusterRoles of federation (`embedded/federation.yaml`).

use crate::object::Value;
use crate::object::schema::decode;

const MANIFEST: &[u8] = include_bytes!("../../../embedded/federation.yaml");

/// Returns the three definitions. That of Cluster, whose presence starts federation, is the last.
pub(crate) fn definitions() -> Vec<Value> {
    objects_of_kind("CustomResourceDefinition")
}

/// Returns the ClusterRoles for reading and editing policies.
pub(crate) fn roles() -> Vec<Value> {
    objects_of_kind("ClusterRole")
}

fn objects_of_kind(kind: &str) -> Vec<Value> {
    let lists = decode::yaml_documents(MANIFEST).unwrap_or_default();
    let objects = lists.iter().filter_map(|list| list["items"].as_array()).flatten();
    objects.filter(|object| object["kind"] == kind).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::federation::{CLUSTERS, GROUP, OVERRIDE_POLICIES, PROPAGATION_POLICIES};
    use crate::object::meta;

    #[test]
    fn the_manifest_defines_each_resource() {
        decode::yaml_documents(MANIFEST).unwrap();
        let names: Vec<_> = definitions().iter().map(|it| meta::name(it).to_owned()).collect();
        let plurals = [PROPAGATION_POLICIES, OVERRIDE_POLICIES, CLUSTERS];
        assert_eq!(names, plurals.map(|plural| format!("{plural}.{GROUP}")));
        assert_eq!(roles().len(), 2);
    }
}
