//! Tests of pools, charges and turns.

use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;

const MEMORY: Resource = Resource::Bytes("memory for routes");

#[test]
fn a_refusal_names_the_limit_and_charges_nothing() {
    let pool = Pool::new(MEMORY, 64 * MIB, 8 * MIB);
    let pear = Tenant::namespace("pear");

    let mut first = pool.open(&pear).limited_to(6 * MIB);
    first.add(5 * MIB).unwrap();
    assert_eq!(
        first.add_each(usize::MAX, 2).unwrap_err().to_string(),
        "it needs more than 6 MiB of memory for routes; make it smaller or split it"
    );
    assert_eq!(
        pool.charge(&pear, 4 * MIB).unwrap_err().to_string(),
        "namespace \"pear\" would exceed its share of 8 MiB of memory for routes"
    );
    assert_eq!(pool.held_by(&pear), 5 * MIB);

    drop(first);
    assert_eq!(pool.held_by(&pear), 0);
}

#[test]
fn large_tenants_leave_room_for_small_ones_and_the_system() {
    let pool = Pool::new(Resource::Count("requests"), 128, 32);
    let mut held = Vec::new();
    for name in ["a", "b", "c", "d", "e"] {
        while let Ok(charge) = pool.charge(&Tenant::user(name), 1) {
            held.push(charge);
        }
    }

    assert_eq!(held.len(), 3 * 32 + 2 * 2);
    assert!(pool.charge(&Tenant::user("late"), 2).is_ok());
    assert!(pool.charge(&Tenant::System, 1000).is_ok());
}

#[test]
fn random_charges_never_exceed_a_limit_or_leak() {
    let mut random = StdRng::seed_from_u64(1);
    let pool = Pool::new(MEMORY, 1000, 300);
    let tenants = ["a", "b", "c", "d", "e", "f"].map(Tenant::namespace);
    let mut charges = Vec::from_iter((0..24).map(|index| pool.open(&tenants[index % 6])));

    for _ in 0..5000 {
        let index = random.random_range(0..charges.len());
        let amount = random.random_range(0..100);
        match random.random_range(0..4) {
            0 => charges[index] = pool.open(&tenants[index % 6]),
            1 => charges[index].release(amount),
            _ => _ = charges[index].add(amount),
        }

        let held = tenants.each_ref().map(|tenant| pool.held_by(tenant));
        let sum: usize = held.iter().sum();
        assert_eq!(sum, charges.iter().map(Charge::amount).sum::<usize>());
        assert!(sum <= 1000 && held.iter().all(|held| *held <= 300));
    }
}

#[test]
fn service_accounts_share_their_namespace_and_administrators_are_exempt() {
    let groups = ["system:authenticated"];

    assert_eq!(Tenant::caller("system:serviceaccount:pear:a", &groups), Tenant::namespace("pear"));
    assert_eq!(Tenant::caller("pat", &groups), Tenant::user("pat"));
    assert_eq!(Tenant::caller("admin", &["system:masters"]), Tenant::System);
}

#[tokio::test(start_paused = true)]
async fn turns_go_to_the_tenant_that_has_used_least() {
    async fn work(turns: &Turns, name: &str, seconds: u64, order: &Mutex<String>) {
        let _turn = turns.acquire(&Tenant::user(name)).await;
        order.lock().push_str(name);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }

    let turns = Turns::new(1);
    let order = Mutex::new(String::new());
    let slow = (0..3).map(|_| work(&turns, "S", 10, &order));
    let quick = (0..4).map(|_| work(&turns, "q", 4, &order));
    join_all(slow.chain(quick)).await;

    assert_eq!(*order.lock(), "SqqqSqS");
}

#[tokio::test]
async fn one_tenant_leaves_a_turn_free_and_a_cancelled_waiter_holds_none() {
    let turns = Turns::new(2);
    let pear = Tenant::namespace("pear");
    let plum = Tenant::namespace("plum");

    let first = turns.acquire(&pear).await;
    assert!(turns.acquire(&pear).now_or_never().is_none());
    let _other = turns.acquire(&plum).now_or_never().expect("a turn is free");

    let mut second = pin!(turns.acquire(&pear));
    assert!(futures::poll!(second.as_mut()).is_pending());
    drop(first);
    assert!(futures::poll!(second).is_ready());
}
