//! Says what is wrong and why, for `ctl status`, `ctl why`, the dashboard and alerts.
//!
//! Each request reads an [`inventory`] of what its caller may see, and pure rules turn that into
//! findings. Nothing runs or is cached between requests. A rule names a cause only if its evidence
//! proves it, and is silent about what a healthy start or rollout looks like.
//!
//! | Step | Modules |
//! |---|---|
//! | Take a question | `service`, and then `report` for `status`, or `why` |
//! | Find the symptoms | `workloads`, `pods`, `containers`, `objects`, `path`, `risks`, `alerts` |
//! | Widen a question to its application | `analysis`, `application` |
//! | Confirm suspicions with logs and measurements | `hints`, `causes` |
//! | Judge each application by the findings | `listing`, `health`, `main_workload` |
//! | Say what to do | `next_step` |
//! | Choose a revision and roll back; find the users of pushed images | `revisions`, `images` |

mod alerts;
mod analysis;
mod application;
#[cfg(test)]
mod application_tests;
mod causes;
mod containers;
mod explain;
mod health;
#[cfg(test)]
mod health_tests;
mod hints;
mod images;
mod inquiry;
mod inventory;
mod listing;
mod main_workload;
mod messages;
mod next_step;
mod objects;
mod path;
mod placement;
mod pods;
mod report;
mod revisions;
mod risks;
mod service;
mod settings;
mod sites;
#[cfg(test)]
mod tests;
mod why;
mod workloads;

pub(crate) use inquiry::{Context, Network};
pub(crate) use service::Diagnosis;
