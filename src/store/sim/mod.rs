//! The store's members in a simulated world: network, disks and clocks that fail as a seed says.
//!
//! The node, the apply code, the hub and the handles are the real ones; one thread lets them go on
//! in turn, and every choice comes from the seed. A run is a storm of faults with clients at work,
//! then calm. It fails where
//!
//! - the history of a key is not linearizable, or an answer is not what the log says;
//! - an acknowledged write is missing, or one happened twice, or though it was refused;
//! - a watch repeats, skips or reorders a change, or a bookmark runs ahead of it;
//! - two members commit different entries, or differ in a byte after the same entry;
//! - no write succeeds soon after the last fault, or a member or a watch stays behind.
//!
//! | file | what it holds |
//! |---|---|
//! | `world`, `member` | time, network, threads in turn; what one member is made of |
//! | `faults`, `chaos` | what goes wrong, and a run of a seed |
//! | `client`, `watching` | who uses the store, and what they must have been told |
//! | `truth`, `linear` | what really happened; whether a history can have an order |
//! | `others`, `corners`, `scene` | a test for each fault that stores have had, and its words |
//! | `losses` | members that are gone for good, or come back with nothing |
//!
//! `cargo test --lib store::sim` runs [`SEEDS`] of them. More: `SIM_SEEDS=10000`. A failure names its
//! seed, and `SIM_SEED=n cargo test --lib store::sim::seeds -- --nocapture` runs that one again, step
//! by step the same, and tells what happens.

mod chaos;
mod client;
mod edge_cases;
mod etcd_regressions;
mod faults;
mod helpers;
mod linearizability;
mod member;
mod member_loss;
mod oracle;
mod watch_client;
mod world;

use std::panic::AssertUnwindSafe;

/// How many seeds a test run takes.
const SEEDS: u64 = 500;

/// Three members, and every third time five.
fn size(seed: u64) -> u64 {
    if seed.is_multiple_of(3) { 5 } else { 3 }
}

fn from_environment(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name}={value} is no number")))
}

#[test]
fn seeds_keep_every_promise() {
    if let Some(seed) = from_environment("SIM_SEED") {
        chaos::run(seed, size(seed), true);
        return;
    }
    let (mut answered, mut asked, mut steps, mut changes) = (0, 0, 0, 0);
    for seed in 0..from_environment("SIM_SEEDS").unwrap_or(SEEDS) {
        let run =
            std::panic::catch_unwind(AssertUnwindSafe(|| chaos::run(seed, size(seed), false)));
        let Ok(outcome) = run else {
            panic!(
                "seed {seed} fails: \
                 SIM_SEED={seed} cargo test --lib store::sim::seeds -- --nocapture"
            );
        };
        answered += outcome.requests.0;
        asked += outcome.requests.1;
        steps += outcome.trace.len();
        changes += outcome.revision;
    }
    println!("{steps} steps, {asked} requests, {answered} answered, {changes} changes");
    // A run in which nothing gets through would prove nothing.
    assert!(answered * 2 > asked, "{answered} of {asked} requests were answered");
}

#[test]
fn a_seed_runs_the_same_way_twice() {
    for seed in [3, 4] {
        let [first, second] = [(); 2].map(|()| chaos::run(seed, size(seed), false).trace);
        let step = first.iter().zip(&second).position(|(one, other)| one != other);
        assert_eq!(step, None, "seed {seed} differs from this step on");
        assert_eq!(first.len(), second.len());
    }
}
