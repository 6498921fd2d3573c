//! Matches nftables rules against a simulated packet, by running their expressions as the kernel does.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::bounds::{Bounds, Field, Rule};
use super::ipsets::Ipsets;
use super::packet::{MatchedRule, MatchedRules, Packet, SOURCE_PORT, TCP, Verdict};
use super::xtables;
use crate::net::netlink::{Result, Socket};
use crate::net::nft::family_number;
use crate::net::nft::ruleset::{Chains, Element, Expression, TableId, nested_verdict};
use crate::stdx::net::ip::Family;
use crate::stdx::sort::StableSort;

/// The size of the verdict register and the four 16-byte data registers.
const REGISTER_BYTES: usize = 80;
const INTERFACE_NAME_BYTES: usize = 16;

/// A table with the sets that its rules refer to.
pub(super) struct Table {
    pub(super) chains: Chains,
    sets: BTreeMap<String, Set>,
    ipsets: Ipsets,
}

/// Returns the parameters of an expression if it is iptables' match `set`. Its revision 0 has another form.
fn ipset_match(expression: &Expression) -> Option<&[u8]> {
    let is_set = expression.name == "match" && expression.attribute(1)?.text() == "set";
    (is_set && expression.number(2)? > 0).then_some(expression.attribute(3)?.value)
}

impl Table {
    pub(super) fn read(socket: &mut Socket, id: &TableId) -> Result<Self> {
        let chains = id.chains(socket)?;

        let mut sets = BTreeMap::new();
        let expressions = chains.values().flat_map(|chain| chain.rules.iter().flatten());
        let has_ipsets = expressions.clone().any(|expression| ipset_match(expression).is_some());
        for lookup in expressions.filter(|expression| expression.name == "lookup") {
            let name = lookup.attribute(1).map_or("", |name| name.text());
            if !sets.contains_key(name) {
                sets.insert(name.to_owned(), Set::new(id.elements(socket, name)?));
            }
        }
        let ipsets = if has_ipsets { Ipsets::read()? } else { Ipsets::default() };
        Ok(Self { chains, sets, ipsets })
    }

    pub(super) fn matched_rules(&self, packet: &Packet) -> MatchedRules {
        let mut matched = MatchedRules::new();
        for (name, chain) in &self.chains {
            let rules = chain.rules.iter().filter_map(|rule| self.run(rule, packet));
            matched.insert(name.clone(), rules.collect());
        }
        matched
    }

    pub(super) fn rules_of(&self, chain: &str, family: Family) -> Vec<Rule<'_>> {
        let mut rules = Vec::new();
        for rule in self.chains.get(chain).into_iter().flat_map(|chain| &chain.rules) {
            let origins = [None; REGISTER_BYTES];
            let mut search = BoundSearch { family, origins, bounds: Bounds::default() };
            for expression in rule {
                search.step(expression, &self.sets);
                if let Some((set, _)) =
                    ipset_match(expression).and_then(|info| self.ipsets.of_match(info))
                {
                    set.add_bounds(&mut search.bounds);
                }
            }

            let run = Box::new(move |packet: &Packet| self.run(rule, packet));
            rules.push(Rule { bounds: search.bounds, run });
        }
        rules
    }

    fn run(&self, rule: &[Expression], packet: &Packet) -> Option<MatchedRule> {
        let registers = [None; REGISTER_BYTES];
        Evaluation { packet, sets: &self.sets, ipsets: &self.ipsets, registers, certain: true }
            .run(rule)
    }
}

/// The byte of an address or a port that a byte of a register holds.
#[derive(Clone, Copy)]
struct Origin {
    field: Field,
    index: usize,
    mask: u8,
}

/// Finds the constants with which one rule compares addresses and ports. It may find too many, which is
/// harmless.
struct BoundSearch {
    family: Family,
    origins: [Option<Origin>; REGISTER_BYTES],
    bounds: Bounds,
}

