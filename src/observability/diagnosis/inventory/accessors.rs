//! The methods with which rules read an item through its [views](crate::model::view).
//!
//! The first call decodes the view, and counts its memory against the object's namespace. A view is empty if
//! the namespace's allowance is used up.

use std::sync::LazyLock;

use super::item::Item;
use crate::model::view::access::{BindingView, QuotaView, RoleView, WebhooksView};
use crate::model::view::common::{AnnotatedView, Strings};
use crate::model::view::configuration::SecretView;
use crate::model::view::events::Event;
use crate::model::view::network::{EndpointSlice, PolicyView, ServiceBody};
use crate::model::view::nodes::NodeBody;
use crate::model::view::pods::PodBody;
use crate::model::view::routes::{IngressClassView, RouteView};
use crate::model::view::storage::{PvcView, StorageClassView, VolumeView};
use crate::model::view::workloads::{
    AutoscalerView, DisruptionBudgetView, RevisionView, WorkloadBody,
};

macro_rules! accessors {
    ($($name:ident: $view:ty,)*) => {
        impl Item {
            $(pub(crate) fn $name(&self) -> &$view {
                static EMPTY: LazyLock<$view> = LazyLock::new(<$view>::default);
                self.view().unwrap_or(&*EMPTY)
            })*
        }
    };
}

accessors! {
    annotated: AnnotatedView,
    autoscaler: AutoscalerView,
    binding: BindingView,
    claim: PvcView,
    disruption_budget: DisruptionBudgetView,
    endpoint_slice: EndpointSlice,
    event: Event,
    ingress_class: IngressClassView,
    node: NodeBody,
    pod: PodBody,
    policy: PolicyView,
    quota: QuotaView,
    revision: RevisionView,
    role: RoleView,
    route: RouteView,
    secret: SecretView,
    service: ServiceBody,
    storage_class: StorageClassView,
    volume: VolumeView,
    webhooks: WebhooksView,
    workload: WorkloadBody,
}

impl Item {
    pub(crate) fn annotations(&self) -> &Strings {
        &self.annotated().metadata.annotations
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations().get(key).map(String::as_str)
    }
}
