//! The names of labels, annotations, taints and the like that several modules use.
//!
//! Each name is spelled in one place, so that a typing error does not compile. A name that only one
//! module uses stays in that module.

/// The namespace of clusterd's own objects.
pub(crate) const SYSTEM_NAMESPACE: &str = "kube-system";
pub(crate) const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

pub(crate) const ADMISSION_GROUP: &str = "admissionregistration.k8s.io";
/// The end of the name of every policy, binding and webhook configuration that comes from a file.
pub(crate) const STATIC_ADMISSION_SUFFIX: &str = ".static.k8s.io";
pub(crate) const CUSTOM_METRICS_GROUP: &str = "custom.metrics.k8s.io";
pub(crate) const EXTERNAL_METRICS_GROUP: &str = "external.metrics.k8s.io";
pub(crate) const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
pub(crate) const NETWORKING_GROUP: &str = "networking.k8s.io";
pub(crate) const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
pub(crate) const RBAC_V1: &str = "rbac.authorization.k8s.io/v1";

/// The group of all nodes' users.
pub(crate) const NODES_GROUP: &str = "system:nodes";
/// Followed by a node's name: its user, and the common name in its certificate.
pub(crate) const NODE_USER_PREFIX: &str = "system:node:";
/// The user that allocates pod CIDRs and marks unreachable hosts.
pub(crate) const NODE_CONTROLLER_USER: &str = "system:serviceaccount:kube-system:node-controller";
/// The user that applies the manifests directory.
pub(crate) const MANIFESTS_USER: &str = "system:clusterd:manifests";
/// The group of users authenticated with a master's join token.
pub(crate) const MASTER_TOKEN_GROUP: &str = "system:bootstrappers:clusterd:masters";

/// The field manager of objects from the manifests directory.
pub(crate) const MANIFESTS_MANAGER: &str = "clusterd-manifests";
/// The manager of the slices that list the pods which a Service selects.
pub(crate) const ENDPOINT_SLICE_CONTROLLER: &str = "endpointslice-controller.k8s.io";

pub(crate) const MANAGED_FIELDS: [&str; 2] = ["metadata", "managedFields"];
pub(crate) const REQUIRED_AFFINITY: &str = "requiredDuringSchedulingIgnoredDuringExecution";
pub(crate) const PREFERRED_AFFINITY: &str = "preferredDuringSchedulingIgnoredDuringExecution";
pub(crate) const PRESERVE_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";
/// The key in a Secret of the type [`secret_type::DOCKER_CONFIG_JSON`].
pub(crate) const DOCKER_CONFIG_KEY: &str = ".dockerconfigjson";

pub(crate) const NO_SCHEDULE: &str = "NoSchedule";
pub(crate) const NO_EXECUTE: &str = "NoExecute";
pub(crate) const TAINT_EFFECTS: [&str; 3] = [NO_SCHEDULE, "PreferNoSchedule", NO_EXECUTE];

