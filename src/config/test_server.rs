//! The flags of `clusterd test-server`, and those of kube-apiserver that it takes from envtest.
//!
//! Neither reads a configuration file or a server's variables. A flag of kube-apiserver takes effect, is
//! known to be irrelevant, or is refused: a test must not pass because a setting was silently dropped.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;

use clap::error::{ContextKind, ErrorKind};
use clap::{ArgAction, Args, CommandFactory, FromArgMatches, Parser, ValueEnum};

use super::admission::AdmissionOptions;
use super::audit::AuditOptions;
use super::oidc::OidcOptions;
use super::{Flags, shown_flags};
use crate::controllers::test_server::TestControllers;
use crate::object::node_ports::PortRange;
use crate::stdx::net::ip::{DualStack, IpCidr};

pub(crate) const CONTROLLERS_VARIABLE: &str = "CLUSTERD_TEST_CONTROLLERS";
/// Names, separated by commas, of the flags of kube-apiserver that the user's tests can do without.
pub(crate) const IGNORE_VARIABLE: &str = "CLUSTERD_TEST_IGNORE_FLAGS";

/// Prefixes of the flags about parts that a test server lacks, or about kube-apiserver's own tuning.
const IRRELEVANT: &[&str] = &[
    "advertise-address",
    "contention-profiling",
    "delete-collection-workers",
    "endpoint-reconciler-type",
    "etcd-",
    "kubelet-",
    "log-",
    "logging-format",
    "max-mutating-requests-inflight",
    "max-requests-inflight",
    "profiling",
    "shutdown-",
    "storage-",
    "vmodule",
    "watch-cache",
];

/// The switches that are always on in a test server.
const ALWAYS_ON: &[&str] = &[
    "aggregator-reject-forwarding-redirect",
    "allow-privileged",
    "anonymous-auth",
    "enable-aggregator-routing",
    "enable-bootstrap-token-auth",
    "enable-garbage-collector",
    "enable-priority-and-fairness",
    "service-account-extend-token-expiration",
    "service-account-lookup",
];
/// The values with which kube-apiserver turns a switch on.
const TRUE: &[&str] = &["1", "t", "T", "true", "True", "TRUE"];

/// The flags of `clusterd test-server`.
#[derive(Args, Debug)]
pub(crate) struct TestServerOptions {
    /// Controllers to run [default: collection, but none under envtest]
    #[arg(long, value_name = "SET", env = CONTROLLERS_VARIABLE)]
    pub controllers: Option<TestControllers>,
    /// Start nothing: link the programs that envtest runs into this directory, and print its path for
    /// KUBEBUILDER_ASSETS
    #[arg(long, value_name = "DIR", conflicts_with = "command")]
    pub assets: Option<PathBuf>,
    /// Log more than warnings (repeatable)
    #[arg(short, action = ArgAction::Count)]
    pub verbose: u8,
    /// Command to run with KUBECONFIG and KUBEBUILDER_ASSETS set; its exit code is passed on. Without
    /// one, the server prints a kubeconfig and runs until it is interrupted
    #[arg(last = true)]
    pub command: Vec<OsString>,
}

/// clusterd's test server, in the place of kube-apiserver for envtest
#[derive(Debug, Parser)]
#[command(name = "kube-apiserver", args_override_self = true)]
pub(crate) struct ApiServerFlags {
    /// Controllers to run
    #[arg(long, env = CONTROLLERS_VARIABLE, default_value = "none")]
    pub controllers: TestControllers,
    /// Loopback address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    pub bind_address: IpAddr,
    /// Port to listen on
    #[arg(long, value_name = "PORT")]
    pub secure_port: u16,

    /// Directory with apiserver.crt and apiserver.key
    #[arg(long, value_name = "DIR")]
    pub cert_dir: Option<PathBuf>,
    /// Serving certificate, in place of that in --cert-dir
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    pub tls_cert_file: Option<PathBuf>,
    /// Key of --tls-cert-file
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
    /// File with the one CA that signs users' certificates
    #[arg(long, value_name = "FILE")]
    pub client_ca_file: Option<PathBuf>,

    /// Issuer and default audience of service account tokens
    #[arg(long)]
    pub service_account_issuer: Vec<String>,
    /// P-256 key that signs and verifies service account tokens
    #[arg(long, value_name = "FILE")]
    pub service_account_signing_key_file: Option<PathBuf>,
    /// Public half of the signing key; it is not read
    #[arg(long, value_name = "FILE", requires = "service_account_signing_key_file")]
    pub service_account_key_file: Vec<PathBuf>,

    /// Authorizers; both are always on
    #[arg(long = "authorization-mode", value_name = "MODES")]
    #[arg(value_delimiter = ',', value_parser = ["Node", "RBAC"])]
    _authorization_mode: Vec<String>,
    /// Admission plug-ins to add to the default ones
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub enable_admission_plugins: Vec<String>,
    /// Admission plug-ins to turn off
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub disable_admission_plugins: Vec<String>,

