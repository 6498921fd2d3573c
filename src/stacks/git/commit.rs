//! Loads one commit on a node, checks what it asks for, builds its images, and submits it.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use serde_json::json;

use super::follower::{Follower, passing};
use crate::client::{DeleteOptions, Target};
use crate::compose::access;
use crate::compose::project::stored::Edits;
use crate::compose::submission::{Draft, PrivateData};
use crate::model::shared_images::{RBAC_GROUP, RBAC_RESOURCE};
use crate::model::stack::git::{
    Approval, BuildNotes, BuiltImage, Commit, GitState, GitStatus, SubmittedCommit,
};
use crate::model::stack::git_calls::{Build, Built, Call, Failure, Load, Loaded, Reply};
use crate::model::stack::images::familiar_name;
use crate::model::stack::kind::{Revision, Stack, StackSpec};
use crate::model::stack::parts::{Parts, PartsError};
use crate::model::stack::requests::{RequestError, Requests};
use crate::object::annotations::STACK_LABEL;
use crate::object::meta;
use crate::reconcile::Object;
use crate::stacks::error::Error;
use crate::stacks::objects::{PVC, label};
use crate::stacks::scope::{Author, Scope, if_found};
use crate::stdx::crypto::sha256_hex;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The status has the approved and the waiting access, and must fit into one object.
const ACCESS_BYTES_MAX: usize = 100_000;
const SUBJECT_LENGTH_MAX: usize = 100;

fn refused(message: String) -> Failure {
    Failure { message, ..Failure::default() }
}

fn git_of(stack: &Stack) -> GitStatus {
    stack.status.git.as_deref().cloned().unwrap_or_default()
}

fn requests(author: &Author) -> Requests<'_> {
    let Scope { name, namespace, .. } = &author.scope;
    Requests { client: author.client(), name, namespace }
}

impl Follower {
    /// Takes a commit as far as it can go, and notes that in the status. The caller notes a failure.
    pub(super) async fn deploy(&self, id: &str) -> Reply<()> {
        // A person may change the variables meanwhile. The builds that they do not affect are kept.
        while !self.try_to_deploy(id).await? {}
        Ok(())
    }

    /// Returns false if the commit must be loaded again.
    async fn try_to_deploy(&self, id: &str) -> Reply<bool> {
        let basis = self.until_idle().await?;
        let author = self.author().await?;
        let load = self.question(&author, &basis, id).await?;
        let (loaded, commit) = self.load(&load).await?;

        let git = git_of(&basis);
        let mut notes: BuildNotes = match &git.builds {
            Some(parts) => self.read_if_whole(&author, parts).await?.unwrap_or_default(),
            None => BuildNotes::default(),
        };
        notes.images.retain(|service, built| loaded.builds.get(service) == Some(&built.inputs));
        if notes.images.len() == loaded.builds.len() && self.is_same(&git, &loaded, &notes).await? {
            return Ok(true);
        }

        let Some(access) = self.check_access(&git, &loaded, id).await? else { return Ok(true) };
        let built = self.build(&author, &load, &loaded, &mut notes).await;
        self.store_notes(&git, &notes).await?;
        built?;
        if self.is_same(&git, &loaded, &notes).await? {
            return Ok(true);
        }

        let latest = self.until_idle().await?;
        if latest.status.variables_source() != basis.status.variables_source() {
            return Ok(false);
        }

        // The user's access may have ended during the builds.
        let author = self.author().await?;
        let data = requests(&author).store(&latest, &loaded.data).await;
        let spec = StackSpec {
            private_data: Some(data.map_err(failure_of_request)?),
            commit: Some(commit),
            builds: image_names(&notes),
            prune: true,
            new_volumes: git.new_volumes,
            ..loaded.spec.clone()
        };
        let submitted = requests(&author).submit(&latest, spec).await;
        let Some(submitted) = submitted.map_err(failure_of_request)? else { return Ok(false) };

        let submitted = SubmittedCommit {
            generation: submitted.generation(),
            digest: digest(&loaded, &notes),
            failure: String::new(),
        };
        let noted = self.update(|git| {
            git.submitted = Some(submitted.clone());
            git.state = GitState::Deploying;
            git.message.clear();
            git.new_volumes = false;
            // Access that a commit gives up needs another approval to return.
            git.approved.clone_from(&access);
        });
        noted.await.map(|_git| true)
    }

    /// Returns `None` if somebody has deleted the Secrets.
    async fn read_if_whole<T: serde::de::DeserializeOwned>(
        &self,
        author: &Author,
        parts: &Parts,
    ) -> Reply<Option<T>> {
        match parts.read(author.client(), &self.scope.namespace).await {
            Err(PartsError::Damaged(_)) => Ok(None),
            read => read.map(Some).map_err(|error| failure_of_request(error.into())),
        }
    }

