//! The API strategy for APIService.

use jiff::Timestamp;
use serde_json::json;

use crate::api::built_in::{built_in_priority, local_available_condition};
use crate::api::kind::{Column, Strategy, Write};
use crate::api::resources::columns::{
    AGE, CellSource, condition_status, render_row, string_column,
};
use crate::api::resources::defaulting::{existing_map_mut, set_default};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::{names, validate};
use crate::object::status::FieldError;
use crate::object::{Value, meta, time};

pub(in crate::api::resources) const API_SERVICE: ApiService = ApiService;

pub(in crate::api::resources) struct ApiService;

impl Strategy for ApiService {
    fn default(&self, object: &mut Value) {
        if let Some(service) = existing_map_mut(object, &["spec", "service"]) {
            set_default(service, "port", 443);
        }
    }

    fn prepare_create(&self, write: &Write<'_>, object: &mut Value) {
        meta::set(object, &["status"], json!({}));
        if !object["spec"]["service"].is_object() {
            let mut available = local_available_condition();
            available["lastTransitionTime"] = time::seconds(write.now).into();
            meta::set(object, &["status", "conditions"], vec![available]);
        }
    }

    fn counts_generation(&self) -> bool {
        false
    }

    fn allows_unconditional_update(&self) -> bool {
        false
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Errors {
        let mut out = Errors::new();
        validate_api_service(&Field::root(object), &mut out);
        out
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, _old: &Value) -> Errors {
        if write.subresource != "status" {
            return self.validate_create(write, new);
        }

        let mut out = Errors::new();
        for condition in Field::root(new).get("status").get("conditions").items() {
            validate::require_one_of(
                &condition.get("status"),
                &["True", "False", "Unknown"],
                &mut out,
            );
        }
        out
    }

    fn check_name(&self, name: &str) -> Option<String> {
        names::first_validation_error(names::validate_path_segment, name)
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let text = |field| meta::text(new, &["spec", field]);
        let is_built_in = built_in_priority(text("group"), text("version")).is_some();
        match is_built_in && new["spec"]["service"].is_object() {
            true => vec!["spec.service has no effect: a built-in API cannot be replaced".into()],
            false => Vec::new(),
        }
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[string_column("Service"), string_column("Available"), AGE];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        render_row(
            object,
            &[
                CellSource::Computed(service_cell),
                CellSource::Computed(available_cell),
                CellSource::Age,
            ],
            now,
        )
    }
}

fn service_cell(object: &Value) -> Value {
    match meta::at(object, &["spec", "service"]).filter(|service| service.is_object()) {
        Some(service) => {
            let namespace = meta::text(service, &["namespace"]);
            let name = meta::text(service, &["name"]);
            format!("{namespace}/{name}").into()
        }
        None => "Local".into(),
    }
}

fn available_cell(object: &Value) -> Value {
    match condition_status(object, "Available") {
        "" => "Unknown".into(),
        "True" => "True".into(),
        other => {
            let own =
                crate::api::resources::columns::list_at(object, &["status", "conditions"]).iter();
            let reason = own
                .filter(|item| meta::text(item, &["type"]) == "Available")
                .map(|item| meta::text(item, &["reason"]))
                .next()
                .unwrap_or("");
            format!("{other} ({reason})").into()
        }
    }
}

fn validate_api_service(root: &Field, out: &mut Errors) {
    let spec = root.get("spec");
    let group = spec.get("group");
    let version = spec.get("version");
    let name = meta::name(root.value());
    let expected = format!("{}.{}", version.str_or_empty(), group.str_or_empty());
    if !name.is_empty() && name != expected {
        let detail = format!("must be `spec.version+\".\"+spec.group`: {expected:?}");
        out.push(FieldError::invalid("metadata.name", name, detail));
    }

    if group.is_empty() && version.str_or_empty() != "v1" {
        out.push(group.required("only v1 may have an empty group and it better be legacy kube"));
    }
    validate::optional_format(&group, names::validate_dns_subdomain, out);
    validate::string_format(&version, names::dns_1035_label, out);

    for (priority, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let field = spec.get(priority);
        let number = field.as_integer().unwrap_or(0);
        if number <= 0 || number > max {
            out.push(
                field.invalid_with_value(number, format!("must be positive and less than {max}")),
            );
        }
    }

    let service = spec.get("service");
    let insecure = spec.get("insecureSkipTLSVerify").is_true();
    let bundle = spec.get("caBundle");
    if !service.is_set() {
        if !bundle.is_empty() {
            out.push(bundle.invalid_omitting_value("local APIServices may not have a caBundle"));
        }
        if insecure {
            let detail = "local APIServices may not have insecureSkipTLSVerify";
            out.push(spec.get("insecureSkipTLSVerify").invalid(detail));
        }
        return;
    }

    validate::require_non_empty(&service.get("namespace"), out);
    validate::require_non_empty(&service.get("name"), out);
    validate::port_number(&service.get("port"), out);
    if insecure && !bundle.is_empty() {
        let detail = "may not be true if caBundle is present";
        out.push(spec.get("insecureSkipTLSVerify").invalid(detail));
    }
}
