//! Makes every decision to promote, overwrite or erase a copy of a volume. It does no I/O.
//!
//! A [`Planner`] sees all copies of some PVCs: live data, standbys, retained data and backups. It guarantees
//! that
//!
//! - a volume's newest data is not overwritten or erased, and no pod starts on older data, unless a person or
//!   a class has accepted that;
//! - the PVCs of a pod get data of one point in time, unless a person asks for a single PVC;
//! - a cluster erases only its own backups, and prefers them to those of unrelated clusters;
//! - where it cannot tell which copy is newer, a person chooses.
//!
//! | module | question |
//! |---|---|
//! | [`copy`], [`facts`] | What is there, and which of two copies is newer? |
//! | [`live`] | May pods use the data on the volume's node? Which generation comes next? |
//! | [`branches`] | Has the volume's history forked, and which copies are on the other branch? |
//! | [`promote`] | Which copies does a restore, a failover or an adoption take, and do they fit? |
//! | [`erase`], [`retention`] | What may be overwritten, for how long is the rest kept, and what expires? |
//! | [`expected`] | Which backups should the repository hold, and which of them has it lost? |

pub(super) mod branches;
pub(super) mod copy;
pub(super) mod erase;
pub(super) mod expected;
pub(super) mod facts;
pub(super) mod live;
pub(super) mod promote;
pub(super) mod retention;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub(super) use self::facts::Planner;
