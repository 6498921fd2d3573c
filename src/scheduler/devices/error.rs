//! Why a pod's claims cannot be allocated. The texts are upstream's, where it has the case.

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum DeviceError {
    #[error("could not find ResourceClaim {0:?}")]
    MissingClaim(String),
    #[error("resourceclaim {0:?} is being deleted")]
    DeletingClaim(String),
    #[error("{0}")]
    NotOwned(String),
    #[error("resourceclaim in use")]
    FullyReserved,
    #[error("request {request}: device class {class} does not exist")]
    MissingClass { request: String, class: String },
    #[error("{selector}: CEL compile error: {cause}")]
    InvalidSelector { selector: String, cause: String },
    /// Stops the pod on all nodes, so that a wrong selector is noticed.
    #[error("{selector}: CEL runtime error: {cause}")]
    FailedSelector { selector: String, cause: String },
    #[error("resourceclaim not available on the node")]
    Unavailable,
    #[error("cannot schedule extended resource claim")]
    LeftoverClaim,
    #[error("cannot allocate all claims")]
    NoDevices,
    #[error("number of requested devices exceeds the limit of {0}")]
    TooManyDevices(usize),
    #[error("invalid resource pools were encountered")]
    InvalidPool,
    #[error("a request asks for all devices, but a resource pool is currently being updated")]
    IncompletePool,
    #[error("timed out trying to allocate devices (simplify the selectors or constraints)")]
    OutOfSteps,
}
