//! `ctl label` and `ctl annotate`: both change a map of texts in an object's metadata.
//!
//! Why one file: the flags and the way are the same; kubectl's words about them are not.

use clap::Args;
use serde_json::json;

use crate::ctl::output::{self, Form};
use crate::ctl::resource::key_values::{self, Pairs};
use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::mutation::{Change, DryRun, report};
use crate::ctl::resource::{Choice, Found};
use crate::ctl::session::Session;
use crate::object::selector::is_label_value;
use crate::object::{Value, meta};

/// Change the labels of objects
#[derive(Args, Clone, Debug)]
pub struct Label {
    #[command(flatten)]
    which: Which,
}

/// Change the annotations of objects
#[derive(Args, Clone, Debug)]
pub struct Annotate {
    #[command(flatten)]
    which: Which,
}

#[derive(Args, Clone, Debug)]
struct Which {
    /// TYPE NAME…, or TYPE/NAME…, then KEY=VALUE to set and KEY- to remove
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    files: Files,
    /// All objects of the kind
    #[arg(long)]
    all: bool,
    /// In all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Replace values that are there already
    #[arg(long)]
    overwrite: bool,
    /// Print what is set
    #[arg(long)]
    list: bool,
    /// Only if the object is still of this version
    #[arg(long, value_name = "VERSION", default_value = "", hide_default_value = true)]
    resource_version: String,
    #[command(flatten)]
    change: Change,
}

impl Label {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        self.which.run(session, Of::Labels).await
    }
}

impl Annotate {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        self.which.run(session, Of::Annotations).await
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Of {
    Labels,
    Annotations,
}

impl Of {
    const fn field(self) -> &'static str {
        match self {
            Self::Labels => "labels",
            Self::Annotations => "annotations",
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Labels => "label",
            Self::Annotations => "annotation",
        }
    }

    const fn manager(self) -> &'static str {
        match self {
            Self::Labels => "kubectl-label",
            Self::Annotations => "kubectl-annotate",
        }
    }

    fn read(self, words: &[String]) -> anyhow::Result<Pairs> {
        let pairs = Pairs::parse(words, self.name())?;
        let torn = pairs.torn();
        match self {
            Self::Annotations => anyhow::ensure!(
                torn.is_empty(),
                "can not both modify and remove the following annotation(s) in the same command: \
                 {}",
                torn.join(", ")
            ),
            Self::Labels => {
                anyhow::ensure!(
                    torn.is_empty(),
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

impl Which {
    async fn run(&self, session: &Session, of: Of) -> anyhow::Result<i32> {
        let (words, changes) = key_values::split(&self.choice.words, of.name())?;
        let pairs = of.read(&changes)?;
        anyhow::ensure!(
            !(self.list && self.change.output != Form::Table),
            "--list and --output may not be specified together"
        );
        anyhow::ensure!(
            self.list || !changes.is_empty(),
            "at least one {} update is required",
            of.name()
        );
        anyhow::ensure!(
            !words.is_empty() || !self.files.filename.is_empty(),
            "one or more resources must be specified as <resource> <name> or <resource>/<name>"
        );
        let choice = Choice { words, ..self.choice.clone() };
        let found = choice.find(session, &self.files, self.all, self.all_namespaces).await?;
        anyhow::ensure!(
            self.resource_version.is_empty() || found.len() == 1,
            "--resource-version may only be used with a single resource"
        );
        let mut code = 0;
        for one in &found {
            let result = match self.list {
                true => self.list(one, found.len() == 1, of),
                false => self.write(session, one, &pairs, of).await,
            };
            report(&mut code, result)?;
        }
        Ok(code)
    }

    fn list(&self, one: &Found<'_>, only: bool, of: Of) -> anyhow::Result<()> {
        let indent = if only { "" } else { " " };
        let mut text = String::new();
        if !only {
            let (kind, group) = (&one.kind.kind, &one.kind.gvr.group);
            text = format!("Listing {} for {kind}.{group}/{}:\n", of.field(), one.name);
        }
        for (key, value) in entries(one, of) {
            text += &format!("{indent}{key}={value}\n");
        }
        output::print(&text)
    }

    async fn write(
        &self,
        session: &Session,
        one: &Found<'_>,
        pairs: &Pairs,
        of: Of,
    ) -> anyhow::Result<()> {
        let known = |key: &str| entries(one, of).find(|(name, _)| *name == key);
        if !self.overwrite {
            let held: Vec<String> = pairs
                .set
                .iter()
                .filter_map(|(key, value)| known(key).filter(|(_, held)| held != value))
                .map(|(key, held)| {
                    format!("'{key}' already has a value ({held}), and --overwrite is false")
                })
                .collect();
            match held.as_slice() {
                [] => {}
                [one] => anyhow::bail!("{one}"),
                many => anyhow::bail!("[{}]", many.join(", ")),
            }
        }
        let sets = pairs
            .set
            .iter()
            .filter(|(key, value)| known(key).is_none_or(|(_, held)| held != value));
        let sets: Vec<_> = sets.collect();
        let (gone, missing): (Vec<&String>, Vec<&String>) =
            pairs.remove.iter().partition(|key| known(key).is_some());
        if of == Of::Labels && self.change.dry_run != DryRun::Client {
            for key in missing {
                output::print(&format!("label {key:?} not found.\n"))?;
            }
        }
        let did = match (of, sets.is_empty(), gone.is_empty()) {
            (Of::Annotations, ..) => "annotated",
            (_, true, true) => "not labeled",
            (_, false, true) => "labeled",
            (_, true, false) => "unlabeled",
            (_, false, false) => "modified",
        };
        if sets.is_empty() && gone.is_empty() {
            return self.change.tell(one.kind, &one.object, did);
        }
        let sets = sets.into_iter().map(|(key, value)| (key.clone(), json!(value)));
        let gone = gone.into_iter().map(|key| (key.clone(), Value::Null));
        let map: crate::object::Map = sets.chain(gone).collect();
        let mut patch = json!({ "metadata": { (of.field()): map } });
        if !self.resource_version.is_empty() {
            patch["metadata"]["resourceVersion"] = json!(self.resource_version);
        }
        let object = self.change.merge(session, one, patch, of.manager()).await?;
        self.change.tell(one.kind, &object, did)
    }
}

fn entries<'a>(one: &'a Found<'_>, of: Of) -> impl Iterator<Item = (&'a str, &'a str)> {
    let map = meta::at(&one.object, &["metadata", of.field()]).and_then(Value::as_object);
    map.into_iter().flatten().map(|(key, value)| (key.as_str(), value.as_str().unwrap_or("")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_a_label_is_refused_before_anything_is_sent() {
        let read = |of: Of, text: &str| {
            let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
            of.read(&words).map_err(|error| error.to_string())
        };
        assert!(read(Of::Labels, "a=b").is_ok());
        assert!(read(Of::Labels, "a=b/c").unwrap_err().starts_with("invalid label value: \"a=b/c"));
        assert!(read(Of::Annotations, "a=b/c").is_ok());
        assert!(read(Of::Annotations, "a=b a-").unwrap_err().ends_with("same command: a"));
    }
}
