//! Tests of the review of a new silence, and of the removal of ended ones.

use super::*;
use crate::model::alerting::{PreparedSilence, SilenceReview};

fn review(rules: &Fixture, home: &str, matchers: Json, seconds: u64) -> SilenceReview {
    let request = json!({"matchers": matchers, "seconds": seconds}).to_string();
    review_silence(&rules.context.status, home, &request, &|_| true)
}

fn accepted(review: SilenceReview) -> PreparedSilence {
    match review {
        SilenceReview::Accepted(prepared) => prepared,
        SilenceReview::Refused(reason) => panic!("{reason}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_silence_that_cannot_work_is_refused_with_the_reason() {
    let rules = Fixture::with_options(&[], RuleOptions::default());
    let labels = json!({"namespace": "shop"});
    let rule = |name: &str, query: &str| json!({"alert": name, "expr": query, "labels": labels});
    rules.put_rules("monitoring", json!([rule("Admin", "vector(1)"), rule("Quiet", "nothing")]));
    rules.put_rules("shop", json!([rule("Own", "vector(1)")]));
    rules.at(40).await;

    for (matchers, seconds, expected) in [
        (json!({"alertname": "Admin"}), 60, "administrator's rule"),
        (json!({"alertname": "Quiet"}), 60, "administrator's rule"),
        (json!({"alertname": "KubeNodeNotReady"}), 60, "about the cluster"),
        (json!({"namespace": "blog"}), 60, "only the alerts about shop"),
        (json!({}), 60, "at least one label"),
        (json!({"pod": "a".repeat(3000)}), 60, "2048 bytes"),
        (json!({"pod": "a"}), 0, "between a second and a year"),
        (json!({"pod": "a"}), u64::MAX, "between a second and a year"),
    ] {
        let answer = review(&rules, "shop", matchers, seconds);
        let is_expected =
            matches!(&answer, SilenceReview::Refused(text) if text.contains(expected));
        assert!(is_expected, "{expected}: {answer:?}");
    }

    for (home, matchers, expected) in [
        ("kube-system", json!({"alertname": "Admin", "namespace": "shop"}), [1, 0]),
        ("kube-system", json!({"alertname": "KubeNodeNotReady"}), [0, 0]),
        ("shop", json!({"namespace": "shop"}), [1, 1]),
        ("shop", json!({"alertname": "VolumeFillsDisk"}), [0, 0]),
        ("shop", json!({"alertname": "AddedLater"}), [0, 0]),
    ] {
        let prepared = accepted(review(&rules, home, matchers, 60));
        assert_eq!([prepared.covered, prepared.uncovered], expected, "{prepared:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_computes_the_end_of_a_silence_and_removes_it_afterwards() {
    let rules = Fixture::start(&[]);
    rules.at(10).await;

    for (name, seconds) in [("silence-short", 100), ("silence-long", 1000), ("settings", 100)] {
        let mut prepared = accepted(review(&rules, "shop", json!({"pod": "a"}), seconds));
        assert_eq!(prepared.ends_at.as_second(), START / 1000 + 10 + seconds as i64);
        prepared.object["metadata"]["name"] = name.into();
        rules.api.put(&ConfigMap::gvr(), prepared.object);
    }

    for (seconds, expected) in
        [(100, "settings silence-long silence-short"), (180, "settings silence-long")]
    {
        rules.at(seconds).await;
        let all = rules.api.all(&ConfigMap::gvr());
        let names: Vec<_> = all.iter().filter_map(|one| one["metadata"]["name"].as_str()).collect();
        assert_eq!(names.join(" "), expected);
    }
}
