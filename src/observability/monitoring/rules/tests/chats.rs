//! Tests of what chats hear from the whole notifier, through silences, restarts and outages.

use std::collections::BTreeSet;

use k8s_openapi::ByteString;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::model::alerting::{ReceiverSettings, ReceiverState};
use crate::observability::monitoring::rules::notify::Message;

/// Each rule has an alert for each pod. With three, a message that shows two of them implies the third.
const PODS: [&str; 3] = ["a", "b", "c"];
const RULES: [&str; 2] = ["A", "B"];
const ROUNDS: i64 = 3;
/// Each round starts with this many minutes of changes. In the rest of it, the messages catch up.
const BUSY_MINUTES: i64 = 15;
const ROUND_MINUTES: i64 = 35;

/// What the readers of one chat believe. An alert is written as `RULE/POD`.
#[derive(Default)]
struct Chat {
    is_down: bool,
    firing: BTreeSet<String>,
    starts: Vec<String>,
    /// The paragraphs that contradict earlier ones, or break a silence.
    faults: Vec<String>,
    messages: Vec<String>,
}

impl Chat {
    fn read(&mut self, paragraph: &str, silenced: &BTreeSet<String>) {
        let heading = paragraph.lines().next().unwrap();
        let mut words = heading.trim_start_matches("STILL ").split(' ');
        let is_end = words.next() == Some("RESOLVED");
        let is_start = heading.starts_with("FIRING");
        let rule = words.next().unwrap();

        let is_named =
            |pod: &&str| paragraph.lines().any(|line| line.ends_with(&format!(" {pod}")));
        let pods =
            PODS.into_iter().filter(|pod| paragraph.ends_with("and 1 more") || is_named(pod));
        for alert in pods.map(|pod| format!("{rule}/{pod}")) {
            let was_firing = if is_end {
                self.firing.remove(&alert)
            } else {
                !self.firing.insert(alert.clone())
            };
            if was_firing == is_start || (!is_end && silenced.contains(&alert)) {
                self.faults.push(paragraph.to_owned());
            }
            if is_start {
                self.starts.push(alert);
            }
        }
    }
}

#[derive(Default)]
struct World {
    /// The chats by the host of their URL.
    chats: BTreeMap<String, Chat>,
    silenced: BTreeSet<String>,
    is_restarting: bool,
}

#[async_trait]
impl Courier for Mutex<World> {
    async fn send(
        &self,
        settings: &ReceiverSettings,
        message: &Message,
        _deadline: tokio::time::Instant,
    ) -> anyhow::Result<String> {
        let World { chats, silenced, is_restarting } = &mut *self.lock();
        let chat = chats.entry(settings.url.host_str().unwrap().to_owned()).or_default();
        anyhow::ensure!(!chat.is_down && !*is_restarting, "the chat is down");

        chat.messages.push(message.body.clone());
        for paragraph in message.body.split("\n\n") {
            chat.read(paragraph, silenced);
        }
        Ok(String::new())
    }
}

struct Cluster {
    rules: Fixture,
    world: Arc<Mutex<World>>,
}

impl Cluster {
    /// Starts a leader whose alerts follow the series `broken`. The second rule waits a minute.
    async fn start(series: &[&str]) -> Self {
        let mut rules = Fixture::start(series);
        let world = Arc::new(Mutex::new(World::default()));
        rules.courier = world.clone();
        rules.change_leader().await;

        let rule = |name: &str, wait: &str| {
            let expression = format!("sum by (pod) (broken{{rule=\"{name}\"}}) > 0");
            let annotations = json!({"summary": "{{ $labels.pod }}"});
            json!({"alert": name, "expr": expression, "for": wait, "annotations": annotations})
        };
        rules.put_rules("monitoring", json!([rule("A", "0s"), rule("B", "1m")]));
        Self { rules, world }
    }

