//! Tests of the state machine: determinism, serialization, reads at past revisions, comparisons, fencing
//! by Raft term, and inserting the revision into values.

use super::*;
use crate::store::condition::Nested;
use crate::store::encoding::rows::{self, RowChange, StateLoader, Table};

const SPACE: Keyspace = Keyspace::Kubernetes;

fn key_bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Applies one transaction as the next log entry of term 1.
fn run(state: &mut State, txn: Txn) -> Result<TxnReply, Error> {
    apply_txn_in_term(state, 1, txn)
}

fn apply_txn_in_term(state: &mut State, term: u64, txn: Txn) -> Result<TxnReply, Error> {
    let command = Command { compact: Vec::new(), txns: vec![txn] };
    let mut applied = AppliedEffects::default();
    apply(state, (state.index + 1, term), Some(command), &mut applied);
    applied.outcomes.remove(0)
}

fn put(state: &mut State, name: &str, value: &str) -> u64 {
    let op = Op::put(name.to_owned(), value.to_owned());
    run(state, Txn::new(SPACE).then(op)).unwrap().revision
}

fn compact(state: &mut State, revision: u64) {
    let command = Command { compact: vec![(SPACE, revision)], txns: Vec::new() };
    apply(state, (state.index + 1, 1), Some(command), &mut AppliedEffects::default());
}

fn dump_state_rows(state: &State) -> Vec<(Table, Vec<u8>, Vec<u8>)> {
    let mut all = Vec::new();
    rows::emit_all_rows(state, |row| match row {
        RowChange::Put(table, key, value) => all.push((table, key, value)),
        _ => panic!("a full dump contains only puts"),
    });
    all
}

fn round_trip_through_rows(state: &State) -> State {
    let mut loader = StateLoader::default();
    for (table, key, value) in dump_state_rows(state) {
        loader.load_row(table, &key, &value).unwrap();
    }
    loader.finish().unwrap().unwrap()
}

/// Generates pseudo-random commands of all kinds on a few keys.
fn random_commands(seed: u64, count: usize) -> Vec<Command> {
    let mut random = seed;
    let mut next = move |below: u64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (random >> 33) % below
    };
    let mut commands = Vec::new();
    for number in 0..count as u64 {
        let mut command = Command::default();
        if next(10) == 0 {
            command.compact.push((SPACE, number / 2));
        }
        for _ in 0..next(4) {
            let mut txn = Txn::new(Keyspace::ALL[next(3) as usize]);
            let name = |n: u64| key_bytes(&format!("k/{n}"));
            txn.request_id = (next(5) == 0).then(|| u128::from(next(30)));
            txn.term = (next(10) == 0).then_some(2);
            if next(2) == 0 {
                let equals = next(4) * next(20);
                txn = txn.when(Compare::ModRevision { key: name(next(8)), equals });
            }
            for _ in 0..next(4) {
                let op = match next(if txn.keyspace == Keyspace::Etcd { 9 } else { 5 }) {
                    0 => Op::Delete { key: name(next(8)) },
                    1 => Op::DeleteRange { range: KeyRange::between("k/2", "k/4") },
                    2 => Op::Get { key: name(next(8)) },
                    5 => Op::PutLeased {
                        key: name(next(8)),
                        value: (next(3) > 0).then(|| key_bytes(&format!("leased {number}"))),
                        lease: (next(3) > 0).then(|| next(4) as i64),
                    },
                    6 => Op::Nested(Box::new(Nested {
                        compares: vec![Compare::Version { key: name(next(8)), equals: next(3) }],
                        success: vec![Op::delete(name(next(8))), Op::put(name(next(8)), "nested")],
                        failure: vec![Op::put(name(next(8)), "other")],
                    })),
                    7 => Op::Compact { revision: number / 3 },
                    _ => Op::Put {
                        key: name(next(8)),
                        value: key_bytes(&format!("value {number}")),
                        slot: (next(2) == 0).then_some(3),
                        expires_at_ms: (next(3) == 0).then_some(number),
                    },
                };
                txn = if next(4) == 0 { txn.otherwise(op) } else { txn.then(op) };
            }
            if txn.keyspace == Keyspace::Etcd && next(2) == 0 {
                let id = 1 + next(3) as i64;
                let op = match next(3) {
                    0 => LeaseOp::Grant { id, ttl: 60 },
                    1 => LeaseOp::Renew { id },
                    _ => LeaseOp::Revoke { id, renewed: None },
                };
                txn = Txn::new(Keyspace::Etcd).then(Op::Lease(op));
            }
            command.txns.push(txn);
        }
        commands.push(command);
    }
    commands
}

#[test]
fn same_log_gives_identical_rows_across_restarts() {
    for seed in 0..20 {
        let (mut left, mut right) = (State::default(), State::default());
        for (number, command) in random_commands(seed, 200).into_iter().enumerate() {
            let position = (number as u64 + 1, 1);
            let (mut one, mut two) = (AppliedEffects::default(), AppliedEffects::default());
            apply(&mut left, position, Some(command.clone()), &mut one);
            apply(&mut right, position, Some(command), &mut two);
            assert_eq!(one.events, two.events);
            if number % 17 == 0 {
                right = round_trip_through_rows(&right);
            }
        }
        assert_eq!(dump_state_rows(&left), dump_state_rows(&right), "seed {seed}");
        assert!(round_trip_through_rows(&left) == left, "seed {seed}");
    }
}

