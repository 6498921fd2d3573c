//! Defaults and validates the IP families of a Service.
//!
//! Follows upstream's `initIPFamilyFields` and `ValidateServiceClusterIPsRelatedFields`, including their
//! messages.

use std::net::IpAddr;

use super::addresses::ServiceCidrs;
use super::spec::{NONE, ServiceSpec};
use crate::object::names;
use crate::object::status::FieldError;
use crate::stdx::net::ip::{Family, HasFamily};

const SINGLE: &str = "SingleStack";
const PREFER: &str = "PreferDualStack";
const REQUIRE: &str = "RequireDualStack";
const IPS: &str = "spec.clusterIPs";
const FAMILIES: &str = "spec.ipFamilies";
const POLICY: &str = "spec.ipFamilyPolicy";

pub(super) fn family_of(address: &str) -> Option<&'static str> {
    Some(address.parse::<IpAddr>().ok()?.family().name())
}

fn other_family(family: &str) -> String {
    if family == "IPv4" { "IPv6".to_owned() } else { "IPv4".to_owned() }
}

/// Defaults `ipFamilies` and `ipFamilyPolicy`, and validates the values that the client set.
pub(super) fn default_and_validate(
    new: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
    ranges: &ServiceCidrs,
) -> Result<(), Vec<FieldError>> {
    if new.is_external_name() || old.is_some_and(|old| is_unchanged_prefer_dual_stack(new, old)) {
        return Ok(());
    }

    let headless_without_selector = new.cluster_ip == NONE && !new.has_selector;
    if new.policy.is_empty() {
        new.policy = match old.map(|old| old.policy.as_str()).unwrap_or("") {
            "" if headless_without_selector => REQUIRE,
            "" => SINGLE,
            policy => policy,
        }
        .to_owned();
    }

    fail_if_any(check_fields(new))?;

    let mut errors = downgrade_to_single_stack(new, old);
    errors.extend(add_families_of_addresses(new, ranges));
    fail_if_any(errors)?;

    // Such a Service gets no address, so it may use families that the cluster does not have.
    if headless_without_selector {
        if new.families.is_empty() {
            new.families = vec![ranges.default_family().to_owned()];
        }
        if new.families.len() == 1 && new.policy != SINGLE {
            new.families.push(other_family(&new.families[0]));
        }
        return Ok(());
    }

    let configured = ranges.families();
    let mut errors = Vec::new();
    if new.policy == REQUIRE && configured.len() < 2 {
        errors.push(FieldError::invalid(
            POLICY,
            new.policy.as_str(),
            "this cluster is not configured for dual-stack services",
        ));
    }
    for (at, family) in new.families.iter().enumerate() {
        if !configured.contains(&family.as_str()) {
            let field = format!("{FAMILIES}[{at}]");
            let detail = "not configured on this cluster";
            errors.push(FieldError::invalid(field, family.as_str(), detail));
        }
    }
    fail_if_any(errors)?;

    if new.families.is_empty() {
        new.families = vec![ranges.default_family().to_owned()];
    }
    if new.policy != SINGLE && new.families.len() == 1 && configured.len() == 2 {
        new.families.push(other_family(&new.families[0]));
    }
    Ok(())
}