    /// Returns what a node needs to load a commit with the stack's variables.
    async fn question(&self, author: &Author, stack: &Stack, id: &str) -> Reply<Load> {
        let mut history = stack.status.history.iter();
        let latest = history.rfind(|revision| revision.private_data.is_some());
        let parts = match stack.status.variables_source() {
            Some(parts) => Some(parts.clone()),
            None => requests(author).left_behind().await.map_err(passing)?,
        };
        let data: Option<PrivateData> = match &parts {
            Some(parts) => self.read_if_whole(author, parts).await?,
            None => None,
        };

        // A value that an earlier commit has set is gone once the repository lacks it.
        let source = data.unwrap_or_default().source;
        let variables = match latest.is_some_and(|latest| latest.commit.is_some()) {
            true => source.not_from_files(),
            false => source.variables.clone(),
        };
        let has_commit = |own: &Revision| own.commit.is_some() && own.record.is_some();
        let has_local_variables =
            !source.is_detached() && !stack.status.history.iter().any(has_commit);

        let git = git_of(stack);
        let mut edits = source.edits;
        for parts in &git.variables {
            edits.extend(self.read_if_whole::<Edits>(author, parts).await?.unwrap_or_default());
        }

        let source = self.source.clone();
        Ok(Load {
            remote: self.remote(&git).await?,
            commit: id.to_owned(),
            path: source.path,
            files: source.files,
            profiles: source.profiles,
            proxy_routes: source.proxy_routes,
            public_routes: source.public_routes,
            stack: self.scope.name.clone(),
            stack_uid: stack.uid().to_owned(),
            spec: StackSpec {
                sites: source.sites,
                storage_class: source.storage_class,
                volume_size: source.volume_size,
                start_timeout_seconds: source.start_timeout_seconds,
                ..StackSpec::default()
            },
            variables: json!(variables),
            has_local_variables,
            edits,
        })
    }

    /// Loads a commit, and notes its subject even if it is broken.
    async fn load(&self, load: &Load) -> Reply<(Loaded, Commit)> {
        let result = self.call::<Loaded>(&Call::Load(Box::new(load.clone()))).await;
        let subject =
            result.as_ref().map_or_else(|failure| &failure.subject, |loaded| &loaded.subject);
        let subject = subject.chars().filter(|letter| !letter.is_control());
        let commit =
            Commit { id: load.commit.clone(), subject: subject.take(SUBJECT_LENGTH_MAX).collect() };
        self.update(|git| git.commit = Some(commit.clone())).await?;

        // Nobody would see Compose's warning before a database starts with an empty password.
        let loaded = result?;
        let missing =
            loaded.missing_variables.iter().filter(|name| !load.edits.contains_key(*name));
        let missing_variables = BTreeSet::from_iter(missing.cloned());
        if !missing_variables.is_empty() {
            return Err(Failure { missing_variables, ..Failure::default() });
        }
        Ok((loaded, commit))
    }

    /// Returns whether the project is the one that was last submitted. The commit then shares its outcome.
    async fn is_same(&self, git: &GitStatus, loaded: &Loaded, notes: &BuildNotes) -> Reply<bool> {
        if git.submitted.as_ref().is_none_or(|last| last.digest != digest(loaded, notes)) {
            return Ok(false);
        }

        let noted = self.update(|git| {
            git.message = git.submitted.clone().unwrap_or_default().failure;
            git.state = if git.message.is_empty() { GitState::Current } else { GitState::Failed };
        });
        noted.await.map(|_git| true)
    }

