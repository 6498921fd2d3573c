//! Masters as processes, each in a network namespace of its own, on one link with a client.
//!
//! Why processes: only they can be killed, stopped in their steps and cut off as in real life. They
//! run no pods, so no engine is needed.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use clusterd::client::kubeconfig::{self, Access, MASTERS};
use clusterd::object::Value;
use rustix::process::{Pid, Signal, kill_process};

use super::wait::{show_end, text, within};
use crate::net::namespace::{Namespace, command};

/// The executable. Where times are judged, `scripts/chaos` names a release one.
pub static CLUSTERD: LazyLock<String> = LazyLock::new(|| {
    std::env::var("CLUSTERD_BIN").unwrap_or_else(|_| env!("CARGO_BIN_EXE_clusterd").to_owned())
});
/// How long anything may take before it counts as never; generous, for a loaded machine.
pub const PATIENCE: Duration = Duration::from_secs(180);
/// The same for one command, which `timeout` ends.
const COMMAND_SECONDS: &str = "60";
const LINK: &str = "10.96.8";
/// The client's place on the link.
const CLIENT: usize = 200;

/// Looks again and again until there is an answer.
pub fn eventually<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    within(PATIENCE, what, look)
}

/// A master's machine.
pub struct Master {
    /// Its place among the others, from 1; also its name (`m1`).
    pub number: usize,
    /// Its network.
    pub space: Namespace,
    /// Its files.
    pub dir: tempfile::TempDir,
    /// Its address on the link.
    pub address: String,
    process: Option<Child>,
}

impl Master {
    /// A file or folder of its own.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Its name in the cluster.
    pub fn name(&self) -> String {
        format!("m{}", self.number)
    }

    /// Where it answers.
    pub fn url(&self) -> String {
        format!("https://{}:6443", self.address)
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null());
        command.env("KUBECONFIG", self.path("kubeconfig")).env_remove("CLUSTERD_CONFIG");
        command.env_remove("CLUSTERD_TOKEN").env_remove("CLUSTERD_JOIN");
        command
    }

    /// Runs the executable to its end.
    pub fn run(&self, line: &str) -> Output {
        let words = [COMMAND_SECONDS, &CLUSTERD].into_iter().chain(line.split_whitespace());
        let mut command = self.command("timeout", &words.collect::<Vec<_>>());
        // Of this master alone: `ctl` would go on with another one, and hide what is wrong here.
        if let Ok(text) = std::fs::read_to_string(self.path("kubeconfig")) {
            let alone = self.path("kubeconfig-alone");
            std::fs::write(&alone, text.replace(MASTERS, "unknown")).unwrap();
            command.env("KUBECONFIG", alone);
        }
        self.space.run(move || command.output().unwrap())
    }

    /// The same, which must succeed: what it prints.
    pub fn must(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "m{}: clusterd {line}: {}", self.number, text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    /// `ctl …`, as a value.
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.must(&format!("ctl {line} -o json"))).unwrap()
    }

    /// The arguments of its server.
    pub fn arguments(&self, more: &str) -> String {
        let (data, kubeconfig) = (self.path("data"), self.path("kubeconfig"));
        format!(
            "server --disable-agent --node-name {} --node-ip {} --data-dir {} --write-kubeconfig {} \
             {more}",
            self.name(),
            self.address,
            data.display(),
            kubeconfig.display()
        )
    }

    /// Starts its server without waiting for it.
    pub fn start(&mut self, more: &str) {
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        let arguments = self.arguments(more);
        let mut command =
            self.command(&CLUSTERD, &arguments.split_whitespace().collect::<Vec<_>>());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.process = Some(self.space.run(move || command.spawn().unwrap()));
    }

    /// Waits until it is ready.
    pub fn ready(&mut self) {
        eventually(&format!("m{} is ready", self.number), || {
            let ended = self.process.as_mut().unwrap().try_wait().unwrap();
            assert!(ended.is_none(), "m{} has ended: {ended:?}", self.number);
            self.run("ctl get --raw /readyz").status.success().then_some(())
        });
    }

    /// Sends its server a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.process.as_ref().unwrap()), signal).unwrap();
    }

    /// Ends its server; gives its exit code.
    pub fn end(&mut self, signal: Signal) -> Option<i32> {
        self.signal(signal);
        self.ended()
    }

    /// Waits until its server has ended; gives its exit code.
    pub fn ended(&mut self) -> Option<i32> {
        let mut process = self.process.take().unwrap();
        let status =
            eventually(&format!("m{} has ended", self.number), || process.try_wait().unwrap());
        status.code()
    }

    /// How to reach this master as the administrator, from the client's place.
    pub fn access(&self) -> Access {
        let access = kubeconfig::load(&self.path("kubeconfig"), None).unwrap();
        Access { server: self.url(), others: Vec::new(), ..access }
    }

    /// It hears nothing any more; what it says still arrives.
    pub fn deafen(&self) {
        self.space.run(|| {
            command("nft add table inet chaos");
            command(
                "nft add chain inet chaos hear { type filter hook prerouting priority -500 ; }",
            );
            command("nft add rule inet chaos hear iifname cable drop");
        });
    }

    /// It hears again.
    pub fn heal(&self) {
        self.space.run(|| command("nft delete table inet chaos"));
    }

    /// Takes another address on the link.
    pub fn move_to(&mut self, place: usize) {
        let (old, new) = (self.address.clone(), format!("{LINK}.{place}"));
        self.address.clone_from(&new);
        self.space.run(move || {
            // In this order: a second address of the same range goes with the first.
            command(&format!("ip addr del {old}/24 dev cable"));
            command(&format!("ip addr add {new}/24 dev cable"));
        });
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
        show_end(&self.name(), &self.path("log"));
    }
}

