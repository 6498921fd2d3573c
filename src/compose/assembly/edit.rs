//! Loads a stack's stored files again, with other variables, other text or other sites.
//!
//! An edit that the stack could not follow is an error or has a warning. It is never silently left out.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use anyhow::{Result, bail, ensure};

use super::{Settings, Submission, files, with_routes};
use crate::compose::project;
use crate::compose::project::model::Project;
use crate::compose::project::stored::{Edits, Source};
use crate::compose::record::Record;
use crate::compose::routes::Request;
use crate::compose::submission::{Draft, PrivateData};
use crate::model::stack::kind::StackSpec;
use crate::model::stack::staging::CopyStatus;

/// What an edit starts from: a revision's spec and private data. A new stack's spec has no project.
pub(crate) struct Basis {
    pub spec: StackSpec,
    pub data: PrivateData,
    /// What the stack is a staging copy of.
    pub copy: Option<CopyStatus>,
}

#[derive(Default)]
pub(crate) struct Edit {
    pub variables: Edits,
    /// The new text of Compose files, by the names that [`Source::compose_texts`] gives them.
    pub files: BTreeMap<String, String>,
    /// Replaces the values of `--host`.
    pub sites: Option<Vec<String>>,
    /// Has the meaning of `--public-routes`.
    pub are_routes_public: bool,
}

/// An edit that has been checked, and can be submitted.
pub(crate) struct Edited {
    pub project: Project,
    /// It has all warnings, also those of the project.
    pub submission: Submission,
    /// The result of a conversion that knows nothing of the cluster, and the warnings of that conversion.
    pub record: Record,
    pub conversion_warnings: Vec<String>,
}

impl Basis {
    /// Returns the source with an edit's text. Fails if the edit names a file that the stack lacks.
    pub(crate) fn source_with(&self, edit: &Edit) -> Result<Source> {
        let mut source = self.data.source.clone();
        for (name, text) in &edit.files {
            ensure!(source.replace_text(name, text), "the stack has no Compose file {name:?}");
        }
        Ok(source)
    }

    /// `names` has the stack's name and its namespace.
    pub(crate) fn edit(&self, names: [&str; 2], edit: &Edit) -> Result<Edited> {
        let before = self.project_before()?;
        let source = self.source_with(edit)?;
        let has_new_text = source != self.data.source || self.spec.project.is_none();
        let (project, mut submission) = self.reload(&source, edit)?;

        let Submission { spec, data, warnings } = &mut submission;
        warnings.extend(project.warnings());
        warnings.extend(self.check_variables(edit, &data.source, has_new_text)?);
        warnings.extend(keep_builds(spec, [&before, &project], has_new_text)?);
        self.check_no_new_file(&project)?;

        // `--scale` would otherwise override a number that the edit has changed.
        spec.scale.retain(|name, _| {
            let replicas = |own: &Project| Some(own.services.get(name)?.deploy.replicas);
            replicas(&project) == replicas(&before)
        });
        if has_new_text || spec.sites != self.spec.sites {
            // The deployment before may have failed before it could remove its services.
            spec.prune = self.spec.prune;
            warnings.extend(deploy_all(spec, [&before, &project], &data.source));
        }
        if has_new_text {
            spec.commit = None;
            self.keep_unused_variables(&mut data.source);
        }
        data.source.is_edited = self.data.source.is_edited || has_new_text;

        data.files.clone_from(&self.data.files);
        data.proxy_files.clone_from(&self.data.proxy_files);
        let draft = Draft::separated(names, spec, data.clone(), &[], self.copy.as_ref())?;
        let (record, conversion_warnings) = draft.render()?;
        Ok(Edited { project, submission, record, conversion_warnings })
    }

    /// Returns the project without an edit. Fails if the stored files do not give the spec.
    fn project_before(&self) -> Result<Project> {
        if self.spec.project.is_none() {
            return Ok(Project::default());
        }

        let (project, same) = self.reload(&self.data.source, &Edit::default())?;
        ensure!(
            same.spec == for_variables(self.spec.clone()),
            "the Stack object has been edited since its files were deployed; deploy them again first"
        );
        Ok(project)
    }

