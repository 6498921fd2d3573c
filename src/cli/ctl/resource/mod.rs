//! Resolves the resource arguments that all commands share: `pods,svc`, `deploy/web`, `pod a b`, manifest
//! files and selectors. The equivalent of kubectl's `resource.Builder`.

pub(super) mod discovery;
mod download;
pub(super) mod key_values;
pub(super) mod kustomize;
pub(super) mod logs;
pub(super) mod manifests;
pub(super) mod mutation;
pub(super) mod pending_crds;
pub(super) mod pods;
pub(super) mod watcher;

use clap::Args;

use crate::cli::ctl::session::Session;
use crate::client::ListOptions;
use crate::client::error::EMPTY_NAME_MESSAGE;
use crate::object::selector::Selector;
use crate::object::{Value, meta};
use crate::stdx::sort::StableSort;
use discovery::Kind;
use manifests::Files;

/// Positional arguments and selector flags that select objects.
#[derive(Args, Clone, Debug, Default)]
pub struct ObjectSelectionArgs {
    /// TYPE[,TYPE…], TYPE NAME…, or TYPE/NAME…
    #[arg(value_name = "TYPE[/NAME]")]
    pub args: Vec<String>,
    /// Filter by label selector, such as app=web
    #[arg(long, short = 'l', value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,
    /// Filter by field selector, such as status.phase=Running
    #[arg(long, value_name = "FIELDS", default_value = "", hide_default_value = true)]
    pub field_selector: String,
}

/// A parsed resource argument.
pub enum ResourceRef<'s> {
    /// All objects of a kind.
    All(&'s Kind),
    /// One object, by name.
    One(&'s Kind, String),
}

/// A selected object, like kubectl's `resource.Info`.
#[derive(Clone, Debug)]
pub struct ObjectInfo<'s> {
    pub kind: &'s Kind,
    /// The object's namespace, or empty if it is cluster-scoped.
    pub namespace: String,
    pub name: String,
    /// The object as fetched from the server or read from the manifest.
    pub object: Value,
    /// The manifest file name, or "" if the object was selected by arguments.
    pub file: String,
}

impl<'s> ObjectInfo<'s> {
    fn from_object(kind: &'s Kind, object: Value) -> Self {
        Self {
            kind,
            namespace: meta::namespace(&object).to_owned(),
            name: meta::name(&object).to_owned(),
            object,
            file: String::new(),
        }
    }

    /// Returns the name for output, such as "pod/a".
    pub fn display_name(&self) -> String {
        self.kind.display_name(&self.name)
    }
}

/// Parses positional resource arguments, expanding categories such as `all`.
pub async fn parse_args<'s>(
    session: &'s Session,
    args: &[String],
) -> anyhow::Result<Vec<ResourceRef<'s>>> {
    let mut refs = Vec::new();
    if args.iter().any(|arg| arg.contains('/')) {
        for arg in args {
            let (kind, name) = arg.split_once('/').ok_or_else(|| {
                anyhow::anyhow!(
                    "there is no need to specify a resource type as a separate argument when \
                     passing arguments in resource/name form (here {arg:?})"
                )
            })?;
            anyhow::ensure!(
                !kind.is_empty() && !name.is_empty() && !name.contains('/'),
                "arguments in resource/name form must have a single resource and name"
            );
            refs.push(ResourceRef::One(session.kind(kind).await?, name.to_owned()));
        }
        return Ok(refs);
    }

    let Some((types, names)) = args.split_first() else { return Ok(refs) };
    // Reject empty names, as in `delete pod "$POD"` with POD unset.
    anyhow::ensure!(names.iter().all(|name| !name.is_empty()), EMPTY_NAME_MESSAGE);

    let mut selected = Vec::new();
    for arg in types.split(',') {
        let all = session.kinds().await?;
        let in_category =
            all.iter().filter(|kind| kind.categories.iter().any(|category| category == arg));
        let in_category: Vec<&Kind> = in_category.collect();
        match in_category.is_empty() {
            true => selected.push(session.kind(arg).await?),
            false => selected.extend(in_category),
        }
    }

    for kind in selected {
        match names {
            [] => refs.push(ResourceRef::All(kind)),
            names => refs.extend(names.iter().map(|name| ResourceRef::One(kind, name.clone()))),
        }
    }
    Ok(refs)
}

impl ObjectSelectionArgs {
    /// Returns whether the arguments name individual objects, not just types.
    pub fn has_names(&self) -> bool {
        self.args.len() > 1 || self.args.iter().any(|arg| arg.contains('/'))
    }

    /// Returns list options with the label and field selectors.
    pub fn options(&self) -> ListOptions {
        ListOptions {
            label_selector: self.selector.clone(),
            field_selector: self.field_selector.clone(),
            ..ListOptions::default()
        }
    }

