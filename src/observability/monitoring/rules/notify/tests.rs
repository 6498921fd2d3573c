//! Tests of what is sent when, and of each service's format.

use std::collections::BTreeMap;

use async_trait::async_trait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::announced::MINUTE;
use super::topic::{Firing, FiringAlert, Mention, Rank, Source, Standing, Topic};
use super::*;
use crate::client::fake::FakeServer;
use crate::model::alerting::{ReceiverKind, Transport};
use crate::model::finding::{Diagnose, Finding, Subject};
use crate::observability::monitoring::rules::RuleOptions;
use crate::reconcile::Informers;
use crate::stdx::clock::TokioClock;
use crate::stdx::tasks::Tasks;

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

/// Returns an alert for each letter, which is also its description. A capital letter is silenced.
fn firing(letters: &str) -> Firing {
    let alert = |letter: char| {
        let name = letter.to_ascii_lowercase();
        let mention = Mention { id: name.into(), description: name.into(), ..Mention::default() };
        let standing = if letter == name { Standing::Due } else { Standing::Silenced };
        (mention.id, FiringAlert { mention, fired_at: 0, standing })
    };
    letters.chars().map(alert).collect()
}

/// Returns nine alerts with the longest description, about a subject with this name.
fn firing_about(name: &str) -> Firing {
    let mut alerts = firing("abcdefghi");
    for alert in alerts.values_mut() {
        alert.mention.description = "d".repeat(300);
        alert.mention.subject = Some(Subject { name: name.to_owned(), ..Subject::default() });
    }
    alerts
}

/// Returns the bodies of all messages that are due.
async fn drain(ledger: &mut Ledger, topics: &BTreeMap<Topic, Firing>, minute: i64) -> Vec<String> {
    ledger.observe(topics, minute * MINUTE);

    let mut bodies = Vec::new();
    while let Some(mut news) = ledger.due(topics, minute * MINUTE) {
        let message = message::compose(&mut news, &RuleOptions::default(), &Echo).await;
        assert!(message.title.len() <= 200 && message.body.len() <= 1790);
        ledger.record(&news, minute * MINUTE);
        bodies.push(message.body);
    }
    bodies
}

/// Checks the messages about the alerts of each minute, with a new leader each time.
async fn expect_messages(steps: &[(i64, &str, &str)]) {
    let mut ledger = Ledger::default();
    for &(minute, letters, expected) in steps {
        ledger = Ledger::restore(&ledger.save(1000), minute * MINUTE);
        assert!(ledger.due(&BTreeMap::new(), minute * MINUTE - 1).is_none());

        let topics = [(topic(Rank::Cluster, "", "X"), firing(letters))].into();
        let sent = drain(&mut ledger, &topics, minute).await.concat();
        assert_eq!(sent, expected, "at {minute}");
    }
}

#[tokio::test]
async fn a_topic_is_announced_updated_repeated_and_resolved_across_leaders() {
    expect_messages(&[
        (0, "A", ""),
        (1, "a", "FIRING X\n- a"),
        (2, "abc", "FIRING X (2 new, 3 in all)\n- b\n- c"),
        (3, "ab", ""),
        (7, "ab", "RESOLVED X (2 still firing)\n- Was: c"),
        (8, "ad", "FIRING X (1 new, 2 in all)\n- d\n\nRESOLVED X (2 still firing)\n- Was: b"),
        (700, "ad", ""),
        (731, "ad", "STILL FIRING X\n- a\n- d"),
        (732, "", "RESOLVED X\n- Was: a\n- Was: d"),
        (733, "", ""),
    ])
    .await;
}

#[tokio::test]
async fn a_silence_does_not_disturb_the_other_alerts_of_its_topic() {
    expect_messages(&[
        (0, "a", "FIRING X\n- a"),
        (1, "A", ""),
        (2, "Ab", "FIRING X (1 new, 2 in all)\n- b"),
        (10, "Ab", ""),
        (11, "ab", "STILL FIRING X (no longer silenced)\n- a"),
        (12, "Ab", ""),
        (13, "A", "RESOLVED X (1 still firing)\n- Was: b"),
        (800, "AC", ""),
        (801, "C", "RESOLVED X\n- Was: a"),
        (802, "", ""),
    ])
    .await;
}

#[tokio::test]
async fn a_topic_whose_alerts_do_not_fit_is_not_announced_again() {
    let topics = [(topic(Rank::Cluster, "", "X"), firing_about("web"))].into();
    let mut ledger = Ledger::default();
    drain(&mut ledger, &topics, 0).await;

    let saved = ledger.save(600);
    assert!(saved.len() <= 600 && saved.contains("\"count\":9"), "{saved}");
    assert!(drain(&mut Ledger::restore(&saved, 0), &topics, 10).await.is_empty());
}

