//! Collects the values of a chart from the HelmChart, its HelmChartConfig and their Secrets.

use k8s_openapi::api::core::v1::Secret;
use sha2::{Digest, Sha256};

use super::access::Access;
use super::error::{Error, Result};
use super::kinds::{HelmChart, HelmChartConfig, Settings, ValuesSecret};
use crate::client::SharedClient;
use crate::object::Value;
use crate::object::helm::AUTHOR;
use crate::reconcile::Object;
use crate::stdx::ids::hex;

/// One Secret can be named many times.
const VALUES_BYTES_MAX: usize = 8 << 20;
const VALUES_FILES_MAX: usize = 64;

pub(super) struct Inputs {
    pub access: Access,
    /// The values files, of which later ones take precedence.
    pub values: Vec<Vec<u8>>,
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

/// Converts an entry of `spec.set` to helm's argument, with k3s's rules for types and commas.
///
/// A string may be a password, and every user of the host can read arguments. So `add_file` stores it, and
/// returns a path. A values file would not do, because it replaces a whole list where `a[0].b`
/// changes one item.
pub(super) fn set_argument(
    key: &str,
    value: &Value,
    add_file: &mut dyn FnMut(&[u8]) -> Result<String>,
) -> Result<String> {
    let Some(text) = value.as_str() else { return Ok(format!("--set={key}={value}")) };
    if ["true", "false", "null"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return Ok(format!("--set={key}={text}"));
    }

    // With the key `a=/etc/shadow,b`, helm would read a file of the host.
    if characters(key).any(|(character, is_escaped)| !is_escaped && "=,".contains(character)) {
        return Err(Error::Invalid("spec.set: a key needs a backslash before each = and comma"));
    }

    // Braces make a list. It has one item, because commas separate nothing.
    let item = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
    let content: String =
        characters(item.unwrap_or(text)).map(|(character, _)| character).collect();
    let path = add_file(content.as_bytes())?;

    Ok(match item {
        Some(_) => format!("--set-file={key}={{{path}}}"),
        None => format!("--set-file={key}={path}"),
    })
}

/// Returns the characters that helm reads from a part of `--set`, and whether a backslash has escaped each.
fn characters(text: &str) -> impl Iterator<Item = (char, bool)> + '_ {
    let mut rest = text.chars();
    std::iter::from_fn(move || match rest.next()? {
        '\\' => Some((rest.next()?, true)),
        character => Some((character, false)),
    })
}