/// The machines and the link between them.
pub struct Lan {
    /// The masters; the first founds the cluster.
    pub masters: Vec<Master>,
    /// Whoever talks to them from outside.
    pub client: Namespace,
    switch: Namespace,
}

impl Lan {
    /// Machines without a cluster; `None`, and a word why, where none can be made.
    pub fn new(masters: usize) -> Option<Self> {
        let (switch, client) = (Namespace::new()?, Namespace::new()?);
        switch.run(|| {
            command("ip link add bridge type bridge");
            command("ip link set bridge up");
        });
        let mut lan = Self { masters: Vec::new(), client, switch };
        plug(&lan.switch, &lan.client, CLIENT);
        (0..masters).try_for_each(|_| lan.add())?;
        Some(lan)
    }

    /// One more machine.
    pub fn add(&mut self) -> Option<()> {
        let number = self.masters.len() + 1;
        let (space, dir) = (Namespace::new()?, tempfile::tempdir().unwrap());
        plug(&self.switch, &space, number);
        let address = format!("{LINK}.{number}");
        self.masters.push(Master { number, space, dir, address, process: None });
        Some(())
    }

    /// A cluster on all machines.
    pub fn start(masters: usize) -> Option<Self> {
        let mut lan = Self::new(masters)?;
        lan.masters[0].start("");
        lan.masters[0].ready();
        for at in 1..masters {
            lan.join(at);
        }
        Some(lan)
    }

    /// Has the machine at `at` join the first one's cluster; waits until it is ready.
    pub fn join(&mut self, at: usize) {
        let token = self.masters[0].must("token create --master");
        self.join_with(at, &token);
    }

    /// The same with a token that was made before.
    pub fn join_with(&mut self, at: usize, token: &str) {
        let (url, joining) = (self.masters[0].url(), &mut self.masters[at]);
        std::fs::write(joining.path("token"), token).unwrap();
        let token = joining.path("token").display().to_string();
        joining.start(&format!("--join {url} --token-file {token}"));
        joining.ready();
    }

    /// Gives a machine that is no master a place on the link.
    pub fn plug(&self, space: &Namespace, place: usize) {
        plug(&self.switch, space, place);
    }

    /// The place of the master that leads, as one that answers has it.
    pub fn leader(&self) -> usize {
        eventually("somebody leads", || {
            self.masters.iter().filter(|master| master.process.is_some()).find_map(|master| {
                let listed = master.run("member list");
                let listed = String::from_utf8(listed.stdout).unwrap();
                let line = listed.lines().find(|line| line.contains(" leads "))?;
                let name = line.split_whitespace().next()?.to_owned();
                self.masters.iter().position(|master| master.name() == name)
            })
        })
    }
}

fn plug(switch: &Namespace, space: &Namespace, place: usize) {
    let far = space.path.display().to_string();
    switch.run(move || {
        command(&format!("ip link add port{place} type veth peer name cable netns {far}"));
        command(&format!("ip link set port{place} master bridge up"));
    });
    space.run(move || {
        command("ip link set lo up");
        command(&format!("ip addr add {LINK}.{place}/24 dev cable"));
        command("ip link set cable up");
    });
}