    /// Addresses of Services: one range, or one for each IP family
    #[arg(long, value_name = "CIDR", default_value = "10.0.0.0/16")]
    pub service_cluster_ip_range: DualStack<IpCidr>,
    /// Node ports of Services
    #[arg(long, value_name = "FIRST-LAST", default_value_t)]
    pub service_node_port_range: PortRange,
    /// Level of the log: 0 for warnings only, up to 3
    #[arg(short, long = "v", value_name = "N", default_value_t = 0)]
    pub verbose: u8,

    #[command(flatten)]
    pub oidc: OidcOptions,
    #[command(flatten)]
    pub audit: AuditOptions,
    #[command(flatten)]
    pub admission: AdmissionOptions,

    /// The flags as `/flagz` shows them.
    #[arg(skip)]
    pub shown: BTreeMap<String, String>,
}

impl ApiServerFlags {
    /// Returns the settings of a server that `clusterd test-server` runs itself.
    pub(crate) fn of(options: &TestServerOptions) -> clap::error::Result<Self> {
        let chosen = options.controllers.and_then(|set| set.to_possible_value());
        let controllers = chosen.as_ref().map_or("collection", |value| value.get_name());

        let line = format!(
            "kube-apiserver --secure-port=0 --controllers={controllers} --v={} \
             --disable-admission-plugins=ServiceAccount",
            options.verbose
        );
        Self::read(&Vec::from_iter(line.split(' ').map(OsString::from)), "")
    }

    /// Parses a command line of kube-apiserver. `ignored` is the value of [`IGNORE_VARIABLE`].
    pub(crate) fn read(arguments: &[OsString], ignored: &str) -> clap::error::Result<Self> {
        let relevant = arguments.iter().filter(|it| is_relevant(&it.to_string_lossy(), ignored));
        let command = Self::command();
        let known = Flags::new(&command);
        let matches = command.try_get_matches_from(relevant).map_err(explain_unknown_flag)?;
        let shown = shown_flags(&known, &matches);
        let flags = Self { shown, ..Self::from_arg_matches(&matches)? };

        if flags.service_account_issuer.len() > 1 || flags.service_account_key_file.len() > 1 {
            let text = "give only one --service-account-issuer and one --service-account-key-file";
            return Err(clap::Error::raw(ErrorKind::TooManyValues, text));
        }
        Ok(flags)
    }
}

fn is_relevant(argument: &str, ignored: &str) -> bool {
    // envtest's templates leave an empty argument for a flag that they omit.
    let Some(flag) = argument.strip_prefix("--") else { return !argument.is_empty() };
    let (name, value) = flag.split_once('=').unwrap_or((flag, "true"));

    !((ALWAYS_ON.contains(&name) && TRUE.contains(&value))
        || flag == "insecure-port=0"
        || IRRELEVANT.iter().any(|prefix| name.starts_with(prefix))
        || ignored.split(',').any(|it| it.trim() == name))
}

fn explain_unknown_flag(error: clap::Error) -> clap::Error {
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();

    match flag.strip_prefix("--") {
        Some(name) if error.kind() == ErrorKind::UnknownArgument => {
            let text = format!(
                "this setting of {flag} is not supported: remove it, or, if the tests can do \
                 without it, set {IGNORE_VARIABLE}={name}"
            );
            clap::Error::raw(error.kind(), text)
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(flags: &str, ignored: &str) -> clap::error::Result<ApiServerFlags> {
        let line = format!("kube-apiserver --secure-port=1 {flags}");
        ApiServerFlags::read(&Vec::from_iter(line.split(' ').map(OsString::from)), ignored)
    }

    #[test]
    fn no_flag_reads_a_variable_of_the_server() {
        let command = ApiServerFlags::command();
        let variables = Vec::from_iter(command.get_arguments().filter_map(clap::Arg::get_env));
        assert_eq!(variables, [CONTROLLERS_VARIABLE]);
    }

    #[test]
    fn the_last_value_wins_and_lists_add_up() {
        let line = "--secure-port=2  --disable-admission-plugins=A,B --disable-admission-plugins=C";
        let flags = read(line, "").unwrap();

        assert_eq!(flags.secure_port, 2);
        assert_eq!(flags.disable_admission_plugins, ["A", "B", "C"]);
    }

    #[test]
    fn an_unsupported_setting_is_refused_unless_the_user_ignores_it() {
        for flag in ["feature-gates=A=true", "allow-privileged=false", "authorization-mode=ABAC"] {
            let (name, _) = flag.split_once('=').unwrap();
            let error = read(&format!("--{flag}"), "").unwrap_err();

            assert!(error.to_string().contains(name), "{error}");
            read(&format!("--{flag}"), &format!("other,{name}")).unwrap();
        }
    }

    #[test]
    fn a_switch_without_a_value_is_on() {
        for name in ALWAYS_ON {
            for value in ["", "=true", "=True", "=1"] {
                read(&format!("--{name}{value}"), "").unwrap();
            }
            for value in ["=false", "=0", "=", "=yes"] {
                read(&format!("--{name}{value}"), "").unwrap_err();
            }
        }

        let line = "--audit-policy-file=policy --audit-webhook-config-file=receiver \
            --audit-webhook-truncate-enabled --profiling --v=2";
        let flags = read(line, "").unwrap();
        assert_eq!(flags.shown["audit-webhook-truncate-enabled"], "true");
        assert_eq!(flags.verbose, 2);
    }
}
