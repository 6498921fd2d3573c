//! Ends the built-in alerts about a namespace or a route that has been deleted.
//!
//! Some rules look back for minutes, to bridge a pause in the requests or a restart, and their series cannot
//! tell that from a deletion. The series about workloads come from the objects, and end with them.

use std::collections::BTreeSet;

use super::alerts::Alert;
use super::notify::route_of;
use crate::model::finding::{Diagnose, Subject};
use crate::observability::monitoring::storage::NAMESPACE;

/// No more objects are looked up for one rule. The alerts about further objects end with their series.
const LOOKUPS_MAX: usize = 200;

/// Returns the alerts that are not about a deleted object.
pub(super) async fn remaining(alerts: &[Alert], diagnose: &dyn Diagnose) -> Vec<Alert> {
    let subjects: BTreeSet<Subject> = alerts.iter().filter_map(subject_of).collect();

    let mut deleted = BTreeSet::new();
    for subject in subjects.into_iter().take(LOOKUPS_MAX) {
        if diagnose.is_deleted(&subject).await {
            deleted.insert(subject);
        }
    }

    let remains =
        |alert: &&Alert| subject_of(alert).is_none_or(|subject| !deleted.contains(&subject));
    alerts.iter().filter(remains).cloned().collect()
}

fn subject_of(alert: &Alert) -> Option<Subject> {
    let namespace = alert.labels.get(NAMESPACE).filter(|name| !name.is_empty())?;
    let namespace =
        Subject { kind: "Namespace".to_owned(), name: namespace.to_owned(), ..Subject::default() };
    Some(route_of(&alert.labels).unwrap_or(namespace))
}