impl BoundSearch {
    /// Follows one expression. Returns `None` if the expression has an unknown form.
    fn step(&mut self, expression: &Expression, sets: &BTreeMap<String, Set>) -> Option<()> {
        let register = |attribute: u16| expression.number(attribute).map(register_offset);

        match expression.name.as_str() {
            "meta" => self.bounds.names_link |= matches!(expression.number(2)?, 4 | 6),
            "payload" => {
                let offset = expression.number(3)? as usize;
                for index in 0..expression.number(4)? as usize {
                    let origin = self.origin_of(expression.number(2)?, offset + index);
                    *self.origins.get_mut(register(1)? + index)? = origin;
                }
            }
            "bitwise" => {
                for (index, mask) in expression.value(4)?.iter().enumerate() {
                    let origin = *self.origins.get(register(1)? + index)?;
                    *self.origins.get_mut(register(2)? + index)? =
                        origin.map(|origin| Origin { mask: origin.mask & mask, ..origin });
                }
            }
            "cmp" => self.compare(register(1)?, expression.value(3)?),
            "range" => {
                self.compare(register(1)?, expression.value(3)?);
                self.compare(register(1)?, expression.value(4)?);
            }
            "lookup" => {
                for element in &sets.get(expression.attribute(1)?.text())?.elements {
                    self.compare(register(2)?, &element.key);
                    self.compare(register(2)?, element.key_end.as_deref().unwrap_or_default());
                }
            }
            "match" => {
                let name = expression.attribute(1)?;
                xtables::add_bounds(&mut self.bounds, name.text(), expression.attribute(3)?.value);
            }
            _ => {}
        }
        Some(())
    }

    /// Returns what a byte of the network header (base 1) or of the transport header (base 2) belongs to.
    fn origin_of(&self, base: u32, offset: usize) -> Option<Origin> {
        let source = if self.family == Family::V4 { 12 } else { 8 };
        let places = [
            (Field::Source, 1, source),
            (Field::Destination, 1, source + self.family.bytes()),
            (Field::Port, 2, 2),
        ];

        places.into_iter().find_map(|(field, header, start)| {
            let index = offset.checked_sub(start)?;
            let is_inside = header == base && index < field.bytes(self.family);
            is_inside.then_some(Origin { field, index, mask: u8::MAX })
        })
    }

    /// Records a comparison of the registers from the byte `start` on with a constant.
    fn compare(&mut self, start: usize, constant: &[u8]) {
        for field in Field::ALL {
            let mut value = 0_u128;
            let mut mask = 0_u128;

            for (origin, byte) in self.origins.iter().skip(start).zip(constant) {
                if let Some(origin) = origin.filter(|origin| origin.field == field) {
                    let shift = 8 * (field.bytes(self.family) - 1 - origin.index);
                    value |= u128::from(byte & origin.mask) << shift;
                    mask |= u128::from(origin.mask) << shift;
                }
            }

            if mask != 0 {
                let ignored = field.everything(self.family).last & !mask;
                self.bounds.add(field, value, value | ignored);
            }
        }
    }
}

/// The effect of one expression.
enum Step {
    Continue,
    Mismatch,
    End(Verdict),
}

impl Step {
    fn continue_if(matches: bool) -> Self {
        if matches { Self::Continue } else { Self::Mismatch }
    }

    fn from_verdict((code, chain): (i32, String)) -> Self {
        match code {
            0 => Self::End(Verdict::Drop),
            -1 | -2 => Self::Mismatch,
            -3 => Self::End(Verdict::Jump(chain)),
            -4 => Self::End(Verdict::Goto(chain)),
            -5 => Self::End(Verdict::Return),
            _ => Self::End(Verdict::Accept),
        }
    }
}

/// The state of one rule's evaluation. Its methods return `None` for what is not simulated.
struct Evaluation<'a> {
    packet: &'a Packet,
    sets: &'a BTreeMap<String, Set>,
    ipsets: &'a Ipsets,
    /// The nftables registers. A byte is `None` if the simulation does not know its value.
    registers: [Option<u8>; REGISTER_BYTES],
    certain: bool,
}

/// Returns the byte offset of an nftables register. Registers 0 to 4 are 16 bytes wide; those from 8 up
/// are 4 bytes wide.
fn register_offset(register: u32) -> usize {
    let register = register as usize;
    if register <= 4 { register * 16 } else { (register - 4) * 4 }
}

