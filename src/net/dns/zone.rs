//! The cluster DNS zone, as an immutable snapshot of pre-encoded records.
//!
//! Records are encoded in advance because a Service is queried far more often than it changes. Snapshots
//! share all unchanged names through a persistent map, so the cost of a change barely depends on the size
//! of the zone.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::records::{Record, Records};
use super::wire::{Name, kind, labels, name, parent};
use crate::reconcile::ObjectKey;
use crate::stdx::cidr::Cidr;

/// The TTL of cluster records, which is CoreDNS's default for this zone.
pub const TTL_SECONDS: u32 = 5;
/// The version of the Kubernetes DNS specification, served in the `dns-version` TXT record.
const SPEC_VERSION: &str = "1.1.0";
/// A compression pointer to the question name, used as the owner of all pre-encoded records.
const OWNER: [u8; 2] = [0xc0, 12];
/// The SOA's refresh, retry, expire and negative caching times, in seconds.
const SOA_TIMES: [u32; 4] = [7_200, 1_800, 86_400, TTL_SECONDS];

/// Static configuration of the zone.
#[derive(Clone, Debug)]
pub struct ZoneConfig {
    /// The cluster domain, such as "cluster.local".
    pub domain: String,
    /// The cluster DNS address.
    pub address: Ipv4Addr,
    /// CIDRs for which reverse lookups are authoritative. Addresses without a record get NXDOMAIN.
    pub ranges: Vec<Cidr>,
}

/// The records of one type at one name.
#[derive(Debug)]
pub struct RecordSet {
    /// The record type.
    pub kind: u16,
    /// The encoded records. Each has a compression pointer to the question name as its owner.
    pub records: Vec<Box<[u8]>>,
    /// Records for the additional section: the addresses of SRV targets.
    pub additional: Vec<Box<[u8]>>,
}

/// All records of one name.
#[derive(Debug, Default)]
pub struct Node {
    /// One record set per type.
    pub sets: Vec<RecordSet>,
    /// The CNAME target, if the name is an alias.
    pub alias: Option<Name>,
}

/// An immutable view of the zone.
#[derive(Clone, Debug)]
pub struct Snapshot {
    nodes: imbl::HashMap<Name, Arc<Node>>,
    /// The cluster domain in wire format.
    pub zone: Name,
    /// The parent domain of pod A records, `pod.<zone>`.
    pods: Name,
    /// The RDATA of the SOA record.
    pub soa: Arc<[u8]>,
    ranges: Arc<[Cidr]>,
    /// Whether the initial sync of Services has finished. Only then may a missing name get NXDOMAIN.
    pub complete: bool,
}

/// The result of looking up a name.
pub enum Lookup {
    /// The name exists.
    Node(Arc<Node>),
    /// The name is a pod A record, such as `10-42-0-7.default.pod.cluster.local`.
    Pod(Ipv4Addr),
    /// The name exists but has no records.
    Empty,
    /// The name does not exist (NXDOMAIN). Holds the length in bytes of the zone apex at the end of the
    /// name, for the SOA record.
    Nothing(usize),
    /// The name is outside the cluster zone.
    Outside,
}

impl Snapshot {
    /// Looks up a lower-case name in wire format.
    pub fn find(&self, query_name: &[u8]) -> Lookup {
        if let Some(node) = self.nodes.get(query_name) {
            return Lookup::Node(node.clone());
        }

        if is_in_zone(query_name, &self.zone) {
            return self.resolve_pod_name(query_name).unwrap_or(Lookup::Nothing(self.zone.len()));
        }

        match super::wire::address_of_reverse(query_name) {
            Some(address) if self.ranges.iter().any(|range| range.contains(address)) => {
                // Use the reverse zone of the address's /16 as the SOA owner.
                let [a, b, ..] = address.octets();
                let zone = name(&format!("{b}.{a}.in-addr.arpa")).unwrap_or_default();
                Lookup::Nothing(zone.len())
            }
            _ => Lookup::Outside,
        }
    }

