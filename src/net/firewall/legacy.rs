//! Matches the output of `iptables-legacy -S` or `ip6tables-legacy -S` against a simulated packet.

use std::net::IpAddr;

use super::bounds::{Bounds, Field, Rule};
use super::ipsets::Ipsets;
use super::packet::{MatchedRule, MatchedRules, Packet, SOURCE_PORT, Verdict};
use super::xtables;
use crate::net::conntrack::{SERVICE_MARK, UNPUBLISHED_MARK};
use crate::stdx::net::ip::{IpCidr, to_number};

pub(super) const MATCH_SET: &str = "--match-set";

/// Returns the rules of each chain in `listing` that match the packet.
pub(super) fn matched_rules(listing: &str, ipsets: &Ipsets, packet: &Packet) -> MatchedRules {
    let mut chains = MatchedRules::new();
    for line in listing.lines() {
        match split_words(line).as_slice() {
            ["-P" | "-N", chain, ..] => chains.extend([((*chain).to_owned(), Vec::new())]),
            ["-A", chain, words @ ..] => {
                let rule = match_rule(words, ipsets, packet);
                chains.entry((*chain).to_owned()).or_default().extend(rule);
            }
            _ => {}
        }
    }
    chains
}

/// Returns the rules of one chain in `listing`.
pub(super) fn rules_of<'a>(listing: &'a str, ipsets: &'a Ipsets, chain: &str) -> Vec<Rule<'a>> {
    let prefix = format!("-A {chain} ");
    let mut rules = Vec::new();

    for line in listing.lines().filter_map(|line| line.strip_prefix(&prefix)) {
        let words = split_words(line);
        let bounds = bounds_of(&words, ipsets);
        let run = Box::new(move |packet: &Packet| match_rule(&words, ipsets, packet));
        rules.push(Rule { bounds, run });
    }
    rules
}

fn bounds_of(words: &[&str], ipsets: &Ipsets) -> Bounds {
    let mut bounds = Bounds::default();
    for (&option, &value) in words.iter().zip(words.iter().skip(1)) {
        match option {
            "-i" => bounds.names_link = true,
            "-s" | "-d" => {
                let field = if option == "-s" { Field::Source } else { Field::Destination };
                if let Ok(range) = value.parse::<IpCidr>() {
                    bounds.add(field, to_number(range.base()), to_number(range.last()));
                }
            }
            MATCH_SET => {
                if let Some(set) = ipsets.named(value) {
                    set.add_bounds(&mut bounds);
                }
            }
            "--dport" | "--dports" => {
                for (first, last) in port_ranges(value) {
                    bounds.add(Field::Port, first.into(), last.into());
                }
            }
            _ => {}
        }
    }
    bounds
}

/// Parses a list such as `22,50:60`.
fn port_ranges(list: &str) -> impl Iterator<Item = (u16, u16)> {
    list.split(',').filter_map(|range| {
        let (first, last) = range.split_once(':').unwrap_or((range, range));
        first.parse::<u16>().ok().zip(last.parse::<u16>().ok())
    })
}

/// Compares the connection's mark with a value such as `0x0/0x800000`. Only our own bits are simulated.
fn has_mark(text: &str, packet: &Packet) -> Option<bool> {
    let number = |text: &str| u32::from_str_radix(text.trim_start_matches("0x"), 16).ok();
    let (value, mask) = text.split_once('/')?;
    let mask = number(mask)?;

    let is_ours = mask & !(SERVICE_MARK | UNPUBLISHED_MARK) == 0;
    is_ours.then_some(xtables::connection_mark(packet) & mask == number(value)?)
}

/// Splits at spaces outside of double quotes.
fn split_words(line: &str) -> Vec<&str> {
    let mut quoted = false;
    let mut escaped = false;
    let is_separator = |character: char| {
        quoted ^= character == '"' && !escaped;
        escaped = character == '\\' && !escaped;
        character == ' ' && !quoted
    };

    line.split(is_separator).filter(|word| !word.is_empty()).collect()
}

