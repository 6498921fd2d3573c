//! The values of a process's flags, as `/flagz` shows them.
//!
//! No secret is shown. Passwords and keys come from files, but the URL of a webhook or a repository can be a
//! secret itself. So a value is shown only if its kind is known to be harmless, and a new kind starts out
//! hidden.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches};

use super::flags::{self, Flags};

/// What upstream shows in place of a value that may be secret.
const HIDDEN: &str = "CLASSIFIED";

/// The placeholders in the help of the flags whose values are shown, separated by spaces.
const HARMLESS_KINDS: &str = "ALGORITHM BITS BYTES CIDR CIDRS CLAIM COUNT CRON|TIME DAYS DIR \
    DOMAIN DURATION FILE FIRST-LAST IP LIST MB MODE N NAME NAMES NUMBER PATH PATTERNS PERCENT PORT \
    PREFIX RANGES RATE RATIO RESOURCE=QUANTITY RULES SECONDS SIZE";

/// Returns the value of each flag by its name. A flag that is not set and has no default has an empty value.
pub(crate) fn shown_flags(flags: &Flags, matches: &ArgMatches) -> BTreeMap<String, String> {
    let shown = |name: &str| Some((name.to_owned(), shown_value(flags.get(name)?, matches)));
    flags.names().filter_map(shown).collect()
}

fn shown_value(flag: &Arg, matches: &ArgMatches) -> String {
    let id = flag.get_id().as_str();
    let Ok(Some(values)) = matches.try_get_raw(id) else { return String::new() };

    let is_default = matches.value_source(id) == Some(ValueSource::DefaultValue);
    if !is_default && !is_harmless(flag) {
        return HIDDEN.to_owned();
    }
    Vec::from_iter(values.map(OsStr::to_string_lossy)).join(",")
}

fn is_harmless(flag: &Arg) -> bool {
    let kind = flag.get_value_names().and_then(<[_]>::first).map(|name| name.as_str());

    flags::is_switch(flag)
        || !flag.get_possible_values().is_empty()
        || HARMLESS_KINDS.split(' ').any(|harmless| Some(harmless) == kind)
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command};

    use super::*;
    use crate::config::ServerOptions;

    #[test]
    fn values_that_can_hold_a_secret_are_hidden() {
        let command = ServerOptions::augment_args(Command::new("server"));
        let command = command.mut_args(|flag| flag.env(None::<&str>));
        let flags = Flags::new(&command);

        let line = "server --https-port=7443 --disable-agent --tls-san=a,b --proxy-mode=ipvs \
            --alert-webhook-url=https://chat.test/hunter2 --snapshot-dir=s3://hunter2/a \
            --volume-backup-repository=s3://hunter2/b --node-label=password=hunter2";
        let shown = shown_flags(&flags, &command.try_get_matches_from(line.split(' ')).unwrap());

        assert!(!format!("{shown:?}").contains("hunter2"), "{shown:?}");
        for (name, value) in [
            ("alert-webhook-url", HIDDEN),
            ("https-port", "7443"),
            ("disable-agent", "true"),
            ("tls-san", "a,b"),
            ("proxy-mode", "ipvs"),
            ("docker-host", "unix:///var/run/docker.sock"),
            ("join", ""),
        ] {
            assert_eq!(shown[name], value, "{name}");
        }

        for name in flags.names().filter(|name| name.ends_with("-url") || name.ends_with("-key")) {
            assert!(!is_harmless(flags.get(name).unwrap()), "{name}");
        }
    }

    #[test]
    fn addresses_and_ports_default_to_upstreams() {
        let options = ServerOptions::defaults().unwrap();
        assert_eq!(options.bind_address.to_string(), "0.0.0.0");
        assert_eq!(options.https_port, 6443);
        assert_eq!(options.service_node_port_range.unwrap_or_default().to_string(), "30000-32767");
    }
}
