//! Decides whether a master may restart now, for operations that restart the masters one by one.
//!
//! Every voter must be up and have caught up, even if the cluster could spare one. With three or more
//! masters, the quorum then outlasts a master that does not come back. One or two masters have no quorum
//! during any restart, so the rule lets them restart too, and the API pauses meanwhile.

use crate::api::masters::records;
use crate::certificates::member::id_text;
use crate::store::{Members, Progress, Store};

/// The number of log entries by which a voter may lag. Under load, some are always in flight.
const LAG_MAX: u64 = 500;

/// Why no master may restart now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnsafeRestart {
    #[error("a master is being added or removed")]
    MembershipChange,
    #[error("the leader has not heard from master {0}")]
    Silent(String),
    #[error("master {master} is {entries} log entries behind the leader")]
    Lagging { master: String, entries: u64 },
}

/// Checks that one master may restart now. Only the leader knows that, so this fails on a follower.
pub(crate) fn check(store: &Store) -> Result<(), UnsafeRestart> {
    let records = records::list(store);
    let name = |id| records.get(&id).map_or_else(|| id_text(id), |record| record.name.clone());

    check_voters(&store.members(), &store.progress(), &name)
}

fn check_voters(
    members: &Members,
    progress: &[Progress],
    name: &dyn Fn(u64) -> String,
) -> Result<(), UnsafeRestart> {
    if !members.outgoing.is_empty() {
        return Err(UnsafeRestart::MembershipChange);
    }

    for &id in &members.voters {
        let Some(voter) = progress.iter().find(|voter| voter.id == id && voter.active) else {
            return Err(UnsafeRestart::Silent(name(id)));
        };
        if voter.behind > LAG_MAX {
            return Err(UnsafeRestart::Lagging { master: name(id), entries: voter.behind });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy(id: u64) -> Progress {
        Progress { id, matched: 1000, behind: 3, active: true }
    }

    fn verdict(voters: u64, progress: &[Progress]) -> Result<(), UnsafeRestart> {
        let members =
            Members { voters: (1..=voters).collect(), outgoing: Vec::new(), learners: vec![9] };
        check_voters(&members, progress, &|id| format!("m{id}"))
    }

    #[test]
    fn healthy_voters_may_restart_whatever_their_number_and_the_learners() {
        for voters in 1..=5 {
            let progress: Vec<Progress> = (1..=voters).map(healthy).collect();
            assert_eq!(verdict(voters, &progress), Ok(()));
        }
    }

    #[test]
    fn one_silent_or_lagging_voter_forbids_a_restart() {
        let mut progress: Vec<Progress> = (1..=5).map(healthy).collect();

        progress[4].active = false;
        assert_eq!(verdict(5, &progress), Err(UnsafeRestart::Silent("m5".to_owned())));

        progress[4] = Progress { behind: 501, ..healthy(5) };
        let lagging = UnsafeRestart::Lagging { master: "m5".to_owned(), entries: 501 };
        assert_eq!(verdict(5, &progress), Err(lagging));
    }

    #[test]
    fn a_follower_or_a_membership_change_forbids_a_restart() {
        assert!(verdict(3, &[]).is_err());

        let members = Members { voters: vec![1], outgoing: vec![1, 2], learners: Vec::new() };
        let verdict = check_voters(&members, &[healthy(1), healthy(2)], &id_text);
        assert_eq!(verdict, Err(UnsafeRestart::MembershipChange));
    }
}