#[tokio::test]
async fn alerts_that_come_and_go_neither_flood_nor_delay_new_ones() {
    let mut ledger = Ledger::default();
    let mut sent = 0;
    for minute in 0..24 * 60 {
        let names = ["a", "b", "c", "d", "e"].into_iter().filter(|_| minute % 2 == 0);
        let topics = names.map(|name| (topic(Rank::AboutTenant, name, "Flaps"), firing("a")));
        sent += drain(&mut ledger, &topics.collect(), minute).await.len();
    }
    assert!(sent <= 204, "{sent}");

    let many = (0..300).map(|rule| topic(Rank::ByTenant, "a", &format!("Rule{rule}")));
    let important = [topic(Rank::AboutTenant, "a", "Site"), topic(Rank::Cluster, "", "Node")];
    let topics = many.chain(important).map(|topic| (topic, firing("a"))).collect();
    let sent = drain(&mut ledger, &topics, 24 * 60 - 1).await;
    assert_eq!(sent.len(), 3);
    assert!(sent[0].starts_with("FIRING Node") && sent[1].starts_with("FIRING Site"));
    assert!(sent[2].contains("more have changed"));
}

#[test]
fn a_refused_message_does_not_block_other_namespaces() {
    let topics = ["a", "b"].map(|name| (topic(Rank::ByTenant, name, "A"), firing("a"))).into();
    let mut ledger = Ledger::default();
    ledger.record_refusal(&topic(Rank::ByTenant, "a", "A").source);
    assert_eq!(ledger.due(&topics, 0).unwrap()[0].topic.source.namespace, "b");
}

#[tokio::test(start_paused = true)]
async fn a_message_has_the_cause_if_it_comes_in_time_and_no_altered_command() {
    for (name, expected) in [
        ("web", "d\n  Cause: webweb\n  Next: web\n"),
        ("a\nb", "d\n  Cause: a ba b\n  Next: clusterd ctl status\n"),
        ("slow", "d\n  Next: clusterd ctl why "),
        ("\u{e9}".repeat(100).as_str(), "\u{e9}...\n  Next: \u{e9}"),
    ] {
        let topic = topic(Rank::AboutTenant, "a", &"A".repeat(64));
        let topics = [(topic, firing_about(name))].into();
        let sent = drain(&mut Ledger::default(), &topics, 0).await.concat();
        assert!(sent.contains(expected), "{sent}");
    }
}

#[tokio::test]
async fn a_line_of_a_log_is_sent_only_on_request() {
    for alert_log_lines in [false, true] {
        let topic = topic(Rank::AboutTenant, "a", &"A".repeat(64));
        let topics = [(topic, firing_about(&"a".repeat(200)))].into();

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
        (ReceiverKind::Slack, "url=http://h:90999/hidden", "port is between 1 and 65535"),
        (ReceiverKind::Email, "url=smtp://h:90999", "port is between 1 and 65535"),
        (ReceiverKind::Slack, "url=http://h token=hidden", "no setting \"token\""),
        (ReceiverKind::Telegram, "url=http://h token=hidden", "\"chat\" is missing"),
        (ReceiverKind::Email, "url=smtp://a:hidden@h", "HOST[:PORT]"),
        (ReceiverKind::Email, "url=smtp+insecure://h password=hidden", "only over TLS"),
    ] {
        let error = settings(kind, keys).err().unwrap().to_string();
        assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
    }
}

/// Sends a test message over the network, and returns the answer or the error.
async fn test_result(kind: ReceiverKind, keys: &str) -> TestResult {
    let tasks = Tasks::new();
    let api = FakeServer::new(TokioClock::from(jiff::Timestamp::UNIX_EPOCH));
    let network = Network(Informers::new(api.client(), &tasks));

    let settings = settings(kind, keys).unwrap();
    let message = awkward_message();
    await_test(String::new(), network.send(&settings, &message, Instant::now() + TEST_TIMEOUT))
        .await
}

#[tokio::test]
async fn a_ping_that_the_service_ignores_is_not_delivered() {
    for (body, is_delivered) in [("OK", true), ("OK (not found)", false)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let keys = format!("url=http://{}/check", listener.local_addr().unwrap());
        let service = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            let response =
                format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        };

        let (result, ()) = tokio::join!(test_result(ReceiverKind::Heartbeat, &keys), service);
        assert!(result.delivered == is_delivered && result.answer.contains(body), "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mail_port_that_does_not_answer_is_named_before_the_test_gives_up() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let keys = format!("url=smtp+insecure://{address} from=a@h to=b@h");

    let result = test_result(ReceiverKind::Email, &keys).await;
    let advice = format!("does not answer on port {}. Many hosting providers", address.port());
    assert!(!result.delivered && result.answer.contains(&advice), "{result:?}");
}
