//! The cluster DNS zone, as an immutable snapshot of pre-encoded records.
//!
//! Records are encoded in advance because a Service is queried far more often than it changes. Snapshots
//! share all unchanged names through a persistent map, so the cost of a change barely depends on the size
//! of the zone.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use super::records::{RecordData, RecordsByName};
use super::wire::{
    CLASS_IN, IP6_ARPA, Name, address_kind, kind, labels, name, parent, parse_reverse_name,
};
use crate::reconcile::ObjectKey;
use crate::stdx::net::ip::{DualStack, IpCidr, to_octets};

/// The TTL of cluster records, which is CoreDNS's default for this zone.
pub const TTL_SECONDS: u32 = 5;
/// The version of the Kubernetes DNS specification, served in the `dns-version` TXT record.
const SPEC_VERSION: &str = "1.1.0";
/// A compression pointer to the question name, used as the owner of all pre-encoded records.
const OWNER: [u8; 2] = [0xc0, 12];
/// The SOA's refresh, retry, expire and negative caching times, in seconds.
const SOA_TIMES: [u32; 4] = [7_200, 1_800, 86_400, TTL_SECONDS];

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
    /// The parent domain of pod address records, `pod.<zone>`.
    pods: Name,
    /// The RDATA of the SOA record.
    pub soa: Arc<[u8]>,
    ranges: Arc<[IpCidr]>,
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

        let Some(address) = parse_reverse_name(query_name) else { return Lookup::Outside };
        match self.ranges.iter().find(|range| range.contains(address)) {
            Some(range) => Lookup::Nothing(reverse_apex_len(address, *range)),
            None => Lookup::Outside,
        }
    }

    /// Resolves names of the forms `10-42-0-7.NAMESPACE.pod.ZONE` and `fd00-42--7.NAMESPACE.pod.ZONE`.
    fn resolve_pod_name(&self, query_name: &[u8]) -> Option<Lookup> {
        if query_name == &*self.pods || parent(query_name)? == &*self.pods {
            return Some(Lookup::Empty);
        }
        if parent(parent(query_name)?)? != &*self.pods {
            return None;
        }

        let label = std::str::from_utf8(labels(query_name).next()?).ok()?;
        if let Ok(address) = label.replace('-', ".").parse() {
            return Some(Lookup::Pod(address));
        }

        let record = RecordData::Address(IpAddr::V6(label.replace('-', ":").parse().ok()?));
        Some(Lookup::Node(Arc::new(encode_records(&BTreeSet::from([&record])))))
    }
}