    /// Resolves names of the form `10-42-0-7.NAMESPACE.pod.ZONE`.
    fn resolve_pod_name(&self, query_name: &[u8]) -> Option<Lookup> {
        if query_name == &*self.pods || parent(query_name)? == &*self.pods {
            return Some(Lookup::Empty);
        }
        if parent(parent(query_name)?)? != &*self.pods {
            return None;
        }

        let label = labels(query_name).next()?;
        let text = std::str::from_utf8(label).ok()?.replace('-', ".");
        text.parse().ok().map(Lookup::Pod)
    }

    /// Returns the number of names.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether the snapshot has no names.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }
}

fn is_in_zone(name: &[u8], zone: &[u8]) -> bool {
    let mut at = Some(name);
    while let Some(rest) = at {
        if rest.len() <= zone.len() {
            return rest == zone;
        }
        at = parent(rest);
    }
    false
}

fn parse_name(text: String) -> anyhow::Result<Name> {
    name(&text).ok_or_else(|| anyhow::anyhow!("{text:?} is not a valid cluster domain"))
}

/// The records that one Service has at a name, sorted.
struct Owner {
    service: Arc<ObjectKey>,
    records: Box<[Record]>,
}

/// Merges the records of all Services into snapshots.
pub struct Zone {
    by_service: HashMap<Arc<ObjectKey>, Box<[Name]>>,
    owners: HashMap<Name, Vec<Owner>>,
    /// The number of subdomains of each name. A name with subdomains exists even without records (an
    /// empty non-terminal).
    descendants: HashMap<Name, usize>,
    snapshot: Snapshot,
}

impl Zone {
    /// Creates a zone with the static records: NS, the name server's address and `dns-version`.
    pub fn new(config: &ZoneConfig) -> anyhow::Result<Self> {
        let domain = &config.domain;
        let zone = parse_name(domain.clone())?;
        let server = format!("ns.dns.{domain}");

        let mut soa = parse_name(server.clone())?.to_vec();
        soa.extend(parse_name(format!("hostmaster.{domain}"))?);
        soa.extend(1_u32.to_be_bytes());
        soa.extend(SOA_TIMES.iter().flat_map(|seconds| seconds.to_be_bytes()));

        let snapshot = Snapshot {
            nodes: imbl::HashMap::new(),
            zone: zone.clone(),
            pods: parse_name(format!("pod.{domain}"))?,
            soa: soa.into(),
            ranges: config.ranges.clone().into(),
            complete: false,
        };
        let mut this = Self {
            by_service: HashMap::new(),
            owners: HashMap::new(),
            descendants: HashMap::new(),
            snapshot,
        };

        let one = |record| BTreeSet::from([record]);
        let fixed = Records::from([
            (zone, one(Record::Ns(parse_name(server.clone())?))),
            (parse_name(server)?, one(Record::A(config.address))),
            (parse_name(format!("svc.{domain}"))?, BTreeSet::new()),
            (
                parse_name(format!("dns-version.{domain}"))?,
                one(Record::Txt(SPEC_VERSION.to_owned())),
            ),
        ]);
        this.set(ObjectKey::default(), fixed);
        Ok(this)
    }

    /// Returns a snapshot of the current records.
    pub fn snapshot(&self) -> Snapshot {
        self.snapshot.clone()
    }

    /// Marks the initial sync of Services as finished.
    pub fn complete(&mut self) {
        self.snapshot.complete = true;
    }

    /// Replaces the records of one Service.
    pub fn set(&mut self, service: ObjectKey, records: Records) {
        let service = Arc::new(service);
        let old = self.by_service.remove(&service).unwrap_or_default();

        for name in old.iter().filter(|name| !records.contains_key(*name)) {
            self.update_name_records(name, &service, None);
        }
        for (name, set) in &records {
            if !self.has_records(name, &service, set) {
                self.update_name_records(name, &service, Some(set));
            }
        }

        if !records.is_empty() {
            self.by_service.insert(service, records.into_keys().collect());
        }
    }

    fn has_records(&self, name: &Name, service: &ObjectKey, records: &BTreeSet<Record>) -> bool {
        let mut owners = self.owners.get(name).into_iter().flatten();
        owners.any(|owner| *owner.service == *service && owner.records.iter().eq(records))
    }

