//! `ctl label` and `ctl annotate`, which share their flags and logic and differ only in their messages.

use clap::Args;
use serde_json::json;

use crate::cli::ctl::output::{self, OutputFormat};
use crate::cli::ctl::resource::key_values::{self, KeyValueChanges};
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags, report_error};
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::object::selector::is_label_value;
use crate::object::{Value, meta};

/// Arguments of `ctl label`.
#[derive(Args, Clone, Debug)]
pub struct Label {
    #[command(flatten)]
    options: MetadataArgs,
}

/// Arguments of `ctl annotate`.
#[derive(Args, Clone, Debug)]
pub struct Annotate {
    #[command(flatten)]
    options: MetadataArgs,
}

#[derive(Args, Clone, Debug)]
struct MetadataArgs {
    /// TYPE NAME… or TYPE/NAME…, followed by KEY=VALUE to set or KEY- to remove
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    /// Select all objects of the given type
    #[arg(long)]
    all: bool,
    /// Select objects in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Allow existing values to be overwritten
    #[arg(long)]
    overwrite: bool,
    /// Print the current values instead of changing them
    #[arg(long)]
    list: bool,
    /// Update only if the object has this resource version
    #[arg(long, value_name = "VERSION", default_value = "", hide_default_value = true)]
    resource_version: String,
    #[command(flatten)]
    mutation: MutationFlags,
}

impl Label {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        self.options.run(session, MetadataField::Labels).await
    }
}

impl Annotate {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        self.options.run(session, MetadataField::Annotations).await
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MetadataField {
    Labels,
    Annotations,
}

impl MetadataField {
    const fn json_key(self) -> &'static str {
        match self {
            Self::Labels => "labels",
            Self::Annotations => "annotations",
        }
    }

    const fn singular_noun(self) -> &'static str {
        match self {
            Self::Labels => "label",
            Self::Annotations => "annotation",
        }
    }

    const fn field_manager(self) -> &'static str {
        match self {
            Self::Labels => "kubectl-label",
            Self::Annotations => "kubectl-annotate",
        }
    }

    fn parse_changes(self, args: &[String]) -> anyhow::Result<KeyValueChanges> {
        let pairs = KeyValueChanges::parse(args, self.singular_noun())?;
        let conflicts = pairs.conflicts();
        match self {
            Self::Annotations => anyhow::ensure!(
                conflicts.is_empty(),
                "can not both modify and remove the following annotation(s) in the same command: \
                 {}",
                conflicts.join(", ")
            ),
            Self::Labels => {
                anyhow::ensure!(
                    conflicts.is_empty(),
                    "can not both modify and remove a label in the same command"
                );
                for (key, value) in &pairs.set {
                    anyhow::ensure!(
                        is_label_value(value),
                        "invalid label value: \"{key}={value}\": a valid label must be an empty \
                         string or consist of alphanumeric characters, '-', '_' or '.', and must \
                         start and end with an alphanumeric character (e.g. 'MyValue',  or \
                         'my_value',  or '12345', regex used for validation is \
                         '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')"
                    );
                }
            }
        }
        Ok(pairs)
    }
}

impl MetadataArgs {
    async fn run(&self, session: &Session, map_field: MetadataField) -> anyhow::Result<i32> {
        let (args, changes) =
            key_values::split_resources_and_pairs(&self.selection.args, map_field.singular_noun())?;
        let pairs = map_field.parse_changes(&changes)?;

        anyhow::ensure!(
            !(self.list && self.mutation.output != OutputFormat::Table),
            "--list and --output may not be specified together"
        );
        anyhow::ensure!(
            self.list || !changes.is_empty(),
            "at least one {} update is required",
            map_field.singular_noun()
        );
        anyhow::ensure!(
            !args.is_empty() || self.files.is_given(),
            "one or more resources must be specified as <resource> <name> or <resource>/<name>"
        );

        let selection = ObjectSelectionArgs { args, ..self.selection.clone() };
        let found = selection.find(session, &self.files, self.all, self.all_namespaces).await?;
        anyhow::ensure!(
            self.resource_version.is_empty() || found.len() == 1,
            "--resource-version may only be used with a single resource"
        );

        let mut code = 0;
        for info in &found {
            let result = match self.list {
                true => self.print_entries(info, found.len() == 1, map_field),
                false => self.apply_changes(session, info, &pairs, map_field).await,
            };
            report_error(&mut code, result)?;
        }
        Ok(code)
    }

