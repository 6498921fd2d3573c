//! Several masters: who they are, how one joins, and how they reach each other.
//!
//! | file | what it holds |
//! |---|---|
//! | [`home`] | what a data directory says about its master: which member of which cluster |
//! | [`join`] | the way into a cluster that runs, from the new master's side |
//! | [`door`] | the other side: keys for who has a token for masters, and the list of members |
//! | [`book`] | names and addresses, in the store, in a file, and as the masters tell them |
//! | [`part`] | waiting for a vote at the start, handing over the lead at the end |
//! | [`peers`], [`wire`] | the connections on which the store's messages travel |
//! | `version` | showing and raising the cluster version |
//! | [`command`] | `clusterd member` |
//!
//! Why a master is known by a number and not by its address: addresses change, and two masters that
//! took each other's place must not be mistaken. The number is minted once and stands in the
//! certificate that masters show one another.

pub mod book;
pub mod command;
pub mod door;
pub mod home;
pub mod join;
pub mod part;
pub mod peers;
pub(crate) mod version;
mod wire;
