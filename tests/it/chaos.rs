//! Three masters under load while one after the other is killed, stopped in its steps, made deaf or
//! has no room left: nothing that was acknowledged is lost, no watch skips, and it always heals.
//!
//! `scripts/chaos` runs many rounds of it; here a few run with every change. A round's faults come
//! from a seed, which is printed: `CHAOS_SEED` repeats them (the moments at which they meet the
//! masters are the machine's).
//!
//! How long clients had to wait is printed. Only the script has it judged: there somebody waits for
//! the answer, while here other work may hold everything up.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clusterd::client::kubeconfig;
use clusterd::object::meta;
use clusterd::store::Config;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustix::process::Signal;
use serde_json::json;

use crate::net::namespace::command;
use crate::support::lan::{CLUSTERD, Lan, eventually};
use crate::support::workload::{self, Shared};
use crate::support::{post, skipped};

/// How long a fault lasts: some election timeouts.
const FAULT: Duration = Duration::from_secs(5);
/// The size of the disk that runs full: the store refuses writes with less than 256 MiB free.
const DISK_MIB: u64 = 700;
const FAULTS: [&str; 4] = ["kill", "pause", "deafen", "fill"];
/// The longest time for which `kubectl` may get no answer from a master whose leader was killed, or
/// which was killed itself.
const SILENCE_MAX: Duration = Duration::from_secs(2);

fn election_timeout() -> Duration {
    let usual = Config::new("");
    usual.tick * usual.election_ticks as u32
}

/// Fails for what took too long, if times are judged.
fn judge_times(late: &[String]) {
    let judged = std::env::var_os("CHAOS_JUDGE_TIMES").is_some();
    assert!(!judged || late.is_empty(), "these took too long: {late:#?}");
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

#[allow(clippy::disallowed_methods)] // a fault has to last
fn last(time: Duration) {
    std::thread::sleep(time);
}

/// A file system of its own for one master's data.
struct Disk {
    on: PathBuf,
}

impl Disk {
    /// `None` where none can be mounted.
    fn mount(image: &Path, on: &Path) -> Option<Self> {
        std::fs::create_dir_all(on).unwrap();
        let file = std::fs::File::create(image).unwrap();
        file.set_len(DISK_MIB * 1024 * 1024).unwrap();
        let (image, at) = (image.display(), on.display());
        let made = Command::new("sh")
            .args(["-c", &format!("mkfs.ext4 -q -m 0 {image} && mount -o loop {image} {at}")])
            .env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin")
            .status();
        if made.is_ok_and(|status| status.success()) {
            return Some(Self { on: on.to_owned() });
        }
        skipped("a full disk: loop devices cannot be mounted here");
        None
    }

    fn fill(&self) {
        let free = rustix::fs::statvfs(&self.on).unwrap();
        let free = free.f_bavail * free.f_frsize;
        // What is left is for the log of others' writes, which a master must still take.
        let length = free.saturating_sub(64 * 1024 * 1024);
        command(&format!("fallocate -l {length} {}", self.on.join("filler").display()));
    }

    fn free(&self) {
        std::fs::remove_file(self.on.join("filler")).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.on).status();
    }
}

/// A node that is only an object, with room for a pod of each round.
fn add_node(lan: &Lan, pods: u64) {
    let room = json!({"cpu": "1", "memory": "1Gi", "pods": pods.to_string()});
    let node =
        json!({"metadata": {"name": "n"}, "status": {"capacity": room, "allocatable": room}});
    let access = lan.masters[0].access();
    lan.client.run(move || post(&access, "/api/v1/nodes", &node));
    let account = || lan.masters[0].run("ctl get serviceaccount default").status.success();
    eventually("pods have an account", || account().then_some(()));
}

/// Makes a pod through a master; how long it was without a node. It is stored as soon as somebody
/// leads, so after a leader's death this is what the next one's scheduler takes to begin.
fn schedule(lan: &Lan, at: usize) -> Duration {
    let pod = json!({"metadata": {"generateName": "p"}, "spec": {
        "containers": [{"name": "c", "image": "i"}], "tolerations": [{"operator": "Exists"}]}});
    let access = lan.masters[at].access();
    // Not from the client's place, whose one thread runs the workload.
    let made =
        lan.masters[at].space.run(move || post(&access, "/api/v1/namespaces/default/pods", &pod));
    let stored = Instant::now();
    lan.masters[at]
        .must(&format!("ctl wait --for=condition=PodScheduled pod/{}", meta::name(&made)));
    stored.elapsed()
}

/// What befalls a master and passes; adds to `late` what took too long meanwhile.
fn suffer(lan: &mut Lan, at: usize, fault: &str, disk: Option<&Disk>, late: &mut Vec<String>) {
    let master = &mut lan.masters[at];
    match fault {
        "kill" => {
            master.end(Signal::KILL);
            let waited = schedule(lan, (at + 1) % 3);
            let told = format!("without m{}, a pod got its node after {waited:?}", at + 1);
            println!("{told}");
            late.extend((waited > election_timeout()).then_some(told));
            last(FAULT / 2);
            lan.masters[at].start("");
        }
        "pause" => {
            master.signal(Signal::STOP);
            last(2 * FAULT);
            master.signal(Signal::CONT);
        }
        "deafen" => {
            master.deafen();
            last(FAULT);
            master.heal();
        }
        _ => {
            let Some(disk) = disk else { return };
            disk.fill();
            last(FAULT);
            disk.free();
        }
    }
}