impl Evaluation<'_> {
    fn run(mut self, rule: &[Expression]) -> Option<MatchedRule> {
        for expression in rule {
            match self.step(expression) {
                Some(Step::Continue) => {}
                Some(Step::Mismatch) => return None,
                Some(Step::End(verdict)) => {
                    return Some(MatchedRule { verdict, certain: self.certain });
                }
                None => {
                    self.registers = [None; REGISTER_BYTES];
                    self.certain = false;
                }
            }
        }
        None
    }

    fn step(&mut self, expression: &Expression) -> Option<Step> {
        if let Some(info) = ipset_match(expression) {
            let (set, is_inverted) = self.ipsets.of_match(info)?;
            return Some(Step::continue_if(set.contains(self.packet.source) != is_inverted));
        }

        match expression.name.as_str() {
            "counter" | "log" | "last" => Some(Step::Continue),
            // A rate limit is assumed not to be exceeded. The flag 1 stands for `limit rate over`.
            "limit" => Some(Step::continue_if(expression.number(5).unwrap_or(0) & 1 == 0)),
            "payload" => self.store(expression.number(1)?, &self.payload(expression)?),
            "meta" => self.store(expression.number(1)?, &self.meta(expression.number(2)?)?),
            "ct" => self.conntrack(expression),
            "fib" => self.store(expression.number(1)?, &self.address_type(expression)?),
            "bitwise" => self.bitwise(expression),
            "cmp" => self.compare(expression),
            "range" => {
                let first = expression.value(3)?;
                let last = expression.value(4)?;
                let value = self.load(expression.number(1)?, first.len())?;
                let inside = (first..=last).contains(&value.as_slice());
                Some(Step::continue_if(inside == (expression.number(2)? == 0)))
            }
            "lookup" => self.lookup(expression),
            "immediate" => match expression.number(1)? {
                0 => nested_verdict(&expression.attribute(2)?).map(Step::from_verdict),
                register => self.store(register, expression.value(2)?),
            },
            "reject" => Some(Step::End(Verdict::Drop)),
            "queue" | "synproxy" => Some(Step::End(Verdict::Accept)),
            "match" => {
                let name = expression.attribute(1)?;
                let info = expression.attribute(3)?;
                xtables::matches(self.packet, name.text(), expression.number(2)?, info.value)
                    .map(Step::continue_if)
            }
            "target" => {
                let verdict = xtables::target_verdict(expression.attribute(1)?.text());
                Some(verdict.map_or(Step::Continue, Step::End))
            }
            _ => None,
        }
    }

    fn load(&self, register: u32, length: usize) -> Option<Vec<u8>> {
        self.registers.get(register_offset(register)..)?.get(..length)?.iter().copied().collect()
    }

    /// Writes a register, padded with zeros to a multiple of four bytes.
    fn store(&mut self, register: u32, bytes: &[u8]) -> Option<Step> {
        let target = self.registers.get_mut(register_offset(register)..)?;
        let target = target.get_mut(..bytes.len().next_multiple_of(4))?;
        for (index, byte) in target.iter_mut().enumerate() {
            *byte = Some(bytes.get(index).copied().unwrap_or(0));
        }
        Some(Step::Continue)
    }

    fn payload(&self, expression: &Expression) -> Option<Vec<u8>> {
        const SYN: u8 = 2;

        let packet = self.packet;
        let header = match expression.number(2)? {
            1 => packet.network_header(),
            2 => {
                let tcp = [0, 0, 0, 0, 0, 0, 0, 0, 0x50, SYN];
                let rest: &[u8] = if packet.protocol == TCP { &tcp } else { &[] };
                [&SOURCE_PORT.to_be_bytes()[..], &packet.port.to_be_bytes(), rest].concat()
            }
            _ => return None,
        };

        let offset = expression.number(3)? as usize;
        let length = expression.number(4)? as usize;
        Some(header.get(offset..)?.get(..length)?.to_vec())
    }

    /// Returns the value of an `NFT_META_` key.
    fn meta(&self, key: u32) -> Option<Vec<u8>> {
        let packet = self.packet;
        let padded = |name: &str| {
            let mut bytes = name.as_bytes().to_vec();
            bytes.resize(INTERFACE_NAME_BYTES, 0);
            bytes
        };

        Some(match key {
            1 => packet.ether_type().to_be_bytes().to_vec(),
            4 => packet.input.index.to_ne_bytes().to_vec(),
            5 => packet.output.as_ref().map_or(0, |output| output.index).to_ne_bytes().to_vec(),
            6 => padded(&packet.input.name),
            7 => padded(packet.output_name()),
            8 => libc::ARPHRD_ETHER.to_ne_bytes().to_vec(),
            15 => vec![family_number(packet.family())],
            16 => vec![packet.protocol],
            19 => vec![libc::PACKET_HOST],
            _ => return None,
        })
    }

    fn conntrack(&mut self, expression: &Expression) -> Option<Step> {
        const STATE: u32 = 0;
        const STATUS: u32 = 2;
        const MARK: u32 = 3;
        const HELPER: u32 = 6;
        const IPS_DST_NAT: u32 = 1 << 5;

        let value = match expression.number(2)? {
            STATE => u32::from(xtables::STATE_NEW),
            STATUS => u32::from(self.packet.translated) * IPS_DST_NAT,
            MARK => xtables::connection_mark(self.packet),
            HELPER => return Some(Step::Mismatch),
            _ => return None,
        };
        self.store(expression.number(1)?, &value.to_ne_bytes())
    }

    /// Evaluates `fib saddr type` and `fib daddr type`.
    fn address_type(&self, expression: &Expression) -> Option<[u8; 4]> {
        const RESULT_ADDRESS_TYPE: u32 = 3;
        const OF_DESTINATION: u32 = 2;
        let found = match expression.number(3)? & OF_DESTINATION {
            0 => libc::RTN_UNICAST,
            _ => xtables::destination_type(self.packet),
        };
        (expression.number(2)? == RESULT_ADDRESS_TYPE).then_some(u32::from(found).to_ne_bytes())
    }

    fn bitwise(&mut self, expression: &Expression) -> Option<Step> {
        let mask = expression.value(4)?;
        let xor = expression.value(5)?;
        let value = self.load(expression.number(1)?, mask.len())?;

        let bytes = value.iter().zip(mask).zip(xor).map(|((byte, mask), xor)| (byte & mask) ^ xor);
        self.store(expression.number(2)?, &bytes.collect::<Vec<u8>>())
    }

    fn compare(&self, expression: &Expression) -> Option<Step> {
        /// The `NFT_CMP_` operators, by number.
        const OPERATORS: [fn(Ordering) -> bool; 6] = [
            Ordering::is_eq,
            Ordering::is_ne,
            Ordering::is_lt,
            Ordering::is_le,
            Ordering::is_gt,
            Ordering::is_ge,
        ];

        let constant = expression.value(3)?;
        let value = self.load(expression.number(1)?, constant.len())?;
        let operator = OPERATORS.get(expression.number(2)? as usize)?;
        Some(Step::continue_if(operator(value.as_slice().cmp(constant))))
    }

    fn lookup(&mut self, expression: &Expression) -> Option<Step> {
        let set = self.sets.get(expression.attribute(1)?.text())?;
        let length = set.elements.first().map_or(0, |element| element.key.len());
        let Some(key) = self.load(expression.number(2)?, length) else {
            // A verdict map with an unknown key may accept the packet.
            self.certain = false;
            return (expression.number(3)? == 0).then_some(Step::End(Verdict::Accept));
        };

        let inverted = expression.number(5).is_some_and(|flags| flags & 1 != 0);
        match (set.find(&key), expression.number(3)) {
            (Some(element), Some(0)) => element.verdict.clone().map(Step::from_verdict),
            (Some(element), Some(register)) => self.store(register, &element.value),
            (found, _) => Some(Step::continue_if(found.is_some() != inverted)),
        }
    }
}

