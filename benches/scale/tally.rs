//! What the simulated nodes count.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Default)]
pub struct Counter(Cell<usize>);

impl Counter {
    pub fn get(&self) -> usize {
        self.0.get()
    }

    pub fn add(&self, amount: usize) {
        self.0.set(self.0.get() + amount);
    }

    pub fn decrement(&self) {
        self.0.set(self.0.get() - 1);
    }
}

#[derive(Default)]
pub struct Tally {
    pub joined_nodes: Counter,
    /// How often a node found that the control plane had changed its Ready condition.
    pub not_ready: Counter,
    pub watches: Counter,
    /// The watches that are disconnected, or are still receiving their initial objects.
    pub pending_watches: Counter,
    pub relists: Counter,
    pub events: Counter,
    pub event_bytes: Counter,
    pub tunnel_requests: Counter,
    /// The pods that nodes know of, in any state.
    pub bound_pods: Counter,
    pub running_pods: Counter,
    pub started_pods: Counter,
    /// The durations of the nodes' requests, other than watches.
    pub latencies: RefCell<Vec<Duration>>,
    /// By kind of request and status code: how many failed, and the first message.
    failures: RefCell<BTreeMap<(&'static str, u16), (usize, String)>>,
}

impl Tally {
    /// Counts a failure. `code` is 0 if there was no response.
    pub fn fail(&self, what: &'static str, code: u16, message: impl FnOnce() -> String) {
        self.failures.borrow_mut().entry((what, code)).or_insert_with(|| (0, message())).0 += 1;
    }

    /// Prints the failures since the last call.
    pub fn print_failures(&self) {
        for ((what, code), (count, message)) in self.failures.take() {
            println!("  failed {count} times: {what}: {code} {}", message.trim());
        }
    }
}
