//! Tests of the transaction features that the etcd endpoint needs: range comparisons, nesting, puts that
//! reuse a value or lease, and leases.

use super::*;
use crate::store::condition::{NESTING_MAX, Nested};
use crate::store::encoding::command::Command;
use crate::store::lease::{Lease, LeaseOp};
use crate::store::state::machine::{AppliedEffects, State, apply};
use crate::store::txn::Compare;
use crate::store::txn::{EventKind, Keyspace, OpResult, Txn, TxnReply};

const SPACE: Keyspace = Keyspace::Etcd;

fn key_bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Applies one transaction as the next log entry.
fn run(state: &mut State, txn: Txn) -> Result<TxnReply, Error> {
    let command = Command { compact: Vec::new(), txns: vec![txn] };
    let mut applied = AppliedEffects::default();
    apply(state, (state.index + 1, 1), Some(command), &mut applied);
    applied.outcomes.remove(0)
}

fn put(state: &mut State, name: &str, value: &str) -> u64 {
    let op = Op::put(name.to_owned(), value.to_owned());
    run(state, Txn::new(SPACE).then(op)).unwrap().revision
}

fn apply_lease_op(state: &mut State, op: LeaseOp) -> Option<Lease> {
    let reply = run(state, Txn::new(SPACE).then(Op::Lease(op))).unwrap();
    match reply.results[..] {
        [OpResult::Lease(lease)] => lease,
        _ => panic!("{:?}", reply.results),
    }
}

fn put_with_lease_op(name: &str, value: Option<&str>, lease: Option<i64>) -> Op {
    Op::PutLeased { key: key_bytes(name), value: value.map(key_bytes), lease }
}

#[test]
fn range_comparison_applies_to_every_key() {
    let mut state = State::default();
    put(&mut state, "a1", "x");
    put(&mut state, "a2", "y");
    put(&mut state, "a2", "y");
    let range = |text: &str| KeyRange::prefix(key_bytes(text));
    let mut holds = |range: KeyRange, field: Field, relation| {
        let compare = Compare::Each { range, field, relation };
        run(&mut state, Txn::new(SPACE).when(compare)).unwrap().succeeded
    };
    use Relation::{Equal, Greater, Less, NotEqual};
    assert!(holds(range("a"), Field::Version(0), Greater));
    assert!(!holds(range("a"), Field::Version(1), Equal));
    assert!(holds(range("a"), Field::ModRevision(5), Less));
    assert!(!holds(range("a"), Field::CreateRevision(2), Greater));
    assert!(holds(range("a"), Field::Value(key_bytes("z")), Less));
    assert!(holds(range("a"), Field::Lease(0), Equal));
    // A missing key has zeros in its numeric fields, and even `NotEqual` fails on its value.
    assert!(holds(KeyRange::key("b"), Field::CreateRevision(0), Equal));
    assert!(holds(range("b"), Field::Version(-1), Greater));
    assert!(!holds(KeyRange::key("b"), Field::Value(Bytes::new()), Equal));
    assert!(!holds(KeyRange::key("b"), Field::Value(key_bytes("x")), NotEqual));
}

#[test]
fn nested_comparisons_see_the_state_before_the_transaction() {
    let mut state = State::default();
    let absent = || Compare::Version { key: key_bytes("a"), equals: 0 };
    let inner = |value: &str| Nested {
        compares: vec![absent()],
        success: vec![Op::put(key_bytes("b"), key_bytes(value)), Op::Look { at: None }],
        failure: Vec::new(),
    };
    let outer = Nested {
        compares: vec![absent()],
        success: vec![Op::Nested(Box::new(inner("deep")))],
        failure: Vec::new(),
    };
    let txn = Txn::new(SPACE)
        .then(Op::put("a", "1"))
        .then(Op::Nested(Box::new(outer)))
        .then(Op::Nested(Box::new(inner("flat"))));
    let reply = run(&mut state, txn.clone()).unwrap();
    assert_eq!(reply.revision, 2, "the transaction takes one revision");
    let OpResult::Nested { succeeded: true, results } = &reply.results[1] else { panic!() };
    let OpResult::Nested { succeeded: true, results } = &results[0] else { panic!() };
    let OpResult::Look(view) = &results[1] else { panic!() };
    assert_eq!(
        view.get(b"b").unwrap().value,
        "deep",
        "the view is from that point of the transaction"
    );
    assert_eq!(state.keyspace_state(SPACE).get(b"b").unwrap().value, "flat");
    let reply = run(&mut state, txn).unwrap();
    assert!(matches!(reply.results[2], OpResult::Nested { succeeded: false, .. }));
}

