//! IPAddress validation. The object's name is the address, which makes each address unique.

use crate::api::resources::columns::{AGE, CellSource, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::{names, validate};
use crate::object::{Value, meta};

pub(in crate::api::resources) const IP_ADDRESS: DeclarativeStrategy = DeclarativeStrategy {
    name: names::validate_canonical_ip,
    rules: &[("spec", FieldValidationRule::Check(validate_ip_address_spec))],
    immutable: &["spec.parentRef"],
    columns: &[string_column("ParentRef"), AGE],
    cells: &[CellSource::Computed(parent_ref_cell), CellSource::Age],
    ..DeclarativeStrategy::DEFAULT
};

fn validate_ip_address_spec(spec: &Field, out: &mut Errors) {
    let parent = spec.get("parentRef");
    if !parent.is_set() {
        out.push(parent.required(""));
        return;
    }
    validate::optional_format(&parent.get("group"), names::validate_dns_subdomain, out);
    validate::required_format(&parent.get("resource"), names::validate_path_segment, out);
    validate::required_format(&parent.get("name"), names::validate_path_segment, out);
    validate::optional_format(&parent.get("namespace"), names::validate_path_segment, out);
}

fn parent_ref_cell(object: &Value) -> Value {
    let Some(parent) = meta::at(object, &["spec", "parentRef"]) else { return "<none>".into() };
    let text = |name: &str| meta::text(parent, &[name]);
    let mut displayed = match text("group") {
        "" => text("resource").to_lowercase(),
        group => format!("{}.{group}", text("resource")).to_lowercase(),
    };
    for part in [text("namespace"), text("name")].into_iter().filter(|part| !part.is_empty()) {
        displayed.push('/');
        displayed.push_str(part);
    }
    displayed.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_canonical_addresses() {
        assert_eq!(names::validate_canonical_ip("10.0.0.1"), Vec::<String>::new());
        assert_eq!(
            names::validate_canonical_ip("fd00:0::1"),
            ["must be in canonical form (\"fd00::1\")"]
        );
        assert!(names::validate_canonical_ip("x")[0].starts_with("must be a valid IP address"));
    }
}
