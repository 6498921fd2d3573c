//! Checks the kernel's version and settings, and names the step that this kind of host needs.
//!
//! Everything is read from files below one root, so that tests can describe other hosts.
//! docs/reference/support.md lists what needs which version.

use std::fs::File;
use std::io::{BufRead as _, BufReader, ErrorKind};
use std::path::Path;

use super::report::Outcome::{self, Met, Unmet};
use super::report::{CheckResult, recommendation, requirement};
use crate::stdx::net::ip::Family;

/// The oldest kernel that works. In older ones, NAT in nftables does not work beside Docker's NAT in
/// iptables.
const VERSION_MIN: &str = "4.18";
/// The oldest supported kernel. Session affinity needs it, because only from this version on can a rule look
/// up a map that rules fill.
const VERSION_SUPPORTED: &str = "5.4";
const VERSION_WITH_NOSWAP: &str = "6.4";
/// The cgroup controllers that container limits need.
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// Where a Raspberry Pi has its boot files. Newer systems leave a note in the older place, which is last.
const PI_BOOT_DIRECTORIES: [&str; 3] = ["boot/firmware/current", "boot/firmware", "boot"];

/// Whether `version` is older than `other`, by the first two numbers of a text such as "5.4.0-216-generic". A
/// version without such numbers is not older.
pub(super) fn is_older(version: &str, other: &str) -> bool {
    major_and_minor(version).is_some_and(|numbers| Some(numbers) < major_and_minor(other))
}

fn major_and_minor(version: &str) -> Option<[u32; 2]> {
    let mut numbers = version.split(|letter: char| !letter.is_ascii_digit());
    Some([numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?])
}

/// The kernel of the host whose files are below `root`.
pub(super) struct Kernel<'a> {
    pub root: &'a Path,
}

