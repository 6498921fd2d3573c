//! Tests of what is sent when, and of each service's format.

use std::collections::BTreeMap;

use async_trait::async_trait;

use super::ledger::{Example, Firing, Rank, Source, Topic};
use super::*;
use crate::model::alerting::{ReceiverKind, Transport};
use crate::model::finding::{Diagnose, Finding, Subject};
use crate::observability::monitoring::rules::RuleOptions;

const MINUTE: i64 = 60_000;
const MARKUP: &str = "<!channel> @everyone ``` [a](http://b) & \u{1f525}";

/// Gives a subject's name as its cause and command. It never answers for "slow".
struct Echo;

#[async_trait]
impl Diagnose for Echo {
    async fn cause(&self, subject: &Subject) -> Option<Finding> {
        if subject.name == "slow" {
            std::future::pending::<()>().await;
        }
        let finding = json!({"severity": "broken", "reason": "", "summary": subject.name.repeat(2),
            "evidence": [], "advice": "", "command": subject.name,
            "log": {"pod": "", "container": "", "previous": false, "error": "PRIVATE ".repeat(50)}});
        serde_json::from_value(finding).ok()
    }

    async fn is_deleted(&self, _subject: &Subject) -> bool {
        false
    }
}

fn topic(rank: Rank, namespace: &str, name: &str) -> Topic {
    Topic { source: Source { rank, namespace: namespace.to_owned() }, name: name.to_owned() }
}

fn firing(count: usize) -> Firing {
    Firing { count, digest: count as u32, ..Firing::default() }
}

/// Returns the bodies of all messages that are due.
async fn drain(ledger: &mut Ledger, topics: &BTreeMap<Topic, Firing>, minute: i64) -> Vec<String> {
    let mut bodies = Vec::new();
    while let Some(mut news) = ledger.due(topics, minute * MINUTE) {
        let message = message::compose(&mut news, &RuleOptions::default(), &Echo).await;
        assert!(message.title.len() <= 200 && message.body.len() <= 1790);
        ledger.record(&news, minute * MINUTE);
        bodies.push(message.body);
    }
    bodies
}

#[tokio::test]
async fn a_topic_is_announced_updated_repeated_and_resolved_across_leaders() {
    let mut ledger = Ledger::default();
    for (minute, count, expected) in [
        (0, Some(0), ""),
        (1, Some(1), "FIRING A"),
        (2, Some(3), "FIRING A (now 3, before 1)"),
        (3, Some(2), ""),
        (7, Some(2), "FIRING A (now 2, before 3)"),
        (700, Some(2), ""),
        (730, Some(0), ""),
        (731, Some(2), "STILL FIRING A"),
        (732, None, "RESOLVED A"),
        (733, None, ""),
    ] {
        ledger = Ledger::restore(&ledger.save(1000), minute * MINUTE);
        assert!(ledger.due(&BTreeMap::new(), minute * MINUTE - 1).is_none());

        let topics = count.map(|count| (topic(Rank::Cluster, "", "A"), firing(count)));
        let sent = drain(&mut ledger, &topics.into_iter().collect(), minute).await.concat();
        assert_eq!(sent.lines().next().unwrap_or(""), expected, "at {minute}");
    }
}

#[tokio::test]
async fn alerts_that_come_and_go_neither_flood_nor_delay_new_ones() {
    let mut ledger = Ledger::default();
    let mut sent = 0;
    for minute in 0..24 * 60 {
        let names = ["a", "b", "c", "d", "e"].into_iter().filter(|_| minute % 2 == 0);
        let topics = names.map(|name| (topic(Rank::AboutTenant, name, "Flaps"), firing(1)));
        sent += drain(&mut ledger, &topics.collect(), minute).await.len();
    }
    assert!(sent <= 204, "{sent}");

    let many = (0..300).map(|rule| topic(Rank::ByTenant, "a", &format!("Rule{rule}")));
    let important = [topic(Rank::AboutTenant, "a", "Site"), topic(Rank::Cluster, "", "Node")];
    let topics = many.chain(important).map(|topic| (topic, firing(1))).collect();
    let sent = drain(&mut ledger, &topics, 24 * 60 - 1).await;
    assert_eq!(sent.len(), 3);
    assert!(sent[0].starts_with("FIRING Node") && sent[1].starts_with("FIRING Site"));
    assert!(sent[2].contains("more have changed"));
}

#[test]
fn a_refused_message_does_not_block_other_namespaces() {
    let topics = ["a", "b"].map(|name| (topic(Rank::ByTenant, name, "A"), firing(1))).into();
    let mut ledger = Ledger::default();
    ledger.record_refusal(&topic(Rank::ByTenant, "a", "A").source);
    assert_eq!(ledger.due(&topics, 0).unwrap()[0].topic.source.namespace, "b");
}

