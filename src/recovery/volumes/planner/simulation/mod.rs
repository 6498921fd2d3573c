//! Drives the planner through random histories of a pod with one or two PVCs, and checks after each step
//! that no data is lost or mixed without consent, and that no cluster harms another.
//!
//! | module | purpose |
//! |---|---|
//! | [`world`] | clusters, nodes and copies, and the writes that each copy really has |
//! | [`events`] | what pods, hardware and administrators do, and the copies that release 0.2.0 has left |
//! | [`background`], [`operations`] | ask the planner and act on its answers, as the controllers do |
//! | [`setbacks`] | a second kind of history, with wrong clocks, rollbacks and a repository that loses data |
//! | [`oracle`] | the checks, which never read a lineage, and what no planner can know |
//!
//! `SIM_SEEDS=100000` runs more than [`SEEDS`] seeds, and `SIM_SEED=n` replays one with a trace.

mod background;
mod events;
mod operations;
mod oracle;
mod setbacks;
mod world;

use std::collections::BTreeMap;

use rand::seq::IndexedRandom;

use self::world::World;

const SEEDS: u64 = 500;
const STEPS: usize = 50;

/// It returns `None` if it was impossible, refused or interrupted.
type Step = fn(&mut World) -> Option<()>;

/// The sequences lead to states that single steps would seldom reach. Any step may be left out.
const WEIGHTED_STEPS: &[(u32, &[Step])] = &[
    (10, &[World::back_up]),
    (10, &[World::update_standbys]),
    (4, &[World::expire_backups]),
    (14, &[World::request_restore]),
    (4, &[World::request_move]),
    (2, &[World::drain]),
    (8, &[World::fail_over]),
    (4, &[World::stop_node]),
    (8, &[World::start_node]),
    (4, &[World::lose_data]),
    (2, &[World::accept_empty]),
    (1, &[World::delete_claims]),
    (5, &[World::create_claims]),
    (4, &[World::erase_retained]),
    (2, &[World::change_leader]),
    (3, &[World::take_snapshot]),
    (3, &[World::restore_snapshot]),
    (4, &[World::turn_to_other_cluster]),
    (2, &[World::update_standbys, World::stop_node, World::fail_over]),
    (1, &[World::delete_claims, World::create_claims, World::back_up, World::request_restore]),
    (
        2,
        &[
            World::take_snapshot,
            World::drain,
            World::back_up,
            World::lose_data,
            World::restore_snapshot,
            World::start_node,
        ],
    ),
    (
        2,
        &[
            World::restore_snapshot,
            World::restore_missing,
            World::back_up,
            World::turn_to_other_cluster,
            World::request_restore,
        ],
    ),
];

/// How often each outcome must occur in 100 seeds. A planner that refused everything would lose no data.
const COVERAGE: &[(&str, u64)] = &[
    ("write", 2000),
    ("backup", 200),
    ("interrupted backup", 20),
    ("own backup expired", 35),
    ("inherited backup expired", 2),
    ("standby overwritten", 100),
    ("standby retained", 2),
    ("move", 35),
    ("drain", 20),
    ("failover", 15),
    ("switch of two PVCs", 50),
    ("cancellation before a commit", 10),
    ("leader change before a generation", 15),
    ("restore of a backup", 35),
    ("restore of retained data", 7),
    ("restore of a named copy", 20),
    ("restore of a standby", 1),
    ("question", 20),
    ("no room", 10),
    ("data retired", 40),
    ("retained data expired", 8),
    ("retained data gave way", 8),
    ("preserved copy", 8),
    ("empty volume accepted", 8),
    ("name used again", 40),
    ("verified volume", 60),
    ("volume followed its data", 3),
    ("rehearsal", 15),
    ("start without lineage", 15),
];

fn run(seed: u64, is_traced: bool) -> Vec<&'static str> {
    let mut world = World::new(seed, is_traced);
    world.create_claims();
    if world.one_in(4) {
        world.start_without_lineage();
    }

    // Each seed favours other steps, so that rare ones also follow each other.
    let mut choices = WEIGHTED_STEPS.to_vec();
    choices.iter_mut().filter(|_| world.one_in(4)).for_each(|(weight, _)| *weight *= 5);

    for _ in 0..STEPS {
        let (_, steps) = choices.choose_weighted(&mut world.random, |it| it.0).unwrap();
        for step in *steps {
            // The controllers may not get their turn between two events.
            if !world.one_in(4) {
                world.reconcile();
            }
            world.run_pod();

            world.pass(60);
            if !world.one_in(10) {
                step(&mut world);
            }
            world.survey();
            world.check_pod();
        }
    }

    world.outcomes
}

fn number_in(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect(variable))
}

#[test]
fn recovery_never_makes_things_worse() {
    run_seeds(run, COVERAGE);
}

#[test]
fn no_setback_hides_or_destroys_later_writes() {
    run_seeds(setbacks::run, setbacks::COVERAGE);
}

fn run_seeds(run: fn(u64, bool) -> Vec<&'static str>, coverage: &[(&str, u64)]) {
    if let Some(seed) = number_in("SIM_SEED") {
        run(seed, true);
        return;
    }

    let seeds = number_in("SIM_SEEDS").unwrap_or(SEEDS);
    let mut counts = BTreeMap::<&str, u64>::new();
    for seed in 0..seeds {
        let Ok(outcomes) = std::panic::catch_unwind(|| run(seed, false)) else {
            panic!("replay it with SIM_SEED={seed} cargo test --lib planner::simulation");
        };
        outcomes.into_iter().for_each(|outcome| *counts.entry(outcome).or_default() += 1);
    }

    println!("{counts:#?}");
    for (outcome, least) in coverage {
        let count = counts.get(outcome).copied().unwrap_or(0);
        assert!(count * 100 >= least * seeds, "{outcome:?} occurred only {count} times");
    }
}