/// The elements of a set or map, prepared for many searches. A block list can have many thousands.
struct Set {
    /// Sorted by key. The end of an interval precedes the start of an adjacent one.
    elements: Vec<Element>,
    catch_all: Option<Element>,
    has_intervals: bool,
    has_concatenated_ranges: bool,
}

impl Set {
    fn new(mut elements: Vec<Element>) -> Self {
        let catch_all = elements.iter().find(|element| element.key.is_empty()).cloned();
        elements.retain(|element| !element.key.is_empty());
        elements.sort_stable_by_key(|element| (element.key.clone(), !element.ends_interval));

        Self {
            has_intervals: elements.iter().any(|element| element.ends_interval),
            has_concatenated_ranges: elements.iter().any(|element| element.key_end.is_some()),
            elements,
            catch_all,
        }
    }

    /// Returns the element that matches `key`: an equal key, an interval, or the catch-all element.
    fn find(&self, key: &[u8]) -> Option<&Element> {
        let in_ranges = |first: &[u8], last: &[u8]| {
            let fields = first.chunks(4).zip(last.chunks(4)).zip(key.chunks(4));
            fields.into_iter().all(|((first, last), field)| (first..=last).contains(&field))
        };

        let found = if self.has_concatenated_ranges {
            self.elements.iter().find(|element| {
                in_ranges(&element.key, element.key_end.as_ref().unwrap_or(&element.key))
            })
        } else {
            let end = self.elements.partition_point(|element| element.key.as_slice() <= key);
            self.elements[..end].last().filter(|nearest| match self.has_intervals {
                true => !nearest.ends_interval,
                false => nearest.key == key,
            })
        };
        found.or(self.catch_all.as_ref())
    }
}
