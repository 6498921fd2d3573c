//! Brings the sites that only flags had asked for back after `stack rm`, or says that they are gone.

use anyhow::{Context as _, Result};
use serde_json::json;

use crate::cli::ctl::output::notice;
use crate::cli::ctl::stack::objects::Stack;
use crate::compose::routes::{HOST_FLAGS, PROXY_ROUTES, PUBLIC_ROUTES};
use crate::compose::submission::PrivateData;
use crate::model::stack::parts::{Parts, PartsError};
use crate::object::{Value, meta};

/// Returns an object with the annotations that the routes of a removed stack had. `parts` is the private data
/// that the stack has left with its volumes.
pub(in crate::cli::ctl::stack) async fn left_behind(
    stack: &Stack<'_>,
    parts: &Parts,
) -> Result<Vec<Value>> {
    let data = match parts.read::<PrivateData>(&stack.session.http, stack.namespace).await {
        // Loading the variables has reported this.
        Err(PartsError::Damaged(_)) => return Ok(Vec::new()),
        data => data.context("cannot read the sites of the removed stack")?,
    };

    let remembered = [json!({"metadata": {"annotations": {
        HOST_FLAGS: data.checked_sites.flags.join(","),
        PROXY_ROUTES: data.proxy.is_some().to_string(),
        PUBLIC_ROUTES: data.are_routes_public().to_string(),
    }}})];

    if let Some(flags) = flags_of(&remembered) {
        notice!("The stack was removed with {flags}, which this deployment keeps.");
    }
    Ok(remembered.into())
}

/// Returns what `stack rm` says about the sites in the objects that it has deleted.
pub(in crate::cli::ctl::stack) fn describe_removed(deleted: &[Value], keeps_data: bool) -> String {
    match flags_of(deleted) {
        None => String::new(),
        Some(flags) if keeps_data => {
            format!("The sites are offline. The next `deploy` brings them back with {flags}.\n")
        }
        Some(flags) => format!("The sites are gone. To get them back, deploy with {flags}.\n"),
    }
}

/// Returns the flags that a stack's objects remember, as a user would type them.
fn flags_of(objects: &[Value]) -> Option<String> {
    let values = |key: &'static str| {
        objects.iter().map(move |object| meta::text(object, &["metadata", "annotations", key]))
    };

    let hosts = values(HOST_FLAGS).flat_map(|list| list.split_terminator(','));
    let mut flags = Vec::from_iter(hosts.map(|flag| format!("--host {flag}")));
    if values(PROXY_ROUTES).any(|value| value == "true") {
        flags.push("--proxy-routes".to_owned());
    }
    (!flags.is_empty()).then(|| flags.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_names_the_sites_of_flags() {
        let ingress =
            json!({"metadata": {"annotations": {HOST_FLAGS: "web=a.test,api:81=b.test"}}});
        let text = describe_removed(&[ingress], false);

        assert!(text.ends_with("deploy with --host web=a.test --host api:81=b.test.\n"), "{text}");
        assert_eq!(describe_removed(&[json!({})], false), "");
    }
}
