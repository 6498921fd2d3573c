//! Compares what the default objects allow a node with `node_rights.txt`, so that none is added unnoticed.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::api::authz::node::{Graph, NODES, NodeAuthorizer};
use crate::api::authz::rbac::Rbac;
use crate::api::authz::rbac::rule::Rule;
use crate::api::authz::tests::{resource, user};
use crate::api::authz::{Authorizer, Decision};
use crate::api::objects::{MemoryObjects, SharedObjects};
use crate::client::fake::FakeServer;
use crate::stdx::clock::SystemClock;

const EXPECTED: &str = include_str!("node_rights.txt");

fn default_objects() -> SharedObjects {
    let mut all = rbac_objects().unwrap();
    all.extend(yaml_documents(OBJECTS.as_bytes()).unwrap());

    Arc::new(MemoryObjects::with(all.into_iter().map(|object| {
        let (_, resource) = KINDS.into_iter().find(|(kind, _)| object["kind"] == *kind).unwrap();
        (resource, "rbac.authorization.k8s.io", object)
    })))
}

/// Returns each combination of the lists in a line as a line of its own.
fn expand(line: &str) -> Vec<String> {
    let Some((first, rest)) = line.split_once(' ') else {
        return line.split(',').map(str::to_owned).collect();
    };

    let mut lines = Vec::new();
    for word in first.split(',') {
        lines.extend(expand(rest).iter().map(|rest| format!("{word} {rest}")));
    }
    lines
}

fn rights_of(rule: &Rule) -> Vec<String> {
    let groups =
        rule.api_groups.iter().map(|group| if group.is_empty() { "core" } else { group.as_str() });
    let mut columns = vec![
        rule.verbs.join(","),
        Vec::from_iter(groups).join(","),
        rule.resources.join(","),
        rule.resource_names.join(","),
        rule.non_resource_urls.join(","),
    ];

    columns.retain(|column| !column.is_empty());
    expand(&columns.join(" "))
}

#[tokio::test]
async fn a_node_has_exactly_the_listed_rights() {
    let objects = default_objects();
    let node = Arc::new(user("system:node:n1", &[NODES]));

    let (bound, _) = Rbac::load(&objects).rules_for(&node, "kube-system");
    let mut actual: BTreeSet<String> = bound.iter().flat_map(rights_of).collect();

    // The Node authorizer has rules in its code, so it is asked about each resource of the default roles.
    let rules = rules_of_default("system:node").unwrap();
    let authorizer = NodeAuthorizer::new(Arc::new(Graph::load(objects)), rules);
    let mut known: Vec<Rule> = rbac_objects().unwrap().iter().flat_map(rules_of).collect();
    for rule in &mut known {
        rule.verbs = expand("create,delete,deletecollection,get,list,patch,update,watch");
    }

    for right in known.iter().flat_map(rights_of) {
        let [verb, group, path] = Vec::from_iter(right.split(' '))[..] else { continue };
        let group = if group == "core" { "" } else { group };
        let (plural, subresource) = path.split_once('/').unwrap_or((path, ""));

        let mut request = resource(verb, group, plural, subresource, "shop", "unrelated");
        request.user = node.clone();
        if matches!(authorizer.authorize(&request).await, Decision::Allow(_)) {
            actual.insert(right.clone());
        }
    }

    let lines = EXPECTED.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let expected: BTreeSet<String> = lines.flat_map(expand).collect();
    let differences = Vec::from_iter(actual.symmetric_difference(&expected));
    assert!(
        differences.is_empty(),
        "update node_rights.txt and docs/reference/security.md: {differences:#?}"
    );
}

#[tokio::test]
async fn an_upgrade_withdraws_routes_and_middlewares_from_the_role_of_all_nodes() {
    let mut roles = rbac_objects().unwrap().into_iter();
    let wanted = roles.find(|role| meta::name(role) == "clusterd:node-networking").unwrap();
    assert_eq!(plan_reconcile(&wanted, &wanted), ReconcileAction::Nothing);

    let mut role = wanted.clone();
    for group in ["traefik.io", "gateway.networking.k8s.io"] {
        let rule = json!({"apiGroups": [group], "resources": ["any"], "verbs": ["list"]});
        role["rules"].as_array_mut().unwrap().push(rule);
    }

    let server = FakeServer::new(SystemClock::shared());
    let client = server.client();
    let roles = gvr_of_object(&role).unwrap();
    client.create(&Target::all(&roles, ""), role, &write_options()).await.unwrap();

    withdraw_node_rights(&*client).await.unwrap();
    let role = client.get(&Target::object(&roles, "", meta::name(&wanted))).await.unwrap();
    assert_eq!(rules_of(&role), rules_of(&wanted));
}