#[test]
fn incremental_rows_match_a_full_dump() {
    let mut state = State::default();
    let mut disk = std::collections::BTreeMap::new();
    for (number, command) in random_commands(7, 300).into_iter().enumerate() {
        let mut applied = AppliedEffects::default();
        apply(&mut state, (number as u64 + 1, 1), Some(command), &mut applied);
        rows::emit_changed_rows(&state, &applied, |row| match row {
            RowChange::Put(table, key, value) => {
                disk.insert((table, key), value);
            }
            RowChange::Delete(table, key) => {
                disk.remove(&(table, key));
            }
            RowChange::DeleteRange(table, from, to) => {
                disk.retain(|(t, key), _| *t != table || *key < from || *key >= to);
            }
        });
    }
    let mut complete = dump_state_rows(&state);
    complete.sort();
    let disk: Vec<_> = disk.into_iter().map(|((t, key), value)| (t, key, value)).collect();
    assert_eq!(disk, complete);
}

#[test]
fn every_uncompacted_revision_can_be_read() {
    let mut state = State::default();
    let mut seen = vec![(1, state.keyspace_state(SPACE).map.clone())];
    for round in 0..30 {
        let name = format!("k{}", round % 7);
        let txn = match round % 5 {
            4 => Txn::new(SPACE).then(Op::delete(name)),
            _ => Txn::new(SPACE).then(Op::put(name, format!("{round}"))),
        };
        let revision = run(&mut state, txn).unwrap().revision;
        seen.push((revision, state.keyspace_state(SPACE).map.clone()));
    }
    for (revision, map) in &seen {
        assert!(
            state.keyspace_state(SPACE).entries_at_revision(*revision) == *map,
            "revision {revision}"
        );
    }
    compact(&mut state, 12);
    assert_eq!(state.keyspace_state(SPACE).compacted, 12);
    for (revision, map) in seen.iter().filter(|(revision, _)| *revision >= 12) {
        assert!(
            state.keyspace_state(SPACE).entries_at_revision(*revision) == *map,
            "revision {revision}"
        );
    }
    let kept: usize = state
        .keyspace_state(SPACE)
        .history
        .iter()
        .map(|(_, event)| Event::estimated_size(event))
        .sum();
    assert_eq!(state.keyspace_state(SPACE).history_bytes, kept);
}

#[test]
fn only_changed_keys_increment_the_revision() {
    let mut state = State::default();
    let txn = Txn::new(SPACE).then(Op::put("a", "1")).then(Op::put("b", "1"));
    assert_eq!(run(&mut state, txn.clone()).unwrap().revision, 3);
    assert_eq!(run(&mut state, Txn::new(SPACE).then(Op::delete("c"))).unwrap().revision, 3);
    let all = Txn::new(SPACE).then(Op::DeleteRange { range: KeyRange::all() });
    assert_eq!(run(&mut state, all.clone()).unwrap().revision, 5);
    assert_eq!(run(&mut state, all).unwrap().revision, 5);
    let etcd = Txn { keyspace: Keyspace::Etcd, ..txn };
    assert_eq!(run(&mut state, etcd).unwrap().revision, 2);
    assert_eq!(state.keyspace_state(Keyspace::Etcd).history.len(), 2);
    assert_eq!(state.keyspace_state(SPACE).revision, 5);
}

#[test]
fn versions_count_writes_since_creation() {
    let mut state = State::default();
    put(&mut state, "a", "1");
    put(&mut state, "a", "2");
    let entry = state.keyspace_state(SPACE).get(b"a").unwrap();
    assert_eq!((entry.create_revision, entry.mod_revision, entry.version), (2, 3, 2));
    run(&mut state, Txn::new(SPACE).then(Op::delete("a"))).unwrap();
    put(&mut state, "a", "3");
    let entry = state.keyspace_state(SPACE).get(b"a").unwrap();
    assert_eq!((entry.create_revision, entry.mod_revision, entry.version), (5, 5, 1));
}

