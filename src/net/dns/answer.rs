//! Builds a DNS response from a request and a zone snapshot. Does no I/O: queries that need an upstream
//! server are returned to the caller.

use super::wire::{CLASS_IN, Code, HEADER, InvalidQuery, Name, OPT_BYTES, Question, kind, labels};
use super::zone::{Lookup, RecordSet, Snapshot, TTL_SECONDS, record_bytes};

/// Maximum UDP response size for a client without EDNS.
const DATAGRAM_BYTES: usize = 512;
/// Maximum UDP response size with EDNS, chosen to avoid IP fragmentation. Larger responses are truncated,
/// and the client retries over TCP.
pub const DATAGRAM_BYTES_MAX: usize = 1_232;
/// Maximum size of a DNS message over TCP.
pub const STREAM_BYTES_MAX: usize = 65_535;
/// Maximum length of a CNAME chain. Longer chains return SERVFAIL.
const CNAME_CHAIN_MAX: usize = 8;

const CLASS_ANY: u16 = 255;

/// The transport that a request arrived on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// UDP: the response size is limited by the client's EDNS buffer size.
    Udp,
    /// TCP: the response may be up to 64 KiB.
    Tcp,
}

/// What the server should do with a request.
#[derive(Debug)]
pub enum Outcome {
    /// Send this response.
    Send(Vec<u8>),
    /// Send no response.
    Drop,
    /// Forward the query to an upstream server unchanged.
    Forward(Question),
    /// Resolve the target of a CNAME chain upstream and append the records to this partial response.
    Chase(Question, Name, Response),
}

/// Returns the maximum response size for a query, in bytes.
pub fn limit(question: &Question, transport: Transport) -> usize {
    match (transport, question.edns) {
        (Transport::Tcp, _) => STREAM_BYTES_MAX,
        (Transport::Udp, None) => DATAGRAM_BYTES,
        (Transport::Udp, Some(edns)) => {
            usize::from(edns.size).clamp(DATAGRAM_BYTES, DATAGRAM_BYTES_MAX)
        }
    }
}

/// Answers a request from the snapshot, or returns what must be resolved upstream.
pub fn answer(request: &[u8], snapshot: &Snapshot, transport: Transport) -> Outcome {
    let question = match super::wire::question(request) {
        Ok(question) => question,
        Err(InvalidQuery::Silently) => return Outcome::Drop,
        Err(InvalidQuery::With(code)) => return Outcome::Send(header_only_response(request, code)),
    };

    let mut response = Response::new(request, &question, transport);
    if question.edns.is_some_and(|edns| edns.version != 0) {
        return Outcome::Send(response.finish_bad_version());
    }
    if !matches!(question.class, CLASS_IN | CLASS_ANY) {
        return Outcome::Send(response.finish(Code::Refused));
    }

    match snapshot.find(&question.name) {
        Lookup::Outside => return Outcome::Forward(question),
        // Return SERVFAIL until the initial sync of Services, because clients would cache an NXDOMAIN.
        Lookup::Nothing(_) if !snapshot.complete => {
            return Outcome::Send(response.finish(Code::ServFail));
        }
        Lookup::Nothing(zone) => {
            response.append_soa(&question, zone, snapshot);
            return Outcome::Send(response.finish(Code::NxDomain));
        }
        Lookup::Pod(address) if matches!(question.kind, kind::A | kind::ANY) => {
            response.record(&record_bytes(&OWNER, kind::A, TTL_SECONDS, &address.octets()));
        }
        Lookup::Node(node) if node.alias.is_some() => {
            return follow_cnames(question, snapshot, response);
        }
        Lookup::Node(node) => response.append_sets(&node.sets, question.kind, OWNER),
        Lookup::Pod(_) | Lookup::Empty => {}
    }

    if question.name == snapshot.zone && question.kind == kind::SOA {
        response.record(&record_bytes(&OWNER, kind::SOA, TTL_SECONDS, &snapshot.soa));
    }
    if response.answers == 0 && !response.truncated {
        response.append_soa(&question, apex_len(&question, snapshot), snapshot);
    }

    Outcome::Send(response.finish(Code::NoError))
}

