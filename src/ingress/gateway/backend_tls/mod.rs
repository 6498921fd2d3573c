//! BackendTLSPolicy: which Services are reached with TLS, and how their certificates are verified.
//!
//! Nodes and the leader resolve policies alike. One that is invalid, or whose CA is not read yet, still holds
//! its Service, so that nothing is sent there without the protection that it asks for.

mod ca_bundles;
mod status;
mod verifier;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use self::ca_bundles::{CaBundle, CaBundles};
pub(super) use self::status::{ServiceUsers, policy_status};
use super::caches::ChangeQueue;
use super::conditions::Problem;
use super::installation::Installation;
use super::resources::{BackendTlsPolicy, PolicySpec, Reference};
use crate::ingress::table::budget::{ENTRY_BYTES, object_charge};
use crate::ingress::table::{ObjectName, PortPolicy, TlsPolicy, creation_millis};
use crate::object::selector::is_dns_subdomain;
use crate::reconcile::{Object, ObjectKey};
use crate::stdx::budget::{Charge, KIB};
use crate::stdx::net::tls::TrustedCertificates;
use crate::stdx::sort::StableSort;
use crate::stdx::tasks::blocking::run_in_place;

/// The cost of a policy's TLS configuration, and of the watch for each of its ConfigMaps.
const PART_BYTES: usize = 16 * KIB;

static SYSTEM_CAS: LazyLock<TrustedCertificates> =
    LazyLock::new(|| run_in_place(TrustedCertificates::of_system));

/// A Service, or one of its ports.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PolicyTarget {
    service: ObjectKey,
    port_name: Option<String>,
}

fn targets(policy: &BackendTlsPolicy) -> impl Iterator<Item = PolicyTarget> {
    let services = policy.spec.target_refs.iter().filter(|target| target.is_to("", "Service"));
    services.map(|target| PolicyTarget {
        service: ObjectKey::new(policy.namespace(), &target.name),
        port_name: target.section_name.clone(),
    })
}

struct ResolvedPolicy {
    object: Arc<BackendTlsPolicy>,
    cas: ResolvedCas,
    /// Why the policy is not accepted, apart from its targets.
    rejection: Option<Problem>,
    tls: TlsPolicy,
}

#[derive(Default)]
struct ResolvedCas {
    bundles: Vec<Arc<CaBundle>>,
    /// The first reference that is invalid.
    unresolved: Option<Problem>,
    is_loading: bool,
}

impl ResolvedPolicy {
    /// Whether the policy was built from the same spec and CAs, so that its connections may stay in use.
    fn is_built_from(&self, object: &BackendTlsPolicy, cas: &ResolvedCas) -> bool {
        matches!(self.tls, TlsPolicy::Verify(_))
            && self.object.uid() == object.uid()
            && self.object.metadata.generation == object.metadata.generation
            && self.cas.bundles.iter().map(Arc::as_ptr).eq(cas.bundles.iter().map(Arc::as_ptr))
    }
}

/// All policies, and the watches of their ConfigMaps.
pub(super) struct Policies {
    bundles: CaBundles,
    resolved: BTreeMap<ObjectKey, ResolvedPolicy>,
    /// The oldest policy of each target.
    winners: BTreeMap<PolicyTarget, ObjectKey>,
}

impl Policies {
    pub(super) fn new(installation: &Installation, queue: Arc<ChangeQueue>) -> Self {
        let bundles = CaBundles::new(installation, queue);
        Self { bundles, resolved: BTreeMap::new(), winners: BTreeMap::new() }
    }

    /// Resolves these policies, and forgets all others. It may block to read the system's CAs.
    pub(super) fn refresh(&mut self, mut objects: Vec<Arc<BackendTlsPolicy>>) {
        objects.sort_stable_by_key(|policy| (creation_millis(&policy.metadata), policy.key()));
        let previous = std::mem::take(&mut self.resolved);
        self.winners.clear();

        let mut charges: BTreeMap<String, Charge> = BTreeMap::new();
        let mut config_maps = BTreeSet::new();
        for object in objects {
            let key = object.key();
            for target in targets(&object) {
                self.winners.entry(target).or_insert_with(|| key.clone());
            }

            let charge = charges.entry(key.namespace.clone()).or_insert_with(object_charge);
            let policy = match check_spec(&object.spec, charge) {
                Ok(()) => {
                    let cas = self.resolve_cas(&object, &mut config_maps);
                    build(object, cas, previous.get(&key))
                }
                Err(problem) => invalid(object, ResolvedCas::default(), Some(problem)),
            };
            self.resolved.insert(key, policy);
        }

        self.bundles.keep_only(&config_maps);
    }

