//! Collects the values of a chart from the HelmChart, its HelmChartConfig and their Secrets.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use sha2::{Digest, Sha256};

use super::access::Access;
use super::error::{Error, Result};
use super::kinds::{HelmChart, HelmChartConfig, Settings, ValuesSecret};
use crate::client::SharedClient;
use crate::object::Value;
use crate::object::helm::AUTHOR;
use crate::object::schema::decode::small_yaml_document;
use crate::reconcile::Object;
use crate::stdx::ids::hex;

/// One Secret can be named many times.
const VALUES_BYTES_MAX: usize = 8 << 20;
const VALUES_FILES_MAX: usize = 64;

/// Shorter values, such as "yes", would hide ordinary words of a message.
const SECRET_BYTES_MIN: usize = 4;
const SECRET_TOKENS_MAX: usize = 20_000;
/// Each one is searched for in a message.
const SECRETS_MAX: usize = 10_000;

pub(super) struct Inputs {
    pub access: Access,
    /// The values files, of which later ones take precedence.
    pub values: Vec<Vec<u8>>,
    /// The indexes of the files that come from Secrets.
    secret_files: Vec<usize>,
    pub server_side: Option<String>,
    pub force_conflicts: bool,
    pub aborts_on_failure: bool,
    hasher: Sha256,
}

impl Inputs {
    pub(super) async fn read(
        chart: &HelmChart,
        config: Option<&HelmChartConfig>,
        client: &SharedClient,
    ) -> Result<Self> {
        let mut inputs = Self {
            access: Access::of(chart, client)?,
            values: Vec::new(),
            secret_files: Vec::new(),
            server_side: None,
            force_conflicts: false,
            aborts_on_failure: false,
            hasher: Sha256::new_with_prefix(spec_digest(chart, config)),
        };
        inputs.add(&chart.spec.settings).await?;

        if let Some(config) = config {
            // Values can make most charts create anything, and helm acts as the chart's author.
            let access = Access::of(config, client)?;
            if access.author.name != inputs.access.author.name && !access.is_administrator().await?
            {
                return Err(Error::ForeignConfig(access.author.name));
            }
            inputs.add(&config.spec).await?;
        }
        Ok(inputs)
    }

    /// Changes whenever the release has to be upgraded.
    pub(super) fn digest(&self) -> String {
        hex(&self.hasher.clone().finalize())
    }

    /// The texts from Secrets that an error of helm may quote.
    pub(super) fn secrets(&self) -> Vec<String> {
        let mut secrets = Vec::new();

        for &index in &self.secret_files {
            if secrets.len() > SECRETS_MAX {
                break;
            }

            let file = &self.values[index];
            match small_yaml_document(file, SECRET_TOKENS_MAX) {
                Ok(values) => collect_scalars(&values, &mut secrets),
                Err(_) => {
                    let text = String::from_utf8_lossy(file);
                    let words = text.split(|it: char| it.is_whitespace() || "\"',".contains(it));
                    add_texts(words, &mut secrets);
                }
            }
        }
        secrets
    }

    async fn add(&mut self, settings: &Settings) -> Result<()> {
        if !settings.values_content.is_empty() {
            self.add_file(settings.values_content.as_bytes())?;
        }
        if !settings.values.is_null() {
            self.add_file(&serde_json::to_vec(&settings.values)?)?;
        }
        for reference in settings.values_secrets.iter().filter(|it| !it.keys.is_empty()) {
            self.add_secret(reference).await?;
        }

        if let Some(policy) = &settings.failure_policy {
            self.aborts_on_failure = policy == "abort";
        }
        self.server_side = settings.server_side.clone().or(self.server_side.take());
        self.force_conflicts = settings.force_conflicts.unwrap_or(self.force_conflicts);
        Ok(())
    }

