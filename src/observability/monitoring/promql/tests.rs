//! Tests of the engine: scripts of queries and their results, errors and limits.

use std::time::Duration;

use super::test_script::{self, Dataset, Outcome};
use super::*;

#[test]
fn queries_give_the_results_in_the_script() {
    let script = include_str!("cases.test");
    let (counts, failures) = test_script::run(script);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(Vec::from_iter(counts), [(Outcome::Passed, script.matches("\neval ").count())]);
}

#[test]
#[ignore = "set PROMQL_TESTDATA to promql/promqltest/testdata in a checkout of Prometheus"]
fn prometheus_test_data_passes() {
    let directory = std::env::var("PROMQL_TESTDATA").expect("PROMQL_TESTDATA");
    let mut paths: Vec<_> =
        std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let (mut totals, mut all_failures) = (std::collections::BTreeMap::new(), 0);
    for path in paths {
        let (counts, failures) = test_script::run(&std::fs::read_to_string(&path).unwrap());
        println!("{}: {counts:?}", path.file_name().unwrap().display());
        failures.iter().for_each(|failure| println!("{failure}"));
        counts
            .into_iter()
            .for_each(|(outcome, count)| *totals.entry(outcome).or_insert(0) += count);
        all_failures += failures.len();
    }
    println!("total: {totals:?}, {all_failures} failed");
    assert!(all_failures == 0 && totals.contains_key(&Outcome::Passed));
}

fn run(text: &str, steps: Steps) -> Result<Output> {
    let mut data = Dataset::default();
    data.load("up{job=\"a\"} 1x20", 60_000);
    data.load("up{job=\"b\"} 0x20", 60_000);
    data.evaluate(&parse(text)?, steps, &Visibility::All)
}

fn error(text: &str) -> String {
    run(text, Steps::instant(600_000)).expect_err(text).to_string()
}

#[test]
fn errors_say_what_is_wrong_and_where() {
    for (query, expected) in [
        ("", "no expression found"),
        ("sum(up", "1:4: parse error: missing \")\""),
        ("up up", "1:4: parse error: unexpected identifier \"up\""),
        ("up +\n  * 2", "2:3: parse error: unexpected \"*\""),
        ("sum by (job) (up) / on (job) group_left (x) up /", "1:49: parse error: unexpected end"),
        ("up = 1", "1:4: parse error: unexpected \"=\""),
        ("up{job=a}", "1:8: parse error: expected a label value in quotes"),
        ("up{job}", "1:7: parse error: expected =, !=, =~ or !~"),
        ("up{a=\"1\" or b=\"2\"}", "1:10: parse error: unexpected identifier \"or\""),
        ("up{job=~\"(\"}", "1:9: parse error: "),
        ("up{job=~\"\\d\"}", "write a backslash as \\\\"),
        ("up{__name__=\"x\"}", "metric name must not be set twice"),
        ("{job=~\".*\"}", "at least one non-empty matcher"),
        ("rate(up[$__rate_interval])", "1:9: parse error: unexpected character: '$'"),
        ("rate(up[5x])", "bad number or duration syntax: \"5x\""),
        ("rate(up[])", "expected a duration"),
        ("rate(up[0s])", "duration must be greater than 0"),
        ("rate(up[1/0])", "duration is NaN or infinite"),
        ("up offset 1e300", "duration is out of range"),
        ("up @ 1e16", "out of range"),
        ("rate(up)", "expected type matrix"),
        ("ln(0)", "expected type vector"),
        ("nothing(up)", "unknown function"),
        ("1 + sort_by_label(up, \"job\")", "1:5: parse error: sort_by_label() is experimental"),
        ("limitk(1, up)", "limitk() is experimental"),
        ("up + fill(0) up", "the fill modifier is experimental"),
        ("rate(up[5m] anchored)", "the anchored modifier is not supported"),
    ] {
        assert!(error(query).contains(expected), "{query}: {}", error(query));
    }
    let range = Steps::range(0, 60_000, 1000).unwrap();
    assert!(matches!(run("up[5m]", range), Err(Error::Invalid(_))));
    assert!(Steps::range(0, 11_001, 1).is_err() && Steps::range(1, 0, 1).is_err());
    assert!(Steps::range(i64::MIN, i64::MAX, i64::MAX).and_then(|all| run("up", all)).is_err());
}

#[test]
fn queries_past_a_limit_are_refused() {
    assert!(error("max_over_time(vector(1)[200y:1ms])").contains("too many samples"));
    let doubling = (0..30).fold("up".to_owned(), |inner, _| {
        format!("label_join({inner}, \"job\", \"\", \"job\", \"job\")")
    });
    assert!(error(&doubling).contains("label value could be longer"));
    assert!(error(&format!("up{{job=\"{}\"}}", "a".repeat(70_000))).contains("longer than"));
    let selectors: Vec<String> = (0..130).map(|index| format!("up offset {index}")).collect();
    assert!(error(&selectors.join(" + ")).contains("different selectors"));

    let limits = Limits { samples_max: 1000, deadline: Instant::now() - Duration::from_secs(1) };
    let late = parse("1 + 1").unwrap().evaluate(Steps::instant(0), Vec::new(), &limits);
    assert_eq!(late.unwrap_err(), Error::Timeout);
}

