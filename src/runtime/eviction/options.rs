//! The eviction flags, in upstream's syntax, and the thresholds that they define.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;

use crate::object::quantity::Quantity;
use crate::stdx::encoding::duration;
use crate::stdx::sort::StableSort;

const HARD_VARIABLE: &str = "CLUSTERD_EVICTION_HARD";
const DEFAULT_HARD: &str = "memory.available<100Mi,nodefs.available<5%,nodefs.inodesFree<5%,\
                            imagefs.available<5%,imagefs.inodesFree<5%,pid.available<5%";
const DEFAULT_TRANSITION_PERIOD: Duration = Duration::from_secs(300);

/// An eviction signal. If several thresholds are met, resources are reclaimed in the order of these
/// variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Signal {
    /// The available memory of the machine.
    Memory,
    /// The memory that pods may still use within their root cgroup.
    PodsMemory,
    Pids,
    /// The free space of the data directory's filesystem.
    NodeFs,
    NodeFsInodes,
    /// The free space of Docker's filesystem.
    ImageFs,
    ImageFsInodes,
    /// The free space for writable layers. As upstream, it cannot have thresholds of its own: Docker keeps
    /// these layers with its images, so those of `ImageFs` apply.
    ContainerFs,
    ContainerFsInodes,
}

const SIGNAL_NAMES: [(&str, Signal); 8] = [
    ("memory.available", Signal::Memory),
    ("nodefs.available", Signal::NodeFs),
    ("nodefs.inodesFree", Signal::NodeFsInodes),
    ("imagefs.available", Signal::ImageFs),
    ("imagefs.inodesFree", Signal::ImageFsInodes),
    ("containerfs.available", Signal::ContainerFs),
    ("containerfs.inodesFree", Signal::ContainerFsInodes),
    ("pid.available", Signal::Pids),
];

impl Signal {
    fn is_container_fs(self) -> bool {
        matches!(self, Self::ContainerFs | Self::ContainerFsInodes)
    }

    /// Returns upstream's name of the signal.
    pub fn name(self) -> &'static str {
        let known = SIGNAL_NAMES.iter().find(|(_, signal)| *signal == self);
        known.map_or("allocatableMemory.available", |(name, _)| name)
    }
}

/// An absolute amount of a resource, or a share of its capacity.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Amount {
    Units(i64),
    Percent(f64),
}

impl Amount {
    pub fn resolve(self, capacity: i64) -> i64 {
        match self {
            Self::Units(units) => units,
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as i64,
        }
    }
}

/// An eviction threshold: the node is under pressure while the signal is below it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Threshold {
    pub signal: Signal,
    pub amount: Amount,
    /// The minimum reclaim: how far above the threshold the eviction signal must rise before evictions
    /// end.
    pub minimum_reclaim: Amount,
    /// How long a soft threshold must be met before pods are evicted; `None` for a hard threshold.
    pub grace_period: Option<Duration>,
}

type Amounts = BTreeMap<Signal, Amount>;
type GracePeriods = BTreeMap<Signal, Duration>;

/// The flags for node-pressure eviction.
#[derive(Args, Clone, Debug)]
pub(crate) struct EvictionOptions {
    /// Hard eviction thresholds, which evict pods immediately; unlisted signals have no threshold
    #[arg(long, value_name = "LIST", env = HARD_VARIABLE, default_value = DEFAULT_HARD)]
    #[arg(value_parser = parse_thresholds)]
    eviction_hard: Amounts,
    /// Soft eviction thresholds, which evict pods after a grace period, such as memory.available<1Gi
    #[arg(long, value_name = "LIST", value_parser = parse_thresholds)]
    eviction_soft: Option<Amounts>,
    /// How long a soft threshold must be met before eviction, such as memory.available=1m30s
    #[arg(long, value_name = "LIST", value_parser = parse_grace_periods)]
    eviction_soft_grace_period: Option<GracePeriods>,
    /// Maximum pod termination grace period in seconds for soft evictions [default: the pod's own]
    #[arg(long, value_name = "SECONDS", value_parser = duration::parse_flag)]
    pub eviction_max_pod_grace_period: Option<Duration>,
    /// Minimum amount that evictions reclaim beyond a threshold, such as nodefs.available=2Gi
    #[arg(long, value_name = "LIST", value_parser = parse_minimum_reclaim)]
    eviction_minimum_reclaim: Option<Amounts>,
    /// How long a node pressure condition stays true after its eviction threshold was last met
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration::parse_flag)]
    pub eviction_pressure_transition_period: Duration,
}

