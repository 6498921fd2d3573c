//! The routes that the ingress no longer serves, or serves to fewer clients.

use k8s_openapi::api::networking::v1::Ingress;
use serde::Deserialize as _;

use super::{Objects, annotation, describe};
use crate::ingress::filters::{AUTH_URL_CA, is_host_wide};
use crate::ingress::preview::uninvited_routes;
use crate::model::closings::Closing;
use crate::model::migration::{Inventory, ObjectId};
use crate::model::network_policy::may_filter_clients;
use crate::model::ownership::sharing::SHARED_WITH;
use crate::model::published_dashboard;
use crate::object::ingress::CLASS_NAME;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Value, meta};

const AUTH_URL: &str = "nginx.ingress.kubernetes.io/auth-url";
/// Release 0.4.0 took another node's pod for that node, unless the IngressClass had this annotation.
const RECOGNIZE_PODS: &str = "clusterd.io/recognize-pods";

pub(super) fn find(objects: &Objects) -> Vec<Closing> {
    let mut closings = guests(objects);
    closings.extend(allow_lists(objects));
    for ingress in objects.of(&["Ingress"]) {
        closings.extend(auth_url(ingress));
        closings.extend(host_wide(objects, ingress));
    }

    let dashboard = objects.find("Ingress", SYSTEM_NAMESPACE, published_dashboard::NAME);
    closings.extend(dashboard.and_then(|ingress| hosts(ingress).next()).map(|host| Closing {
        what: format!("{host} accepts only the dashboard's sessions, and no kubeconfig."),
        step:
            "Point such a kubeconfig to the API's own port, or grant the access again.".to_owned(),
    }));
    closings
}

fn hosts(ingress: &Value) -> impl Iterator<Item = &str> {
    super::items(&ingress["spec"]["rules"]).iter().filter_map(|rule| rule["host"].as_str())
}

fn guests(objects: &Objects) -> Vec<Closing> {
    let mut inventory = Inventory::default();
    for object in objects.of(&["Ingress", "IngressRoute", "IngressClass"]) {
        inventory.insert(ObjectId::of(object), object.clone());
    }

    let closings = uninvited_routes(&inventory).into_iter().map(|guest| {
        let source = &guest.route.source;
        let owner = &guest.owner;
        let what = format!(
            "{} {}/{} is not served on {}, because the namespace {} has that name.",
            source.kind, source.namespace, source.name, guest.route.host, owner.namespace
        );

        let step = match published_dashboard::has_name(&owner.namespace, &owner.name) {
            true => "Give it another host name.".to_owned(),
            false => format!(
                "Run `clusterd ctl annotate {} {} -n {} {SHARED_WITH}={}`.",
                owner.kind.to_lowercase(),
                owner.name,
                owner.namespace,
                source.namespace
            ),
        };
        Closing { what, step }
    });
    closings.collect()
}

fn allow_lists(objects: &Objects) -> Vec<Closing> {
    let class = objects.find("IngressClass", "", CLASS_NAME);
    if objects.of(&["Node"]).count() < 2
        || class.is_none_or(|class| annotation(class, RECOGNIZE_PODS) == "true")
    {
        return Vec::new();
    }

    let filters_clients = |object: &&Value| {
        if object["kind"] == "Ingress" {
            return Ingress::deserialize(*object).is_ok_and(|typed| may_filter_clients(&typed));
        }
        let spec = object["spec"].to_string();
        ["ipAllowList", "ipWhiteList", "ClientIP("].iter().any(|word| spec.contains(word))
    };
    let lists = objects.of(&["Ingress", "IngressRoute", "Middleware"]).filter(filters_clients);
    let closings = lists.map(|object| Closing {
        what: format!("{} no longer takes a pod for the node that runs it.", describe(object)),
        step: "If pods must pass, add the cluster CIDR to the allow list.".to_owned(),
    });
    closings.collect()
}

fn auth_url(ingress: &Value) -> Option<Closing> {
    let url = annotation(ingress, AUTH_URL).trim();
    let may_use_tls = url.starts_with("https://") || url.starts_with("$scheme://");

    (may_use_tls && annotation(ingress, AUTH_URL_CA).is_empty()).then(|| Closing {
        what: format!(
            "{} answers 500 if the nodes do not trust the certificate of its auth-url.",
            describe(ingress)
        ),
        step: format!("For a private CA, put its certificate in the annotation {AUTH_URL_CA}."),
    })
}

fn host_wide(objects: &Objects, ingress: &Value) -> Option<Closing> {
    let mut keys = ingress["metadata"]["annotations"].as_object()?.keys();
    let key = keys.find(|key| is_host_wide(key))?;

    let neighbour = objects.of(&["Ingress"]).find(|other| {
        meta::namespace(other) == meta::namespace(ingress)
            && meta::name(other) != meta::name(ingress)
            && hosts(other).any(|host| hosts(ingress).any(|own| own == host))
    })?;
    Some(Closing {
        what: format!(
            "The access control in {key} of {} also applies to {}.",
            describe(ingress),
            describe(neighbour)
        ),
        step: "Remove that annotation, or move its directives to configuration-snippet.".to_owned(),
    })
}
