//! The list of built-in admission plug-ins.

use std::sync::Arc;

use super::{
    Plugin, backup_hooks, certificates, device_claims, drain, federation, helm, ingress_class,
    limit_ranger, namespace_lifecycle, node_restriction, node_taint, pod_resize, pod_security,
    pod_topology, priority, restorer, runtime_class, service_account, stack, storage_class,
    storage_protection, toleration_seconds, volume_clone,
};
use crate::api::authz::Authorizer;
use crate::api::authz::rbac::Rbac;
use crate::api::authz::rbac::escalation::Escalation;
use crate::api::objects::SharedObjects;

/// Returns the plug-ins that upstream enables by default, in the order of `AllOrderedPlugins`. RBAC
/// escalation prevention comes last; upstream checks it in the role and binding storage.
pub fn plugins(
    objects: &SharedObjects,
    authorizer: &Arc<dyn Authorizer>,
    rbac: &Arc<Rbac>,
) -> Vec<Arc<dyn Plugin>> {
    let objects = || objects.clone();
    vec![
        Arc::new(namespace_lifecycle::NamespaceLifecycle::new(objects())),
        Arc::new(limit_ranger::LimitRanger::new(objects())),
        Arc::new(service_account::ServiceAccount::new(objects())),
        Arc::new(node_restriction::NodeRestriction::new(objects(), authorizer.clone())),
        Arc::new(node_taint::TaintNodesByCondition),
        Arc::new(pod_security::PodSecurity::new(objects())),
        Arc::new(priority::Priority::new(objects())),
        Arc::new(toleration_seconds::DefaultTolerationSeconds),
        Arc::new(storage_class::DefaultStorageClass::new(objects())),
        Arc::new(storage_protection::InUseProtection),
        Arc::new(storage_protection::PvcResize(objects())),
        Arc::new(runtime_class::RuntimeClass::new(objects())),
        Arc::new(certificates::CertificateApproval(authorizer.clone())),
        Arc::new(certificates::CertificateSigning(authorizer.clone())),
        Arc::new(certificates::PodCertificateSigning(authorizer.clone())),
        Arc::new(certificates::ClusterTrustBundleAttest(authorizer.clone())),
        Arc::new(certificates::CertificateSubjectRestriction),
        Arc::new(ingress_class::DefaultIngressClass::new(objects())),
        Arc::new(pod_topology::PodTopologyLabels(objects())),
        Arc::new(pod_resize::NodeDeclaredFeatureValidator(objects())),
        Arc::new(pod_resize::PodResizeValidator(objects())),
        Arc::new(device_claims::DeviceClaimAccess {
            objects: objects(),
            authorizer: authorizer.clone(),
        }),
        Arc::new(federation::PropagatedWorkloads(objects())),
        Arc::new(backup_hooks::BackupHookAccess(authorizer.clone())),
        Arc::new(restorer::RestoreAuthor(authorizer.clone())),
        Arc::new(volume_clone::VolumeCloneAccess(authorizer.clone())),
        Arc::new(helm::HelmAuthor(authorizer.clone())),
        Arc::new(stack::StackAuthor(authorizer.clone())),
        Arc::new(drain::DrainAuthor(authorizer.clone())),
        Arc::new(Escalation::new(rbac.clone(), authorizer.clone())),
    ]
}
