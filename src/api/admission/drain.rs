//! Keeps the users of a NodeDrain from gaining each other's rights through it.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Plugin, Request};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::object::drain::{CONTROLLER, GROUP, PLURAL};
use crate::object::status::Result;
use crate::object::{Value, meta};

pub(super) struct DrainAuthor(pub(super) Arc<dyn Authorizer>);

#[async_trait]
impl Plugin for DrainAuthor {
    fn name(&self) -> &'static str {
        "DrainAuthor"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        // The status names the user as whom the controller acts, and the pods that it evicts.
        if request.is_sub(GROUP, PLURAL, "status") && !self.may_write_status(request).await {
            let text = "only a cluster administrator may write the status of a NodeDrain";
            return Err(request.forbidden(text));
        }

        if request.is(GROUP, PLURAL)
            && let (Some(new), Some(old)) = (&request.object, &request.old)
            && fixed_part(new) != fixed_part(old)
        {
            return Err(request.forbidden("only spec.suspend can be changed; create another drain"));
        }
        Ok(())
    }
}

impl DrainAuthor {
    async fn may_write_status(&self, request: &Request) -> bool {
        let user = &request.attributes.user;
        let everything = Attributes::everything(user.clone());
        user.name == CONTROLLER || matches!(self.0.authorize(&everything).await, Decision::Allow(_))
    }
}

fn fixed_part(drain: &Value) -> Value {
    let mut spec = drain["spec"].clone();
    meta::remove(&mut spec, &["suspend"]);
    spec
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::admission::tests::update;
    use crate::api::authz::tests::user;

    struct Nobody;

    #[async_trait]
    impl Authorizer for Nobody {
        async fn authorize(&self, _: &Attributes) -> Decision {
            Decision::NoOpinion(String::new())
        }
    }

    async fn is_admitted(name: &str, subresource: &str, spec: Value) -> bool {
        let old = json!({"spec": {"node": "n"}});
        let mut request = update(PLURAL, GROUP, "", json!({"spec": spec}), old);
        request.attributes.user = Arc::new(user(name, &[]));
        request.attributes.subresource = subresource.to_owned();
        DrainAuthor(Arc::new(Nobody)).validate(&request).await.is_ok()
    }

    #[tokio::test]
    async fn a_user_can_only_stop_and_resume_a_drain() {
        assert!(is_admitted("ann", "", json!({"node": "n", "suspend": true})).await);
        assert!(!is_admitted("ann", "", json!({"node": "n", "force": true})).await);
        assert!(!is_admitted("ann", "status", json!({"node": "n"})).await);
        assert!(is_admitted(CONTROLLER, "status", json!({"node": "n"})).await);
    }
}
