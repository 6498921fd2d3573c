//! Multi-master clusters as processes: joining, failover, address changes, removal and recovery.

mod host_identity;
mod ip_families;

use clusterd::object::{Value, meta};
use rustix::process::Signal;

use crate::support::lan::{Lan, Master};
use crate::support::wait::{eventually, text};

/// Returns the sorted (name, role) pairs in the output of `member list`.
fn roles(listed: &str) -> Vec<(String, String)> {
    let words = |line: &str| {
        let mut words = line.split_whitespace().map(str::to_owned);
        (words.next().unwrap(), words.nth(1).unwrap())
    };
    let mut all: Vec<_> = listed.lines().skip(1).map(words).collect();
    all.sort();
    all
}

fn voters(names: &[&str]) -> Vec<(String, String)> {
    names.iter().map(|name| ((*name).to_owned(), "voter".to_owned())).collect()
}

/// Runs a command with `-o json` and parses its output.
fn json_output(master: &Master, line: &str) -> Value {
    serde_json::from_str(&master.must(&format!("{line} -o json"))).unwrap()
}

/// Returns the endpoint addresses of the `kubernetes` Service.
fn endpoints(lan: &Lan, at: usize) -> Vec<String> {
    let slice = lan.masters[at].json("get endpointslice kubernetes");
    let endpoints = slice["endpoints"].as_array().unwrap().iter();
    endpoints.map(|one| one["addresses"][0].as_str().unwrap().to_owned()).collect()
}

#[test]
fn joining_as_a_master_requires_a_master_token() {
    let Some(mut lan) = Lan::new(2) else { return };
    lan.masters[0].start("");
    lan.masters[0].ready();
    let (first, second) = (&lan.masters[0], &lan.masters[1]);
    let join = |token: &str| {
        let file = second.path("token");
        std::fs::write(&file, token).unwrap();
        let more = format!("--join {} --token-file {}", first.url(), file.display());
        second.run(&second.arguments(&more))
    };
    let for_nodes = first.must("token create");
    let rejected = join(&for_nodes);
    assert_eq!(rejected.status.code(), Some(1));
    assert!(text(&rejected).contains("token create --master"), "{}", text(&rejected));
    assert!(!second.path("data/pki").exists(), "no key was sent");

    // Not even an administrator can fetch the keys.
    let result = first.run("ctl get --raw /clusterd/v1/join");
    assert!(!result.status.success() && !text(&result).contains("PRIVATE"), "{}", text(&result));

    let revoked = first.must("token create --master");
    let id = revoked.split_once("::").unwrap().1.split('.').next().unwrap().to_owned();
    assert!(
        first
            .must("token list")
            .lines()
            .any(|line| { line.starts_with(&id) && line.contains("master") })
    );
    first.must(&format!("token delete {id}"));
    let rejected = join(&revoked);
    assert!(text(&rejected).contains("does not accept the token"), "{}", text(&rejected));

    let created = json_output(first, "token create --master");
    let (id, token) = (created["id"].as_str().unwrap(), created["token"].as_str().unwrap());
    let listed = json_output(first, "token list");
    let entry =
        listed["tokens"].as_array().unwrap().iter().find(|entry| entry["id"] == id).unwrap();
    assert!(
        entry["usages"][2] == "master" && entry["expiresAt"] == created["expiresAt"],
        "{entry}"
    );
    assert!(
        !listed.to_string().contains(token.rsplit('.').next().unwrap()),
        "the secret is listed"
    );
    assert_eq!(json_output(first, &format!("token delete {id}"))["deleted"][0], id);
    let rotated = json_output(first, "token rotate");
    assert!(rotated["token"].is_string() && rotated["expiresAt"].is_null());

    // Master names must be unique.
    let token = first.must("token create --master");
    std::fs::write(second.path("token"), token).unwrap();
    let arguments = second.arguments(&format!(
        "--join {} --token-file {}",
        first.url(),
        second.path("token").display()
    ));
    let rejected = second.run(&arguments.replace("--node-name m2", "--node-name m1"));
    assert!(text(&rejected).contains("already has the name m1"), "{}", text(&rejected));
}