/// Answers a question with the records of `full_name`, if it has any.
pub(super) fn answer_as(
    full_name: Name,
    request: &[u8],
    question: &Question,
    snapshot: &Snapshot,
    transport: Transport,
) -> Option<Outcome> {
    let response = Response::new(request, question, transport);

    match snapshot.find(&full_name) {
        Lookup::Node(_) => {
            let question = Question { name: full_name, ..question.clone() };
            Some(follow_cnames(question, snapshot, response))
        }
        // It may be a Service that is not known yet, and the client would cache an upstream NXDOMAIN.
        _ if !snapshot.complete && labels(&question.name).count() == 1 => {
            Some(Outcome::Send(response.finish(Code::ServFail)))
        }
        _ => None,
    }
}

const OWNER: [u8; 2] = [0xc0, HEADER as u8];

/// Returns the length in bytes of the zone apex (the SOA owner name) at the end of the query name.
fn apex_len(question: &Question, snapshot: &Snapshot) -> usize {
    if question.name.ends_with(&snapshot.zone) { snapshot.zone.len() } else { question.name.len() }
}

/// Follows a CNAME chain within the cluster zone. Returns [`Outcome::Chase`] if it leaves the zone.
fn follow_cnames(question: Question, snapshot: &Snapshot, mut response: Response) -> Outcome {
    let mut name = question.name.clone();
    let mut owner = OWNER;

    for _ in 0..CNAME_CHAIN_MAX {
        let node = match snapshot.find(&name) {
            Lookup::Node(node) => node,
            Lookup::Pod(address) => {
                if question.kind == kind::A {
                    let bytes = record_bytes(&owner, kind::A, TTL_SECONDS, &address.octets());
                    response.record(&bytes);
                }
                return Outcome::Send(response.finish(Code::NoError));
            }
            Lookup::Outside => return Outcome::Chase(question, name, response),
            Lookup::Nothing(_) => return Outcome::Send(response.finish(Code::NxDomain)),
            Lookup::Empty => return Outcome::Send(response.finish(Code::NoError)),
        };

        let Some(alias) = &node.alias else {
            response.append_sets(&node.sets, question.kind, owner);
            return Outcome::Send(response.finish(Code::NoError));
        };

        // The CNAME record ends with its uncompressed target name, so the next record can use a
        // compression pointer to it as its owner name.
        let bytes = record_bytes(&owner, kind::CNAME, TTL_SECONDS, alias);
        response.record(&bytes);
        let target = (response.bytes.len() - alias.len()) as u16;
        owner = (0xc000 | target).to_be_bytes();

        if matches!(question.kind, kind::CNAME | kind::ANY) || response.truncated {
            return Outcome::Send(response.finish(Code::NoError));
        }
        name = alias.clone();
    }

    Outcome::Send(response.finish(Code::ServFail))
}

/// Builds a header-only error response.
fn header_only_response(request: &[u8], code: Code) -> Vec<u8> {
    let mut bytes = request.get(..HEADER).unwrap_or(&[0; HEADER]).to_vec();
    bytes[2] = 0x80 | (bytes[2] & 0x79);
    bytes[3] = 0x80 | code as u8;
    bytes[4..HEADER].fill(0);
    bytes
}

/// A DNS response builder that enforces the size limit.
#[derive(Debug)]
pub struct Response {
    bytes: Vec<u8>,
    limit: usize,
    edns: bool,
    answers: u16,
    authorities: u16,
    additionals: u16,
    truncated: bool,
}