#[test]
fn all_regular_expressions_of_a_query_have_one_budget() {
    let replace = |length: usize| format!(r#"label_replace(a, "a", "", "a", "\\pL{{{length}}}")"#);
    assert!(parse(&replace(30)).is_ok());

    let many = Vec::from_iter((30..100).map(replace)).join(" or ");
    assert!(matches!(parse(&many), Err(Error::TooLarge(_))));

    let folded = format!(r#"a{{a=~"(?i){}"}}"#, r"\\p{Any}".repeat(100));
    assert!(error(&folded).contains("more than 16 MiB"));

    // Grafana writes the selected values of a variable as one alternation.
    let pods = Vec::from_iter((0..2000).map(|index| format!("checkout-5d9f7c-{index:05}")));
    assert!(parse(&format!(r#"a{{pod=~"{}", id=~"\\w{{36}}"}}"#, pods.join("|"))).is_ok());
}

#[test]
fn the_deepest_queries_fit_half_of_a_thread_stack() {
    let nest =
        |before: &str, after: &str, depth| before.repeat(depth) + "up" + &after.repeat(depth);
    let check = move || {
        for (before, after) in [
            ("(", ")"),
            ("-", ""),
            ("sum(", ")"),
            ("abs(", ")"),
            ("up + ", ""),
            ("up ^ ", ""),
            ("last_over_time(", "[1m:])"),
        ] {
            assert!(error(&nest(before, after, 2000)).contains("levels"), "{before}");
            let deepest = (1..200).rev().find(|depth| parse(&nest(before, after, *depth)).is_ok());
            assert!(deepest.unwrap() >= 75, "{before}");
            run(&nest(before, after, deepest.unwrap()), Steps::instant(600_000)).unwrap();
        }
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(check).unwrap().join().unwrap();
}

#[test]
fn selections_are_shared_and_thinned() {
    let query = parse("a / a + rate(b[1m] offset 1h) + rate(c[2h])").unwrap();
    let steps = Steps::range(10_000_000, 20_000_000, 3_600_000).unwrap();
    let selections = query.selections(steps, &Visibility::All).unwrap();
    let summary: Vec<_> = (selections.iter())
        .map(|one| {
            (one.start, one.end, one.windows.map(|windows| (windows.length, windows.last_only)))
        })
        .collect();
    let expected = [
        (9_700_001, 17_200_000, Some((300_000, true))),
        (6_340_001, 13_600_000, Some((60_000, false))),
        (2_800_001, 17_200_000, None),
    ];
    assert_eq!(summary, expected);
}

#[test]
fn only_plain_selectors_are_series_selectors() {
    assert_eq!(parse_selector("up{job!=\"a\"}").unwrap().len(), 2);
    for other in ["up offset 1m", "up[1m]", "sum(up)", "{}"] {
        assert!(parse_selector(other).is_err(), "{other}");
    }
}

#[test]
fn values_and_durations_have_the_syntax_of_prometheus() {
    let values = [0.0, -1.5, 1e20, 1e21, 1.5e-7, f64::NAN, f64::INFINITY, f64::NEG_INFINITY];
    let expected =
        ["0", "-1.5", "100000000000000000000", "1e+21", "1.5e-07", "NaN", "+Inf", "-Inf"];
    assert_eq!(values.map(format_value), expected);
    assert_eq!(["0", "1d12h", "1m500ms"].map(parse_duration), [Ok(0), Ok(129_600_000), Ok(60_500)]);
    for invalid in ["", "5", "m", "1.5h", "1s1m", "1m1m", "-1s", "1m5", "300y"] {
        assert!(parse_duration(invalid).is_err(), "{invalid}");
    }
}

mod fuzz {
    use super::*;

    #[test]
    fn promql() {
        let corpus = [
            "sum by (job) (rate(up{job=~\"a|b\"}[5m] offset 1m)) / on (job) group_left (x) up > bool 0.5",
            "quantile_over_time(0.5, (up @ end())[2m+1m:30s]) or topk(1, -up) # comment",
            "histogram_quantile(0.9, label_replace(up, 'le', `$1`, \"job\", \"(.*)\"))",
            "count_values(\"v\", clamp(up, 0, time())) unless absent(round(up, scalar(up)))",
        ];
        let words = [
            "(", ")", "[", "]", "{", "}", ",", ":", "\"", "-", "@", " offset ", "NaN", "1e18", "0",
            "é", "step()", " by ",
        ];
        crate::stdx::testing::fuzz::run(&corpus, &words, |input| {
            let steps = Steps { start: 0, end: 600_000, step: 200_000 };
            run(&String::from_utf8_lossy(input), steps).is_ok()
        });
    }
}
