//! The digests in the names of cache files. They are a stored format: a node that is upgraded while no
//! master is reachable must find the files of the previous release.

use sha2::{Digest, Sha256};

use crate::client::{ListOptions, Target};
use crate::object::Value;
use crate::stdx::ids::hex;

pub(super) fn watch_digest(target: &Target, options: &ListOptions) -> String {
    digest(target, &format!("{} {}", options.label_selector, options.field_selector))
}

/// `request` is a TokenRequest. Its lifetime does not count, so that any cached token is found.
pub(super) fn token_digest(target: &Target, request: &Value) -> String {
    let spec = &request["spec"];
    digest(target, &format!("{} {}", spec["audiences"], spec["boundObjectRef"]))
}

/// The text looks like Rust's debug output because the first release hashed that. It is spelled out, so
/// that a change to the types cannot alter it.
fn digest(target: &Target, details: &str) -> String {
    let gvr = format!(
        r#"Gvr {{ group: "{}", version: "{}", resource: "{}" }}"#,
        target.gvr.group, target.gvr.version, target.gvr.resource
    );
    let namespace = match &target.namespace {
        Some(namespace) => format!(r#"Some("{namespace}")"#),
        None => "None".to_owned(),
    };
    let text = format!(
        r#"Target {{ gvr: {gvr}, namespace: {namespace}, name: "{}", subresource: "{}" }} {details}"#,
        target.name, target.subresource
    );

    hex(&Sha256::digest(text)[..16])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::Gvr;

    #[test]
    fn digests_are_those_of_the_first_release() {
        let pods = Target::all(&Gvr::new("", "v1", "pods"), "");
        let options =
            ListOptions { field_selector: "spec.nodeName=w1".to_owned(), ..ListOptions::default() };
        assert_eq!(watch_digest(&pods, &options), "750fdf1e5da9bf19586ab7e50c6ce296");

        let account = Target::object(&Gvr::new("", "v1", "serviceaccounts"), "shop", "web");
        let request = json!({"spec": {"audiences": ["api"], "expirationSeconds": 3600}});
        assert_eq!(
            token_digest(&account.sub("token"), &request),
            "215dac85e7caf02a2be2a9e9c2bf5434"
        );
    }
}