    async fn add_secret(&mut self, reference: &ValuesSecret) -> Result<()> {
        let secret: Secret = match reference.ignore_updates {
            true => self.access.read_optional(&reference.name).await?.unwrap_or_default(),
            false => self.access.read(&reference.name).await?,
        };

        for key in &reference.keys {
            let content = match secret_key(&secret, key) {
                Err(_) if reference.ignore_updates => continue,
                content => content?,
            };
            self.secret_files.push(self.values.len());
            self.add_file(content)?;

            if !reference.ignore_updates {
                // With the uid, those who can read only the status cannot test guesses of the content.
                self.hasher.update(secret.uid());
                self.hasher.update(Sha256::digest(content));
            }
        }
        Ok(())
    }

    fn add_file(&mut self, content: &[u8]) -> Result<()> {
        let bytes = self.values.iter().map(Vec::len).sum::<usize>() + content.len();
        if bytes > VALUES_BYTES_MAX || self.values.len() == VALUES_FILES_MAX {
            return Err(Error::Invalid("the values exceed 8 MiB or 64 files"));
        }

        self.values.push(content.to_vec());
        Ok(())
    }
}

/// Identifies the specs and their authors. Stored statuses hold it, so a change upgrades every release.
pub(super) fn spec_digest(chart: &HelmChart, config: Option<&HelmChartConfig>) -> String {
    let config = config.map(identity).unwrap_or_default();
    hex(&Sha256::digest(format!("{}\n{config}", identity(chart))))
}

fn identity<T: Object>(object: &T) -> String {
    let generation = object.metadata().generation.unwrap_or_default();
    format!("{} {generation} {}", object.uid(), object.annotation(AUTHOR).unwrap_or_default())
}

pub(super) fn secret_key<'a>(secret: &'a Secret, key: &str) -> Result<&'a [u8]> {
    match secret.data.as_ref().and_then(|data| data.get(key)) {
        Some(content) => Ok(&content.0),
        None => Err(Error::MissingKey { name: secret.name().to_owned(), key: key.to_owned() }),
    }
}

fn collect_scalars(value: &Value, into: &mut Vec<String>) {
    match value {
        Value::String(text) => add_texts(text.lines().chain([text.as_str()]), into),
        Value::Number(number) => into.push(number.to_string()),
        Value::Array(items) => items.iter().for_each(|item| collect_scalars(item, into)),
        Value::Object(fields) => fields.values().for_each(|item| collect_scalars(item, into)),
        Value::Null | Value::Bool(_) => {}
    }
}

/// Stops one past [`SECRETS_MAX`], which tells [`redact`] that the list is incomplete.
fn add_texts<'a>(texts: impl Iterator<Item = &'a str>, into: &mut Vec<String>) {
    let room = (SECRETS_MAX + 1).saturating_sub(into.len());
    into.extend(texts.filter(|text| text.len() >= SECRET_BYTES_MIN).take(room).map(str::to_owned));
}

/// Hides the secrets in a message, also as a rendered Secret would hold them.
pub(super) fn redact(message: &str, secrets: &[String]) -> String {
    if secrets.len() > SECRETS_MAX {
        return "helm's error is not shown, because the Secrets have too many values to hide"
            .to_owned();
    }

    let mut is_hidden = vec![false; message.len()];

    let lengths = SECRET_BYTES_MIN..=message.len();
    for secret in secrets.iter().filter(|secret| lengths.contains(&secret.len())) {
        for form in [secret, &STANDARD.encode(secret)] {
            for (start, _) in message.match_indices(form.as_str()) {
                is_hidden[start..start + form.len()].fill(true);
            }
        }
    }

    let mut redacted = String::new();
    for (index, character) in message.char_indices() {
        if !is_hidden[index] {
            redacted.push(character);
        } else if index == 0 || !is_hidden[index - 1] {
            redacted.push_str("[hidden]");
        }
    }
    redacted
}

/// Converts an entry of `spec.set` to helm's argument, with k3s's rules for types and commas.
pub(super) fn set_argument(key: &str, value: &Value) -> String {
    let Some(text) = value.as_str() else { return format!("--set={key}={value}") };
    if ["true", "false", "null"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return format!("--set={key}={text}");
    }

    let mut argument = format!("--set-string={key}=");
    let mut is_escaped = false;
    for character in text.chars() {
        if character == ',' && !is_escaped {
            argument.push('\\');
        }
        argument.push(character);
        is_escaped = character == '\\' && !is_escaped;
    }
    argument
}