impl Default for EvictionOptions {
    fn default() -> Self {
        let hard = std::env::var(HARD_VARIABLE).unwrap_or_else(|_| DEFAULT_HARD.to_owned());
        Self {
            eviction_hard: parse_thresholds(&hard).unwrap_or_default(),
            eviction_soft: None,
            eviction_soft_grace_period: None,
            eviction_max_pod_grace_period: None,
            eviction_minimum_reclaim: None,
            eviction_pressure_transition_period: DEFAULT_TRANSITION_PERIOD,
        }
    }
}

impl EvictionOptions {
    /// Checks that soft thresholds and their grace periods come in pairs.
    pub fn validate(&self) -> Result<(), String> {
        let soft = self.eviction_soft.clone().unwrap_or_default();
        let periods = self.eviction_soft_grace_period.clone().unwrap_or_default();
        if let Some(signal) = soft.keys().find(|signal| !periods.contains_key(*signal)) {
            let name = signal.name();
            return Err(format!(
                "--eviction-soft: {name} needs --eviction-soft-grace-period, such as {name}=1m"
            ));
        }

        match periods.keys().find(|signal| !soft.contains_key(*signal)) {
            Some(signal) => Err(format!(
                "--eviction-soft-grace-period: {} has no threshold in --eviction-soft",
                signal.name()
            )),
            None => Ok(()),
        }
    }

    /// Returns a warning if a flag names a signal that cannot have its own threshold.
    pub fn warning(&self) -> Option<String> {
        let lists = [&self.eviction_hard]
            .into_iter()
            .chain(&self.eviction_soft)
            .chain(&self.eviction_minimum_reclaim);
        let signal = lists.flat_map(BTreeMap::keys).find(|signal| signal.is_container_fs())?;

        Some(format!(
            "the eviction setting for {} is ignored, as in Kubernetes: set it for imagefs, which \
             holds the containers",
            signal.name()
        ))
    }

    /// Returns all thresholds in the order in which they are reclaimed. As upstream, the hard memory
    /// threshold also applies to the pods' root cgroup.
    pub fn thresholds(&self) -> Vec<Threshold> {
        let threshold = |signal: &Signal, amount: &Amount, grace_period| {
            let reclaim = self.eviction_minimum_reclaim.as_ref().and_then(|all| all.get(signal));
            let minimum_reclaim = reclaim.copied().unwrap_or(Amount::Units(0));
            Threshold { signal: *signal, amount: *amount, minimum_reclaim, grace_period }
        };

        let mut all = Vec::new();
        for (signal, amount) in &self.eviction_hard {
            all.push(threshold(signal, amount, None));
            if *signal == Signal::Memory {
                all.push(Threshold {
                    signal: Signal::PodsMemory,
                    ..threshold(signal, amount, None)
                });
            }
        }
        for (signal, amount) in self.eviction_soft.iter().flatten() {
            let period = self.eviction_soft_grace_period.as_ref().and_then(|all| all.get(signal));
            all.push(threshold(signal, amount, Some(period.copied().unwrap_or_default())));
        }

        all.retain(|one| ![Amount::Units(0), Amount::Percent(0.0)].contains(&one.amount));
        all.retain(|one| !one.signal.is_container_fs());
        all.sort_stable_by_key(|one| (one.grace_period.is_some(), one.signal));
        all
    }

    /// Returns the hard thresholds as a KubeletConfiguration has them, by signal.
    pub fn describe_hard_thresholds(&self) -> BTreeMap<&'static str, String> {
        let described = self.eviction_hard.iter().map(|(signal, amount)| match amount {
            Amount::Units(units) => (signal.name(), Quantity::from_bytes(*units).to_string()),
            Amount::Percent(percent) => (signal.name(), format!("{percent}%")),
        });
        described.collect()
    }

    /// Returns a signal's hard eviction threshold as an absolute amount, or 0 if it has none.
    pub fn hard_threshold(&self, signal: Signal, capacity: i64) -> i64 {
        self.eviction_hard.get(&signal).map_or(0, |amount| amount.resolve(capacity))
    }
}