#[test]
fn failed_comparison_takes_the_failure_branch_and_reports_conflicts() {
    let mut state = State::default();
    put(&mut state, "a", "1");
    let txn = Txn::new(SPACE)
        .when(Compare::ModRevision { key: key_bytes("a"), equals: 9 })
        .when(Compare::ModRevision { key: key_bytes("b"), equals: 0 })
        .when(Compare::RangeEmpty { range: KeyRange::prefix("a") })
        .then(Op::put("a", "2"))
        .otherwise(Op::Get { key: key_bytes("a") });
    let reply = run(&mut state, txn).unwrap();
    assert!(!reply.succeeded);
    assert_eq!(reply.revision, 2);
    let current = state.keyspace_state(SPACE).get(b"a");
    assert_eq!(
        reply.conflicts,
        [(key_bytes("a"), current.clone()), (key_bytes("a"), current.clone())]
    );
    assert_eq!(reply.results, [OpResult::Get { entry: current }]);
    let holds = Txn::new(SPACE)
        .when(Compare::Value { key: key_bytes("a"), equals: key_bytes("1") })
        .when(Compare::Version { key: key_bytes("a"), equals: 1 })
        .when(Compare::CreateRevision { key: key_bytes("a"), equals: 2 })
        .then(Op::put("a", "2"));
    assert!(run(&mut state, holds).unwrap().succeeded);
}

#[test]
fn transaction_fenced_to_another_term_changes_nothing() {
    let mut state = State::default();
    let txn = Txn::new(SPACE).then(Op::put("a", "1")).in_term(3);
    let refused = apply_txn_in_term(&mut state, 4, txn.clone());
    assert!(matches!(refused, Err(Error::Fenced { expected: 3, current: 4 })));
    assert_eq!(state.keyspace_state(SPACE).revision, 1);
    assert_eq!(apply_txn_in_term(&mut state, 3, txn).unwrap().revision, 2);
}

#[test]
fn duplicate_request_is_ignored_until_its_id_is_evicted() {
    let mut state = State::default();
    let mut txn = Txn::new(SPACE).then(Op::put("a", "1"));
    txn.request_id = Some(7);
    let first = run(&mut state, txn.clone()).unwrap();
    let second = run(&mut state, txn.clone()).unwrap();
    assert_eq!((first.revision, first.repeated), (2, false));
    assert_eq!((second.revision, second.repeated, second.succeeded), (2, true, true));
    for id in 0..REQUEST_IDS_MAX as u128 {
        let mut other = Txn::new(SPACE);
        other.request_id = Some(1_000 + id);
        run(&mut state, other).unwrap();
    }
    assert_eq!(state.requests.len(), REQUEST_IDS_MAX);
    assert!(!run(&mut state, txn).unwrap().repeated);
}

#[test]
fn slot_holds_revisions_of_any_length() {
    let mut state = State::default();
    let with_slot = |slot| {
        Txn::new(SPACE).then(Op::Put {
            key: key_bytes("a"),
            value: key_bytes(r#"{"rv":""}"#),
            slot: Some(slot),
            expires_at_ms: None,
        })
    };
    for revision in 2..=12 {
        let reply = run(&mut state, with_slot(7)).unwrap();
        let OpResult::Put { entry, prev } = &reply.results[0] else { panic!("not a put") };
        assert_eq!(entry.value, format!(r#"{{"rv":"{revision}"}}"#));
        assert_eq!(prev.is_some(), revision > 2);
    }
    let entry = state.keyspace_state(SPACE).get(b"a").unwrap();
    assert_eq!(entry.value_at_revision(9), r#"{"rv":"9"}"#);
    assert_eq!(entry.value_at_revision(1_000), r#"{"rv":"1000"}"#);
    assert!(matches!(run(&mut state, with_slot(10)), Err(Error::Invalid(_))));
    assert_eq!(state.keyspace_state(SPACE).revision, 12);
}

#[test]
fn loader_detects_missing_rows() {
    let mut state = State::default();
    put(&mut state, "a", "1");
    put(&mut state, "a", "2");
    let load = |skip: Table| {
        let mut loader = StateLoader::default();
        for (table, key, value) in dump_state_rows(&state) {
            if table != skip {
                loader.load_row(table, &key, &value).unwrap();
            }
        }
        loader.finish()
    };
    assert!(matches!(load(Table::Meta), Err(Error::Corrupt(_))));
    assert!(matches!(load(Table::State), Err(Error::Corrupt(_))));
}

#[test]
fn state_round_trips_in_chunks_of_any_size() {
    let mut state = State::default();
    for command in random_commands(5, 300) {
        let position = (state.index + 1, 1);
        apply(&mut state, position, Some(command), &mut AppliedEffects::default());
    }
    for id in 10..30 {
        let grant = Op::Lease(LeaseOp::Grant { id, ttl: 60 });
        run(&mut state, Txn::new(Keyspace::Etcd).then(grant)).unwrap();
    }
    let rows = |space: &KeyspaceState| space.map.len() + space.history.len();
    let rows = state.spaces.iter().map(rows).sum::<usize>() + state.leases.iter().count();
    for size in [1, 100, 10_000, usize::MAX] {
        let (mut loader, mut next, mut chunks) = (StateLoader::default(), Some(Vec::new()), 0);
        while let Some(from) = next {
            let chunk;
            (chunk, next) = rows::serialize_row_page(&state, &from, size).unwrap();
            loader.load_serialized_rows(&chunk).unwrap();
            chunks += 1;
        }
        assert!(loader.finish().unwrap().unwrap() == state, "in {chunks} pieces");
        assert!(size > 1 || chunks == rows + 1, "{chunks} pieces of {rows} rows");
    }
}