/// Returns the length in bytes of the SOA's owner for an address in `range`: the reverse zone of its /16 in
/// IPv4, and that of the range in IPv6.
fn reverse_apex_len(address: IpAddr, range: IpCidr) -> usize {
    match address {
        IpAddr::V4(address) => {
            let [a, b, ..] = address.octets();
            name(&format!("{b}.{a}.in-addr.arpa")).unwrap_or_default().len()
        }
        IpAddr::V6(_) => 2 * usize::from(range.length().div_ceil(4)) + IP6_ARPA.len(),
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
    records: Box<[RecordData]>,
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
    /// Creates a zone with the static records: NS, the name server's addresses and `dns-version`. It is
    /// authoritative for reverse lookups in `ranges`.
    pub(super) fn for_cluster(
        domain: &str,
        addresses: DualStack<IpAddr>,
        ranges: Vec<IpCidr>,
    ) -> anyhow::Result<Self> {
        let zone = parse_name(domain.to_owned())?;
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
            ranges: ranges.into(),
            complete: false,
        };
        let mut this = Self {
            by_service: HashMap::new(),
            owners: HashMap::new(),
            descendants: HashMap::new(),
            snapshot,
        };

        let one = |record| BTreeSet::from([record]);
        let fixed = RecordsByName::from([
            (zone, one(RecordData::Ns(parse_name(server.clone())?))),
            (parse_name(server)?, addresses.iter().map(RecordData::Address).collect()),
            (parse_name(format!("svc.{domain}"))?, BTreeSet::new()),
            (
                parse_name(format!("dns-version.{domain}"))?,
                one(RecordData::Txt(SPEC_VERSION.to_owned())),
            ),
        ]);
        this.replace(ObjectKey::default(), fixed);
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
    pub(super) fn replace(&mut self, service: ObjectKey, records: RecordsByName) {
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

    fn has_records(
        &self,
        name: &Name,
        service: &ObjectKey,
        records: &BTreeSet<RecordData>,
    ) -> bool {
        let mut owners = self.owners.get(name).into_iter().flatten();
        owners.any(|owner| *owner.service == *service && owner.records.iter().eq(records))
    }

    fn update_name_records(
        &mut self,
        name: &Name,
        service: &Arc<ObjectKey>,
        new_records: Option<&BTreeSet<RecordData>>,
    ) {
        let owners = self.owners.entry(name.clone()).or_insert_with(|| Vec::with_capacity(1));
        let existed = !owners.is_empty();
        owners.retain(|owner| owner.service != *service);
        if let Some(records) = new_records {
            let records = records.iter().cloned().collect();
            owners.push(Owner { service: service.clone(), records });
        }

        let exists = !owners.is_empty();
        let all: BTreeSet<&RecordData> = owners.iter().flat_map(|owner| &owner.records).collect();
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
fn encode_records(records: &BTreeSet<&RecordData>) -> Node {
    let mut node = Node::default();
    let mut targets = HashSet::new();

    for record in records {
        let (kind, data) = match record {
            RecordData::Address(address) => (address_kind(*address), to_octets(*address)),
            RecordData::Cname(target) => (kind::CNAME, target.to_vec()),
            RecordData::Ptr(target) => (kind::PTR, target.to_vec()),
            RecordData::Ns(target) => (kind::NS, target.to_vec()),
            RecordData::Txt(text) => {
                let text = &text.as_bytes()[..text.len().min(255)];
                (kind::TXT, [&[text.len() as u8], text].concat())
            }
            RecordData::Srv { port, among, target, .. } => {
                let weight = (100 / among).max(1);
                let fixed = [0, weight, *port].map(u16::to_be_bytes).concat();
                (kind::SRV, [&fixed[..], target].concat())
            }
        };

        if let RecordData::Cname(target) = record {
            node.alias = Some(target.clone());
        }

        let at = node.sets.iter().position(|set| set.kind == kind).unwrap_or_else(|| {
            node.sets.push(RecordSet { kind, records: Vec::new(), additional: Vec::new() });
            node.sets.len() - 1
        });
        let set = &mut node.sets[at];

        // The SRV records for the addresses of one target are adjacent, and are one record on the wire.
        let bytes = record_bytes(&OWNER, kind, TTL_SECONDS, &data);
        if set.records.last() != Some(&bytes) {
            set.records.push(bytes);
        }

        if let RecordData::Srv { target, address, .. } = record
            && targets.insert((target, address))
        {
            let octets = to_octets(*address);
            set.additional.push(record_bytes(target, address_kind(*address), TTL_SECONDS, &octets));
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
    let mut bytes = Vec::with_capacity(owner.len() + 10 + data.len());
    bytes.extend(owner);
    bytes.extend(kind.to_be_bytes());
    bytes.extend(CLASS_IN.to_be_bytes());
    bytes.extend(ttl.to_be_bytes());
    bytes.extend((data.len() as u16).to_be_bytes());
    bytes.extend(data);
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_zone() -> Zone {
        let ranges = vec!["10.42.0.0/16".parse().unwrap()];
        Zone::for_cluster("cluster.local", "10.43.0.10".parse().unwrap(), ranges).unwrap()
    }

    fn parse_dns_name(text: &str) -> Name {
        name(text).unwrap()
    }

    #[test]
    fn empty_non_terminals_exist_while_they_have_descendants() {
        let mut zone = test_zone();
        let before = zone.snapshot().nodes.len();
        let owner = parse_dns_name("_http._tcp.web.default.svc.cluster.local");
        let records = RecordsByName::from([(owner, BTreeSet::from([RecordData::Txt("x".into())]))]);
        zone.replace(ObjectKey::new("default", "web"), records);
        let snapshot = zone.snapshot();
        for text in ["_tcp.web.default.svc.cluster.local", "default.svc.cluster.local"] {
            assert!(matches!(snapshot.find(&parse_dns_name(text)), Lookup::Node(_)), "{text}");
        }
        assert!(matches!(
            snapshot.find(&parse_dns_name("other.svc.cluster.local")),
            Lookup::Nothing(_)
        ));
        zone.replace(ObjectKey::new("default", "web"), RecordsByName::new());
        assert_eq!(zone.snapshot().nodes.len(), before);
        assert!(snapshot.nodes.len() > before, "an older snapshot does not change");
    }

    #[test]
    fn an_alias_with_dots_does_not_create_its_parent_domains() {
        let mut zone = test_zone();
        let in_namespace = |text: &str| parse_dns_name(&format!("{text}.shop.svc.cluster.local"));
        let address = BTreeSet::from([RecordData::Address([10, 43, 1, 1].into())]);
        let records = RecordsByName::from([(in_namespace("app.example.com"), address)]);
        zone.replace(ObjectKey::new("shop", "app"), records);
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
            let records =
                RecordsByName::from([(owner.clone(), BTreeSet::from([RecordData::Ptr(target)]))]);
            zone.replace(ObjectKey::new("ns", service), records);
        }
        let count = |zone: &Zone| match zone.snapshot().find(&owner) {
            Lookup::Node(node) => node.sets[0].records.len(),
            _ => 0,
        };
        assert_eq!(count(&zone), 2);
        zone.replace(ObjectKey::new("ns", "a"), RecordsByName::new());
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
