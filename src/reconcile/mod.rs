//! The controller runtime: informers, work queue, controller driver, change executor and event recorder.
//! It contains no controller itself.
//!
//! Every control loop has the same shape. Informers cache decoded objects, their events enqueue keys, a
//! worker takes a key and computes a plan from the caches, and an executor applies the changes through a
//! `Client`. A key is not reconciled again until the caches contain the writes of its last pass. This
//! replaces upstream's controller expectations.
//!
//! | module | contents |
//! |---|---|
//! | `reflector`, `informer` | list and watch; indexed caches and their event handlers |
//! | `definitions` | watches of custom kinds that may not be installed |
//! | `object`, `kinds`, `decode`, `zero_values` | typed objects, and their decoding |
//! | `cached_pod`, `encoded`, `metadata_ref` | compact cache entries: replicas share their spec |
//! | `key`, `queue`, `batching` | work queues, and batching under load |
//! | `driver`, `change`, `errors` | the loop of a controller, its writes, and its warnings |
//! | `recorder`, `job_events` | Events, also for failed background jobs |

pub(crate) mod batching;
mod cached_pod;
pub mod change;
pub(crate) mod counters;
pub(crate) mod decode;
pub(crate) mod definitions;
pub mod driver;
mod encoded;
pub(crate) mod errors;
mod fetch;
pub mod informer;
pub(crate) mod job_events;
mod key;
mod kinds;
mod metadata_ref;
mod object;
pub(crate) mod queue;
pub(crate) mod queue_metrics;
pub(crate) mod recorder;
pub mod reflector;
mod zero_values;

pub(crate) use cached_pod::{CachedPod, PodClaim};
pub use change::{Change, Executor};
pub use driver::{Action, Controller};
pub(crate) use encoded::Encoded;
pub(crate) use fetch::get;
pub(crate) use informer::{CacheEntry, InformerEvent};
pub use informer::{Informer, Informers};
pub use key::ObjectKey;
pub(crate) use kinds::custom_kind;
pub(crate) use metadata_ref::MetadataRef;
pub use object::Object;
pub use queue::Queue;
pub(crate) use recorder::EventType;
pub use recorder::Recorder;
