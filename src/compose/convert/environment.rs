//! Converts a service's variables, and keeps the private ones in a Secret.
//!
//! A value is private if it comes from `.env`, an `env_file` or the environment of `deploy`, or if it looks
//! like a credential. Whoever has the role `view` can read workloads, but not Secrets.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, SecretKeySelector};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::container::escape;
use super::output::Manifest;
use super::{Converter, annotate, non_empty, short_hash};
use crate::compose::routes::proxy::is_label_of_proxy;
use crate::model::stack_variables::{
    EXPOSED_VARIABLES, PRIVATE_VARIABLES, is_credential, is_harmless,
};
use crate::object::{Value, names};

/// The keys of a service whose values viewers can read in its workload.
const VISIBLE_KEYS: [&str; 8] = [
    "command",
    "entrypoint",
    "healthcheck.test",
    "post_start",
    "pre_stop",
    "labels",
    "annotations",
    "deploy.labels",
];
/// The shortest credential that is searched for. A shorter one is too likely to occur in a command by chance.
const SEARCHED_LENGTH_MIN: usize = 6;
/// Bounds the search for credentials, and the annotations with the names of variables.
const NOTED_VARIABLES_MAX: usize = 500;

impl<'a> Converter<'a> {
    pub(super) fn convert_environment(&mut self) {
        let environment = &self.service.environment;
        let mut variables = Vec::from_iter(
            environment.iter().map(|(name, value)| literal_variable(name, escape(value))),
        );

        let private = self.private_variables();
        if !private.is_empty() {
            let content =
                private.iter().map(|&name| (secret_key(name), environment[name].as_bytes()));
            let secret = self.secrets.build(&format!("{}-env", self.name), content);
            let secret = self.output.add(&self.locate("environment"), Manifest::Secret(secret));

            self.output.literal_forms.insert(self.name.to_owned(), json!(variables));

            for variable in &mut variables {
                if private.contains(variable.name.as_str()) {
                    *variable = private_variable(&variable.name, &secret);
                }
            }
        }
        self.container.env = non_empty(variables);
    }

    fn private_variables(&self) -> BTreeSet<&'a str> {
        let service = self.service;
        let private = service.environment.iter().filter(|(name, value)| {
            let sources = self.project.variables_in(&["services", self.name, "environment", name]);
            !value.is_empty() && (!sources.is_empty() || is_credential(name, value))
        });
        private.map(|(name, _)| name.as_str()).collect()
    }

    /// Warns about private values in commands and labels. It also lists the private and the exposed variables
    /// in annotations of the workload, which `ctl status` reads.
    pub(super) fn note_private_values(&mut self, workload: &mut ObjectMeta) {
        let mut exposed = BTreeSet::new();
        let in_keys = VISIBLE_KEYS.map(|key| (key, self.variables_visible_in(key)));
        for (key, variables) in
            in_keys.into_iter().chain([("configs", self.variables_in_configs())])
        {
            if !variables.is_empty() {
                let text = format!(
                    "viewers of the namespace can read the value of {} here; if it is secret, pass \
                     it in `environment`, and let a shell in the container read it, as in $$NAME",
                    Vec::from_iter(variables.iter().copied()).join(", ")
                );
                self.warn(key, &text);
            }
            exposed.extend(variables.into_iter().filter(|name| !is_harmless(name)));
        }

        for (key, names) in
            [(PRIVATE_VARIABLES, self.private_variables()), (EXPOSED_VARIABLES, exposed)]
        {
            if !names.is_empty() {
                let names = Vec::from_iter(names.into_iter().take(NOTED_VARIABLES_MAX));
                annotate(workload, key, &names.join(","));
            }
        }
    }

    /// Returns the private variables whose values are in a key of the service.
    fn variables_visible_in(&self, key: &str) -> BTreeSet<&'a str> {
        let project = self.project;
        let service = self.service;
        let path = Vec::from_iter(["services", self.name].into_iter().chain(key.split('.')));
        let written = path.iter().fold(&project.document, |node, key| &node[*key]);

        let mut variables = BTreeSet::new();
        let mut text = String::new();
        match written.as_object() {
            Some(labels) => {
                for (label, value) in
                    labels.iter().filter(|(label, value)| self.is_label_visible(label, value))
                {
                    variables
                        .extend(project.variables_in(&[&path[..], &[label.as_str()]].concat()));
                    text += value.as_str().unwrap_or_default();
                }
            }
            None => {
                variables = project.variables_in(&path);
                text = written.to_string();
            }
        }

        // The file may also repeat a password literally.
        let credentials = service.environment.iter().filter(|(name, value)| {
            value.len() >= SEARCHED_LENGTH_MIN && is_credential(name, value)
        });
        let repeated = credentials
            .take(NOTED_VARIABLES_MAX)
            .filter(|(_, value)| text.contains(&escape(value)));
        variables.extend(repeated.map(|(name, _)| name.as_str()));
        variables
    }

    /// Returns the private variables whose values are in the ConfigMaps of the service's `configs`.
    fn variables_in_configs(&self) -> BTreeSet<&'a str> {
        let project = self.project;
        let mut variables = BTreeSet::new();
        for name in self.service.configs.iter().map(|mount| mount.source.as_str()) {
            variables.extend(project.variables_in(&["configs", name, "content"]));
            variables.extend(project.document["configs"][name]["environment"].as_str());
        }
        variables
    }

    /// Returns whether a private value in this label would be exposed to viewers. A route's host name does
    /// not count, because it is public anyway. With `--proxy-routes`, a route's users are moved to a Secret.
    fn is_label_visible(&self, label: &str, value: &Value) -> bool {
        let label = label.to_lowercase();
        let text = value.as_str().unwrap_or_default();
        let checks_key =
            label.ends_with(".rule") && (text.contains("Header") || text.contains("Query"));
        let may_be_key = checks_key
            || label.contains(".customrequestheaders")
            || label.contains(".forwardauth.");

        match self.inputs.routes.proxy {
            _ if !is_label_of_proxy(&label) => true,
            Some(_) => may_be_key,
            None => may_be_key || label.contains("auth.users") || label.contains("auth.basic"),
        }
    }
}

pub(super) fn literal_variable(name: &str, value: String) -> EnvVar {
    EnvVar { name: name.to_owned(), value: Some(value), value_from: None }
}

fn private_variable(name: &str, secret: &str) -> EnvVar {
    let key = SecretKeySelector { name: secret.to_owned(), key: secret_key(name), optional: None };
    let source = EnvVarSource { secret_key_ref: Some(key), ..EnvVarSource::default() };
    EnvVar { name: name.to_owned(), value: None, value_from: Some(source) }
}

/// Returns the key of a variable in the Secret, which allows fewer characters than a variable's name.
fn secret_key(name: &str) -> String {
    if names::validate_config_map_key(name).is_empty() {
        name.to_owned()
    } else {
        format!("variable-{}", short_hash(name.as_bytes()))
    }
}
