//! Matches nftables rules against a simulated packet, by running their expressions as the kernel does.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::packet::{MatchedRule, MatchedRules, Packet, SOURCE_PORT, TCP, Verdict};
use super::xtables;
use crate::net::netlink::{Result, Socket};
use crate::net::nft::family_number;
use crate::net::nft::ruleset::{Chains, Element, Expression, TableId, nested_verdict};

/// The size of the verdict register and the four 16-byte data registers.
const REGISTER_BYTES: usize = 80;
const INTERFACE_NAME_BYTES: usize = 16;

/// A table with the sets that its rules refer to.
pub(super) struct Table {
    pub(super) chains: Chains,
    sets: BTreeMap<String, Vec<Element>>,
}

impl Table {
    pub(super) fn read(socket: &mut Socket, id: &TableId) -> Result<Self> {
        let chains = id.chains(socket)?;

        let mut sets = BTreeMap::new();
        let expressions = chains.values().flat_map(|chain| chain.rules.iter().flatten());
        for lookup in expressions.filter(|expression| expression.name == "lookup") {
            let name = lookup.attribute(1).map_or("", |name| name.text());
            if !sets.contains_key(name) {
                sets.insert(name.to_owned(), id.elements(socket, name)?);
            }
        }
        Ok(Self { chains, sets })
    }

    pub(super) fn matched_rules(&self, packet: &Packet) -> MatchedRules {
        let run = |rule: &Vec<Expression>| {
            let registers = [None; REGISTER_BYTES];
            Evaluation { packet, sets: &self.sets, registers, certain: true }.run(rule)
        };
        let chains = self.chains.iter();
        chains
            .map(|(name, chain)| (name.clone(), chain.rules.iter().filter_map(&run).collect()))
            .collect()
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
    sets: &'a BTreeMap<String, Vec<Element>>,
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
        match expression.name.as_str() {
            "counter" | "log" | "last" => Some(Step::Continue),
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
        let elements = self.sets.get(expression.attribute(1)?.text())?;
        let length = elements.iter().map(|element| element.key.len()).max().unwrap_or(0);
        let Some(key) = self.load(expression.number(2)?, length) else {
            // A verdict map with an unknown key may accept the packet.
            self.certain = false;
            return (expression.number(3)? == 0).then_some(Step::End(Verdict::Accept));
        };

        let inverted = expression.number(5).is_some_and(|flags| flags & 1 != 0);
        match (find_element(elements, &key), expression.number(3)) {
            (Some(element), Some(0)) => element.verdict.clone().map(Step::from_verdict),
            (Some(element), Some(register)) => self.store(register, &element.value),
            (found, _) => Some(Step::continue_if(found.is_some() != inverted)),
        }
    }
}

/// Returns the element that matches `key`: an equal key, an interval, or the catch-all element.
fn find_element<'a>(elements: &'a [Element], key: &[u8]) -> Option<&'a Element> {
    let in_ranges = |first: &[u8], last: &[u8]| {
        let fields = first.chunks(4).zip(last.chunks(4)).zip(key.chunks(4));
        fields.into_iter().all(|((first, last), field)| (first..=last).contains(&field))
    };

    let mut keyed = elements.iter().filter(|element| !element.key.is_empty());
    let found = if elements.iter().any(|element| element.ends_interval) {
        let before = keyed.filter(|element| element.key.as_slice() <= key);
        let nearest = before.max_by_key(|&element| (&element.key, !element.ends_interval));
        nearest.filter(|element| !element.ends_interval)
    } else {
        keyed.find(|element| {
            in_ranges(&element.key, element.key_end.as_ref().unwrap_or(&element.key))
        })
    };

    found.or_else(|| elements.iter().find(|element| element.key.is_empty()))
}
