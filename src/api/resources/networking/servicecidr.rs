//! ServiceCIDR validation and table columns.
//!
//! Existing CIDRs are immutable because Services have addresses in them. An update may only add a CIDR of
//! the second IP family.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::json;

use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{AGE, string_column, strings_at};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::object::Value;
use crate::object::status::FieldError;

pub(in crate::api::resources) struct ServiceCidr;

impl Strategy for ServiceCidr {
    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({});
    }

    fn counts_generation(&self) -> bool {
        false
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        let root = Field::root(object);
        let spec = root.get("spec");
        validate_cidrs(&spec.get("cidrs"), &mut out);
        out
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        if write.subresource == "status" {
            return out;
        }

        let root = Field::root(new);
        let spec = root.get("spec");
        let cidrs = spec.get("cidrs");
        let now = strings_at(new, &["spec", "cidrs"]);
        let before = strings_at(old, &["spec", "cidrs"]);

        let grows = before.len() == 1 && now.len() == 2;
        if now.len() != before.len() && !grows {
            out.push(cidrs.invalid(validate::IMMUTABLE));
            return out;
        }

        for (at, _) in before.iter().enumerate().filter(|(at, item)| now[*at] != **item) {
            out.push(cidrs.list_item(at).invalid(validate::IMMUTABLE));
        }
        if grows {
            validate_cidrs(&cidrs, &mut out);
        }
        out
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[string_column("CIDRs"), AGE];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cidrs = strings_at(object, &["spec", "cidrs"]).join(",");
        vec![cidrs.into(), age(object, now).into()]
    }
}

fn validate_cidrs(cidrs: &Field, out: &mut Errors) {
    if cidrs.is_empty() {
        out.push(cidrs.required("at least one CIDR required"));
    }
    if cidrs.len() > 2 {
        out.push(cidrs.invalid("may only hold up to 2 values"));
        return;
    }

    cidrs.items().for_each(|cidr| validate::string_format(&cidr, canonical_cidr_errors, out));
    let families: BTreeSet<bool> = cidrs
        .items()
        .filter_map(|cidr| Some(names::parse_cidr(cidr.str_or_empty())?.0.is_ipv4()))
        .collect();
    if cidrs.len() == 2 && families.len() == 1 {
        out.push(cidrs.invalid(
            "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and \
             2001:db8::/64",
        ));
    }
}

fn canonical_cidr_errors(text: &str) -> Vec<String> {
    let messages = names::validate_cidr(text);
    match names::parse_cidr(text).map(|(address, length)| format!("{address}/{length}")) {
        Some(canonical) if messages.is_empty() && canonical != text => {
            vec![format!("must be in canonical form ({canonical:?})")]
        }
        _ => messages,
    }
}
