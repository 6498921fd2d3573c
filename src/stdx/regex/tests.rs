//! Tests of the syntax and of the cost of users' regular expressions.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::*;
use crate::stdx::budget::{MIB, Resource};

fn budget(limit: usize) -> Charge {
    Charge::standalone(Resource::Bytes("memory"), limit)
}

#[test]
fn patterns_follow_go_syntax() {
    let options = Options { anchored: true, dot_matches_newline: true, ..Options::default() };
    for (pattern, matching, other) in [
        ("a|b", "b", "ab"),
        ("", "", "a"),
        ("a.c", "a\nc", "ac"),
        (r"\d{2}", "42", "٤٢"),
        (r"/users/{id}", "/users/{id}", "/users/1"),
        (r"[\w[-]+", "a[-", "a]"),
        (r"[^])]x", "ax", ")x"),
        (r"[[:alpha:]&]+", "a&", "1"),
        (r"\Qa.b\E\p{Han}", "a.b中", "axb中"),
        (r"\<a\>", "<a>", "a"),
    ] {
        let regex = Regex::compile(pattern, options, &mut budget(MIB)).unwrap();
        assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
    }

    for invalid in ["a)|(b", "(a", "[a", "a\\"] {
        let result = Regex::compile(invalid, options, &mut budget(MIB));
        assert!(matches!(result, Err(Error::Syntax(_))), "{invalid}");
    }
}

#[test]
fn ordinary_patterns_are_cheap() {
    let options = Options { case_insensitive: true, ..Options::default() };
    for pattern in [r"^/u/[\w-]{36}", r"\w{36}", r"^/api(/|$)(.*)", r"\S+@\S+\.com"] {
        Regex::compile(pattern, options, &mut budget(64 * KIB)).expect(pattern);
    }
}

#[test]
fn expensive_patterns_are_refused_and_leave_no_charge() {
    for pattern in [
        r"\pL{1000}".to_owned(),
        "((a{1000}){1000}){1000}".to_owned(),
        format!("(?i){}", r"\p{Any}".repeat(100)),
        format!("(?i){}", r"[a\S]".repeat(100)),
        format!("(?i){}", r"[\x00-\x{10FFFF}]".repeat(100)),
        "(.)".repeat(1000),
    ] {
        let mut charge = budget(16 * MIB);
        let result = Regex::compile(&pattern, Options::default(), &mut charge);

        assert!(matches!(result, Err(Error::TooLarge(_))), "{pattern}");
        assert_eq!(charge.amount(), 0);
    }
}

#[test]
fn the_charge_covers_the_memory_of_random_patterns() {
    let atoms =
        ["a", "é", ".", r"\w", r"\S", r"\pL", "[^/]", "[a-zα-ω]", "(ab|c.)", "(?i:k)", r"\b"];
    let repetitions = ["", "", "*", "+", "?", "{3}", "{2,9}"];
    let mut random = StdRng::seed_from_u64(1);

    for _ in 0..100 {
        let mut pattern = String::new();
        for _ in 0..random.random_range(1..8) {
            pattern.push_str(atoms.choose(&mut random).unwrap());
            pattern.push_str(repetitions.choose(&mut random).unwrap());
        }

        let mut charge = budget(64 * MIB);
        let regex = Regex::compile(&pattern, Options::default(), &mut charge).expect(&pattern);
        let mut cache = regex.create_cache();
        regex.search_captures_with(&mut cache, &"aéabk".into(), &mut regex.create_captures());

        let used = regex.memory_usage() + cache.memory_usage();
        assert!(used <= 2 * charge.amount(), "{pattern}: {used} for {}", charge.amount());
    }
}
