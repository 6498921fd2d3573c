//! Runs the authorizers for a request.
//!
//! Requests from the network and from in-process clients both use this module.

use super::audit;
pub use super::authz::forbidden;
use super::authz::{Authorization, Denied, decide};
use super::context::Attributes;
use super::state::Api;
use crate::object::status::Result;

/// Calls each authorizer in order. The first that allows or denies decides.
pub async fn authorize(api: &Api, attrs: &Attributes) -> Result<()> {
    match decide(&api.authorizers, attrs).await {
        Ok(_) => Ok(()),
        Err(denied) => Err(forbidden(attrs, &denied.reason)),
    }
}

/// Like [`authorize`], for the request's own attributes. The decision goes to the audit log.
pub(crate) async fn authorize_and_audit(api: &Api, attrs: &Attributes) -> Result<()> {
    let decision = decide(&api.authorizers, attrs).await;
    if let Some(record) = audit::current_record() {
        let (Ok(reason) | Err(Denied { reason })) = &decision;
        record.record_authorization(decision.is_ok(), reason);
    }
    decision.map(drop).map_err(|denied| forbidden(attrs, &denied.reason))
}

impl Authorization {
    /// Starts the server's index of pods by node, and makes the Node authorizer use it.
    pub(crate) fn use_pod_index(&self, api: &Api) {
        let store = api.data.store();
        let index = api.indexes.pods_by_node(store, &api.tasks);
        self.graph().use_index(store.clone(), index.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::User;
    use crate::object::Gvr;
    use std::sync::Arc;

    #[test]
    fn forbidden_message_matches_upstream() {
        let user = User { name: "x".to_owned(), ..User::default() };
        let mut attrs = Attributes {
            user: Arc::new(user),
            verb: "list".to_owned(),
            gvr: Some(Gvr::new("", "v1", "pods")),
            subresource: String::new(),
            namespace: "default".to_owned(),
            name: String::new(),
            path: "/api/v1/namespaces/default/pods".to_owned(),
            field_selector: String::new(),
            label_selector: String::new(),
        };
        assert_eq!(
            forbidden(&attrs, "").message,
            "pods is forbidden: User \"x\" cannot list resource \"pods\" in API group \"\" in the \
             namespace \"default\""
        );
        attrs.gvr = None;
        attrs.verb = "get".to_owned();
        attrs.path = "/metrics".to_owned();
        assert_eq!(
            forbidden(&attrs, "").message,
            "forbidden: User \"x\" cannot get path \"/metrics\""
        );
        attrs.path = "/<b>&".to_owned();
        assert!(forbidden(&attrs, "").message.ends_with("\"/&lt;b&gt;&amp;\""));
    }
}
