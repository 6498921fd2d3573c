//! The names by which the API server, the controllers and the scheduler recognize queued Jobs.

/// The label with which a Job names its Queue.
pub(crate) const QUEUE_LABEL: &str = "scheduling.clusterd.io/queue";
/// The annotation that is equal on all pods of one admission of a Job.
pub(crate) const GANG: &str = "scheduling.clusterd.io/gang";
/// The annotation with the number of pods that must be placed together.
pub(crate) const GANG_SIZE: &str = "scheduling.clusterd.io/gang-size";