    fn reload(&self, source: &Source, edit: &Edit) -> Result<(Project, Submission)> {
        let (mut project, source) = project::reload(source, edit.variables.clone())?;

        let PrivateData { proxy, proxy_files, .. } = &self.data;
        let sites = edit.sites.as_ref().unwrap_or(&self.spec.sites);
        let routes = &Request {
            added: sites.iter().map(|site| site.parse()).collect::<Result<_, _>>()?,
            removed: Vec::new(),
            uses_proxy_routes: Some(proxy.is_some()),
            are_routes_public: edit.are_routes_public || self.data.are_routes_public(),
        };
        let read = |path: &Path| {
            proxy_files.get(path).cloned().ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
        };

        let settings = Settings { spec: for_variables(self.spec.clone()), routes, deployed: &[] };
        let submission = with_routes(&mut project, source, &read, settings)?;
        Ok((project, submission))
    }

    /// Fails if an edit has a variable that nothing uses. New text may have dropped the variable on purpose,
    /// so that gives only a warning.
    fn check_variables(&self, edit: &Edit, new: &Source, is_new: bool) -> Result<Vec<String>> {
        let known = self.data.source.variable_names();
        let mut warnings = Vec::new();
        for name in edit.variables.keys() {
            if known.contains(name.as_str()) || new.used.contains(name) {
                continue;
            }

            let text = format!(
                "the project does not use a variable {name}; refer to it in the Compose file as \
                 ${{{name}}}, and deploy that"
            );
            ensure!(is_new, "{text}");
            warnings.push(text);
        }
        Ok(warnings)
    }

    /// Keeps the values that new text no longer refers to. The data of a removed service may still need them.
    fn keep_unused_variables(&self, new: &mut Source) {
        for (name, value) in &self.data.source.variables.project {
            if !new.used.contains(name) && !new.edits.contains_key(name) {
                new.variables.project.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
    }

    /// The cluster has only the files that the project mounted when it was deployed.
    fn check_no_new_file(&self, project: &Project) -> Result<()> {
        let mut paths = files::copied_paths(project).into_iter();
        let Some(path) = paths.find(|path| !self.data.files.contains_key(path)) else {
            return Ok(());
        };

        if self.data.source.is_detached() {
            bail!(
                "the project would mount {}, which the cluster does not have; give the secret or \
                 config its text with `content`, or name a variable with `environment`",
                self.data.source.name_of(&path)
            );
        }
        bail!(
            "the project would then mount {}, which the cluster does not have; make this change on \
             the machine that has that path, and deploy from there",
            path.display()
        );
    }
}

/// Returns a spec without the flags that were meant for one deployment.
fn for_variables(spec: StackSpec) -> StackSpec {
    StackSpec {
        prune: false,
        pull: None,
        new_volumes: false,
        renew_anonymous_volumes: false,
        no_start: false,
        force_recreate: false,
        unattended: false,
        variables_only: true,
        ..spec
    }
}

/// Lets a spec deploy all services, and remove those that the files no longer have. Returns a warning if the
/// last deployment was one of chosen services.
fn deploy_all(
    spec: &mut StackSpec,
    [before, project]: [&Project; 2],
    source: &Source,
) -> Option<String> {
    let was_partial = !spec.services.is_empty()
        && before.services.keys().any(|name| !spec.services.contains(name));

    spec.variables_only = false;
    spec.no_deps = false;
    spec.prepares_only = false;
    spec.prune |= before.services.keys().any(|name| !project.services.contains_key(name));
    spec.services.clear();
    if spec.prune && source.declared_services.len() > project.services.len() {
        // A deployment of named services prunes none that the files still have in another profile.
        spec.services.extend(project.services.keys().cloned());
    }

    let text = "the last deployment named only some services, and this one deploys all";
    was_partial.then(|| text.to_owned())
}

/// Keeps the images that have been built, because an edit builds nothing. Returns warnings.
fn keep_builds(
    spec: &mut StackSpec,
    [before, project]: [&Project; 2],
    has_new_text: bool,
) -> Result<Vec<String>> {
    let services = &project.services;
    spec.builds.retain(|name, _| services.get(name).is_some_and(|own| own.build.is_some()));

    let mut warnings = Vec::new();
    for (name, service) in services.iter().filter(|(_, service)| service.build.is_some()) {
        let is_built = spec.builds.contains_key(name);
        let [old, new] = [before, project].map(|own| &own.document["services"][name]["build"]);
        let location = project.locate(&["services", name, "build"]);

        match &service.image {
            _ if old == new || !(is_built || has_new_text) => {}
            _ if !has_new_text => warnings.push(format!(
                "{name} keeps its image until a `deploy` builds it with the new values"
            )),
            Some(image) if !is_built => {
                warnings.push(format!("{location}: nothing is built here, so {image} is pulled"));
            }
            _ => bail!(
                "{location}: a build needs the project's files; name an `image` instead, or deploy \
                 from Git or with `ctl stack deploy`"
            ),
        }
    }
    Ok(warnings)
}