/// The start of a resource name such as `hugepages-2Mi`.
pub(crate) const HUGE_PAGES_PREFIX: &str = "hugepages-";
/// Prefixes of the sysctls that belong to a network or IPC namespace.
pub(crate) const NAMESPACED_SYSCTLS: [&str; 5] =
    ["net.", "kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
/// Go's zero `time.Time`.
pub(crate) const ZERO_TIME: &str = "0001-01-01T00:00:00Z";
/// The port-forward protocol over SPDY.
pub(crate) const PORT_FORWARD_PROTOCOL: &str = "portforward.k8s.io";

/// Label keys.
pub mod label {
    /// On an APIService that the API server maintains.
    pub(crate) const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
    /// On the default roles and their bindings.
    pub(crate) const BOOTSTRAPPING: &str = "kubernetes.io/bootstrapping";
    /// The application that an object belongs to, such as `mysql`.
    pub(crate) const APP_NAME: &str = "app.kubernetes.io/name";
    /// One installation of an application, such as `mysql-shop`.
    pub(crate) const APP_INSTANCE: &str = "app.kubernetes.io/instance";
    /// The tool that has created an object.
    pub(crate) const APP_MANAGED_BY: &str = "app.kubernetes.io/managed-by";
    /// On a cluster service: its name in `cluster-info`.
    pub(crate) const SERVICE_DISPLAY_NAME: &str = "kubernetes.io/name";
    /// On a namespace: the Pod Security level that its pods must meet.
    pub(crate) const POD_SECURITY: &str = "pod-security.kubernetes.io/enforce";
    /// On a node: the CPU architecture.
    pub(crate) const ARCH: &str = "kubernetes.io/arch";
    /// On a node: the operating system.
    pub(crate) const OS: &str = "kubernetes.io/os";
    /// On a node: the host name.
    pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
    /// On a node: the machine type at its provider.
    pub(crate) const INSTANCE_TYPE: &str = "node.kubernetes.io/instance-type";
    /// On a node that is a master.
    pub(crate) const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
    /// The older form of [`CONTROL_PLANE`].
    pub(crate) const LEGACY_MASTER: &str = "node-role.kubernetes.io/master";
    /// On a node or a volume.
    pub(crate) const REGION: &str = "topology.kubernetes.io/region";
    /// On a node or a volume.
    pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";

    /// The deprecated form of [`ARCH`].
    pub(crate) const BETA_ARCH: &str = "beta.kubernetes.io/arch";
    /// The deprecated form of [`OS`].
    pub(crate) const BETA_OS: &str = "beta.kubernetes.io/os";
    /// The deprecated form of [`INSTANCE_TYPE`].
    pub(crate) const BETA_INSTANCE_TYPE: &str = "beta.kubernetes.io/instance-type";
    /// The deprecated form of [`REGION`].
    pub(crate) const BETA_REGION: &str = "failure-domain.beta.kubernetes.io/region";
    /// The deprecated form of [`ZONE`].
    pub(crate) const BETA_ZONE: &str = "failure-domain.beta.kubernetes.io/zone";

    /// On a namespace: its name, for selectors.
    pub const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";
    /// On a Deployment's ReplicaSets and pods.
    pub(crate) const POD_TEMPLATE_HASH: &str = "pod-template-hash";
    /// On the pods of a DaemonSet or a StatefulSet: identifies their ControllerRevision.
    pub(crate) const REVISION_HASH: &str = "controller-revision-hash";
    /// On a Job's pods: its name.
    pub const JOB_NAME: &str = "batch.kubernetes.io/job-name";
    /// On a Job's pods: its UID.
    pub const JOB_CONTROLLER_UID: &str = "batch.kubernetes.io/controller-uid";
    /// The older form of [`JOB_NAME`], which is still set.
    pub const LEGACY_JOB_NAME: &str = "job-name";
    /// The older form of [`JOB_CONTROLLER_UID`], which is still set.
    pub const LEGACY_JOB_CONTROLLER_UID: &str = "controller-uid";

    /// On an EndpointSlice: the Service that it belongs to.
    pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";
    /// On an EndpointSlice: the controller that writes it.
    pub(crate) const ENDPOINT_SLICE_MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
    /// On Endpoints that are not to be mirrored to EndpointSlices.
    pub(crate) const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
    /// On the endpoints of a Service without a cluster IP.
    pub(crate) const HEADLESS_SERVICE: &str = "service.kubernetes.io/headless";
}

/// Annotation keys. Those that only stacks write are in `object::annotations`.
pub(crate) mod annotation {
    /// With it, an Ingress or a Gateway asks for certificates.
    pub(crate) const TLS_ACME: &str = "kubernetes.io/tls-acme";
    /// With "true", a route keeps no access control or redirect on requests that Traefik would not give to
    /// it.
    pub(crate) const STRICT_TRAEFIK: &str = "clusterd.io/strict-traefik";
    /// On an Ingress for Traefik: the names of its Middlewares, separated by commas.
    pub(crate) const TRAEFIK_MIDDLEWARES: &str = "traefik.ingress.kubernetes.io/router.middlewares";
    /// On an Ingress for Traefik: the names of its entry points, separated by commas.
    pub(crate) const TRAEFIK_ENTRY_POINTS: &str =
        "traefik.ingress.kubernetes.io/router.entrypoints";
    /// The prefix of the annotations that hold the state of an ACME order.
    pub(crate) const ACME_ORDER_PREFIX: &str = "acme.clusterd.io/";
    pub(crate) const CERT_MANAGER_ISSUERS: [&str; 2] =
        ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer"];

    /// On a FlowSchema or a priority level: whether the API server maintains its spec.
    pub(crate) const FLOW_CONTROL_AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";
    /// On a PersistentVolume: its provisioner.
    pub(crate) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
    /// On a token Secret: the UID of its account.
    pub(crate) const SERVICE_ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
    /// On a Job: `manual` if a user has started it from a CronJob.
    pub(crate) const CRON_JOB_INSTANTIATE: &str = "cronjob.kubernetes.io/instantiate";
    /// The manifest of the last client-side apply.
    pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
    /// On an object from the manifests directory.
    pub(crate) const MANIFEST: &str = "clusterd.io/manifest";
    /// On a pod: the bits per second that it may receive.
    pub(crate) const INGRESS_BANDWIDTH: &str = "kubernetes.io/ingress-bandwidth";
    /// On a pod: the bits per second that it may send.
    pub(crate) const EGRESS_BANDWIDTH: &str = "kubernetes.io/egress-bandwidth";
    /// Free text for people.
    pub(crate) const DESCRIPTION: &str = "kubernetes.io/description";
    /// On Endpoints that an old client uses as a lock: the holder.
    pub(crate) const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
    /// On the bookmark that ends a watch's initial events.
    pub(crate) const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

    /// On a workload: the reason for its current revision.
    pub(crate) const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";
    /// On a Deployment and its ReplicaSets.
    pub(crate) const REVISION: &str = "deployment.kubernetes.io/revision";
    /// On a ReplicaSet: the revisions that it had before.
    pub(crate) const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
    /// On a ReplicaSet: its Deployment's replicas when it was last scaled.
    pub(crate) const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
    /// On a ReplicaSet: [`DESIRED_REPLICAS`] plus the surge.
    pub(crate) const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
    /// On a DaemonSet: counts the changes of its template.
    pub(crate) const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

    /// On a pod: those with a lower cost are scaled down first.
    pub(crate) const POD_DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
    /// On a pod that stands for a static pod in the API.
    pub(crate) const MIRROR_POD: &str = "kubernetes.io/config.mirror";
    /// On a pod: the deprecated form of `seccompProfile`.
    pub(crate) const POD_SECCOMP_PROFILE: &str = "seccomp.security.alpha.kubernetes.io/pod";
    /// On a pod, followed by a container's name: the deprecated form of its `seccompProfile`.
    pub(crate) const SECCOMP_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
    /// Like [`SECCOMP_PREFIX`], for `appArmorProfile`.
    pub(crate) const APPARMOR_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
    /// On a ServiceAccount whose pods may use only the Secrets that it lists.
    pub(crate) const ENFORCE_MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";
    /// On a token Secret: its ServiceAccount.
    pub(crate) const SERVICE_ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";

    /// On endpoints: the time of the change that caused the last update.
    pub(crate) const LAST_CHANGE_TRIGGER_TIME: &str =
        "endpoints.kubernetes.io/last-change-trigger-time";
    /// On a Service: `Auto` keeps its traffic within zones where that overloads no endpoint.
    pub(crate) const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
    /// The deprecated form of [`TOPOLOGY_MODE`].
    pub(crate) const TOPOLOGY_AWARE_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    /// On an Ingress: the deprecated form of `ingressClassName`.
    pub(crate) const INGRESS_CLASS: &str = "kubernetes.io/ingress.class";
    /// On the IngressClass of Ingresses that name none.
    pub(crate) const IS_DEFAULT_INGRESS_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";
    /// On an Ingress: when it claimed its hosts.
    pub(crate) const CLAIMED_AT: &str = "clusterd.io/claimed-at";

    /// On a claim or a volume: the deprecated form of `storageClassName`.
    pub(crate) const BETA_STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
    /// On a claim: the provisioner that is to create its volume, in the deprecated form.
    pub(crate) const BETA_STORAGE_PROVISIONER: &str =
        "volume.beta.kubernetes.io/storage-provisioner";
    /// When `rollout restart` last replaced the pods of a template.
    pub(crate) const RESTART_TIME: &str = "kubectl.kubernetes.io/restartedAt";
}

/// The keys of the taints that describe the state of a node.
pub(crate) mod taint {
    pub(crate) const NOT_READY: &str = "node.kubernetes.io/not-ready";
    pub(crate) const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
    pub(crate) const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
    pub(crate) const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
    pub(crate) const MEMORY_PRESSURE: &str = "node.kubernetes.io/memory-pressure";
    pub(crate) const DISK_PRESSURE: &str = "node.kubernetes.io/disk-pressure";
    pub(crate) const PID_PRESSURE: &str = "node.kubernetes.io/pid-pressure";
    pub(crate) const NETWORK_UNAVAILABLE: &str = "node.kubernetes.io/network-unavailable";
    /// The cluster autoscaler is about to remove the node.
    pub(crate) const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
}

/// Finalizers.
pub(crate) mod finalizer {
    /// On a pod, until its Job has counted it.
    pub(crate) const JOB_TRACKING: &str = "batch.kubernetes.io/job-tracking";
    /// On a PersistentVolume, while it is bound.
    pub(crate) const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
    /// On a claim, while a pod uses it.
    pub(crate) const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
    /// On a VolumeAttributesClass, while it is in use.
    pub(crate) const ATTRIBUTES_CLASS_PROTECTION: &str = "kubernetes.io/vac-protection";
    /// On an owner, until its blocking dependents are deleted.
    pub(crate) const FOREGROUND: &str = "foregroundDeletion";
    /// On an owner, until its dependents no longer refer to it.
    pub(crate) const ORPHAN: &str = "orphan";
    /// In a namespace's `spec.finalizers`, until its objects are deleted.
    pub(crate) const NAMESPACE_CONTENT: &str = "kubernetes";
    /// On a CustomResourceDefinition, until its custom resources are deleted.
    pub(crate) const CUSTOM_RESOURCE_CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
}

/// The types of Secrets.
pub(crate) mod secret_type {
    pub(crate) const DOCKER_CONFIG_JSON: &str = "kubernetes.io/dockerconfigjson";
    pub(crate) const TLS: &str = "kubernetes.io/tls";
    pub(crate) const SERVICE_ACCOUNT_TOKEN: &str = "kubernetes.io/service-account-token";
    pub(crate) const BOOTSTRAP_TOKEN: &str = "bootstrap.kubernetes.io/token";
}

/// The signers of CertificateSigningRequests and ClusterTrustBundles.
pub(crate) mod signer {
    pub(crate) const API_CLIENT: &str = "kubernetes.io/kube-apiserver-client";
    pub(crate) const API_SERVING: &str = "kubernetes.io/kube-apiserver-serving";
    pub(crate) const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
    pub(crate) const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
}

/// The keys of a user's extra attributes.
pub(crate) mod user_extra {
    /// Identifies the token or certificate that authenticated a request.
    pub(crate) const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
    /// The node of the pod that a service account token is bound to, or the node that it is bound to itself.
    pub(crate) const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
}

/// The first byte of a WebSocket message of exec or attach.
pub(crate) mod channel {
    pub(crate) const STDIN: u8 = 0;
    pub(crate) const STDOUT: u8 = 1;
    pub(crate) const STDERR: u8 = 2;
    pub(crate) const RESULT: u8 = 3;
    pub(crate) const RESIZE: u8 = 4;
    pub(crate) const CLOSE: u8 = 255;
}