    /// Adds a chat, and returns the UID of its Secret. All tests share the state of the deliveries' jobs, so
    /// each test needs its own names.
    fn add_chat(&self, name: &str) -> String {
        let metadata =
            json!({"namespace": "kube-system", "name": name, "labels": {RECEIVER_LABEL: "slack"}});
        let data = json!({"url": ByteString(format!("http://{name}/").into())});
        let secret =
            self.rules.api.put(&Secret::gvr(), json!({"metadata": metadata, "data": data}));

        self.world.lock().chats.entry(name.to_owned()).or_default();
        secret["metadata"]["uid"].as_str().unwrap().to_owned()
    }

    fn set_down(&self, name: &str, is_down: bool) {
        self.world.lock().chats.get_mut(name).unwrap().is_down = is_down;
    }

    fn messages(&self, name: &str) -> Vec<String> {
        self.world.lock().chats[name].messages.clone()
    }

    fn put_state(&self, name: &str, key: &str, text: &str) {
        let metadata = json!({"namespace": "kube-system", "name": name});
        self.rules.api.put(&ConfigMap::gvr(), json!({"metadata": metadata, "data": {key: text}}));
    }

    /// Changes the leader, but not between a message and its record. That one message would be repeated.
    async fn restart(&mut self) {
        self.world.lock().is_restarting = true;
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.rules.change_leader().await;
        self.world.lock().is_restarting = false;
    }

    async fn toggle_silence(&self, alert: &str) {
        let name = alert.to_lowercase().replace('/', "-");
        if self.world.lock().silenced.remove(alert) {
            let target = Target::object(&ConfigMap::gvr(), "kube-system", &name);
            self.rules.api.client().delete(&target, &DeleteOptions::default()).await.unwrap();
            return;
        }

        let (rule, pod) = alert.split_once('/').unwrap();
        let silence =
            json!({"matchers": {"alertname": rule, "pod": pod}, "endsAt": "2100-01-01T00:00:00Z"});
        let labels = json!({"clusterd.io/silence": "true"});
        let object = json!({
            "metadata": {"namespace": "kube-system", "name": name, "labels": labels},
            "data": {"silence.json": silence.to_string()},
        });
        self.rules.api.put(&ConfigMap::gvr(), object);

        tokio::time::sleep(Duration::from_millis(1)).await;
        self.world.lock().silenced.insert(alert.to_owned());
    }

    /// Checks that each chat knows of all that fires unsilenced, and of nothing that has ended. A chat also
    /// keeps an alert that was silenced after its message.
    fn check(&self, broken: &BTreeSet<String>, seed: u64) {
        let world = self.world.lock();
        for (name, chat) in &world.chats {
            let context = format!("seed {seed}, {name}: {:#?}", chat.messages);
            assert!(chat.faults.is_empty(), "{:?} in {context}", chat.faults);
            assert_eq!(&chat.firing - &world.silenced, broken - &world.silenced, "{context}");
            assert!(chat.firing.is_subset(broken), "{context}");
        }
    }
}

/// Whether each alert's condition holds, for each minute.
struct Script(BTreeMap<String, Vec<bool>>);

impl Script {
    fn new(random: &mut StdRng) -> Self {
        let mut conditions = BTreeMap::new();
        for alert in RULES.iter().flat_map(|rule| PODS.map(|pod| format!("{rule}/{pod}"))) {
            let mut holds = false;
            let minutes = (0..(ROUNDS + 1) * ROUND_MINUTES).map(|minute| {
                let is_busy =
                    minute / ROUND_MINUTES < ROUNDS && minute % ROUND_MINUTES < BUSY_MINUTES;
                holds ^= is_busy && random.random_bool(0.12);
                holds
            });
            conditions.insert(alert, minutes.collect());
        }
        Self(conditions)
    }

    fn series(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (alert, minutes) in &self.0 {
            let (rule, pod) = alert.split_once('/').unwrap();
            let values: String =
                minutes.iter().map(|holds| if *holds { " 1" } else { " 0" }).collect();
            lines.push(format!("broken{{rule=\"{rule}\", pod=\"{pod}\"}}{values}"));
        }
        lines
    }

