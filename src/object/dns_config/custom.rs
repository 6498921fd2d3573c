//! k3s's ConfigMap `coredns-custom`: its `hosts`, `forward` and `rewrite` directives.
//!
//! A key that ends in `.server` holds server blocks, and one that ends in `.override` holds directives of
//! the root zone. Nothing is refused, because CoreDNS accepts much that is not understood here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::corefile::{self, Directive};
use super::rewrite::{Rewrites, Rule};
use super::{parse_name, parse_server};
use crate::stdx::budget::{Charge, MIB, Resource};

pub(crate) const NAME: &str = "coredns-custom";
const WARNINGS_MAX: usize = 20;
/// The limit of CoreDNS.
const SERVERS_MAX: usize = 15;
const BLOCK_ZONES_MAX: usize = 100;
/// Each forwarded query may be compared with all rules.
const RULES_MAX: usize = 1_000;
const REGEX_BYTES_MAX: usize = 8 * MIB;
/// Plugins whose work the built-in DNS does anyway.
const BUILT_IN: [&str; 8] =
    ["cache", "errors", "health", "loadbalance", "loop", "prometheus", "ready", "reload"];
/// Plugins that keep a block's answers from some clients.
const ACCESS_RULES: [&str; 2] = ["acl", "view"];

/// Where the queries for a domain go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Upstream {
    /// The name servers of the host.
    Host,
    /// If there is none, the queries fail.
    Servers(Vec<SocketAddr>),
}

/// The parsed ConfigMap. Names are in lower case and have no trailing dot, so the root is "".
#[derive(Debug, Default)]
pub(crate) struct CustomConfig {
    pub(crate) hosts: Vec<(String, IpAddr)>,
    pub(crate) forwards: BTreeMap<String, Upstream>,
    pub(crate) rewrites: Arc<Rewrites>,
    /// What is not understood, with its key and line.
    pub(crate) warnings: Vec<String>,
}

impl CustomConfig {
    /// Parses the keys and values of the ConfigMap's `data`.
    pub(crate) fn parse<'a>(data: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut parser = Parser {
            config: Self::default(),
            key: "",
            rewrites: Rewrites::default(),
            root_rules: Vec::new(),
            rule_count: 0,
            charge: Charge::standalone(Resource::Bytes("memory for rewrites"), REGEX_BYTES_MAX),
        };

        // CoreDNS imports the files in the order of their names.
        for (key, text) in BTreeMap::from_iter(data) {
            parser.key = key;
            parser.read_key(text);
        }

        let Parser { mut config, mut rewrites, root_rules, .. } = parser;
        rewrites.add_block(&[String::new()], root_rules);
        config.rewrites = Arc::new(rewrites);

        let mut seen = BTreeSet::new();
        config.hosts.retain(|host| seen.insert(host.clone()));
        config
    }
}

fn is_within(name: &str, zone: &str) -> bool {
    zone.is_empty() || name.strip_suffix(zone).is_some_and(|it| it.is_empty() || it.ends_with('.'))
}

fn parse_domain(text: &str) -> Option<String> {
    if text == "." { Some(String::new()) } else { parse_name(text).ok() }
}

fn parse_zone(text: &str) -> Option<String> {
    let text = text.strip_prefix("dns://").unwrap_or(text);
    parse_domain(text.strip_suffix(":53").unwrap_or(text))
}

/// In CoreDNS's pod, a loopback address is CoreDNS itself.
fn parse_target(text: &str) -> Option<SocketAddr> {
    let server = parse_server(text.strip_prefix("dns://").unwrap_or(text))?;
    (!server.ip().is_loopback()).then_some(server)
}

struct Parser<'a> {
    config: CustomConfig,
    /// The key that is being read.
    key: &'a str,
    rewrites: Rewrites,
    root_rules: Vec<Rule>,
    rule_count: usize,
    charge: Charge,
}