    /// Adds the ConfigMaps that the policy names to `config_maps`.
    fn resolve_cas(
        &mut self,
        policy: &BackendTlsPolicy,
        config_maps: &mut BTreeSet<ObjectKey>,
    ) -> ResolvedCas {
        let mut cas = ResolvedCas::default();
        for reference in &policy.spec.validation.ca_certificate_refs {
            if let Err(problem) = check_ca_reference(reference) {
                cas.unresolved.get_or_insert(problem);
                continue;
            }

            let key = ObjectKey::new(policy.namespace(), &reference.name);
            match self.bundles.watch(&key) {
                Some(Ok(bundle)) => cas.bundles.push(bundle),
                Some(Err(error)) => {
                    let message = format!("ConfigMap {key}: {error}");
                    cas.unresolved.get_or_insert(Problem::new("InvalidCACertificateRef", message));
                }
                None => cas.is_loading = true,
            }
            config_maps.insert(key);
        }

        cas
    }

    /// Whether a ConfigMap has not been read yet.
    pub(super) fn is_loading(&self) -> bool {
        self.bundles.is_loading()
    }

    pub(super) fn config_maps(&self) -> BTreeSet<ObjectName> {
        self.bundles.keys().map(|key| ObjectName::new(&key.namespace, &key.name)).collect()
    }

    /// Returns what the proxy enforces.
    pub(super) fn by_service(&self) -> BTreeMap<ObjectName, Vec<PortPolicy>> {
        let mut by_service: BTreeMap<ObjectName, Vec<PortPolicy>> = BTreeMap::new();
        for (PolicyTarget { service, port_name }, winner) in &self.winners {
            let policy = self.resolved.get(winner).map_or(TlsPolicy::Invalid, |it| it.tls.clone());
            let ports = by_service.entry(ObjectName::new(&service.namespace, &service.name));
            ports.or_default().push(PortPolicy { port_name: port_name.clone(), policy });
        }

        by_service
    }
}

/// Checks what needs no other object, and charges the policy to its namespace.
fn check_spec(spec: &PolicySpec, charge: &mut Charge) -> Result<(), Problem> {
    let validation = &spec.validation;
    let references = validation.ca_certificate_refs.len();
    let entries = spec.target_refs.len() + validation.subject_alt_names.len();
    charge.add((1 + references) * PART_BYTES + entries * ENTRY_BYTES).map_err(|error| {
        Problem::new("LimitExceeded", format!("with the namespace's older policies, {error}"))
    })?;

    let well_known = validation.well_known_ca_certificates.as_str();
    let message = if let Some(option) = spec.options.keys().next() {
        format!("options[{option}] is not supported")
    } else if let Some(field) = spec.other.keys().chain(validation.other.keys()).next() {
        format!("the field {field} is not supported")
    } else if !matches!(well_known, "" | "System") {
        format!("wellKnownCACertificates {well_known:?} is not supported; use System")
    } else if well_known.is_empty() == (references == 0) {
        "set either caCertificateRefs or wellKnownCACertificates".to_owned()
    } else {
        return Ok(());
    };
    Err(Problem::new("Invalid", message))
}

fn check_ca_reference(reference: &Reference) -> Result<(), Problem> {
    if !reference.is_to("", "ConfigMap") {
        let message = format!("a CA must be in a ConfigMap, not a {}", reference.qualified_kind());
        return Err(Problem::new("InvalidKind", message));
    }

    if reference.namespace.is_some() || !is_dns_subdomain(&reference.name) {
        let message = format!("{:?} must name a ConfigMap of this namespace", reference.name);
        return Err(Problem::new("InvalidCACertificateRef", message));
    }
    Ok(())
}

fn invalid(
    object: Arc<BackendTlsPolicy>,
    cas: ResolvedCas,
    rejection: Option<Problem>,
) -> ResolvedPolicy {
    ResolvedPolicy { object, cas, rejection, tls: TlsPolicy::Invalid }
}

fn build(
    object: Arc<BackendTlsPolicy>,
    cas: ResolvedCas,
    previous: Option<&ResolvedPolicy>,
) -> ResolvedPolicy {
    if cas.is_loading || cas.unresolved.is_some() {
        let only_problem = cas.unresolved.as_ref().filter(|_| cas.bundles.is_empty());
        let rejection = only_problem.map(|it| Problem::new("NoValidCACertificate", &it.message));
        return invalid(object, cas, rejection);
    }

    if let Some(previous) = previous.filter(|it| it.is_built_from(&object, &cas)) {
        return ResolvedPolicy { object, cas, rejection: None, tls: previous.tls.clone() };
    }

    let validation = &object.spec.validation;
    let trusted = match validation.well_known_ca_certificates.is_empty() {
        true => cas.bundles.iter().map(|bundle| bundle.trusted.clone()).collect(),
        false => vec![SYSTEM_CAS.clone()],
    };

    match verifier::backend_tls(validation, trusted) {
        Ok(tls) => {
            ResolvedPolicy { object, cas, rejection: None, tls: TlsPolicy::Verify(Arc::new(tls)) }
        }
        Err(error) => invalid(object, cas, Some(Problem::new("Invalid", error.to_string()))),
    }
}