    /// Reads the manifests that match the label selector.
    pub async fn manifests<'s>(
        &self,
        session: &'s Session,
        files: &Files,
    ) -> anyhow::Result<Vec<ObjectInfo<'s>>> {
        anyhow::ensure!(
            self.field_selector.is_empty(),
            "--field-selector cannot be combined with -f or -k"
        );
        matching_manifests(session, files, &self.selector).await
    }

    /// Fetches the selected objects. A resource type without object names requires a selector or `--all`.
    pub async fn find<'s>(
        &self,
        session: &'s Session,
        files: &Files,
        all: bool,
        all_namespaces: bool,
    ) -> anyhow::Result<Vec<ObjectInfo<'s>>> {
        if files.is_given() {
            anyhow::ensure!(
                self.args.is_empty(),
                "resource arguments cannot be combined with --filename"
            );
            let mut found = self.manifests(session, files).await?;
            for info in &mut found {
                let target = session.target(info.kind, &info.namespace, &info.name);
                info.object = session.get(&target).await?;
            }
            return Ok(found);
        }

        anyhow::ensure!(
            !self.args.is_empty(),
            "no resources specified: use TYPE NAME, TYPE/NAME or -f FILE"
        );
        let has_selector = all || !self.selector.is_empty() || !self.field_selector.is_empty();
        let namespace = if all_namespaces { "" } else { session.namespace.as_str() };

        let mut found = Vec::new();
        for part in parse_args(session, &self.args).await? {
            match part {
                ResourceRef::One(kind, name) => {
                    anyhow::ensure!(
                        self.selector.is_empty() && !all,
                        "name cannot be provided when a selector or --all is specified"
                    );
                    let object = session.get(&session.target(kind, namespace, &name)).await?;
                    found.push(ObjectInfo::from_object(kind, object));
                }
                ResourceRef::All(kind) => {
                    anyhow::ensure!(
                        has_selector,
                        "resource(s) were provided, but no name was specified"
                    );
                    let target = session.target(kind, namespace, "");
                    let (objects, _) = session.list(kind, &target, &self.options()).await?;
                    found.extend(
                        objects.into_iter().map(|object| ObjectInfo::from_object(kind, object)),
                    );
                }
            }
        }
        Ok(found)
    }
}

/// Like [`from_files`], for the manifests whose own labels match `selector`.
pub async fn matching_manifests<'s>(
    session: &'s Session,
    files: &Files,
    selector: &str,
) -> anyhow::Result<Vec<ObjectInfo<'s>>> {
    let selector = Selector::parse(selector).map_err(anyhow::Error::msg)?;

    let mut found = from_files(session, files).await?;
    found.retain(|info| selector.matches(meta::labels(&info.object)));
    Ok(found)
}

/// Reads the objects in manifest files, and defaults their namespace.
pub async fn from_files<'s>(
    session: &'s Session,
    files: &Files,
) -> anyhow::Result<Vec<ObjectInfo<'s>>> {
    let mut found = Vec::new();
    let objects = manifests::read(files).await?;
    let kinds: Vec<Kind> =
        objects.iter().flat_map(|(_, object)| pending_crds::kinds_defined_by_crd(object)).collect();
    // Here, so that a server that does not answer is not reported below as a kind that is missing.
    if !objects.is_empty() {
        session.discover_with_extra_kinds(kinds).await?;
    }

    for (file, object) in objects {
        let kind = session.kind_of(&object).await.map_err(|error| {
            let name = meta::name(&object);
            let namespace = meta::namespace(&object);
            anyhow::anyhow!(
                "resource mapping not found for name: {name:?} namespace: {namespace:?} from \
                 {file:?}: {error}\nensure CRDs are installed first"
            )
        })?;

        let mut info = ObjectInfo { file, ..ObjectInfo::from_object(kind, object) };
        if kind.namespaced {
            if info.namespace.is_empty() {
                info.namespace = session.namespace.clone();
            } else if session.namespace_is_explicit && info.namespace != session.namespace {
                anyhow::bail!(
                    "the namespace from the provided object {:?} does not match the namespace \
                     {:?}. You must pass '--namespace={}' to perform this operation.",
                    info.namespace,
                    session.namespace,
                    info.namespace
                );
            }
            meta::set(&mut info.object, &["metadata", "namespace"], info.namespace.as_str());
        }
        found.push(info);
    }

    // Order custom resources after the CRDs that define them.
    found.sort_stable_by_key(|info| pending_crds::is_pending(info.kind));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::kubeconfig::Access;

    #[tokio::test]
    async fn empty_name_is_rejected() {
        // The arguments are rejected before any request, so no server is needed.
        let access = Access { server: "https://127.0.0.1:1".to_owned(), ..Access::default() };
        let session = Session::new(&access, None, None).unwrap();
        for args in [["pod", ""].as_slice(), &["nodes", "a", ""]] {
            let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
            let error = parse_args(&session, &args).await.err().unwrap();
            assert_eq!(error.to_string(), EMPTY_NAME_MESSAGE);
        }
    }
}
