//! The API strategy for IngressClass.

use crate::api::resources::columns::{AGE, CellSource, name_column, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::defaulting::{existing_map_mut, set_default};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::{names, validate};
use crate::object::status::FieldError;
use crate::object::well_known::annotation;
use crate::object::{Value, meta};

pub(in crate::api::resources) const INGRESS_CLASS: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| {
        if let Some(parameters) = existing_map_mut(object, &["spec", "parameters"]) {
            set_default(parameters, "scope", "Cluster");
        }
    },
    rules: &[("spec", FieldValidationRule::Check(validate_ingress_class))],
    immutable: &["spec.controller"],
    generation: true,
    columns: &[name_column(0), string_column("Controller"), string_column("Parameters"), AGE],
    cells: &[
        CellSource::Computed(name_cell),
        CellSource::Text(&["spec", "controller"]),
        CellSource::Computed(parameters_cell),
        CellSource::Age,
    ],
    ..DeclarativeStrategy::DEFAULT
};

const CONTROLLER_BYTES_MAX: usize = 250;

fn name_cell(object: &Value) -> Value {
    let name = meta::name(object);
    if meta::text(object, &["metadata", "annotations", annotation::IS_DEFAULT_INGRESS_CLASS])
        == "true"
    {
        return format!("{name} (default)").into();
    }
    name.into()
}

fn parameters_cell(object: &Value) -> Value {
    let Some(parameters) = meta::at(object, &["spec", "parameters"]) else {
        return "<none>".into();
    };
    let text = |name: &str| meta::text(parameters, &[name]);
    let kind = match text("apiGroup") {
        "" => text("kind").to_owned(),
        group => format!("{}.{group}", text("kind")),
    };
    format!("{kind}/{}", text("name")).into()
}

fn validate_ingress_class(spec: &Field, out: &mut Errors) {
    let controller = spec.get("controller");
    if controller.str_or_empty().len() > CONTROLLER_BYTES_MAX {
        out.push(controller.too_long(CONTROLLER_BYTES_MAX));
    }
    validate::domain_prefixed_path(&controller, out);

    let parameters = spec.get("parameters");
    if !parameters.is_set() {
        return;
    }
    validate::format_if_set(&parameters.get("apiGroup"), names::validate_dns_subdomain, out);
    for name in ["kind", "name"] {
        validate::required_format(&parameters.get(name), names::validate_path_segment, out);
    }

    let scope = parameters.get("scope");
    let namespace = parameters.get("namespace");
    match scope.str_or_empty() {
        "Namespace" if !namespace.is_set() => {
            out.push(namespace.required("`parameters.scope` is set to 'Namespace'"));
        }
        "Namespace" => validate::string_format(&namespace, names::validate_dns_label, out),
        "Cluster" if namespace.is_set() => {
            out.push(namespace.forbidden("`parameters.scope` is set to 'Cluster'"));
        }
        "Cluster" => {}
        other => {
            let allowed = ["Cluster", "Namespace"];
            out.push(FieldError::not_supported(scope.path(), other, &allowed));
        }
    }
}
