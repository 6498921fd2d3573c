//! Runs the authorizers for a request, and builds the 403 response.
//!
//! Requests from the network and from in-process clients both use this module.

use super::authz::Decision;
use super::context::Attributes;
use super::state::Api;
use crate::object::Gvr;
use crate::object::status::{Result, Status};

/// Calls each authorizer in order. The first that allows or denies decides.
pub async fn authorize(api: &Api, attrs: &Attributes) -> Result<()> {
    let mut reasons: Vec<String> = Vec::new();
    for authorizer in &api.authorizers {
        match authorizer.authorize(attrs).await {
            Decision::Allow(_) => return Ok(()),
            Decision::Deny(reason) => return Err(forbidden(attrs, &reason)),
            Decision::NoOpinion(reason) if reason.is_empty() => {}
            Decision::NoOpinion(reason) => reasons.push(reason),
        }
    }
    Err(forbidden(attrs, &reasons.join("\n")))
}

/// Builds a 403 with upstream's message.
pub fn forbidden(attrs: &Attributes, reason: &str) -> Status {
    let (user, verb) = (&attrs.user.name, &attrs.verb);
    let (gvr, mut text) = match &attrs.gvr {
        None => {
            let text = format!("User {user:?} cannot {verb} path {:?}", attrs.path);
            (Gvr::new("", "", ""), text)
        }
        Some(gvr) => {
            let mut resource = gvr.resource.clone();
            if !attrs.subresource.is_empty() {
                resource.push('/');
                resource.push_str(&attrs.subresource);
            }
            let scope = match attrs.namespace.as_str() {
                "" => "at the cluster scope".to_owned(),
                namespace => format!("in the namespace {namespace:?}"),
            };
            let text = format!(
                "User {user:?} cannot {verb} resource {resource:?} in API group {:?} {scope}",
                gvr.group
            );
            (gvr.clone(), text)
        }
    };
    text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    if !reason.is_empty() {
        text.push_str(": ");
        text.push_str(reason);
    }
    if gvr.resource.is_empty() {
        return Status::failure(403, "Forbidden", format!("forbidden: {text}"));
    }
    Status::forbidden(&gvr, &attrs.name, &text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::User;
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
    }
}
