//! Converts a service's variables, and keeps the private ones and the private commands in a Secret.
//!
//! A value is private if it comes from `.env`, an `env_file` or the environment of `deploy`, or if it looks
//! like a credential. Whoever has the role `view` can read workloads, but not Secrets.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, SecretKeySelector};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::container::escape;
use super::output::Manifest;
use super::{Converter, annotate, non_empty, short_hash};
use crate::compose::project::model::Pairs;
use crate::compose::routes::proxy::is_label_of_proxy;
use crate::model::stack_variables::{
    EXPOSED_VARIABLES, PRIVATE_VARIABLES, WORD_PREFIX, has_credential, is_credential, is_harmless,
};
use crate::object::names;

/// The keys of a service from which `--proxy-routes` makes routes.
const LABEL_KEYS: [&str; 2] = ["labels", "deploy.labels"];
/// The shortest credential that is searched for. A shorter one is too likely to occur in a command by chance.
const SEARCHED_LENGTH_MIN: usize = 6;
/// Bounds the search for credentials, and the annotations with the names of variables.
const NOTED_VARIABLES_MAX: usize = 500;

impl<'a> Converter<'a> {
    /// `private_words` has the variables that [`Self::hide_words`] has made.
    pub(super) fn convert_environment(&mut self, private_words: Pairs) {
        let private = self.private_variables();
        let is_private = |name: &str| private.contains(name) || private_words.contains_key(name);
        let mut all = self.service.environment.clone();
        all.extend(private_words.clone());

        let content = all.iter().filter(|(name, _)| is_private(name.as_str()));
        let content =
            Vec::from_iter(content.map(|(name, value)| (secret_key(name), value.as_bytes())));
        let mut secret = String::new();
        if !content.is_empty() {
            let object = self.secrets.build(&format!("{}-env", self.name), content);
            secret = self.output.add(&self.locate("environment"), Manifest::Secret(object));
        }

        let variables = all.iter().map(|(name, value)| match is_private(name.as_str()) {
            true => private_variable(name, &secret),
            false => literal_variable(name, escape(value)),
        });
        self.container.env = non_empty(variables.collect());
    }

    /// If the command at `key` has a private value, adds a variable for each of its words to `private_words`,
    /// and returns their names. All words move, because one value may have been split into several of them.
    pub(super) fn hide_words(
        &self,
        key: &str,
        words: &[String],
        private_words: &mut Pairs,
    ) -> Option<Vec<String>> {
        let sources = self.project.variables_in(&self.path_of(key));
        let line = words.join(" ");
        let is_private = sources.into_iter().any(|name| !is_harmless(name, &line))
            || has_credential(words)
            || self.credentials().any(|(_, value)| words.iter().any(|word| word.contains(value)));
        if !is_private {
            return None;
        }

        let prefix = format!("{WORD_PREFIX}{}", key.to_uppercase().replace('.', "_"));
        let names = Vec::from_iter((0..words.len()).map(|index| format!("{prefix}_{index}")));
        private_words.extend(names.iter().cloned().zip(words.iter().cloned()));
        Some(names)
    }

    /// Returns the path of a key of the service, such as `deploy.labels`, in the project.
    fn path_of<'b>(&'b self, key: &'b str) -> Vec<&'b str> {
        ["services", self.name].into_iter().chain(key.split('.')).collect()
    }

    /// Returns the names and values of the service's credentials, which the file may repeat literally.
    fn credentials(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let service = self.service;
        let all = service.environment.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        all.filter(|(name, value)| value.len() >= SEARCHED_LENGTH_MIN && is_credential(name, value))
            .take(NOTED_VARIABLES_MAX)
    }

    fn private_variables(&self) -> BTreeSet<&'a str> {
        let service = self.service;
        let private = service.environment.iter().filter(|(name, value)| {
            let sources = self.project.variables_in(&["services", self.name, "environment", name]);
            !value.is_empty() && (!sources.is_empty() || is_credential(name, value))
        });
        private.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the labels at `path` in the project that viewers may read, and warns about the others.
    pub(super) fn public_labels(&mut self, path: &[&str], labels: &Pairs) -> Pairs {
        let credentials = Vec::from_iter(self.credentials());
        let mut public = Pairs::new();
        for (label, text) in labels {
            let path = [path, &[label.as_str()]].concat();
            let variables = self.private_in_label(&path, text, &credentials);
            if variables.is_empty() || is_plain_setting_of_proxy(label, text) {
                public.insert(label.clone(), text.clone());
                continue;
            }

            let warning = format!(
                "is left out, because viewers of the namespace could read the value of {}; if that \
                 is no secret, write it into the file",
                Vec::from_iter(variables).join(", ")
            );
            self.output.warn(&self.project.locate(&path), &warning);
        }
        public
    }

    /// Returns the private variables whose values are in the label at `path`, apart from harmless ones.
    fn private_in_label(
        &self,
        path: &[&str],
        text: &str,
        credentials: &[(&'a str, &'a str)],
    ) -> BTreeSet<&'a str> {
        let project = self.project;
        let mut variables = project.variables_in(path);
        variables.retain(|name| !is_harmless(name, text) && !matches!(text, "true" | "false"));