#[test]
fn three_masters_are_consistent_and_survive_the_leaders_death() {
    let Some(mut lan) = Lan::start(3) else { return };
    let listed = lan.masters[2].must("member list");
    assert_eq!(roles(&listed), voters(&["m1", "m2", "m3"]), "{listed}");
    eventually("the masters' tokens have ended with their joins", || {
        (!lan.masters[0].must("token list").contains(",master")).then_some(())
    });
    eventually("the JSON output shows one leader and two followers", || {
        let listed = json_output(&lan.masters[2], "member list");
        let members = listed["members"].as_array().unwrap();
        let count = |state: &str| members.iter().filter(|member| member["state"] == state).count();
        (count("leader") == 1 && count("follower") == 2).then_some(())
    });
    eventually("all masters report their encryption status", || {
        let status = json_output(&lan.masters[2], "encryption status");
        let masters = status["masters"].as_array().unwrap().iter();
        (masters.filter(|master| master["state"] == "complete").count() == 3).then_some(())
    });
    let all = ["10.96.8.1", "10.96.8.2", "10.96.8.3"];
    eventually("all masters are endpoints", || (endpoints(&lan, 1) == all).then_some(()));

    // A write acknowledged by one master is immediately visible on all others.
    for writer in 0..3 {
        let name = format!("from-{writer}");
        lan.masters[writer].must(&format!("ctl create namespace {name}"));
        for reader in 0..3 {
            let master = &lan.masters[reader];
            master.must(&format!("ctl create configmap by-{reader} -n {name} --from-literal=a=b"));
            let maps = master.json(&format!("get configmaps -n {name}"));
            let names = maps["items"].as_array().unwrap().iter().map(meta::name);
            let ours = names.filter(|name| name.starts_with("by-")).count();
            assert_eq!(ours, reader + 1, "m{} after m{}", reader + 1, writer + 1);
        }
    }

    let leader = lan.leader();
    lan.masters[leader].end(Signal::KILL);
    let other = (leader + 1) % 3;
    eventually("another master writes", || {
        let created = lan.masters[other].run("ctl create configmap after --from-literal=a=b");
        (created.status.success() || text(&created).contains("already exists")).then_some(())
    });
    // The controllers have failed over: a Deployment gets its pods.
    let deployment = "ctl create deployment web --image=none --replicas=2";
    lan.masters[other].must(deployment);
    eventually("the new leader's controllers work", || {
        let pods = lan.masters[other].json("get pods -l app=web");
        (pods["items"].as_array().unwrap().len() == 2).then_some(())
    });
    let left: Vec<&str> = (0..3).filter(|at| *at != leader).map(|at| all[at]).collect();
    eventually("the dead master's endpoint is removed", || {
        (endpoints(&lan, other) == left).then_some(())
    });

    lan.masters[leader].start("");
    lan.masters[leader].ready();
    lan.masters[leader].must("ctl get configmap after");
    eventually("the restarted master is an endpoint again", || {
        (endpoints(&lan, leader) == all).then_some(())
    });
    for master in &mut lan.masters {
        assert_eq!(master.end(Signal::TERM), Some(0));
    }
}