/// Parses a comma-separated list of signals, each followed by `separator` and a value.
fn parse_signal_list<T>(
    text: &str,
    separator: char,
    form: &str,
    parse_value: fn(&str) -> Result<T, String>,
) -> Result<BTreeMap<Signal, T>, String> {
    let mut list = BTreeMap::new();
    for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (name, value) = item
            .split_once(separator)
            .ok_or_else(|| format!("{item:?} does not have the form {form}"))?;

        let name = name.trim();
        let Some((_, signal)) = SIGNAL_NAMES.iter().find(|(known, _)| *known == name) else {
            let names = SIGNAL_NAMES.map(|(name, _)| name).join(", ");
            return Err(format!("unknown eviction signal {name:?}: use one of {names}"));
        };
        if list.insert(*signal, parse_value(value.trim())?).is_some() {
            return Err(format!("{name} is given twice"));
        }
    }
    Ok(list)
}

fn parse_amount(text: &str) -> Result<Amount, String> {
    let amount = match text.strip_suffix('%') {
        Some(number) => {
            let percent = number.trim().parse::<f64>().ok();
            percent.filter(|percent| (0.0..=100.0).contains(percent)).map(Amount::Percent)
        }
        None => {
            // Reject the suffix "m": "500m" is half a byte, but was probably meant as megabytes.
            let quantity = Quantity::parse(text).ok().filter(|_| !text.ends_with('m'));
            quantity.filter(|one| !one.is_negative()).map(|one| Amount::Units(one.units()))
        }
    };
    amount.ok_or_else(|| {
        format!("invalid amount {text:?}: use a quantity like 500Mi or a percentage like 10%")
    })
}

fn parse_thresholds(text: &str) -> Result<Amounts, String> {
    let form = "SIGNAL<AMOUNT, such as memory.available<100Mi";
    let mut list = parse_signal_list(text, '<', form, parse_amount)?;
    // As upstream, 100% disables a threshold like 0%.
    for amount in list.values_mut().filter(|amount| **amount == Amount::Percent(100.0)) {
        *amount = Amount::Percent(0.0);
    }
    Ok(list)
}

fn parse_minimum_reclaim(text: &str) -> Result<Amounts, String> {
    parse_signal_list(text, '=', "SIGNAL=AMOUNT, such as nodefs.available=2Gi", parse_amount)
}

fn parse_grace_periods(text: &str) -> Result<GracePeriods, String> {
    let form = "SIGNAL=DURATION, such as memory.available=1m";
    parse_signal_list(text, '=', form, duration::parse_flag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_cover_every_signal() {
        let eviction_hard = parse_thresholds(DEFAULT_HARD).unwrap();
        let options = EvictionOptions { eviction_hard, ..Default::default() };
        assert_eq!(options.thresholds().len(), 7);
        assert_eq!(options.hard_threshold(Signal::Memory, 1 << 40), 100 << 20);
        assert_eq!(options.hard_threshold(Signal::ImageFs, 2000), 100);
    }

    #[test]
    fn zero_and_a_hundred_percent_disable_a_threshold() {
        let text = " nodefs.available < 0% , imagefs.available<100%,pid.available<1k,";
        let eviction_hard = parse_thresholds(text).unwrap();
        let thresholds = EvictionOptions { eviction_hard, ..Default::default() }.thresholds();
        let found: Vec<_> = thresholds.iter().map(|one| (one.signal, one.amount)).collect();
        assert_eq!(found, [(Signal::Pids, Amount::Units(1000))]);
    }

    #[test]
    fn a_containerfs_threshold_is_ignored_with_a_warning() {
        let eviction_hard = parse_thresholds("containerfs.available<9%").unwrap();
        let options = EvictionOptions { eviction_hard, ..Default::default() };
        assert_eq!(options.thresholds(), []);
        assert!(options.warning().unwrap().contains("containerfs.available is ignored"));
    }
}
