//! The help of `server` and `agent`: `-h` fits a screen, and `--help` has every flag under a subject.
//!
//! Flags are declared beside the code that reads them, which is not where a user looks for them. So
//! the subjects are assigned here, and only when help is printed.

use std::ffi::OsString;

use clap::{Arg, Command, Id};

const SERVER_SUMMARY: &str = "\
Run a master: store, API server, scheduler, controllers and a local node

Usage: clusterd server [OPTIONS]

Without options, it starts a cluster of one node.

Common options:
  --join <URL>            Join the cluster of this master, as another master
  --token-file <FILE>     File with the token for joining; - is standard input
  --node-name <NAME>      Name of this node [default: the host name]
  --node-ip <IP>          Address of this node [default: by the default route]
  --tls-san <NAME>        Another name or address at which clients reach the API
  --data-dir <DIR>        Where the data is kept [default: /var/lib/clusterd]
  --disable-agent         Do not run pods on this host
  --disable <NAME>        Turn off a built-in component, such as ingress
  --acme-server <URL>     Get certificates for sites, such as from letsencrypt
  --snapshot-dir <PLACE>  Directory or S3 bucket for the cluster's snapshots
  --volume-backup-repository <PLACE>
                          Directory or S3 bucket for the backups of volumes
  --config <FILE>         File of options [default: /etc/clusterd/config.yaml]
  -v                      Log more
  --help                  Show all options, by subject

Examples:
  Try it in this terminal, and look at it from another:
    sudo clusterd server
    sudo clusterd ctl status

  Install it as a service, which takes the same options:
    sudo clusterd install server --tls-san cluster.example.com
";

const AGENT_SUMMARY: &str = "\
Run a worker node that connects to existing masters

Usage: clusterd agent [OPTIONS] --join <URL>

Common options:
  --join <URL>            Address of a master
  --token-file <FILE>     File with the token for joining; - is standard input
  --node-name <NAME>      Name of this node [default: the host name]
  --node-ip <IP>          Address of this node
  --node-label <LABEL>    Label of this node, as KEY=VALUE
  --node-taint <TAINT>    Taint of this node, as KEY=VALUE:EFFECT
  --data-dir <DIR>        Where the data is kept [default: /var/lib/clusterd]
  --config <FILE>         File of options [default: /etc/clusterd/config.yaml]
  -v                      Log more
  --help                  Show all options, by subject

Example:
  On a master, create a token:
    sudo clusterd token create

  Here, save it in a file, and install the service:
    sudo clusterd install agent --join https://10.0.0.1:6443 --token-file token
";

/// A heading of `--help`. A flag belongs to the subject that has the longest prefix of its name.
struct Subject {
    heading: &'static str,
    /// The prefixes of the names of the subject's flags, separated by spaces.
    prefixes: &'static str,
}

const SUBJECTS: &[Subject] = &[
    Subject {
        heading: "Basics",
        prefixes: "join token-file data-dir config disable log-format verbose upgrade-",
    },
    Subject {
        heading: "API server",
        prefixes: "bind-address advertise-address https-port tls-san write-kubeconfig etcd-",
    },
    Subject {
        heading: "Node",
        prefixes: "node- kubelet- docker- shim- allowed-unsafe- volume-plugin- shutdown-",
    },
    Subject {
        heading: "Network",
        prefixes: "cluster- service- node-cidr- pod-network flannel- cni- proxy- ipvs- resolv- \
                   wireguard- conntrack- disable-kube-proxy",
    },
    Subject { heading: "Ingress", prefixes: "ingress-" },
    Subject { heading: "Automatic certificates", prefixes: "acme-" },
    Subject {
        heading: "Floating addresses and failover",
        prefixes: "api-vip ingress-vip load-balancer- floating- failover-",
    },
    Subject { heading: "Snapshots and backups", prefixes: "snapshot- volume-backup-" },
    Subject { heading: "Alerts", prefixes: "alert rule- disable-default-alerts" },
    Subject { heading: "Metrics", prefixes: "monitoring- remote-write-" },
    Subject { heading: "Logging", prefixes: "logging- log-export- change" },
    Subject {
        heading: "Images",
        prefixes: "image- private-registry embedded-registry disable-default-registry-",
    },
    Subject {
        heading: "Resources and eviction",
        prefixes: "max-pods max-container- pod-max- system-reserved kube-reserved eviction-",
    },
    Subject { heading: "Static pods", prefixes: "pod-manifest- manifest-url http-check-" },
    Subject { heading: "Scheduling and autoscaling", prefixes: "scheduler- horizontal-" },
    Subject {
        heading: "Authentication and admission",
        prefixes: "admission- authentication- oidc- legacy-service-",
    },
    Subject { heading: "Audit log", prefixes: "audit-" },
    Subject { heading: "Audit webhook", prefixes: "audit-webhook-" },
];

/// Gives a subcommand the form of help that `arguments` ask for.
pub(crate) fn arrange(command: Command, arguments: &[OsString]) -> Command {
    let summary = match command.get_name() {
        "server" => SERVER_SUMMARY,
        "agent" => AGENT_SUMMARY,
        _ => return command,
    };

    if arguments.iter().any(|argument| argument == "-h") {
        command.override_help(summary)
    } else {
        group_by_subject(command)
    }
}

/// Puts each flag under the heading of its subject. The order of the calls matters: clap prints headings in
/// the order of their first flags, and `mut_arg` moves a flag to the end.
fn group_by_subject(mut command: Command) -> Command {
    for subject in SUBJECTS {
        let flags = command.get_arguments().filter(|it| heading_of(it) == Some(subject.heading));
        let ids: Vec<Id> = flags.map(|flag| flag.get_id().clone()).collect();

        for id in ids {
            command = command.mut_arg(id, |flag| flag.help_heading(subject.heading));
        }
    }
    command
}

fn heading_of(flag: &Arg) -> Option<&'static str> {
    let name = flag.get_long().unwrap_or(flag.get_id().as_str());

    let mut longest = 0;
    let mut heading = None;
    for subject in SUBJECTS {
        for prefix in subject.prefixes.split(' ') {
            if name.starts_with(prefix) && prefix.len() > longest {
                longest = prefix.len();
                heading = Some(subject.heading);
            }
        }
    }
    heading
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::commands::cli::Cli;

    fn roles() -> [Command; 2] {
        let root = Cli::command();
        ["server", "agent"].map(|name| root.find_subcommand(name).unwrap().clone())
    }

    #[test]
    fn a_summary_fits_a_screen_and_names_only_real_flags() {
        for role in roles() {
            let summary = arrange(role.clone(), &["-h".into()]).render_help().to_string();
            assert!(summary.lines().count() <= 60, "{summary}");
            assert!(summary.lines().all(|line| line.len() <= 80), "{summary}");

            let known: Vec<&str> = role.get_arguments().filter_map(Arg::get_long).collect();
            for name in summary.split_whitespace().filter_map(|word| word.strip_prefix("--")) {
                assert!(name == "help" || known.contains(&name), "--{name}");
            }
        }
    }

    #[test]
    fn every_flag_has_a_subject() {
        for role in roles() {
            for flag in role.get_arguments().filter(|flag| !flag.is_hide_set()) {
                assert!(heading_of(flag).is_some(), "add {} to SUBJECTS", flag.get_id());
            }
        }
    }
}