    /// Returns the commit's access to the host, or `None` if some of that now waits for approval.
    async fn check_access(
        &self,
        git: &GitStatus,
        loaded: &Loaded,
        id: &str,
    ) -> Reply<Option<BTreeSet<String>>> {
        let Scope { name, namespace, .. } = self.scope.clone();
        let claims = self.scope.select(&[PVC], "").await?;
        let foreign = claims.iter().filter(|claim| label(claim, STACK_LABEL) != name);
        let foreign = BTreeSet::from_iter(foreign.map(|claim| meta::name(claim).to_owned()));

        let spec = loaded.spec.clone();
        let data = loaded.data.clone();
        let listed = spawn_blocking(move || {
            let data = serde_json::from_value(data).ok();
            let data = anyhow::Context::context(data, "the node's answer cannot be read")?;
            let draft = Draft::new([&name, &namespace], &spec, data, &[])?;
            anyhow::Ok(access::list(&draft, &draft.render()?.0, &foreign))
        });
        let access = listed.await.map_err(passing)?.map_err(Error::from)?;
        if access.iter().map(String::len).sum::<usize>() > ACCESS_BYTES_MAX {
            return Err(refused("it asks for more access than a person can review".to_owned()));
        }

        let mut approved = git.approved.clone();
        approved.extend(
            git.approval
                .iter()
                .filter(|given| given.commit == id)
                .flat_map(|given| given.access.clone()),
        );
        let added = &access - &approved;

        let waiting =
            (!added.is_empty()).then(|| Approval { commit: id.to_owned(), access: added });
        let noted = self.update(|git| {
            git.approved.clone_from(&approved);
            git.approval = None;
            git.waiting.clone_from(&waiting);
            if waiting.is_some() {
                git.state = GitState::NeedsApproval;
            }
        });
        noted.await.map(|_git| waiting.is_none().then_some(access))
    }

    /// Builds the images that `notes` or the cluster lack.
    async fn build(
        &self,
        author: &Author,
        load: &Load,
        loaded: &Loaded,
        notes: &mut BuildNotes,
    ) -> Reply<()> {
        if loaded.builds.is_empty() {
            *notes = BuildNotes::default();
            return Ok(());
        }
        notes.log.clear();
        notes.commit.clone_from(&load.commit);
        if !author.may("create", RBAC_GROUP, RBAC_RESOURCE).await? {
            let text = "building its images needs the permission for `ctl image push`";
            return Err(refused(text.to_owned()));
        }

        let Scope { namespace, context, .. } = &self.scope;
        let present = context.pushed_images.usable_in(namespace).await.map_err(passing)?;
        let present = BTreeSet::from_iter(present.iter().map(|image| familiar_name(&image.name)));
        notes.images.retain(|_, built| present.contains(familiar_name(&built.name)));

        for (service, inputs) in &loaded.builds {
            if notes.images.contains_key(service) {
                continue;
            }
            let noted = self.update(|git| {
                git.state = GitState::Building;
                git.message = format!("{service}: building");
            });
            noted.await?;

            let pull_secrets = self.pull_secrets().await?;
            let build = Build { load: load.clone(), service: service.clone(), pull_secrets };
            let built = self.call::<Built>(&Call::Build(Box::new(build))).await;
            let built = built.inspect_err(|failure| notes.log.clone_from(&failure.log))?;

            context.pushed_images.adopt(namespace, &built).await.map_err(passing)?;
            let image = BuiltImage { name: built.name, inputs: inputs.clone() };
            notes.images.insert(service.clone(), image);
        }
        Ok(())
    }

    /// Returns the pull secrets that admission gives to the stack's pods.
    async fn pull_secrets(&self) -> Reply<Vec<Secret>> {
        let scope = &self.scope;
        let account = scope.get::<ServiceAccount>(&scope.namespace, "default").await?;

        let mut secrets = Vec::new();
        for reference in account.and_then(|account| account.image_pull_secrets).unwrap_or_default()
        {
            secrets.extend(scope.get::<Secret>(&scope.namespace, &reference.name).await?);
        }
        Ok(secrets)
    }

    /// Replaces the notes of `earlier`. No deployment may follow that would collect those.
    async fn store_notes(&self, earlier: &GitStatus, notes: &BuildNotes) -> Reply<()> {
        let is_empty = *notes == BuildNotes::default();
        if is_empty && earlier.builds.is_none() {
            return Ok(());
        }

        let parts =
            if is_empty { None } else { Some(self.scope.write_record(notes.clone()).await?) };
        self.update(|git| git.builds.clone_from(&parts)).await?;

        for name in earlier.builds.iter().flat_map(Parts::secret_names) {
            let target = Target::object(&Secret::gvr(), &self.scope.namespace, &name);
            let deleted = self.scope.client().delete(&target, &DeleteOptions::default()).await;
            if_found(deleted).map_err(passing)?;
        }
        Ok(())
    }
}

fn failure_of_request(error: RequestError) -> Failure {
    match error {
        RequestError::Api(status)
        | RequestError::Storing(status)
        | RequestError::Parts(PartsError::Api(status)) => {
            Error::of_request("cannot submit it", status).into()
        }
        other => refused(other.to_string()),
    }
}

fn image_names(notes: &BuildNotes) -> BTreeMap<String, String> {
    notes.images.iter().map(|(service, built)| (service.clone(), built.name.clone())).collect()
}

fn digest(loaded: &Loaded, notes: &BuildNotes) -> String {
    sha256_hex(json!([loaded.digest, image_names(notes)]).to_string())
}