impl Kernel<'_> {
    pub(super) fn check_version(&self) -> CheckResult {
        let release = self.release();
        let step = format!("install Linux {VERSION_SUPPORTED} or later, and reboot");

        if is_older(&release, VERSION_MIN) {
            let problem = format!("Services cannot work on Linux {release}: {step}");
            return requirement("kernel", Unmet(problem));
        }
        if is_older(&release, VERSION_SUPPORTED) {
            let problem = format!(
                "on Linux {release}, Services work only with the distribution's backports to \
                 nftables: {step}"
            );
            return recommendation("kernel", Unmet(problem));
        }
        requirement("kernel", Met(format!("Linux {release}")))
    }

    pub(super) fn check_cgroups(&self) -> Outcome {
        let top = self.root.join("sys/fs/cgroup");
        let unified = std::fs::read_to_string(top.join("cgroup.controllers")).ok();

        let mut missing = CONTROLLERS.to_vec();
        missing.retain(|name| match &unified {
            Some(available) => !available.split_whitespace().any(|it| it == *name),
            None => !top.join(name).is_dir(),
        });

        let Some(first) = missing.first() else {
            return Met(format!("version {}", if unified.is_some() { 2 } else { 1 }));
        };
        Unmet(format!("controllers missing: {}; {}", missing.join(", "), self.how_to_enable(first)))
    }

    /// Returns the step that makes a cgroup controller available.
    pub(super) fn how_to_enable(&self, controller: &str) -> String {
        // Its firmware or kernel disables the controller, so there is no argument to remove.
        if controller == "memory"
            && let Some(file) = self.raspberry_pi_file("cmdline.txt")
        {
            return format!(
                "add cgroup_enable=memory to the end of the one line in {file}, and reboot"
            );
        }

        let arguments = self.read("proc/cmdline");
        let disabling = arguments.split_whitespace().find(|argument| {
            let names = argument.strip_prefix("cgroup_disable=").unwrap_or("");
            names.split(',').any(|name| name == controller)
        });

        if let Some(argument) = disabling {
            format!("remove {argument} from the kernel's command line, and reboot")
        } else if self.root.join("sys/fs/cgroup/cgroup.controllers").exists() {
            format!("write +{controller} to the parent's cgroup.subtree_control")
        } else {
            "mount cgroup2 on /sys/fs/cgroup".to_owned()
        }
    }

    /// Checks the size of memory pages. Returns `None` for the usual size. On arm64, clusterd's own allocator
    /// works with every size.
    pub(super) fn check_page_size(&self) -> Option<Outcome> {
        // A running service has thousands of mappings, and the first one is enough.
        let mappings = BufReader::new(File::open(self.root.join("proc/self/smaps")).ok()?);
        let mut lines = mappings.lines().map_while(Result::ok);
        let line = lines.find(|line| line.starts_with("KernelPageSize:"))?;
        let kibibytes = line.split_whitespace().nth(1).filter(|size| *size != "4")?;

        let step = match self.raspberry_pi_file("config.txt") {
            Some(file) => format!("add the line kernel=kernel8.img to {file}, and reboot"),
            None => "boot a kernel with 4 KiB pages".to_owned(),
        };
        Some(Unmet(format!(
            "pages have {kibibytes} KiB, and images that assume 4 KiB crash at their start: if one \
             does, {step}"
        )))
    }

    /// Checks the host's swap. Returns `None` if there is no swap on a disk.
    pub(super) fn check_swap(&self) -> Option<Outcome> {
        if self.read("proc/swaps").lines().skip(1).all(|line| line.starts_with("/dev/zram")) {
            return None;
        }

        if !is_older(&self.release(), VERSION_WITH_NOSWAP) {
            return Some(Met("volumes in memory are not swapped".to_owned()));
        }
        Some(Unmet(format!(
            "before Linux {VERSION_WITH_NOSWAP}, an emptyDir in memory can be swapped to the disk: \
             run swapoff -a and remove the swap from /etc/fstab, or encrypt it"
        )))
    }

    /// Checks the SELinux settings, for a Docker that uses SELinux. Returns `None` unless the policy is
    /// enforced.
    pub(super) fn check_selinux(&self) -> Option<Outcome> {
        if self.read("sys/fs/selinux/enforce") != "1" {
            return None;
        }

        let labels = "the node labels volumes, but a hostPath or a read-only CSI volume needs \
                      chcon -R -t container_file_t DIRECTORY";
        if self.read("sys/fs/selinux/booleans/virt_use_nfs").starts_with('0') {
            return Some(Unmet(format!(
                "pods cannot use NFS volumes: run setsebool -P virt_use_nfs on; {labels}"
            )));
        }
        Some(Met(format!("enforcing; {labels}")))
    }

    pub(super) fn check_forwarding(&self, family: Family, is_node_running: bool) -> Outcome {
        let setting = match family {
            Family::V4 => "net.ipv4.ip_forward",
            Family::V6 => "net.ipv6.conf.all.forwarding",
        };
        let path = self.root.join("proc/sys").join(setting.replace('.', "/"));

        match std::fs::read_to_string(&path) {
            Ok(text) if text.trim() != "0" => Met(format!("{family} forwarding is enabled")),
            Ok(_) if is_node_running => Unmet(format!(
                "{family} forwarding is disabled on a running node, which cuts off its pods: run \
                 sysctl -w {setting}=1, and remove what sets it to 0 (grep -r forward /etc/sysctl*)"
            )),
            Ok(_) if rustix::fs::access(&path, rustix::fs::Access::WRITE_OK).is_ok() => {
                Met(format!("{family} forwarding is disabled; the node enables it at startup"))
            }
            Ok(_) => Unmet(format!("{} is 0 and read-only: sysctl {setting}=1", path.display())),
            Err(error) if family == Family::V6 && error.kind() == ErrorKind::NotFound => {
                Unmet("the kernel has no IPv6: boot it without ipv6.disable=1".to_owned())
            }
            Err(error) => Unmet(format!("cannot read {}: {error}", path.display())),
        }
    }

    /// Returns the path of a boot file, if the host is a Raspberry Pi.
    fn raspberry_pi_file(&self, name: &str) -> Option<String> {
        if !self.read("proc/device-tree/model").starts_with("Raspberry Pi") {
            return None;
        }

        let mut directories = PI_BOOT_DIRECTORIES.into_iter();
        let directory = directories.find(|it| self.root.join(it).join(name).exists())?;
        Some(format!("/{directory}/{name}"))
    }

    fn release(&self) -> String {
        self.read("proc/sys/kernel/osrelease")
    }

    /// Reads a file of the host. Returns "" if the file is missing.
    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.root.join(path)).unwrap_or_default().trim().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::check::report::format_results;

    impl Kernel<'_> {
        fn write(&self, path: &str, text: &str) {
            let path = self.root.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
    }

    #[test]
    fn an_old_kernel_is_refused_unless_it_may_have_backports() {
        let root = tempfile::tempdir().unwrap();
        let kernel = Kernel { root: root.path() };

        for (release, mark) in [
            ("4.9.337-tegra", "FAIL"),
            ("4.18.0-553.el8_10.x86_64", "warn"),
            ("5.4.0-216-generic", "ok"),
            ("5.10.0-32-amd64", "ok"),
        ] {
            kernel.write("proc/sys/kernel/osrelease", release);
            let text = format_results(&[kernel.check_version()]).text;
            assert!(text.starts_with(mark) && text.contains(release), "{text}");
        }
    }

    #[test]
    fn the_steps_for_cgroups_and_pages_fit_the_host() {
        let root = tempfile::tempdir().unwrap();
        let kernel = Kernel { root: root.path() };
        assert!(kernel.check_cgroups().unwrap_unmet().contains("mount cgroup2"));

        kernel.write("sys/fs/cgroup/cgroup.controllers", "cpuset cpu io pids");
        assert!(kernel.check_cgroups().unwrap_unmet().contains("+memory"));

        kernel.write("proc/cmdline", "quiet cgroup_disable=memory");
        assert!(kernel.check_cgroups().unwrap_unmet().contains("remove cgroup_disable=memory"));

        kernel.write("proc/device-tree/model", "Raspberry Pi 5 Model B Rev 1.0\0");
        for file in ["boot/cmdline.txt", "boot/firmware/cmdline.txt"] {
            kernel.write(file, "");
            let message = kernel.check_cgroups().unwrap_unmet();
            assert!(message.contains("add cgroup_enable=memory") && message.contains(file));
        }

        kernel.write("boot/firmware/config.txt", "");
        kernel.write("proc/self/smaps", "Size: 64 kB\nKernelPageSize:       16 kB");
        assert!(kernel.check_page_size().unwrap().unwrap_unmet().contains("kernel8.img"));
        kernel.write("proc/self/smaps", "KernelPageSize:        4 kB");
        assert!(kernel.check_page_size().is_none());
    }

    #[test]
    fn forwarding_may_be_off_only_until_the_node_runs() {
        let root = tempfile::tempdir().unwrap();
        let kernel = Kernel { root: root.path() };
        kernel.write("proc/sys/net/ipv4/ip_forward", "0");

        assert!(kernel.check_forwarding(Family::V4, false).is_met());
        let message = kernel.check_forwarding(Family::V4, true).unwrap_unmet();
        assert!(message.contains("sysctl -w net.ipv4.ip_forward=1"), "{message}");
    }

    #[test]
    fn swap_and_selinux_are_reported_where_they_affect_volumes() {
        let root = tempfile::tempdir().unwrap();
        let kernel = Kernel { root: root.path() };
        kernel.write("proc/sys/kernel/osrelease", "6.1.0");
        kernel.write("proc/swaps", "Filename Type\n/dev/zram0 partition");
        assert!(kernel.check_swap().is_none() && kernel.check_selinux().is_none());

        kernel.write("proc/swaps", "Filename Type\n/swap.img file");
        assert!(kernel.check_swap().unwrap().unwrap_unmet().contains("swapoff"));
        kernel.write("proc/sys/kernel/osrelease", "6.12.0");
        assert!(kernel.check_swap().unwrap().is_met());

        kernel.write("sys/fs/selinux/enforce", "1");
        kernel.write("sys/fs/selinux/booleans/virt_use_nfs", "0 0");
        assert!(kernel.check_selinux().unwrap().unwrap_unmet().contains("setsebool"));
    }
}