        let repeated = credentials.iter().filter(|(_, value)| has_word(text, value));
        variables.extend(repeated.map(|(name, _)| *name));
        variables
    }

    /// Warns about private values in the service's routes. It also lists the private and the exposed
    /// variables in annotations of the workload, which `ctl status` reads.
    pub(super) fn note_private_values(&mut self, workload: &mut ObjectMeta) {
        let mut exposed = BTreeSet::new();
        for key in LABEL_KEYS {
            let variables = self.variables_in_routes(key);
            if !variables.is_empty() {
                let text = format!(
                    "viewers of the namespace can read the value of {} in the route; if it is \
                     secret, pass it in `environment` instead",
                    Vec::from_iter(variables.iter().copied()).join(", ")
                );
                self.warn(key, &text);
            }
            exposed.extend(variables);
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

    /// Returns the private variables that `--proxy-routes` copies from the labels at `key` into routes.
    fn variables_in_routes(&self, key: &str) -> BTreeSet<&'a str> {
        let mut variables = BTreeSet::new();
        if self.inputs.routes.proxy.is_none() {
            return variables;
        }

        // Only the document still has the labels that have become routes.
        let path = self.path_of(key);
        let written = path.iter().fold(&self.project.document, |node, key| &node[*key]);
        let credentials = Vec::from_iter(self.credentials());
        for (label, value) in written.as_object().into_iter().flatten() {
            let text = value.as_str().unwrap_or_default().replace("$$", "$");
            if is_label_of_proxy(label) && may_be_key_of_route(label, &text) {
                let path = [&path[..], &[label.as_str()]].concat();
                variables.extend(self.private_in_label(&path, &text, &credentials));
            }
        }
        variables
    }
}

/// Whether a label of Traefik may have a key that its route checks or sends.
fn may_be_key_of_route(label: &str, text: &str) -> bool {
    let label = label.to_lowercase();
    let checks_key =
        label.ends_with(".rule") && (text.contains("Header") || text.contains("Query"));
    checks_key || label.contains(".customrequestheaders") || label.contains(".forwardauth.")
}

/// Whether a label of Traefik has a setting that is no secret, such as a route's host name.
fn is_plain_setting_of_proxy(label: &str, text: &str) -> bool {
    let lower = label.to_lowercase();
    let has_secret =
        ["auth.users", "auth.basic", ".plugin."].iter().any(|part| lower.contains(part));
    is_label_of_proxy(label) && !has_secret && !may_be_key_of_route(label, text)
}

/// Whether `word` is in `text` other than as a part of a longer name, as `mailer` is in `mailer-worker`.
fn has_word(text: &str, word: &str) -> bool {
    let is_in_name = |letter: char| letter.is_alphanumeric() || "-_.".contains(letter);
    text.match_indices(word).any(|(start, _)| {
        !text[..start].ends_with(is_in_name) && !text[start + word.len()..].starts_with(is_in_name)
    })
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::compose::convert::{Inputs, Manifests, convert};
    use crate::compose::project::from_text;

    /// Converts a project whose variable `FROM_DOT_ENV` is `walnut-41`.
    fn web(keys: &str) -> Manifests {
        let text = format!(
            "{{configs: {{site: {{content: walnut}}}}, services: {{web: {{image: web, {keys}}}}}}}"
        );
        convert(&from_text(&text).unwrap(), &Inputs::default()).unwrap()
    }

    #[test]
    fn only_secrets_have_the_private_values_of_commands_and_configs() {
        for keys in [
            "command: 'serve ${FROM_DOT_ENV}'",
            "entrypoint: [serve, '${FROM_DOT_ENV}']",
            "healthcheck: {test: 'check ${FROM_DOT_ENV}'}",
            "post_start: [{command: 'begin ${FROM_DOT_ENV}'}]",
            "pre_stop: [{command: 'end ${FROM_DOT_ENV}'}]",
            "command: serve -pwalnut-42, environment: {PASSWORD: walnut-42}",
            "command: serve --requirepass walnut",
            "configs: [site]",
        ] {
            let manifests = web(keys);
            for object in manifests.all().filter(|object| object["kind"] != "Secret") {
                assert!(!object.to_string().contains("walnut"), "{keys}: {object}");
            }
            assert!(!manifests.warnings.concat().contains("viewers"), "{keys}");
        }
    }

    #[test]
    fn a_private_command_refers_to_its_words() {
        let manifests = web("command: ['$$(A)${FROM_DOT_ENV}'],
            healthcheck: {test: [CMD, check, '${FROM_DOT_ENV}']}");

        let container = &manifests.workloads[0].object["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["args"], json!(["$(CLUSTERD_PRIVATE_COMMAND_0)"]));
        assert_eq!(
            container["livenessProbe"]["exec"]["command"][2],
            r#"exec "$CLUSTERD_PRIVATE_HEALTHCHECK_TEST_0" "$CLUSTERD_PRIVATE_HEALTHCHECK_TEST_1""#
        );

        let secret = manifests.objects.iter().find(|object| object["kind"] == "Secret").unwrap();
        let expected = json!(k8s_openapi::ByteString(b"$(A)walnut-41".to_vec()));
        assert_eq!(secret["data"]["CLUSTERD_PRIVATE_COMMAND_0"], expected);
    }

    #[test]
    fn a_label_is_left_out_only_for_a_credential() {
        for (label, is_private) in
            [("user:mailer", true), ("mailer-worker", false), ("${COMPOSE_PROJECT_NAME}", false)]
        {
            let manifests =
                web(&format!("labels: {{a: '{label}'}}, environment: {{PASSWORD: mailer}}"));
            assert_eq!(manifests.warnings.concat().contains("left out"), is_private, "{label}");
        }
    }
}
