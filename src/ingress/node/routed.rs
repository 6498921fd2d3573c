//! The kinds of objects that the node's controller translates.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::translate::{Translation, refusing_routes, translate_with_middlewares};
use crate::ingress::table::{References, RouteSet, Warnings};
use crate::ingress::traefik::{self, IngressRoute, Lookups, translate_ingress_route};
use crate::stdx::budget::{Charge, Exceeded};

pub(super) enum Routed {
    Ingress(Arc<Ingress>),
    IngressRoute(Arc<IngressRoute>),
}

impl Routed {
    pub(super) fn metadata(&self) -> &ObjectMeta {
        match self {
            Self::Ingress(ingress) => &ingress.metadata,
            Self::IngressRoute(route) => &route.metadata,
        }
    }

    pub(super) fn translate(
        &self,
        lookups: &Lookups,
        references: &References,
        charge: &mut Charge,
    ) -> Result<Translation, Exceeded> {
        match self {
            Self::Ingress(it) => translate_with_middlewares(it, lookups, references, charge),
            Self::IngressRoute(it) => translate_ingress_route(it, lookups, references, charge),
        }
    }

    /// Returns what stands in for an object that is over a limit.
    pub(super) fn refusing_routes(&self) -> Option<RouteSet> {
        match self {
            Self::Ingress(ingress) => refusing_routes(ingress),
            Self::IngressRoute(route) => traefik::refusing_routes(route),
        }
    }

    /// Returns the warnings that the leader does not find.
    pub(super) fn node_warnings(
        &self,
        outcome: &Result<Translation, Exceeded>,
    ) -> Option<Warnings> {
        let messages = match (self, outcome) {
            (Self::Ingress(_), Ok(translation)) => translation.middleware_warnings.clone(),
            (Self::IngressRoute(_), Ok(translation)) => translation.warnings.clone(),
            (Self::IngressRoute(_), Err(error @ Exceeded::Item { .. })) => {
                vec![format!("the IngressRoute is not served: {error}")]
            }
            (_, Err(_)) => return None,
        };

        Some(Warnings { uid: self.metadata().uid.clone().unwrap_or_default(), messages })
    }
}
