//! The node feed: a compact encoding of the watches that every agent has on all Nodes, Services and
//! EndpointSlices.
//!
//! An ordinary watch costs a master the whole object for each write and each node. A feed carries only the
//! fields that nodes read ([`projection`]), as differences from the previous version ([`records`]), in
//! compressed [`frame`]s that the master builds once for all nodes. [`reader`] turns them back into watch
//! events, so informers and the watch cache do not know about feeds.
//!
//! An agent asks for a feed with [`HEADER`]. A master that does not know the header or its value responds
//! with an ordinary watch.

pub(crate) mod frame;
pub(crate) mod projection;
pub(crate) mod reader;
pub(crate) mod records;

/// The request header that asks for a feed.
pub(crate) const HEADER: &str = "clusterd-node-feed";
/// The value of [`HEADER`]. Change it with any change to the frames, the records or the projections: a
/// node applies one master's differences to another master's objects.
pub(crate) const VERSION: &str = "1";
/// The content type of a response that is a feed.
pub(crate) const CONTENT_TYPE: &str = "application/vnd.clusterd.node-feed";