fn fail_if_any(errors: Vec<FieldError>) -> Result<(), Vec<FieldError>> {
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// Returns whether an update leaves the addresses and families of a PreferDualStack Service unchanged.
fn is_unchanged_prefer_dual_stack(new: &ServiceSpec, old: &ServiceSpec) -> bool {
    new.policy == PREFER
        && (old.policy.is_empty() || old.policy == PREFER)
        && new.kind == old.kind
        && new.cluster_ips == old.cluster_ips
        && new.families == old.families
}

/// Handles a downgrade from dual-stack: drops the secondary IP and family if `ipFamilyPolicy` is
/// SingleStack, and otherwise returns an error that requires SingleStack.
fn downgrade_to_single_stack(new: &mut ServiceSpec, old: Option<&ServiceSpec>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let policy = |detail: &str, policy: &str| FieldError::invalid(POLICY, policy, detail);

    if let Some(old) = old {
        if new.policy == SINGLE {
            if old.cluster_ips == new.cluster_ips {
                new.cluster_ips.truncate(1);
            }
            if old.families == new.families {
                new.families.truncate(1);
            }
        } else {
            let is_less = |new: &[String], old: &[String]| !new.is_empty() && new.len() < old.len();
            if is_less(&new.cluster_ips, &old.cluster_ips) {
                let detail = "must be 'SingleStack' to release the secondary cluster IP";
                errors.push(policy(detail, &new.policy));
            }
            if is_less(&new.families, &old.families) {
                let detail = "must be 'SingleStack' to release the secondary IP family";
                errors.push(policy(detail, &new.policy));
            }
        }
    }

    if new.policy == SINGLE {
        for (count, what) in
            [(new.cluster_ips.len(), "cluster IPs"), (new.families.len(), "IP families")]
        {
            if count == 2 {
                let detail = format!(
                    "must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are \
                     specified"
                );
                errors.push(policy(&detail, &new.policy));
            }
        }
    }

    errors
}

fn add_families_of_addresses(new: &mut ServiceSpec, ranges: &ServiceCidrs) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (at, address) in new.cluster_ips.iter().enumerate() {
        let Some(family) = family_of(address) else { break };
        if at < new.families.len() {
            continue;
        }

        if ranges.families().contains(&family) {
            new.families.push(family.to_owned());
        } else {
            let detail = format!("{family} is not configured on this cluster");
            let field = format!("{IPS}[{at}]");
            errors.push(FieldError::invalid(field, new.cluster_ips.clone(), detail));
            // Each error quotes the whole list, which may have only two addresses.
            if at > 0 {
                break;
            }
        }
    }
    errors
}

/// Validates the ClusterIPs, families and policy, without regard to the cluster's configuration.
fn check_fields(new: &ServiceSpec) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let ips = |detail: &str| FieldError::invalid(IPS, new.cluster_ips.clone(), detail);
    match (new.cluster_ip.as_str(), new.cluster_ips.first()) {
        ("", Some(_)) => {
            errors.push(ips("must be empty when `clusterIP` is not specified"));
        }
        ("", None) => {}
        (_, None) => errors.push(FieldError::required(IPS, "")),
        (one, Some(first)) if one != first => {
            errors.push(ips("first value must match `clusterIP`"));
        }
        _ => {}
    }

    for (at, family) in new.families.iter().enumerate() {
        let field = format!("{FAMILIES}[{at}]");
        if !["IPv4", "IPv6"].contains(&family.as_str()) {
            let allowed = ["IPv4", "IPv6"];
            errors.push(FieldError::not_supported(field.as_str(), family.as_str(), &allowed));
        }
        if new.families[..at.min(2)].contains(family) {
            errors.push(FieldError::duplicate(field, family.as_str()));
        }
    }

    let policies = [SINGLE, PREFER, REQUIRE];
    if !policies.contains(&new.policy.as_str()) {
        errors.push(FieldError::not_supported(POLICY, new.policy.as_str(), &policies));
    }

    let before = errors.len();
    for (at, address) in new.cluster_ips.iter().enumerate() {
        if at == 0 && address == NONE {
            if new.cluster_ips.len() > 1 {
                errors.push(ips("'None' must be the first and only value"));
            }
        } else if let Some(detail) = names::validate_ip_address(address).pop() {
            errors.push(FieldError::invalid(format!("{IPS}[{at}]"), address.as_str(), detail));
        }
    }
    let has_bad_addresses = errors.len() > before;

    if new.cluster_ips.len() > 2 {
        errors.push(ips("may only hold up to 2 values"));
    }
    if has_bad_addresses {
        return errors;
    }

    if let [first, others @ ..] = new.cluster_ips.as_slice()
        && !others.is_empty()
        && others.iter().all(|other| family_of(other) == family_of(first))
    {
        errors.push(ips("may specify no more than one IP for each IP family"));
    }
    for (at, (address, family)) in new.cluster_ips.iter().zip(&new.families).enumerate() {
        if Family::from_name(family).is_some()
            && family_of(address).is_some_and(|own| own != family)
        {
            let detail = format!("expected an {family} value as indicated by `ipFamilies[{at}]`");
            errors.push(FieldError::invalid(format!("{IPS}[{at}]"), address.as_str(), detail));
        }
    }
    errors
}