impl Response {
    /// Starts a response with the header and question copied from the request.
    pub fn new(request: &[u8], question: &Question, transport: Transport) -> Self {
        let mut bytes = Vec::with_capacity(DATAGRAM_BYTES);
        bytes.extend_from_slice(&request[..question.end]);

        // Set QR, AA and RA, and copy RD from the request.
        bytes[2] = 0x84 | (request[2] & 1);
        bytes[3] = 0x80;
        bytes[4..HEADER].copy_from_slice(&[0, 1, 0, 0, 0, 0, 0, 0]);

        let edns = question.edns.is_some();
        let limit = limit(question, transport) - if edns { OPT_BYTES } else { 0 };
        Self { bytes, limit, edns, answers: 0, authorities: 0, additionals: 0, truncated: false }
    }

    /// Appends an answer record, or marks the response as truncated if it does not fit.
    pub fn record(&mut self, record: &[u8]) {
        if self.truncated || self.bytes.len() + record.len() > self.limit {
            self.truncated = true;
        } else {
            self.bytes.extend_from_slice(record);
            self.answers += 1;
        }
    }

    /// Clears the AA flag, for responses that include records from an upstream server.
    pub(crate) fn not_authoritative(&mut self) {
        self.bytes[2] &= !4;
    }

    /// Appends the records of the queried type, with `owner` as their owner name. Clients use the first
    /// address, so the records are rotated by the query ID to spread the load.
    fn append_sets(&mut self, sets: &[RecordSet], query_type: u16, owner: [u8; 2]) {
        let id = usize::from(u16::from_be_bytes([self.bytes[0], self.bytes[1]]));
        for set in sets.iter().filter(|set| query_type == set.kind || query_type == kind::ANY) {
            let start = id % set.records.len().max(1);
            let (head, tail) = set.records.split_at(start);
            for record in tail.iter().chain(head) {
                let offset = self.bytes.len();
                let before = self.answers;
                self.record(record);
                if self.answers > before {
                    self.bytes[offset..offset + 2].copy_from_slice(&owner);
                }
            }
        }

        for extra in
            sets.iter().filter(|set| query_type == set.kind).flat_map(|set| &set.additional)
        {
            if !self.truncated && self.bytes.len() + extra.len() <= self.limit {
                self.bytes.extend_from_slice(extra);
                self.additionals += 1;
            }
        }
    }

    /// Appends the SOA record used for negative caching. Its owner name is the zone apex, which is the
    /// last `zone` bytes of the query name.
    fn append_soa(&mut self, question: &Question, zone: usize, snapshot: &Snapshot) {
        let offset = HEADER + question.name.len() - zone.min(question.name.len());
        let owner = (0xc000 | offset as u16).to_be_bytes();
        let record = record_bytes(&owner, kind::SOA, TTL_SECONDS, &snapshot.soa);
        if self.bytes.len() + record.len() <= self.limit {
            self.bytes.extend_from_slice(&record);
            self.authorities = 1;
        }
    }

    /// Sets the response code and the record counts, and returns the encoded message.
    pub fn finish(self, code: Code) -> Vec<u8> {
        self.encode(code as u8, 0)
    }

    fn finish_bad_version(self) -> Vec<u8> {
        // The extended response code BADVERS (16) does not fit in the header; its upper bits go in the
        // OPT record.
        self.encode(0, 1)
    }

    fn encode(mut self, code: u8, extended: u8) -> Vec<u8> {
        if self.edns {
            let [high, low] = (DATAGRAM_BYTES_MAX as u16).to_be_bytes();
            let opt = [0, 0, kind::OPT as u8, high, low, extended, 0, 0, 0, 0, 0];
            self.bytes.extend_from_slice(&opt);
            self.additionals += 1;
        }

        if self.truncated {
            self.bytes[2] |= 2;
        }
        self.bytes[3] |= code;

        let counts = [self.answers, self.authorities, self.additionals].map(u16::to_be_bytes);
        self.bytes[6..HEADER].copy_from_slice(counts.as_flattened());
        self.bytes
    }
}
