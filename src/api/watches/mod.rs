//! What the watches of one API server share, so that thousands of them stay cheap.

pub(super) mod bookmarks;
pub(super) mod fan_out;
pub(super) mod node_feed;
pub(super) mod pacing;
pub(super) mod selectable;

#[derive(Default)]
pub(super) struct Watches {
    pub(super) early_bookmarks: bookmarks::EarlyBookmarks,
    pub(super) fan_outs: fan_out::FanOuts,
    pub(super) identical: pacing::IdenticalWatches,
    pub(super) node_feeds: node_feed::Feeds,
}