    fn print_entries(
        &self,
        info: &ObjectInfo<'_>,
        only: bool,
        map_field: MetadataField,
    ) -> anyhow::Result<()> {
        let indent = if only { "" } else { " " };
        let mut text = String::new();
        if !only {
            let kind = &info.kind.kind;
            let group = &info.kind.gvr.group;
            text = format!("Listing {} for {kind}.{group}/{}:\n", map_field.json_key(), info.name);
        }
        for (key, value) in metadata_entries(info, map_field) {
            text += &format!("{indent}{key}={value}\n");
        }
        output::print(&text)
    }

    async fn apply_changes(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
        pairs: &KeyValueChanges,
        map_field: MetadataField,
    ) -> anyhow::Result<()> {
        let known = |key: &str| metadata_entries(info, map_field).find(|(name, _)| *name == key);
        if !self.overwrite {
            let existing: Vec<String> = pairs
                .set
                .iter()
                .filter_map(|(key, value)| known(key).filter(|(_, existing)| existing != value))
                .map(|(key, existing)| {
                    format!("'{key}' already has a value ({existing}), and --overwrite is false")
                })
                .collect();
            match existing.as_slice() {
                [] => {}
                [info] => anyhow::bail!("{info}"),
                many => anyhow::bail!("[{}]", many.join(", ")),
            }
        }

        let sets = pairs
            .set
            .iter()
            .filter(|(key, value)| known(key).is_none_or(|(_, existing)| existing != value));
        let sets: Vec<_> = sets.collect();
        let (removed, missing): (Vec<&String>, Vec<&String>) =
            pairs.remove.iter().partition(|key| known(key).is_some());
        if map_field == MetadataField::Labels && self.mutation.dry_run != DryRun::Client {
            for key in missing {
                output::print(&format!("label {key:?} not found.\n"))?;
            }
        }

        let operation = match (map_field, sets.is_empty(), removed.is_empty()) {
            (MetadataField::Annotations, ..) => "annotated",
            (_, true, true) => "not labeled",
            (_, false, true) => "labeled",
            (_, true, false) => "unlabeled",
            (_, false, false) => "modified",
        };
        if sets.is_empty() && removed.is_empty() {
            return self.mutation.print_result(info.kind, &info.object, operation);
        }

        let sets = sets.into_iter().map(|(key, value)| (key.clone(), json!(value)));
        let removed = removed.into_iter().map(|key| (key.clone(), Value::Null));
        let map: crate::object::Map = sets.chain(removed).collect();
        let mut patch = json!({ "metadata": { (map_field.json_key()): map } });
        if !self.resource_version.is_empty() {
            patch["metadata"]["resourceVersion"] = json!(self.resource_version);
        }
        let object = self.mutation.merge(session, info, patch, map_field.field_manager()).await?;
        self.mutation.print_result(info.kind, &object, operation)
    }
}

fn metadata_entries<'a>(
    info: &'a ObjectInfo<'_>,
    map_field: MetadataField,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let map =
        meta::at(&info.object, &["metadata", map_field.json_key()]).and_then(Value::as_object);
    map.into_iter().flatten().map(|(key, value)| (key.as_str(), value.as_str().unwrap_or("")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_changes_are_rejected_client_side() {
        let read = |map_field: MetadataField, text: &str| {
            let args: Vec<String> = text.split(' ').map(str::to_owned).collect();
            map_field.parse_changes(&args).map_err(|error| error.to_string())
        };
        assert!(read(MetadataField::Labels, "a=b").is_ok());
        assert!(
            read(MetadataField::Labels, "a=b/c")
                .unwrap_err()
                .starts_with("invalid label value: \"a=b/c")
        );
        assert!(read(MetadataField::Annotations, "a=b/c").is_ok());
        assert!(
            read(MetadataField::Annotations, "a=b a-").unwrap_err().ends_with("same command: a")
        );
    }
}