    fn update_name_records(
        &mut self,
        name: &Name,
        service: &Arc<ObjectKey>,
        new_records: Option<&BTreeSet<Record>>,
    ) {
        let owners = self.owners.entry(name.clone()).or_insert_with(|| Vec::with_capacity(1));
        let existed = !owners.is_empty();
        owners.retain(|owner| owner.service != *service);
        if let Some(records) = new_records {
            let records = records.iter().cloned().collect();
            owners.push(Owner { service: service.clone(), records });
        }

        let exists = !owners.is_empty();
        let all: BTreeSet<&Record> = owners.iter().flat_map(|owner| &owner.records).collect();
        let node = encode_records(&all);
        if !exists {
            self.owners.remove(name);
        }

        match (existed, exists) {
            (false, true) => self.update_descendant_counts(name, true),
            (true, false) => self.update_descendant_counts(name, false),
            _ => {}
        }
        self.store_node(name, exists.then_some(node));
    }

    fn store_node(&mut self, name: &Name, node: Option<Node>) {
        let has_descendants = self.descendants.contains_key(name);
        match node.or_else(|| has_descendants.then(Node::default)) {
            Some(node) => self.snapshot.nodes.insert(name.clone(), Arc::new(node)),
            None => self.snapshot.nodes.remove(name),
        };
    }

    /// Updates the descendant count of each ancestor after `name` was added or removed.
    fn update_descendant_counts(&mut self, name: &Name, added: bool) {
        let mut at = parent(name);
        while let Some(ancestor) = at.filter(|ancestor| is_in_zone(ancestor, &self.snapshot.zone)) {
            at = parent(ancestor);
            if !self.may_be_empty_non_terminal(ancestor) {
                continue;
            }

            let key: Name = ancestor.into();
            let count = self.descendants.entry(key.clone()).or_default();
            *count = if added { *count + 1 } else { count.saturating_sub(1) };
            if *count == 0 {
                self.descendants.remove(&key);
            }

            if !self.owners.contains_key(&key) {
                self.store_node(&key, None);
            }
        }
    }

    /// Below a namespace, only names such as `_tcp.SERVICE` exist without records. Otherwise the alias
    /// `app.example.com` would hide the real `example.com` from musl, which ends its search at NODATA.
    fn may_be_empty_non_terminal(&self, name: &[u8]) -> bool {
        labels(name).count() <= labels(&self.snapshot.zone).count() + 2
            || labels(name).next().is_some_and(|label| label.starts_with(b"_"))
    }
}

/// Encodes the records of one name.
fn encode_records(records: &BTreeSet<&Record>) -> Node {
    let mut node = Node::default();
    let mut targets = HashSet::new();

    for record in records {
        let (kind, data) = match record {
            Record::A(address) => (kind::A, address.octets().to_vec()),
            Record::Cname(target) => (kind::CNAME, target.to_vec()),
            Record::Ptr(target) => (kind::PTR, target.to_vec()),
            Record::Ns(target) => (kind::NS, target.to_vec()),
            Record::Txt(text) => {
                let text = &text.as_bytes()[..text.len().min(255)];
                (kind::TXT, [&[text.len() as u8], text].concat())
            }
            Record::Srv { port, among, target, .. } => {
                let weight = (100 / among).max(1);
                let fixed = [0, weight, *port].map(u16::to_be_bytes).concat();
                (kind::SRV, [&fixed[..], target].concat())
            }
        };

        if let Record::Cname(target) = record {
            node.alias = Some(target.clone());
        }

        let at = node.sets.iter().position(|set| set.kind == kind).unwrap_or_else(|| {
            node.sets.push(RecordSet { kind, records: Vec::new(), additional: Vec::new() });
            node.sets.len() - 1
        });
        let set = &mut node.sets[at];
        set.records.push(record_bytes(&OWNER, kind, TTL_SECONDS, &data));
        if let Record::Srv { target, address, .. } = record
            && targets.insert((target, address))
        {
            set.additional.push(record_bytes(target, kind::A, TTL_SECONDS, &address.octets()));
        }
    }

    // Most names have one or two records, and a vector starts with room for four.
    node.sets.shrink_to_fit();
    for set in &mut node.sets {
        set.records.shrink_to_fit();
        set.additional.shrink_to_fit();
    }
    node
}

