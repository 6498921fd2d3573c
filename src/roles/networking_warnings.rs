//! Warns a client that writes an Ingress or a NetworkPolicy which will not work as written.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use crate::api::admission::{Plugin, Request};
use crate::api::objects::SharedObjects;
use crate::config::disable::{self, DisableOptions};
use crate::ingress::acme;
use crate::ingress::node::{Classes, try_translation};
use crate::object::Value;
use crate::object::ingress::CLASS_NAME;
use crate::object::status::Result;
use crate::object::well_known::NETWORKING_GROUP;
use crate::reconcile::Object;

/// The admission plug-in. It is defined here because the API server does not know the ingress.
pub(crate) struct NetworkingWarnings {
    pub(crate) objects: SharedObjects,
    pub(crate) disabled: DisableOptions,
}

impl NetworkingWarnings {
    async fn ingress_warnings(&self, object: &Value) -> Vec<String> {
        let classes = self.objects.list("ingressclasses", NETWORKING_GROUP, "");
        if self.disabled.contains(disable::INGRESS) {
            let is_unserved =
                classes.is_empty() || object["spec"]["ingressClassName"] == CLASS_NAME;
            let message = "the built-in ingress is turned off by --disable ingress: this Ingress \
                           needs another controller";
            return is_unserved.then(|| message.to_owned()).into_iter().collect();
        }

        let decode = |class: &Arc<Value>| IngressClass::from_value(Value::clone(class)).ok();
        let classes: Vec<IngressClass> = classes.iter().filter_map(decode).collect();

        match Ingress::from_value(object.clone()) {
            Ok(ingress) if Classes::new(&classes).serves(&ingress) => {
                let ingress = Arc::new(ingress);
                let warnings = try_translation(&ingress, |it| it.warnings).await;
                let warnings = warnings.unwrap_or_else(|error| vec![error.to_string()]);
                [warnings, acme::warnings(&ingress)].concat()
            }
            _ => Vec::new(),
        }
    }
}

#[async_trait]
impl Plugin for NetworkingWarnings {
    fn name(&self) -> &'static str {
        "NetworkingWarnings"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        let Some(object) = &request.object else { return Ok(()) };
        if request.is(NETWORKING_GROUP, "ingresses") {
            let warnings = self.ingress_warnings(object).await;
            request.warnings.extend(warnings);
        } else if request.is(NETWORKING_GROUP, "networkpolicies")
            && self.disabled.contains(disable::NETWORK_POLICY)
        {
            let message =
                "network policies are not enforced: the masters have --disable network-policy";
            request.warnings.push(message.to_owned());
        }
        Ok(())
    }
}