#[test]
fn masters_can_change_address_be_removed_and_rejoin() {
    let Some(mut lan) = Lan::start(3) else { return };
    // A master that restarts with a new address is recognized by its member ID.
    lan.masters[1].end(Signal::TERM);
    lan.masters[1].move_to(22);
    lan.masters[1].start("");
    lan.masters[1].ready();
    eventually("its new address is known", || {
        lan.masters[0].must("member list").contains("10.96.8.22").then_some(())
    });
    lan.masters[2].end(Signal::KILL);
    eventually("the two write without the third", || {
        let created = lan.masters[0].run("ctl create namespace two");
        (created.status.success() || text(&created).contains("already exists")).then_some(())
    });

    // Removing the live master would lose the quorum; removing the dead one is allowed.
    let rejected = lan.masters[0].run("member remove m2");
    assert!(
        text(&rejected).contains("remove those that do not answer first"),
        "{}",
        text(&rejected)
    );
    let listed = lan.masters[0].must("member remove m3");
    assert_eq!(roles(&listed), voters(&["m1", "m2"]), "{listed}");
    eventually("two masters are a risk", || {
        text(&lan.masters[0].run("ctl status --all")).contains("TwoMasters").then_some(())
    });
    lan.masters[2].start("");
    assert_eq!(lan.masters[2].ended(), Some(1));
    let log = std::fs::read_to_string(lan.masters[2].path("log")).unwrap();
    assert!(log.contains("was removed from the cluster"), "{log}");

    std::fs::remove_dir_all(lan.masters[2].path("data")).unwrap();
    lan.join(2);
    let listed = lan.masters[2].must("member list");
    assert_eq!(roles(&listed), voters(&["m1", "m2", "m3"]), "{listed}");
    lan.masters[2].must("ctl get namespace two");

    // The leader can be removed too, and then exits.
    let leader = lan.leader();
    let name = lan.masters[leader].name();
    lan.masters[(leader + 1) % 3].must(&format!("member remove {name}"));
    assert_eq!(lan.masters[leader].ended(), Some(1));
    lan.masters[(leader + 1) % 3].must("ctl create namespace after");
}

#[test]
fn quorum_loss_recovery_fences_off_the_old_masters() {
    let Some(mut lan) = Lan::start(3) else { return };
    lan.masters[0].must("ctl create namespace before");
    for master in &mut lan.masters[1..] {
        master.end(Signal::KILL);
    }

    let status = text(&lan.masters[0].run("ctl status --request-timeout 2s"));
    assert!(status.contains("It needs a quorum"), "{status}");
    lan.masters[0].end(Signal::KILL);
    let status = text(&lan.masters[0].run("ctl status"));
    assert!(status.contains("No master can be reached"), "{status}");

    let data = lan.masters[0].path("data").display().to_string();
    let report = lan.masters[0].must(&format!("member recover --data-dir {data}"));
    assert!(report.contains("Nothing was changed"), "recovery must require --others-are-gone");
    let report = json_output(&lan.masters[0], &format!("member recover --data-dir {data}"));
    assert!(report["recovered"] == false && report["index"].is_u64(), "{report}");
    lan.masters[0].must(&format!("member recover --others-are-gone --data-dir {data}"));
    lan.masters[0].start("");
    lan.masters[0].ready();
    lan.masters[0].must("ctl get namespace before");
    assert_eq!(roles(&lan.masters[0].must("member list")), voters(&["m1"]));

    // The other two are a quorum of the old cluster and could cause a split brain. They must exit before
    // they elect a leader.
    lan.masters[1..].iter_mut().for_each(|master| master.start(""));
    for master in &mut lan.masters[1..] {
        assert_eq!(master.ended(), Some(1));
        let log = std::fs::read_to_string(master.path("log")).unwrap();
        assert!(log.contains("supersedes this one"), "{log}");
    }
    let rejected = |master: &mut Master, more: &str, reason: &str| {
        std::fs::remove_file(master.path("log")).unwrap();
        master.start(more);
        assert_eq!(master.ended(), Some(1));
        let log = std::fs::read_to_string(master.path("log")).unwrap();
        assert!(log.contains(reason), "{log}");
    };
    let join = format!("--join {}", lan.masters[0].url());
    rejected(&mut lan.masters[1], &join, "is a master of another cluster");
    // Without its old store it does not create a cluster, but it can join as a new member.
    let data = lan.masters[1].path("data");
    std::fs::rename(data.join("store"), data.join("old")).unwrap();
    rejected(&mut lan.masters[1], "", "its store is missing");
    lan.join(1);
    lan.masters[1].must("ctl get namespace before");
    assert_eq!(roles(&lan.masters[0].must("member list")), voters(&["m1", "m2"]));
}