/// Encodes a resource record of class IN.
pub fn record_bytes(owner: &[u8], kind: u16, ttl: u32, data: &[u8]) -> Box<[u8]> {
    const CLASS_IN: u16 = 1;
    let mut bytes = Vec::with_capacity(owner.len() + 10 + data.len());
    bytes.extend(owner);
    bytes.extend(kind.to_be_bytes());
    bytes.extend(CLASS_IN.to_be_bytes());
    bytes.extend(ttl.to_be_bytes());
    bytes.extend((data.len() as u16).to_be_bytes());
    bytes.extend(data);
    bytes.into()
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::Lookup as Found;

#[cfg(test)]
mod tests {
    use super::*;

    fn test_zone() -> Zone {
        let config = ZoneConfig {
            domain: "cluster.local".into(),
            address: [10, 43, 0, 10].into(),
            ranges: vec!["10.42.0.0/16".parse().unwrap()],
        };
        Zone::new(&config).unwrap()
    }

    fn parse_dns_name(text: &str) -> Name {
        name(text).unwrap()
    }

    #[test]
    fn empty_non_terminals_exist_while_they_have_descendants() {
        let mut zone = test_zone();
        let before = zone.snapshot().len();
        let owner = parse_dns_name("_http._tcp.web.default.svc.cluster.local");
        let records = Records::from([(owner, BTreeSet::from([Record::Txt("x".into())]))]);
        zone.set(ObjectKey::new("default", "web"), records);
        let snapshot = zone.snapshot();
        for text in ["_tcp.web.default.svc.cluster.local", "default.svc.cluster.local"] {
            assert!(matches!(snapshot.find(&parse_dns_name(text)), Lookup::Node(_)), "{text}");
        }
        assert!(matches!(
            snapshot.find(&parse_dns_name("other.svc.cluster.local")),
            Lookup::Nothing(_)
        ));
        zone.set(ObjectKey::new("default", "web"), Records::new());
        assert_eq!(zone.snapshot().len(), before);
        assert!(snapshot.len() > before, "an older snapshot does not change");
    }

    #[test]
    fn an_alias_with_dots_does_not_create_its_parent_domains() {
        let mut zone = test_zone();
        let in_namespace = |text: &str| parse_dns_name(&format!("{text}.shop.svc.cluster.local"));
        let address = BTreeSet::from([Record::A([10, 43, 1, 1].into())]);
        let records = Records::from([(in_namespace("app.example.com"), address)]);
        zone.set(ObjectKey::new("shop", "app"), records);
        let snapshot = zone.snapshot();
        assert!(matches!(snapshot.find(&in_namespace("app.example.com")), Lookup::Node(_)));
        assert!(matches!(snapshot.find(&in_namespace("example.com")), Lookup::Nothing(_)));
    }

    #[test]
    fn two_services_share_a_reverse_name() {
        let mut zone = test_zone();
        let owner = parse_dns_name("2.0.42.10.in-addr.arpa");
        for service in ["a", "b"] {
            let target = parse_dns_name(&format!("web.{service}.ns.svc.cluster.local"));
            let records = Records::from([(owner.clone(), BTreeSet::from([Record::Ptr(target)]))]);
            zone.set(ObjectKey::new("ns", service), records);
        }
        let count = |zone: &Zone| match zone.snapshot().find(&owner) {
            Lookup::Node(node) => node.sets[0].records.len(),
            _ => 0,
        };
        assert_eq!(count(&zone), 2);
        zone.set(ObjectKey::new("ns", "a"), Records::new());
        assert_eq!(count(&zone), 1);
    }

    #[test]
    fn distinguishes_external_names_from_missing_names() {
        let snapshot = test_zone().snapshot();
        let find = |text: &str| snapshot.find(&parse_dns_name(text));
        assert!(matches!(find("10-42-0-7.default.pod.cluster.local"), Lookup::Pod(_)));
        assert!(matches!(find("default.pod.cluster.local"), Lookup::Empty));
        assert!(matches!(find("x.default.pod.cluster.local"), Lookup::Nothing(_)));
        assert!(matches!(find("notcluster.local"), Lookup::Outside));
        assert!(matches!(find("9.0.42.10.in-addr.arpa"), Lookup::Nothing(_)));
        assert!(matches!(find("8.8.8.8.in-addr.arpa"), Lookup::Outside));
    }
}
