//! The objects with which `ctl dashboard publish` serves the dashboard under a host name.
//!
//! They are in `kube-system`, because whoever may change the route or read its key can take over the
//! sessions of the dashboard's users.

use crate::client::{Client, Target};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Gvr, meta};

/// The name of the Ingress and of its Service.
pub(crate) const NAME: &str = "clusterd-dashboard";

/// Returns whether an object has the namespace and name of the dashboard's Ingress and Service.
pub(crate) fn has_name(namespace: &str, name: &str) -> bool {
    name == NAME && namespace == SYSTEM_NAMESPACE
}

pub(crate) fn ingress() -> Target {
    Target::object(&Gvr::new("networking.k8s.io", "v1", "ingresses"), SYSTEM_NAMESPACE, NAME)
}

/// Returns the host name of the published dashboard. It is `None` until the host's certificate is stored,
/// and also if the objects cannot be read.
pub(crate) async fn host(client: &dyn Client) -> Option<String> {
    let ingress = client.get(&ingress()).await.ok()?;
    let tls = &ingress["spec"]["tls"][0];

    let secrets = Gvr::new("", "v1", "secrets");
    let secret = Target::object(&secrets, SYSTEM_NAMESPACE, meta::text(tls, &["secretName"]));
    client.get(&secret).await.ok()?;
    tls["hosts"][0].as_str().map(str::to_owned)
}
