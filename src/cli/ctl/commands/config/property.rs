//! `ctl config set` and `unset`, which name a field by a path such as `clusters.home.server`.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::entries::path_from_kubeconfig;
use super::files::{CURRENT_CONTEXT, Kubeconfigs, Section};
use crate::object::{Value, meta};

#[derive(Clone, Copy)]
enum FieldType {
    Text,
    Flag,
    Path,
    Base64,
    /// A list or map, which can only be unset.
    Compound,
}

/// Returns the fields of a section's entries.
const fn fields(section: Section) -> &'static [(&'static str, FieldType)] {
    use FieldType::{Base64, Compound, Flag, Path, Text};

    match section {
        Section::Contexts => &[("cluster", Text), ("user", Text), ("namespace", Text)],
        Section::Clusters => &[
            ("server", Text),
            ("tls-server-name", Text),
            ("proxy-url", Text),
            ("insecure-skip-tls-verify", Flag),
            ("disable-compression", Flag),
            ("certificate-authority", Path),
            ("certificate-authority-data", Base64),
            ("extensions", Compound),
        ],
        Section::Users => &[
            ("token", Text),
            ("tokenFile", Path),
            ("username", Text),
            ("password", Text),
            ("as", Text),
            ("as-uid", Text),
            ("as-groups", Compound),
            ("client-certificate", Path),
            ("client-certificate-data", Base64),
            ("client-key", Path),
            ("client-key-data", Base64),
            ("auth-provider", Compound),
            ("exec", Compound),
            ("exec.command", Text),
            ("exec.apiVersion", Text),
        ],
    }
}

/// A field of an entry.
struct Property<'a> {
    section: Section,
    entry: &'a str,
    path: Vec<&'static str>,
    field_type: FieldType,
}

fn split_section(property: &str) -> anyhow::Result<(Section, &str)> {
    let (list, rest) = property.split_once('.').unwrap_or_default();
    let section = Section::ALL.into_iter().find(|section| section.list() == list);
    let section = section.with_context(|| {
        format!("{property}: expected {CURRENT_CONTEXT}, or clusters, contexts or users.NAME.FIELD")
    })?;
    Ok((section, rest))
}

impl<'a> Property<'a> {
    /// Names can contain dots, so the field is recognized at the end.
    fn parse(property: &'a str) -> anyhow::Result<Self> {
        let (section, rest) = split_section(property)?;

        for &(field, field_type) in fields(section) {
            if let Some(entry) = rest.strip_suffix(field).and_then(|it| it.strip_suffix('.')) {
                return Ok(Self { section, entry, path: field.split('.').collect(), field_type });
            }
        }

        let known: Vec<&str> = fields(section).iter().map(|(field, _)| *field).collect();
        anyhow::bail!("{property}: no such entry or field; the fields are {}", known.join(", "))
    }
}

/// With `is_raw`, the value of a `-data` field is not yet in base64.
pub(super) fn set(
    files: &mut Kubeconfigs,
    property: &str,
    text: &str,
    is_raw: bool,
) -> anyhow::Result<()> {
    if property == CURRENT_CONTEXT {
        files.set_current_context(text);
        return Ok(());
    }

    let Property { section, entry, path, field_type } = Property::parse(property)?;
    let entry = files.entry(section, entry)?;

    let value: Value = match field_type {
        FieldType::Text => text.into(),
        FieldType::Path => path_from_kubeconfig(entry.file, text)?.into(),
        FieldType::Flag => text
            .parse::<bool>()
            .ok()
            .with_context(|| format!("{property} is true or false"))?
            .into(),
        FieldType::Base64 if is_raw => STANDARD.encode(text).into(),
        FieldType::Base64 => {
            let is_base64 = STANDARD.decode(text).is_ok();
            anyhow::ensure!(is_base64, "{property} needs base64, or --set-raw-bytes");
            text.into()
        }
        FieldType::Compound => anyhow::bail!("{property} is not a single value: edit the file"),
    };
    meta::set(entry.fields, &path, value);
    Ok(())
}

/// Removes a field, or a whole entry.
pub(super) fn unset(files: &mut Kubeconfigs, property: &str) -> anyhow::Result<()> {
    if property == CURRENT_CONTEXT {
        files.unset_current_context();
        return Ok(());
    }

    let (section, name) = split_section(property)?;
    if files.has(section, name) {
        return files.remove(section, name).map(drop);
    }

    let Property { entry, path, .. } = Property::parse(property)?;
    let singular = section.singular();
    anyhow::ensure!(files.has(section, entry), "no {singular} exists with the name: {entry:?}");

    meta::remove(files.entry(section, entry)?.fields, &path);
    Ok(())
}
