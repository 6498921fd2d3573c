//! The flags for reserved resources and the pod PID limit.

use clap::Args;

use super::limits::PIDS_MAX;
use crate::model::predicates::Amounts;
use crate::object::quantity::Quantity;
use crate::runtime::Machine;

const RESERVABLE: [&str; 4] = ["cpu", "memory", "ephemeral-storage", "pid"];
/// The lowest useful PID limit: the OCI runtime needs several threads to start a container.
const POD_PIDS_MIN: i64 = 16;

/// The flags for cgroups and reserved resources.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct CgroupOptions {
    /// Resources reserved for the operating system, such as cpu=500m,memory=1Gi
    #[arg(long, value_name = "RESOURCE=QUANTITY", value_delimiter = ',', value_parser = parse_reservation)]
    pub system_reserved: Vec<(String, i64)>,
    /// Resources reserved for clusterd and Docker, such as cpu=100m,memory=256Mi
    #[arg(long, value_name = "RESOURCE=QUANTITY", value_delimiter = ',', value_parser = parse_reservation)]
    pub kube_reserved: Vec<(String, i64)>,
    /// Maximum number of processes and threads per pod; -1, the default, for no limit
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true, value_parser = parse_pod_max_pids)]
    pub pod_max_pids: Option<i64>,
}

impl CgroupOptions {
    /// Returns the sum of `--system-reserved` and `--kube-reserved`: millicores for CPU, whole units
    /// otherwise.
    pub(crate) fn reserved(&self) -> Amounts {
        let mut total: Amounts = self.system_reserved.iter().cloned().collect();
        for (name, amount) in self.kube_reserved.iter().cloned().collect::<Amounts>() {
            let sum = total.entry(name).or_insert(0);
            *sum = sum.saturating_add(amount);
        }
        total
    }

    /// Fails if the reserved resources leave none of some resource allocatable to pods.
    pub(super) fn check_reservations(&self, machine: &Machine, pids: i64) -> Result<(), String> {
        let reserved = self.reserved();
        let capacities = [machine.cpus * 1000, machine.memory, machine.disk, pids];
        for (name, capacity) in RESERVABLE.into_iter().zip(capacities) {
            let Some(&amount) = reserved.get(name).filter(|amount| **amount >= capacity) else {
                continue;
            };

            let format = match name {
                "cpu" => Quantity::from_millis,
                "pid" => Quantity::from_units,
                _ => Quantity::from_bytes,
            };
            return Err(format!(
                "--system-reserved and --kube-reserved reserve {name}={}, but the node has only \
                 {}; reserve less",
                format(amount),
                format(capacity)
            ));
        }
        Ok(())
    }
}

fn parse_reservation(text: &str) -> Result<(String, i64), String> {
    let Some((name, value)) = text.split_once('=') else {
        return Err("expected RESOURCE=QUANTITY, such as memory=1Gi".to_owned());
    };
    let name = name.trim();
    let value = value.trim();
    if !RESERVABLE.contains(&name) {
        return Err(format!("cannot reserve {name:?}; use one of {}", RESERVABLE.join(", ")));
    }

    let quantity = Quantity::parse(value).ok().filter(|quantity| !quantity.is_negative());
    let quantity = quantity.ok_or_else(|| {
        format!("{value:?} is not a quantity of zero or more, such as 500m, 2 or 1Gi")
    })?;

    let amount = if name == "cpu" { quantity.millis() } else { quantity.units() };
    if matches!(name, "memory" | "ephemeral-storage") && (1..1_000_000).contains(&amount) {
        return Err(format!("{value} is less than a megabyte; use a unit such as Mi or Gi"));
    }
    Ok((name.to_owned(), amount))
}

fn parse_pod_max_pids(text: &str) -> Result<i64, String> {
    match text.trim().parse() {
        Ok(limit @ (-1 | POD_PIDS_MIN..=PIDS_MAX)) => Ok(limit),
        _ => {
            Err(format!("expected a number from {POD_PIDS_MIN} to {PIDS_MAX}, or -1 for no limit"))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        options: CgroupOptions,
    }

    fn parse(flags: &str) -> Result<CgroupOptions, String> {
        let flags = Flags::try_parse_from(["clusterd"].into_iter().chain(flags.split(' ')));
        flags.map(|flags| flags.options).map_err(|error| error.to_string())
    }

    #[test]
    fn reservations_are_added_and_checked_against_the_machine() {
        let flags = "--system-reserved cpu=500m,memory=1Gi --kube-reserved cpu=1,pid=100";
        let options = parse(flags).unwrap();
        let reserved = options.reserved();
        assert_eq!((reserved["cpu"], reserved["memory"], reserved["pid"]), (1500, 1 << 30, 100));
        let machine = |cpus| Machine { cpus, memory: 2 << 30, ..Machine::default() };
        assert_eq!(options.check_reservations(&machine(2), 32768), Ok(()));
        let error = options.check_reservations(&machine(1), 32768).unwrap_err();
        assert!(error.contains("cpu=1500m, but the node has only 1;"), "{error}");
    }

    #[test]
    fn invalid_values_are_refused_with_the_cause() {
        assert_eq!(parse("--pod-max-pids -1").unwrap().pod_max_pids, Some(-1));
        for (flags, cause) in [
            ("--system-reserved memory", "expected RESOURCE=QUANTITY"),
            ("--system-reserved ram=1Gi", "use one of cpu, memory"),
            ("--system-reserved memory=1GB", "is not a quantity"),
            ("--kube-reserved cpu=-1", "is not a quantity"),
            ("--kube-reserved memory=500m", "less than a megabyte"),
            ("--pod-max-pids 2", "from 16 to"),
        ] {
            let error = parse(flags).unwrap_err();
            assert!(error.contains(cause), "{flags}: {error}");
        }
    }
}