#[test]
fn failed_transaction_makes_no_changes() {
    let mut state = State::default();
    put(&mut state, "a", "1");
    let refused = [
        put_with_lease_op("a", Some("2"), Some(7)),
        put_with_lease_op("b", None, Some(0)),
        put_with_lease_op("b", Some("2"), None),
        Op::Look { at: Some(3) },
        Op::Compact { revision: 9 },
        Op::Compact { revision: 1 },
    ];
    for op in refused {
        let nested = Nested { success: vec![op.clone()], ..Nested::default() };
        for op in [op, Op::Nested(Box::new(nested))] {
            let txn = Txn::new(SPACE).then(Op::put("a", "lost")).then(op.clone());
            assert!(run(&mut state, txn).is_err(), "{op:?}");
            assert_eq!(state.keyspace_state(SPACE).revision, 2);
            assert_eq!(state.keyspace_state(SPACE).get(b"a").unwrap().value, "1");
        }
    }
}

#[test]
fn revoking_a_lease_deletes_its_keys_in_one_revision() {
    let mut state = State::default();
    let granted = apply_lease_op(&mut state, LeaseOp::Grant { id: 7, ttl: 60 }).unwrap();
    assert_eq!(
        apply_lease_op(&mut state, LeaseOp::Grant { id: 7, ttl: 5 }),
        None,
        "the id is in use"
    );
    assert_eq!(state.keyspace_state(SPACE).revision, 1, "a grant does not take a revision");
    for op in
        [put_with_lease_op("a", Some("1"), Some(7)), put_with_lease_op("b", Some("1"), Some(7))]
    {
        run(&mut state, Txn::new(SPACE).then(op)).unwrap();
    }
    run(&mut state, Txn::new(SPACE).then(put_with_lease_op("a", Some("2"), None))).unwrap();
    run(&mut state, Txn::new(SPACE).then(put_with_lease_op("b", None, Some(0)))).unwrap();
    run(&mut state, Txn::new(SPACE).then(put_with_lease_op("c", Some("1"), Some(7)))).unwrap();
    assert_eq!(state.leases.attached_keys(7), ["a", "c"]);
    assert_eq!(state.keyspace_state(SPACE).get(b"b").unwrap().value, "1", "the value is reused");
    // A lease revocation that was decided before the lease's last renewal has no effect.
    let renewed = apply_lease_op(&mut state, LeaseOp::Renew { id: 7 }).unwrap();
    assert!(renewed.renewed > granted.renewed);
    let late = LeaseOp::Revoke { id: 7, renewed: Some(granted.renewed) };
    assert_eq!(apply_lease_op(&mut state, late), None);
    let revision = state.keyspace_state(SPACE).revision;
    let end = LeaseOp::Revoke { id: 7, renewed: Some(renewed.renewed) };
    assert_eq!(apply_lease_op(&mut state, end), Some(renewed));
    let gone = state.keyspace_state(SPACE).history.range((revision + 1, 0)..);
    let gone: Vec<_> = gone.map(|(place, event)| (place.0, event.kind)).collect();
    assert_eq!(gone, [(revision + 1, EventKind::Delete); 2]);
    assert_eq!(state.keyspace_state(SPACE).map.len(), 1);
    assert_eq!(apply_lease_op(&mut state, LeaseOp::Renew { id: 7 }), None);
}

#[test]
fn lease_operation_must_be_alone_and_in_the_etcd_keyspace() {
    let grant = || Op::Lease(LeaseOp::Grant { id: 1, ttl: 9 });
    assert!(Txn::new(SPACE).then(grant()).validate_limits().is_ok());
    assert!(Txn::new(SPACE).then(grant()).then(Op::delete("a")).validate_limits().is_err());
    assert!(Txn::new(Keyspace::Kubernetes).then(grant()).validate_limits().is_err());
    let nested = |op| Op::Nested(Box::new(Nested { success: vec![op], ..Nested::default() }));
    assert!(Txn::new(SPACE).then(nested(grant())).validate_limits().is_err());
    let elsewhere = Txn::new(Keyspace::Internal).then(nested(put_with_lease_op("a", None, None)));
    assert!(elsewhere.validate_limits().is_err());
    let mut deep = Op::Look { at: None };
    for depth in 0..=NESTING_MAX {
        assert!(Txn::new(SPACE).then(deep.clone()).validate_limits().is_ok(), "{depth} deep");
        deep = nested(deep);
    }
    assert!(Txn::new(SPACE).then(deep).validate_limits().is_err());
}
