//! Names shared by a node that requests certificates and the controllers that approve them.

use super::well_known::signer;

/// The Node annotation that holds the hash of the node's public key, for which its certificates are
/// issued.
pub const IDENTITY_KEY: &str = "clusterd.io/identity-key";

/// The Node annotation that asks an agent to catch up with a CA rotation. The agent removes it afterwards.
pub(crate) const CA_ROTATION: &str = "clusterd.io/ca-rotation";

/// The Node annotation in which the leader assigns floating addresses. The node may not change it.
pub(crate) const FLOATING_ADDRESSES: &str = "clusterd.io/floating-addresses";

/// The signer of kubelet serving certificates.
pub(crate) const SERVING_SIGNER: &str = signer::KUBELET_SERVING;