impl Parser<'_> {
    fn warn_about_key(&mut self, message: impl Display) {
        let warnings = &mut self.config.warnings;
        match warnings.len() {
            ..WARNINGS_MAX => warnings.push(format!("{}: {message}", self.key)),
            WARNINGS_MAX => warnings.push("further warnings are left out".to_owned()),
            _ => {}
        }
    }

    fn warn(&mut self, directive: &Directive<'_>, message: impl Display) {
        self.warn_about_key(format_args!("line {}: {message}", directive.line));
    }

    fn warn_ignored(&mut self, directive: &Directive<'_>, reason: impl Display) {
        let text = directive.words.join(" ");
        self.warn(directive, format_args!("`{text:.80}` has no effect: {reason}"));
    }

    fn read_key(&mut self, text: &str) {
        let has_blocks = self.key.ends_with(".server");
        if !has_blocks && !self.key.ends_with(".override") {
            return self.warn_about_key("has no effect: keys must end in .server or .override");
        }

        match corefile::parse(text) {
            Ok(blocks) if has_blocks => blocks.iter().for_each(|block| self.read_server(block)),
            Ok(directives) => {
                let rules = self.read_directives(&directives, &[String::new()]);
                self.root_rules.extend(rules);
            }
            Err(error) => self.warn_about_key(format_args!("{error}, so the key has no effect")),
        }
    }

    fn read_server(&mut self, server: &Directive<'_>) {
        let words =
            server.words.iter().flat_map(|word| word.split(',')).filter(|it| !it.is_empty());
        let zones: Option<Vec<String>> = words.map(parse_zone).collect();
        let zones = zones.filter(|it| it.len() <= BLOCK_ZONES_MAX && !server.block.is_empty());
        let Some(zones) = zones else {
            let reason =
                format!("expected up to {BLOCK_ZONES_MAX} domains on port 53, and a block");
            return self.warn_ignored(server, reason);
        };

        if let Some(rule) = server.block.iter().find(|it| ACCESS_RULES.contains(&it.words[0])) {
            let name = rule.words[0];
            return self
                .warn(rule, format_args!("{name} is not supported, so its block is left out"));
        }

        let rules = self.read_directives(&server.block, &zones);
        if zones.iter().any(String::is_empty) {
            self.root_rules.extend(rules);
        } else {
            self.rewrites.add_block(&zones, rules);
        }
    }

    /// Returns the rewrite rules, and adds everything else to the configuration.
    fn read_directives(&mut self, directives: &[Directive<'_>], zones: &[String]) -> Vec<Rule> {
        let mut rules = Vec::new();

        for directive in directives {
            match directive.words[0] {
                "hosts" => self.read_hosts(directive, zones),
                "forward" => self.read_forward(directive, zones),
                "rewrite" => rules.extend(self.read_rewrite(directive)),
                name if BUILT_IN.contains(&name) => {}
                _ => self.warn_ignored(directive, "only hosts, forward and rewrite are supported"),
            }
        }

        rules
    }

    fn read_hosts(&mut self, hosts: &Directive<'_>, block_zones: &[String]) {
        // The nodes' names are always known.
        if let Some(file) = hosts.words.get(1).filter(|file| !file.ends_with("/NodeHosts")) {
            self.warn(hosts, format_args!("the file {file:.80} is not read: list its hosts here"));
        }

        let own_zones = hosts.words.iter().skip(2).take(BLOCK_ZONES_MAX);
        let own_zones: Vec<String> = own_zones.filter_map(|word| parse_zone(word)).collect();
        let scopes = [block_zones, if own_zones.is_empty() { block_zones } else { &own_zones }];

        for entry in &hosts.block {
            let address = match entry.words[0] {
                "fallthrough" | "reload" => continue,
                word => word.parse::<IpAddr>().ok().filter(|_| entry.words.len() > 1),
            };
            let Some(address) = address else {
                self.warn_ignored(entry, "expected an IP address and names, or fallthrough");
                continue;
            };

            for word in &entry.words[1..] {
                let name = parse_name(word).ok().filter(|name| {
                    scopes.iter().all(|zones| zones.iter().any(|zone| is_within(name, zone)))
                });
                match name {
                    Some(name) => self.config.hosts.push((name, address)),
                    None => {
                        self.warn(
                            entry,
                            format_args!("{word:.80} is not a name in the block's zone"),
                        );
                    }
                }
            }
        }
    }

    fn read_forward(&mut self, forward: &Directive<'_>, zones: &[String]) {
        let Some(from) = forward.words.get(1).and_then(|word| parse_domain(word)) else {
            return self.warn_ignored(forward, "expected a domain and name servers");
        };

        let mut domains: Vec<&String> = zones.iter().filter(|it| is_within(it, &from)).collect();
        if zones.iter().any(|zone| is_within(&from, zone)) {
            domains.push(&from);
        }
        if domains.is_empty() {
            return self.warn_ignored(forward, "the domain is not in the block's zone");
        }

        let Some(upstream) = self.read_upstream(forward) else { return };
        for domain in &domains {
            self.config.forwards.entry((*domain).clone()).or_insert_with(|| upstream.clone());
        }

        for option in &forward.block {
            let excepted: Option<Vec<String>> = match option.words.as_slice() {
                ["except", names @ ..] => names.iter().map(|name| parse_name(name).ok()).collect(),
                _ => None,
            };
            let Some(excepted) = excepted else {
                self.warn_ignored(option, "of the options of forward, only except is supported");
                continue;
            };

            for name in excepted.into_iter().filter(|it| domains.iter().any(|d| is_within(it, d))) {
                self.config.forwards.entry(name).or_insert(Upstream::Host);
            }
        }
    }

    fn read_upstream(&mut self, forward: &Directive<'_>) -> Option<Upstream> {
        let targets = &forward.words[2..];
        if targets == ["/etc/resolv.conf"] {
            return Some(Upstream::Host);
        }

        if targets.iter().any(|it| it.contains("://") && !it.starts_with("dns://")) {
            let message = "encrypted name servers are not supported, and these queries fail rather \
                           than go out in clear text: list plain IP addresses";
            self.warn(forward, message);
            return Some(Upstream::Servers(Vec::new()));
        }

        let servers: Option<Vec<_>> = targets.iter().map(|target| parse_target(target)).collect();
        let servers = servers.filter(|servers| (1..=SERVERS_MAX).contains(&servers.len()));
        if servers.is_none() {
            let reason = format!(
                "expected /etc/resolv.conf, or up to {SERVERS_MAX} of IP or IP:PORT that are not \
                 loopback"
            );
            self.warn_ignored(forward, reason);
        }
        servers.map(Upstream::Servers)
    }

    fn read_rewrite(&mut self, rewrite: &Directive<'_>) -> Option<Rule> {
        self.rule_count += 1;
        if self.rule_count > RULES_MAX {
            self.warn_ignored(rewrite, format_args!("there are more than {RULES_MAX} rules"));
            return None;
        }

        let of_block = rewrite.block.iter().flat_map(|line| &line.words);
        let words: Vec<&str> = rewrite.words[1..].iter().chain(of_block).copied().collect();

        let rule = Rule::parse(&words, &mut self.charge);
        rule.map_err(|error| self.warn_ignored(rewrite, error)).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(addresses: &[&str]) -> Upstream {
        Upstream::Servers(addresses.iter().map(|it| it.parse().unwrap()).collect())
    }

    #[test]
    fn hosts_and_forwards_apply_to_their_zones() {
        let blocks = "\u{feff}Corp.test:53, lab.test. {\r\n errors\r\n cache 30 # seconds\r\n\
            hosts {\r\n 10.0.0.5 DB.corp.test db.corp.test\r\n fallthrough\r\n }\r\n\
            forward . 10.0.0.53 dns://10.0.0.54:8600 {\r\n except www.corp.test\r\n }\r\n}\r\n\
            public.lab.test { forward . /etc/resolv.conf }";
        let root = "forward consul 10.0.0.55\nforward . 10.0.0.56";
        let config = CustomConfig::parse([("a.server", blocks), ("b.override", root)]);

        assert_eq!(config.warnings, [""; 0]);
        assert_eq!(config.hosts, [("db.corp.test".to_owned(), IpAddr::from([10, 0, 0, 5]))]);

        let office = servers(&["10.0.0.53:53", "10.0.0.54:8600"]);
        let expected = [
            ("", servers(&["10.0.0.56:53"])),
            ("consul", servers(&["10.0.0.55:53"])),
            ("corp.test", office.clone()),
            ("lab.test", office),
            ("public.lab.test", Upstream::Host),
            ("www.corp.test", Upstream::Host),
        ];
        assert_eq!(config.forwards, expected.map(|(name, to)| (name.to_owned(), to)).into());
    }

    #[test]
    fn a_name_gets_the_rewrites_of_its_most_specific_block() {
        let root = r#"
            rewrite name Git.a.test git.tools.svc
            rewrite continue name suffix .old.test .new.test answer auto
            rewrite name prefix www web
            rewrite name substring mid centre
            rewrite stop {
                name regex "^(.*)-(.*)\.b\.test\.$" {2}.{1}.svc
                answer name (.*)\.(.*)\.svc {2}-{1}.b.test
            }"#;
        let blocks = "own.old.test {\n rewrite name exact a.own.old.test b.test\n}";
        let config = CustomConfig::parse([("a.override", root), ("a.server", blocks)]);
        assert_eq!(config.warnings, [""; 0]);

        for (name, expected) in [
            ("git.a.test", Some("git.tools.svc")),
            ("x.git.a.test", None),
            ("db.old.test", Some("db.new.test")),
            ("www.old.test", Some("web.new.test")),
            ("www.mid.test", Some("web.mid.test")),
            ("a.mid.test", Some("a.centre.test")),
            ("shop-db.b.test", Some("db.shop.svc")),
            ("a.own.old.test", Some("b.test")),
            ("b.own.old.test", None),
        ] {
            assert_eq!(config.rewrites.apply(name).as_deref(), expected, "{name}");
        }
    }

    #[test]
    fn what_is_not_understood_is_named_and_left_out() {
        for (key, text, expected) in [
            ("Corefile", "", "Corefile: has no effect"),
            ("a.override", "\nlog", "a.override: line 2: `log` has no effect"),
            ("a.override", "template IN A {\n answer \"{{ .Name }}\"\n}", "`template IN A` has no"),
            ("a.override", "rewrite type ANY HINFO", "only `rewrite name"),
            ("a.override", "rewrite name regex ( a", "unclosed group"),
            ("a.override", "forward", "expected a domain"),
            ("a.override", "forward . ns.test", "IP or IP:PORT"),
            ("a.override", "forward . 127.0.0.1", "not loopback"),
            ("a.override", "hosts /etc/more", "/etc/more is not read"),
            ("a.override", "}", "line 1: unexpected brace"),
            ("a.server", "a.test {\n forward . 10.0.0.1", "line 1: a block is not closed"),
            ("a.server", "a.test:5353 { forward . 10.0.0.1 }", "on port 53"),
            ("a.server", "a.test { forward b.test 10.0.0.1 }", "not in the block's zone"),
            ("a.server", "a.test { hosts { 10.0.0.1 nota.test } }", "nota.test is not a name in"),
            ("a.server", "a.test { acl { block } forward . 10.0.0.1 }", "block is left out"),
        ] {
            let config = CustomConfig::parse([(key, text)]);

            let warnings = &config.warnings;
            assert!(warnings.len() == 1 && warnings[0].contains(expected), "{text}: {warnings:?}");
            assert!(config.hosts.is_empty() && config.forwards.is_empty(), "{text}");
            assert!(config.rewrites.is_empty(), "{text}");
        }

        let many = "log\n".repeat(100);
        assert_eq!(CustomConfig::parse([("a.override", &*many)]).warnings.len(), WARNINGS_MAX + 1);
    }

    #[test]
    fn queries_that_should_be_encrypted_go_nowhere() {
        let config = CustomConfig::parse([("a.server", "a.test { forward . tls://10.0.0.1 }")]);

        assert_eq!(config.forwards["a.test"], servers(&[]));
        assert!(config.warnings[0].contains("these queries fail"));
    }
}