fn match_rule(words: &[&str], ipsets: &Ipsets, packet: &Packet) -> Option<MatchedRule> {
    let mut certain = true;
    let mut inverted = false;
    let mut words = words.iter().copied().peekable();

    while let Some(option) = words.next() {
        if option == "!" {
            inverted = true;
            continue;
        }

        let value = words.next_if(|word| !word.starts_with('-') && *word != "!").unwrap_or("");
        // A target that is no chain, such as LOG, behaves like an empty chain.
        let verdict = match option {
            "-j" => xtables::target_verdict(value).or_else(|| Some(Verdict::Jump(value.into()))),
            "-g" => Some(Verdict::Goto(value.into())),
            _ => None,
        };
        if let Some(verdict) = verdict {
            return Some(MatchedRule { verdict, certain });
        }

        let outcome = match option {
            // The simulated packet has only the flag SYN.
            "--tcp-flags" => {
                let examined = if value.contains("SYN") { "SYN" } else { "NONE" };
                words.next().map(|expected| expected == examined)
            }
            MATCH_SET => {
                let is_source = words.next() == Some("src");
                ipsets.named(value).filter(|_| is_source).map(|set| set.contains(packet.source))
            }
            _ => matches_option(option, value, packet),
        };
        match outcome {
            Some(matches) if matches == inverted => return None,
            Some(_) => {}
            None => certain = false,
        }
        inverted = false;
    }
    None
}

/// Returns whether one option applies to the packet, or `None` if it is not simulated.
fn matches_option(option: &str, value: &str, packet: &Packet) -> Option<bool> {
    let has_address = |address: IpAddr| Some(value.parse::<IpCidr>().ok()?.contains(address));
    let has_link =
        |name: &str| value.strip_suffix('+').map_or(name == value, |p| name.starts_with(p));
    let has_word = |word: &str| value.split(',').any(|listed| listed == word);
    let has_port =
        |port: u16| port_ranges(value).any(|(first, last)| (first..=last).contains(&port));

    Some(match option {
        // A rate limit is assumed not to be exceeded.
        "-m" | "--comment" | "--limit" | "--limit-burst" => true,
        "-s" => has_address(packet.source)?,
        "-d" => has_address(packet.destination)?,
        "-i" => has_link(&packet.input.name),
        "-o" => has_link(packet.output_name()),
        "-p" => value == packet.protocol_name(),
        "--sport" | "--sports" => has_port(SOURCE_PORT),
        "--dport" | "--dports" => has_port(packet.port),
        "--state" | "--ctstate" => has_word("NEW") || (packet.translated && has_word("DNAT")),
        "--dst-type" => has_word(if packet.output.is_some() { "UNICAST" } else { "LOCAL" }),
        "--mark" => has_mark(value, packet)?,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::firewall::packet::{Interface, UDP};

    #[test]
    fn options_are_matched_against_the_packet() {
        let packet = Packet {
            input: Interface { name: "cld0a2a0002".into(), index: 9 },
            output: None,
            source: [10, 42, 0, 2].into(),
            destination: [10, 43, 0, 10].into(),
            protocol: UDP,
            port: 53,
            translated: false,
            is_marked: false,
        };
        for (rule, certain) in [
            ("-s 10.42.0.0/16 -i cld+", Some(true)),
            ("! -s 10.42.0.0/16", None),
            ("-i cld", None),
            ("-p udp -m multiport --dports 22,50:60", Some(true)),
            ("-p tcp -m tcp --dport 53", None),
            ("-m conntrack --ctstate RELATED,ESTABLISHED", None),
            (r#"-m comment --comment "not \" -j DROP""#, Some(true)),
            ("-m limit --limit 3/min", Some(true)),
            ("-m connmark --mark 0x0/0x800000", Some(true)),
            ("-m connmark --mark 0x200000/0xa00000", None),
            ("-m mark --mark 0x1/0x1", Some(false)),
        ] {
            let found =
                matched_rules(&format!("-A INPUT {rule} -j ACCEPT"), &Ipsets::default(), &packet);
            let expected = certain.map(|certain| MatchedRule { verdict: Verdict::Accept, certain });
            assert_eq!(found["INPUT"], Vec::from_iter(expected), "{rule}");
        }
    }
}
