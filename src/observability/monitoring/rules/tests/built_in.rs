//! When the built-in alerts fire, and when they must not.

use super::{Fixture, RuleOptions};

/// Returns the minutes, of the first 20, at whose end an alert fires.
async fn firing_minutes(series: &[&str]) -> Vec<i64> {
    let rules = Fixture::with_options(series, RuleOptions::default());

    let mut minutes = Vec::new();
    for minute in 1..=20 {
        rules.at(minute * 60).await;
        if rules.states().iter().any(|state| state.ends_with(":firing")) {
            minutes.push(minute);
        }
    }
    minutes
}

async fn site(successes: &str, failures: &str) -> Vec<i64> {
    let route = r#"clusterd_ingress_requests_total{namespace="n", kind="HTTPRoute", name="a""#;
    let successes = format!(r#"{route}, code="2xx"}} {successes}"#);
    let failures = format!(r#"{route}, code="5xx"}} {failures}"#);
    firing_minutes(&[&successes, &failures]).await
}

#[tokio::test(start_paused = true)]
async fn a_site_with_few_requests_fires_but_a_burst_of_errors_does_not() {
    let every_minute = site("9x8 10+1x11", "0+1x8 8x11").await;
    assert!(every_minute.contains(&5) && !every_minute.contains(&11), "{every_minute:?}");

    assert!(site("0x20", "0 1x4 2x4 3x4 4x4").await.contains(&10));
    assert!(site("0+1x20", "0 0 50x18").await.is_empty());
    assert!(site("0x20", "0 0 3x18").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_alert_names_its_site_and_ends_with_its_route_or_namespace() {
    let failing = |name: &str| {
        let labels = format!(r#"namespace="n", kind="Ingress", name="{name}", host="shop.test""#);
        format!(r#"clusterd_ingress_requests_total{{{labels}, code="5xx"}} 0+9x20"#)
    };
    let order = r#"clusterd_background_job_failing{namespace="deleted", name="acme"} 1x20"#;

    let rules = Fixture::with_options(
        &[&failing("web"), &failing("deleted"), order],
        RuleOptions::default(),
    );
    rules.at(10 * 60).await;
    assert_eq!(rules.states(), ["SiteFailing:firing"]);

    let description = rules.alerts()[0]["annotations"]["description"].to_string();
    assert!(
        description.contains("Requests to shop.test through Ingress n/web fail."),
        "{description}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_failing_jobs_of_a_namespace_raise_an_alert_that_names_it() {
    for name in ["stacks", "helm", "scheduled-runs"] {
        let labels = format!(r#"node="a", namespace="n", name="{name}""#);
        let series = format!("clusterd_background_job_failing{{{labels}}} 1x20");
        let rules = Fixture::with_options(&[&series], RuleOptions::default());
        for minute in 1..=17 {
            rules.at(minute * 60).await;
        }

        assert!(matches!(&rules.states()[..], [state] if state.ends_with(":firing")), "{name}");
        let description = rules.alerts()[0]["annotations"]["description"].to_string();
        assert!(description.contains("in the namespace n"), "{description}");
    }
}

#[tokio::test(start_paused = true)]
async fn restarts_raise_no_alert_and_mute_none() {
    let planned = [
        r#"etcd_server_leader_changes_seen_total{node="a"} 0+1x20"#,
        r#"clusterd_store_unplanned_elections_total{node="a"} 0x20"#,
        r#"clusterd_background_job_failing{node="a", name="image-gc"} 0 1 stale"#,
    ];
    assert!(firing_minutes(&planned).await.is_empty());

    let failing = r#"clusterd_background_job_failing{node="a", name="image-gc"} 1x16 stale _ 1 1"#;
    assert!(firing_minutes(&[failing]).await.ends_with(&[17, 18, 19, 20]));
}

#[tokio::test(start_paused = true)]
async fn the_conntrack_alert_ends_when_the_table_empties() {
    let series = [
        r#"node_nf_conntrack_entries{node="a"} 10x4 900x4 10x10"#,
        r#"node_nf_conntrack_entries_limit{node="a"} 1000x20"#,
    ];

    let minutes = firing_minutes(&series).await;
    assert!(minutes.contains(&6) && minutes.contains(&9), "{minutes:?}");
    assert!(minutes.iter().all(|minute| (5..=12).contains(minute)), "{minutes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stopped_service_and_its_site_raise_no_alert() {
    let route = r#"namespace="n", kind="Ingress", name="a", host="shop.test""#;
    let errors = format!(r#"clusterd_ingress_requests_total{{{route}, code="5xx"}} 0+9x10 90x10"#);
    let service = format!(r#"clusterd_ingress_route_service{{{route}, service="web"}} 1x20"#);
    let stopped = |name: &str| {
        format!(
            r#"kube_deployment_stopped{{namespace="n", deployment="{name}", service="{name}"}}"#
        )
    };

    let started_again = stopped("web") + " 1x10 stale";
    assert!(firing_minutes(&[&errors, &service, &started_again]).await.is_empty());
    assert!(firing_minutes(&[&errors, &service, &(stopped("db") + " 1x20")]).await.contains(&5));

    // clusterd restarts after five minutes, and nobody visits the site afterwards.
    let errors = errors.replace("0+9x10 90x10", "0+9x5");
    let service = service.replace("1x20", "1x5");
    assert!(firing_minutes(&[&errors, &service, &started_again]).await.is_empty());

    let wanted = r#"kube_deployment_spec_replicas{namespace="n", deployment="web"} 1x20"#;
    let ready =
        r#"kube_deployment_status_replicas_available{namespace="n", deployment="web"} 0x20"#;
    assert!(firing_minutes(&[wanted, ready]).await.contains(&20));
    assert!(firing_minutes(&[wanted, ready, &(stopped("web") + " 1x20")]).await.is_empty());
}

/// Returns whether an alert fires in the first ten minutes, with the default scrape interval.
async fn site_fires(successes: &str, failures: &str) -> bool {
    let route = r#"clusterd_ingress_requests_total{namespace="n", kind="Ingress", name="a""#;
    let successes = format!(r#"{route}, code="2xx"}} {successes}"#);
    let failures = format!(r#"{route}, code="5xx"}} {failures}"#);
    let rules = Fixture::with_step(&[&successes, &failures], 30_000, RuleOptions::default());

    for half_minute in 1..=20 {
        rules.at(half_minute * 30).await;
        if rules.states() == ["SiteFailing:firing"] {
            return true;
        }
    }
    false
}

#[tokio::test(start_paused = true)]
async fn a_short_outage_raises_no_alert_after_its_end_unless_it_recurs() {
    assert!(!site_fires("0 30 30x3 60+30x15", "0 0 30+30x3 120x15").await);
    assert!(site_fires("0 30 30x7 60+30x11", "0 0 30+30x7 240x11").await);

    // The site fails in every other scrape interval.
    let counts = |first: i64| -> String {
        (first..first + 22).map(|scrape| format!("{} ", scrape / 2 * 30)).collect()
    };
    assert!(site_fires(&counts(0), &counts(1)).await);
}

#[tokio::test(start_paused = true)]
async fn missing_data_ends_with_the_restore_and_not_with_the_pod() {
    let series = r#"clusterd_volume_data_missing{namespace="n", persistentvolumeclaim="a"}"#;
    let minutes = firing_minutes(&[&format!("{series} 1 1 stale 1 1 0x15")]).await;
    assert!(minutes.contains(&4) && !minutes.contains(&6), "{minutes:?}");

    let replaced = format!("{series} 1 1 1 stale stale 1x9");
    let rules = Fixture::with_step(&[&replaced], 30_000, RuleOptions::default());
    for seconds in [50, 110, 140, 170] {
        rules.at(seconds).await;
        assert_eq!(rules.states(), ["VolumeDataMissing:firing"], "at {seconds}");
    }
}

#[tokio::test(start_paused = true)]
async fn restarts_do_not_prolong_the_alert_of_a_removed_stack() {
    // The process that wrote the first series has ended without marking it as stale.
    let series = [
        r#"clusterd_background_job_failing{node="a", namespace="n", name="scheduled-runs"} 1x2"#,
        r#"up{node="a"} 1x20"#,
    ];
    let mut rules = Fixture::with_options(&series, RuleOptions::default());

    for seconds in [150, 330] {
        rules.at(seconds).await;
        assert_eq!(rules.states(), ["ScheduledRunFailed:firing"]);
        rules.change_leader().await;
    }
    rules.at(9 * 60).await;
    assert!(rules.states().is_empty());
}

/// Returns whether an alert fires for a container that is restarted each minute, without a back-off.
async fn restarts_fire(exit_code: u8, unrequested: &str) -> bool {
    let series = |name: &str, values: &str| {
        let labels = r#"namespace="n", pod="p", container="c""#;
        format!("kube_pod_container_status_{name}{{{labels}}} {values}")
    };
    let restarts = series("restarts_total", "0+1x20");
    let code = series("last_terminated_exitcode", &format!("{exit_code}x20"));
    let unrequested = series("unrequested_restarts", unrequested);

    firing_minutes(&[&restarts, &code, &unrequested]).await.contains(&10)
}

#[tokio::test(start_paused = true)]
async fn a_service_that_keeps_failing_fires_with_any_exit_code_unless_it_was_asked_to_restart() {
    for code in [1, 137, 143] {
        assert!(restarts_fire(code, "0+1x20").await, "{code}");
        assert!(!restarts_fire(code, "0x20").await, "{code}");
    }
    assert!(!restarts_fire(0, "0+1x20").await);
}