    fn broken_at(&self, minute: i64) -> BTreeSet<String> {
        let broken = self.0.iter().filter(|(_, minutes)| minutes[minute as usize]);
        broken.map(|(alert, _)| alert.clone()).collect()
    }

    fn outages(&self, alert: &str) -> usize {
        self.0[alert].chunk_by(|one, next| one == next).filter(|run| run[0]).count()
    }
}

async fn run_scenario(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let script = Script::new(&mut random);
    let alerts: Vec<&String> = script.0.keys().collect();

    let series = script.series();
    let mut cluster = Cluster::start(&series.iter().map(String::as_str).collect::<Vec<_>>()).await;
    cluster.add_chat("steady");
    cluster.add_chat("unreliable");

    for round in 0..ROUNDS {
        let start = round * ROUND_MINUTES * 60;
        for step in 0..BUSY_MINUTES * 3 {
            cluster.rules.at(start + step * 20 + random.random_range(1..20)).await;
            match random.random_range(0..20) {
                0..3 => cluster.toggle_silence(alerts[random.random_range(0..alerts.len())]).await,
                3..5 => cluster.restart().await,
                5..8 => cluster.set_down("unreliable", random.random()),
                8 if round > 0 && !cluster.world.lock().chats.contains_key("late") => {
                    cluster.add_chat("late");
                }
                _ => {}
            }
        }

        cluster.set_down("unreliable", false);
        cluster.rules.at(start + ROUND_MINUTES * 60 - 1).await;
        cluster.check(&script.broken_at((round + 1) * ROUND_MINUTES - 1), seed);
    }

    let silenced = cluster.world.lock().silenced.clone();
    for alert in silenced {
        cluster.toggle_silence(&alert).await;
    }
    cluster.rules.at((ROUNDS * ROUND_MINUTES + 10) * 60).await;
    cluster.check(&script.broken_at(ROUNDS * ROUND_MINUTES), seed);

    for chat in cluster.world.lock().chats.values() {
        for alert in &alerts {
            let starts = chat.starts.iter().filter(|started| started == alert).count();
            assert!(starts <= script.outages(alert), "seed {seed}, {alert}: {:#?}", chat.messages);
        }
    }
    cluster.rules.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn every_chat_ends_up_knowing_what_fires_and_hears_each_start_and_end_once() {
    for seed in 0..6 {
        run_scenario(seed).await;
    }
}

/// What release 0.4.0 stored after it had announced `A/a` and `A/b`.
const OLD_LEDGER: &str = concat!(
    r#"{"topic":{"source":{"rank":"cluster","namespace":""},"name":"A"},"digest":2326353220,"#,
    r#""sentAt":1799426091664,"count":2,"description":"a"}"#,
    "\n"
);
const OLD_ALERTS: &str = concat!(
    r#"[{"activeAt":1799426089643,"annotations":{"summary":"a"},"dueAt":1799426089643,"#,
    r#""firedAt":1799426089643,"group":"configmap/monitoring/rules/a.yaml;g","#,
    r#""labels":{"alertname":"A","pod":"a"},"rule":"A{}#1","value":"1"},"#,
    r#"{"activeAt":1799426089643,"annotations":{"summary":"b"},"dueAt":1799426089643,"#,
    r#""firedAt":1799426089643,"group":"configmap/monitoring/rules/a.yaml;g","#,
    r#""labels":{"alertname":"A","pod":"b"},"rule":"A{}#1","value":"1"}]"#
);

/// Moves the times of a stored text to 90 seconds after the start of the tests' clock.
fn at_start(text: &str) -> String {
    text.replace("1799426", "1700000")
}

/// Starts a leader, 100 seconds after the start, on these saved states.
async fn resume(series: &[&str], chat: &str, ledger: &str, alerts: &str) -> Cluster {
    let mut cluster = Cluster::start(series).await;
    cluster.rules.at(100).await;
    std::mem::take(&mut cluster.rules.leader).shutdown().await;

    let uid = cluster.add_chat(chat);
    cluster.put_state("clusterd-alert-messages", &uid, &at_start(ledger));
    cluster.put_state("clusterd-alert-state", "alerts.v1.json", &at_start(alerts));
    cluster.rules.change_leader().await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn the_state_of_the_previous_release_continues_and_stays_readable_for_it() {
    let series = [
        r#"broken{rule="A", pod="a"} 1x30"#,
        r#"broken{rule="A", pod="b"} 1x9 0x20"#,
        r#"broken{rule="A", pod="c"} 0x19 1x10"#,
    ];
    let cluster = resume(&series, "upgraded", OLD_LEDGER, OLD_ALERTS).await;
    cluster.rules.at(9 * 60).await;
    assert!(cluster.messages("upgraded").is_empty());
    assert_eq!(cluster.rules.alerts()[0]["activeAt"], status::format_time(START + 89_643));

    // That release ignores unknown fields, and needs its own with the same meaning.
    let all = cluster.rules.api.all(&ConfigMap::gvr());
    let ledgers = all.iter().find(|one| one["metadata"]["name"] == "clusterd-alert-messages");
    let text = ledgers.unwrap()["data"].as_object().unwrap().values().next().unwrap();
    let new: Json = serde_json::from_str(text.as_str().unwrap()).unwrap();
    let old: Json = serde_json::from_str(&at_start(OLD_LEDGER)).unwrap();
    assert!(["topic", "digest", "sentAt", "count"].iter().all(|key| new[key] == old[key]), "{new}");
    assert!(new["description"].is_string() && new["alerts"].is_object(), "{new}");

    cluster.rules.at(22 * 60).await;
    let expected = ["RESOLVED A (1 still firing)\n- Was: b", "FIRING A (1 new, 2 in all)\n- c"];
    assert_eq!(cluster.messages("upgraded"), expected);
}

#[tokio::test(start_paused = true)]
async fn what_has_changed_during_an_upgrade_is_reported() {
    let cluster = resume(&[r#"broken{rule="A", pod="c"} 1x30"#], "changed", OLD_LEDGER, "[]").await;
    cluster.rules.at(10 * 60).await;

    let expected = "FIRING A\n- c\n\nRESOLVED A (1 still firing)\n- Was: a";
    assert_eq!(cluster.messages("changed"), [expected]);
}

#[tokio::test(start_paused = true)]
async fn a_saved_alert_whose_end_was_reported_is_not_announced_again() {
    let cluster = resume(&[], "resolved", "", OLD_ALERTS).await;
    cluster.rules.at(150).await;
    assert_eq!(cluster.rules.states(), ["A:firing", "A:firing"]);

    cluster.rules.at(10 * 60).await;
    assert!(cluster.rules.states().is_empty() && cluster.messages("resolved").is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_receiver_has_its_own_state_whatever_happens_to_the_others() {
    let cluster = Cluster::start(&[r#"broken{rule="A", pod="a"} 0 1x30"#]).await;
    let states = || -> Vec<ReceiverState> {
        let mut all = receiver_states(&cluster.rules.context.status);
        all.sort_by_key(|status| status.receiver.clone());
        all.iter().map(|status| status.state).collect()
    };

    cluster.add_chat("list-1");
    cluster.add_chat("list-2");
    cluster.set_down("list-2", true);
    cluster.rules.at(30).await;
    assert_eq!(states(), [ReceiverState::Untried; 2]);

    cluster.rules.at(180).await;
    cluster.add_chat("list-3:90999");
    cluster.rules.at(181).await;
    assert_eq!(states(), [ReceiverState::Working, ReceiverState::Failing, ReceiverState::Invalid]);

    let reasons = format!("{:?}", receiver_states(&cluster.rules.context.status));
    assert!(reasons.contains("the chat is down") && reasons.contains("65535"), "{reasons}");
}