#[tokio::test(start_paused = true)]
async fn a_message_has_the_cause_if_it_comes_in_time_and_no_altered_command() {
    for (name, expected) in [
        ("web", "d\n  Cause: webweb\n  Next: web\n"),
        ("a\nb", "d\n  Cause: a ba b\n  Next: clusterd ctl status\n"),
        ("slow", "d\n- and 7 more"),
        ("\u{e9}".repeat(100).as_str(), "\u{e9}...\n  Next: \u{e9}"),
    ] {
        let subject = Some(Subject { name: name.to_owned(), ..Subject::default() });
        let examples = vec![Example { fired_at: 0, description: "d".repeat(300), subject }; 2];
        let topic = topic(Rank::AboutTenant, "a", &"A".repeat(64));
        let topics = [(topic, Firing { examples, ..firing(9) })].into();
        let sent = drain(&mut Ledger::default(), &topics, 0).await.concat();
        assert!(sent.contains(expected), "{sent}");
    }
}

#[tokio::test]
async fn a_line_of_a_log_is_sent_only_on_request() {
    for alert_log_lines in [false, true] {
        let subject = Some(Subject { name: "a".repeat(200), ..Subject::default() });
        let examples = vec![Example { fired_at: 0, description: "d".repeat(300), subject }; 2];
        let topic = topic(Rank::AboutTenant, "a", &"A".repeat(64));
        let topics = [(topic, Firing { examples, ..firing(9) })].into();

        let mut news = Ledger::default().due(&topics, 0).unwrap();
        let options = RuleOptions { alert_log_lines, ..RuleOptions::default() };
        let body = message::compose(&mut news, &options, &Echo).await.body;
        assert_eq!(body.contains("  Log: PRIVATE"), alert_log_lines);
        assert!(body.len() <= 1790);
    }
}

#[test]
fn a_subject_is_in_the_namespace_of_its_alert() {
    for (labels, expected) in [
        ("namespace=a kind=Ingress name=web", "Ingress a/web"),
        ("namespace=a job_name=once", "Job a/once"),
        ("alertname=KubeNodeNotReady node=n", "Node /n"),
        ("alertname=KubeNodeNotReady node=n namespace=a kind=Node name=n", ""),
        ("namespace=a pod=../b/web", ""),
    ] {
        let labels = labels.split(' ').filter_map(|pair| pair.split_once('=')).collect();
        let subject = message::subject_of(&labels);
        let text = subject.map(|it| format!("{} {}/{}", it.kind, it.namespace, it.name));
        assert_eq!(text.unwrap_or_default(), expected);
    }
}

fn settings(kind: ReceiverKind, keys: &str) -> anyhow::Result<ReceiverSettings> {
    let pairs = keys.split(' ').filter_map(|pair| pair.split_once('='));
    let values = pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
    Ok(ReceiverSettings::parse(kind, values.collect())?)
}

fn awkward_message() -> Message {
    Message::new(&RuleOptions::default(), "A\r\nBcc: x@y =?", MARKUP.to_owned())
}

/// Builds a request without sending it, and returns its body.
async fn body(kind: ReceiverKind, keys: &str, expected_url: &str) -> Value {
    let settings = settings(kind, keys).unwrap();
    let Transport::Http(format) = &settings.transport else { panic!("not HTTP") };
    let client = transport::http_client(&settings, &[]).await.unwrap();
    let request = transport::request(&client, settings.url.clone(), format, &awkward_message());

    let request = request.build().unwrap();
    assert_eq!(request.url().as_str(), expected_url);
    serde_json::from_slice(request.body().unwrap().as_bytes().unwrap()).unwrap()
}

#[tokio::test]
async fn text_causes_no_mention_markup_preview_or_header() {
    let slack = body(ReceiverKind::Slack, "url=http://h/a", "http://h/a").await;
    assert!(slack["text"].as_str().unwrap().contains("&lt;!channel&gt;"));
    assert!(slack["mrkdwn"] == false && slack["unfurl_links"] == false);

    let discord = body(ReceiverKind::Discord, "url=http://h/?a=1", "http://h/?a=1&wait=true").await;
    assert_eq!(discord["content"].as_str().unwrap().matches('`').count(), 6);
    assert!(discord["allowed_mentions"] == json!({"parse": []}) && discord["flags"] == 4);

    let keys = "url=http://h token=1:a chat=-5";
    let telegram = body(ReceiverKind::Telegram, keys, "http://h/bot1:a/sendMessage").await;
    let characters = telegram["text"].as_str().unwrap().chars().count();
    assert_eq!(telegram["entities"][0]["length"], characters + 1);

    let email = settings(ReceiverKind::Email, "url=smtp://h from=a@h to=b@h,c@h").unwrap();
    let Transport::Mail(mail) = email.transport else { panic!("not mail") };
    let letter = transport::letter(&mail, &awkward_message()).unwrap();
    assert_eq!(letter.envelope().to().len(), 2);
    assert_eq!(letter.headers().get_raw("Subject"), Some("[clusterd] A__Bcc: x_y __"));
}

#[test]
fn wrong_settings_are_named_and_not_quoted() {
    for (kind, keys, expected) in [
        (ReceiverKind::Slack, "url=h/hidden", "must be a URL"),
        (ReceiverKind::Slack, "url=http://h token=hidden", "no setting \"token\""),
        (ReceiverKind::Telegram, "url=http://h token=hidden", "\"chat\" is missing"),
        (ReceiverKind::Email, "url=smtp://a:hidden@h", "HOST[:PORT]"),
        (ReceiverKind::Email, "url=smtp+insecure://h password=hidden", "only over TLS"),
    ] {
        let error = settings(kind, keys).err().unwrap().to_string();
        assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
    }
}