#[test]
fn nothing_that_was_acknowledged_is_lost_whatever_befalls_a_master() {
    let rounds = setting("CHAOS_ROUNDS").unwrap_or(FAULTS.len() as u64);
    let seed = setting("CHAOS_SEED").unwrap_or_else(|| rand::rng().random());
    println!("{rounds} rounds with CHAOS_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let Some(mut lan) = Lan::new(3) else { return };
    // The last master's: dropped after the masters have ended.
    let (image, data) = (tempfile::tempdir().unwrap(), lan.masters[2].path("data"));
    let disk = Disk::mount(&image.path().join("disk"), &data);
    lan.masters[0].start("");
    lan.masters[0].ready();
    lan.join(1);
    lan.join(2);
    add_node(&lan, rounds);

    let shared = Shared::new(3);
    let accesses: Vec<_> = lan.masters.iter().map(|master| master.access()).collect();
    let theirs = shared.clone();
    let work = lan.client.start(move || workload::run(&accesses, &theirs));
    let written = |at: usize| shared.written[at].load(Ordering::SeqCst);
    eventually("all write", || (0..3).all(|at| written(at) > 10).then_some(()));
    let mut late = Vec::new();
    for round in 0..rounds {
        let fault = match rounds > FAULTS.len() as u64 {
            true => FAULTS[random.random_range(0..FAULTS.len())],
            false => FAULTS[round as usize % FAULTS.len()],
        };
        let at = match fault {
            "fill" => 2,
            _ if random.random_bool(0.7) => lan.leader(),
            _ => random.random_range(0..3),
        };
        suffer(&mut lan, at, fault, disk.as_ref(), &mut late);
        let healed = Instant::now();
        let before: Vec<usize> = (0..3).map(written).collect();
        let writes = |at: usize| written(at) > before[at];
        // Those that were spared: whoever waits at the other one also waits for TCP's next attempt.
        let spared = || (0..3).filter(|other| *other != at).all(writes);
        eventually("the others write", || spared().then_some(()));
        let writable = healed.elapsed();
        eventually("all write again", || (0..3).all(writes).then_some(()));
        let all = healed.elapsed();
        let told = format!("{round}: {fault} m{}, writable after {writable:?}", at + 1);
        println!("{told}, through each master after {all:?}");
        if writable > 2 * election_timeout() {
            late.push(told);
        }
    }
    shared.finish();
    let faults = work.join();
    for master in &mut lan.masters {
        master.end(Signal::TERM);
    }
    drop(disk);
    assert!(faults.is_empty(), "CHAOS_SEED={seed}: {faults:#?}");
    judge_times(&late);
}

/// What `scripts/chaos cluster` runs: a whole cluster whose leading master is killed again and again,
/// and a `kubectl` that talks to each master all the while.
#[test]
#[ignore = "takes minutes: scripts/chaos cluster"]
fn a_cluster_whose_leader_is_killed_again_and_again_serves_on_every_master() {
    let seconds = setting("CHAOS_SECONDS").unwrap_or(300);
    let script = |line: &str| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/dev-cluster");
        let output = Command::new(script)
            .args(["--name", "chaos"])
            .env("CLUSTERD_BIN", &*CLUSTERD)
            .args(line.split_whitespace())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "{line}: {said}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        said
    };
    script("5 --masters 3");
    let state = Path::new("/var/lib/clusterd-dev/chaos");
    let files = ["kubeconfig.yaml", "kubeconfig-host2.yaml", "kubeconfig-host3.yaml"];
    let files = files.map(|name| state.join(name));
    let accesses: Vec<_> = files.iter().map(|file| kubeconfig::load(file, None).unwrap()).collect();
    let shared = Shared::new(3);
    let theirs = shared.clone();
    let work = std::thread::spawn(move || workload::run(&accesses, &theirs));
    let over = Instant::now() + Duration::from_secs(seconds);
    let asking: Vec<_> =
        files.into_iter().map(|file| std::thread::spawn(move || ask(&file, over))).collect();
    let mut kills = 0;
    while Instant::now() < over {
        let next = Instant::now() + Duration::from_secs(10);
        let listed = script("exec host1 clusterd member list");
        let leader = listed.lines().find(|line| line.contains(" leads "));
        if let Some(leader) = leader.and_then(|line| line.split_whitespace().next()) {
            script(&format!("kill {leader}"));
            script(&format!("start {leader}"));
            kills += 1;
        }
        last(next.saturating_duration_since(Instant::now()));
    }
    shared.finish();
    let faults = work.join().unwrap();
    let mut late = Vec::new();
    for (at, thread) in asking.into_iter().enumerate() {
        let (asked, longest) = thread.join().unwrap();
        let told = format!("host{}: asked {asked} times, silent for at most {longest:?}", at + 1);
        println!("{told}");
        if longest > SILENCE_MAX {
            late.push(told);
        }
    }
    script("down");
    assert!(kills > 0, "no leader was killed");
    assert!(faults.is_empty(), "{faults:#?}");
    judge_times(&late);
}

/// Asks one master with `kubectl`, or our own if there is none; gives how often, and the longest time
/// without an answer.
fn ask(kubeconfig: &Path, over: Instant) -> (usize, Duration) {
    let kubectl = Command::new("kubectl").arg("version").arg("--client").output().is_ok();
    let (mut asked, mut longest, mut last) = (0, Duration::ZERO, Instant::now());
    while Instant::now() < over {
        let mut command = match kubectl {
            true => Command::new("kubectl"),
            false => Command::new(&*CLUSTERD),
        };
        if !kubectl {
            command.arg("ctl");
        }
        command.args(["get", "nodes", "--kubeconfig"]).arg(kubeconfig);
        asked += 1;
        if command.output().unwrap().status.success() {
            longest = longest.max(last.elapsed());
            last = Instant::now();
        }
    }
    (asked, longest.max(last.elapsed()))
}
