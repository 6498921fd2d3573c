//! The grants that can only read, and the monitors that see only their own namespace.

use super::{Objects, annotation};
use crate::model::closings::Closing;
use crate::model::confinement_rules::has_label;
use crate::object::annotations::ACCESS_UNCONFINED;
use crate::object::{Value, meta};
use crate::stdx::budget::GRANTEES_NAMESPACE;

pub(super) fn find(objects: &Objects) -> Vec<Closing> {
    let accounts = objects.of(&["ServiceAccount"]);
    let grantees = accounts.filter(|account| meta::namespace(account) == GRANTEES_NAMESPACE);
    let mut closings = Vec::from_iter(grantees.filter_map(|account| grant(objects, account)));

    let mut monitors = objects.of(&["ServiceMonitor", "PodMonitor", "PrometheusRule"]);
    if monitors.any(|monitor| meta::namespace(monitor) == "monitoring") {
        closings.push(Closing {
            what: "The monitors and rules in the namespace monitoring see only that namespace, \
                   unless monitoring-trusted-namespaces names it."
                .to_owned(),
            step: "Set `monitoring-trusted-namespaces: kube-system,monitoring` on every master."
                .to_owned(),
        });
    }
    closings
}

fn grant(objects: &Objects, account: &Value) -> Option<Closing> {
    let (namespace, name) = meta::name(account).split_once('.')?;
    let binding =
        objects.find("RoleBinding", namespace, &format!("{GRANTEES_NAMESPACE}:{name}"))?;
    if binding["roleRef"]["name"] == "view"
        || annotation(account, ACCESS_UNCONFINED) == "true"
        || has_label(objects.find("Namespace", "", namespace)?)
    {
        return None;
    }

    Some(Closing {
        what: format!("The grant of {name} can only read, because {namespace} is not confined."),
        step: format!(
            "Run `clusterd ctl access confine {namespace}`. If {name} may become root on the hosts, \
             run `clusterd ctl annotate serviceaccount {namespace}.{name} -n {GRANTEES_NAMESPACE} \
             {ACCESS_UNCONFINED}=true` instead."
        ),
    })
}
