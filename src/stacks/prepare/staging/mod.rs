//! Prepares the first revision of a staging copy, and checks that every later one stays apart.
//!
//! The author reads the original, so nobody gets a credential or data that they could not read. The original
//! is never written to. Each step can be repeated, and so a new leader goes on where the former one stopped.
//!
//! | module | purpose |
//! |---|---|
//! | [`data`] | creates the copy's PVCs, and has them filled |
//! | [`supplies`] | copies the pushed images, and the Secrets that the project does not have itself |

mod data;
mod supplies;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::source::Submitted;
use super::{Preparation, Prepared};
use crate::client::ListOptions;
use crate::compose::record::Record;
use crate::compose::routes::HostFlag;
use crate::compose::submission::PrivateData;
use crate::model::network_policy::DISABLED_SLICE;
use crate::model::stack::command;
use crate::model::stack::kind::{Outcome, Rollout, Stack, StackSpec};
use crate::model::stack::staging::{CopyRequest, CopyStatus, Original, Switch};
use crate::object::annotations::STACK_LABEL;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Value, meta};
use crate::reconcile::Object;
use crate::stacks::error::{Error, Result};
use crate::stacks::objects::{POLICY, PVC, ROUTES, image, items, label};
use crate::stacks::plan::routes::by_service;
use crate::stacks::scope::{Author, Scope};
use crate::stacks::staging::policy_name;

/// The revision that is copied.
struct Source {
    /// The copy's author, in the original's namespace.
    author: Author,
    revision: u32,
    record: Record,
    data: PrivateData,
}

fn refuse<T>(text: String) -> Result<T> {
    Err(Error::Refused(text))
}

fn name_is_taken(what: &str) -> Error {
    Error::Refused(format!(
        "{what} exists already, and a copy replaces nothing; choose another name"
    ))
}

impl Preparation<'_> {
    /// Returns the copy's first revision, once its data is in place.
    pub(super) async fn copy_original(
        &mut self,
        request: &CopyRequest,
        rollout: &Rollout,
    ) -> Result<Prepared> {
        self.check_request(request)?;
        let source = self.read_original(request, rollout).await?;
        let mut submitted = submission_for(request, &source)?;

        // All that can be refused without the data is refused before the original's services are paused.
        let mut planned = self.render_copy(&submitted, &source).await?.record;
        self.check_separation(&planned).await?;
        self.copy_secrets(&source, &planned).await?;
        self.check_leftovers(&source, &planned).await?;
        let services = Vec::from_iter(planned.services.keys().cloned());
        self.validate(&planned, &services, &mut Vec::new()).await?;
        self.share_images(&source).await?;

        let note = self.clone_data(&source, &mut planned).await?;
        self.claims = self.scope().select(&[PVC], "").await?;
        submitted.copy = planned.copy.map(|original| CopyStatus { original, ..Default::default() });
        submitted.spec.private_data =
            Some(self.scope().write_record(submitted.data.clone()).await?);

        let mut prepared = self.render_copy(&submitted, &source).await?;
        prepared.found.private_data = submitted.spec.private_data;
        prepared.found.notes.insert(0, note);
        let change = format!("copy of revision {} of {}", source.revision, request.name);
        prepared.found.changes.push(change);
        Ok(prepared)
    }

    fn check_request(&self, request: &CopyRequest) -> Result<()> {
        let Scope { name, namespace, .. } = self.scope();
        let spec = &self.stack.spec;
        let plain = StackSpec {
            request: spec.request.clone(),
            copy: spec.copy.clone(),
            ..StackSpec::default()
        };

        if *spec != plain {
            refuse("spec.copy takes the original's settings; remove the other fields".to_owned())
        } else if request.namespace == *namespace {
            refuse(format!(
                "a copy needs another namespace than {namespace}, which has the original"
            ))
        } else if !self.stack.status.copy.as_ref().is_some_and(|copy| copy.pending) {
            Err(name_is_taken(&format!("the stack {name} or its data")))
        } else {
            Ok(())
        }
    }

    async fn read_original(&self, request: &CopyRequest, rollout: &Rollout) -> Result<Source> {
        let CopyRequest { namespace, name, .. } = request;
        let scope =
            Scope { namespace: namespace.clone(), name: name.clone(), ..self.scope().clone() };
        let author = scope.author(&rollout.author).await?;

        // This comes first, so that the other messages tell nothing to a user without access.
        if !(author.may("get", "", "secrets").await? && author.may("create", "", "pods").await?) {
            return refuse(format!(
                "to copy {name}, {} must be allowed to read Secrets and to create pods in the \
                 namespace {namespace}",
                rollout.author.user
            ));
        }

        let stack = find_original(&scope).await?;
        let latest = stack.status.latest_accepted();
        let Some(latest) = latest.filter(|latest| latest.outcome == Outcome::Succeeded) else {
            return refuse(format!(
                "the latest deployment of {name} has not succeeded, so its data may belong to no \
                 revision; wait for it, or roll it back"
            ));
        };
        if stack.status.copy.is_some() {
            return refuse(format!("{name} is a copy itself; copy its original"));
        }

        let parts = latest.record.clone().unwrap_or_default();
        let record: Record = author.read(&parts).await?;
        let data = match &latest.private_data {
            Some(parts) => author.read(parts).await?,
            None => PrivateData::default(),
        };
        Ok(Source { author, revision: latest.number, record, data })
    }

    /// Converts the project, and gives it the images of the original.
    async fn render_copy(&self, submitted: &Submitted, source: &Source) -> Result<Prepared> {
        let mut prepared = self.render_submitted(submitted.clone(), None).await?;
        let record = &mut prepared.record;
        record.images.clone_from(&source.record.images);

        let running = source.record.services.iter().filter(|(_, service)| !service.is_dormant);
        for (name, theirs) in running {
            let is_left_out = record.copy.iter().any(|copy| copy.without.contains(name));
            let is_same = record.services.get(name).is_some_and(|own| {
                !theirs.is_outdated && image(&own.manifest) == image(&theirs.manifest)
            });
            if !(is_same || is_left_out) {
                return refuse(format!(
                    "{name} does not run as the latest files of {} describe it; deploy all its \
                     services, and give each an `image` if you pass --no-build",
                    source.author.scope.name
                ));
            }
        }
        Ok(prepared)
    }

    /// Fails if a revision would let a copy reach its original or the outside.
    pub(super) async fn check_separation(&self, record: &Record) -> Result<()> {
        let Some(original) = &record.copy else {
            return match &self.stack.status.copy {
                Some(copy) => refuse(format!(
                    "this stack is a copy of {}, and that revision is not separated from it",
                    copy.original.name
                )),
                None => Ok(()),
            };
        };

        self.check_hosts(original, record).await?;
        if Switch::Outgoing.is_asked_for(self.stack) {
            return Ok(());
        }

        let scope = self.scope();
        if scope.get::<EndpointSlice>(SYSTEM_NAMESPACE, DISABLED_SLICE).await?.is_some() {
            let text = "the cluster cannot close a copy's outgoing connections, because its \
                        masters run with `--disable network-policy`; start them without that";
            return refuse(text.to_owned());
        }

        // Policies add up. One that a user adds later is a choice, like `stack allow`.
        if self.stack.status.latest_accepted().is_some() {
            return Ok(());
        }
        let policies = scope.select(&[POLICY], "").await?;
        match policies.iter().find(|policy| self.may_open(policy)) {
            Some(policy) => refuse(format!(
                "the NetworkPolicy {} may open the copy's outgoing connections; delete it, or use \
                 another namespace",
                meta::name(policy)
            )),
            None => Ok(()),
        }
    }

    fn may_open(&self, policy: &Value) -> bool {
        let selected = &policy["spec"]["podSelector"]["matchLabels"];
        let stack = selected[STACK_LABEL].as_str();
        let scope = self.scope();
        let is_own =
            label(policy, STACK_LABEL) == scope.name || meta::name(policy) == policy_name(scope);

        let may_select = stack.is_none_or(|stack| stack == scope.name);
        may_select && !is_own && !items(&policy["spec"]["egress"]).is_empty()
    }

    async fn check_hosts(&self, original: &Original, record: &Record) -> Result<()> {
        let scope = Scope { namespace: original.namespace.clone(), ..self.scope().clone() };
        let routes = scope.select(&ROUTES, "").await?;
        let taken = by_service(&routes).into_values().flatten();
        let taken = BTreeSet::from_iter(taken.map(|backend| backend.host));

        let flags = record.spec.iter().flat_map(|spec| &spec.sites);
        let flags = flags.filter_map(|text| Some(text.parse::<HostFlag>().ok()?.host));
        let mut hosts = flags.chain(record.sites.iter().map(|site| site.host.clone()));
        match hosts.find(|host| taken.contains(host)) {
            Some(host) => refuse(format!(
                "{host} is a site of the original, {}; give the copy another name with --host",
                original.name
            )),
            None => Ok(()),
        }
    }
}

async fn find_original(scope: &Scope) -> Result<Stack> {
    let Scope { name, namespace, .. } = scope;
    let all = scope.list_of::<Stack>(namespace, &ListOptions::default()).await?;
    let found = all.into_iter().find(|stack| stack.stack_name() == name && !stack.is_deleting());
    found.ok_or_else(|| {
        Error::Refused(format!("there is no stack {name:?} in the namespace {namespace}"))
    })
}

/// Returns what a client would have submitted for the copy. It names each field that it takes from the
/// original, so that the copy inherits no request, and no link to a Git branch.
fn submission_for(request: &CopyRequest, source: &Source) -> Result<Submitted> {
    let Some(spec) = source.record.spec.clone() else {
        let deploy = command("deploy", &request.name, &request.namespace);
        return refuse(format!("the cluster does not have the stack's files; run `{deploy}` once"));
    };
    let running = source.record.services.iter().filter(|(_, service)| !service.is_dormant);
    let running = BTreeSet::from_iter(running.map(|(name, _)| name.clone()));
    if let Some(name) = request.without.difference(&running).next() {
        return refuse(format!("--without: {} has no service {name:?}", request.name));
    }

    let flags = flags_for(request, &spec, &source.data)?;
    let original = Original {
        namespace: request.namespace.clone(),
        name: request.name.clone(),
        without: request.without.clone(),
        hosts: flags.iter().map(|flag| flag.host.clone()).collect(),
        ..Original::default()
    };

    let is_partial = !spec.services.is_empty();
    let kept = running.difference(&request.without);
    let spec = StackSpec {
        project: spec.project,
        sites: flags.iter().map(ToString::to_string).collect(),
        builds: spec.builds,
        builds_are_local: spec.builds_are_local,
        local_node: spec.local_node,
        storage_class: spec.storage_class,
        volume_size: spec.volume_size,
        start_timeout_seconds: spec.start_timeout_seconds,
        scale: spec.scale,
        services: if is_partial { kept.cloned().collect() } else { Vec::new() },
        no_deps: is_partial,
        ..StackSpec::default()
    };
    let copy = Some(CopyStatus { original, pending: true, ..CopyStatus::default() });
    let mut data = source.data.clone();
    data.checked_sites.flags.clone_from(&spec.sites);
    Ok(Submitted { spec, data, copy })
}

/// Returns the copy's sites in the order in which a client submits them. A site gets the port that the
/// original names for the same service in a flag or in the settings for a proxy.
fn flags_for(request: &CopyRequest, spec: &StackSpec, data: &PrivateData) -> Result<Vec<HostFlag>> {
    let named = spec.sites.iter().filter_map(|text| Some(text.parse::<HostFlag>().ok()?.backend));
    let routers = data.proxy.iter().flat_map(|proxy| &proxy.routers);
    let backends = Vec::from_iter(named.chain(routers.map(|router| router.backend.clone())));

    let mut flags = BTreeMap::new();
    for text in &request.sites {
        let parsed = text.parse::<HostFlag>();
        let mut flag = parsed.map_err(|error| Error::Refused(format!("--host {text}: {error}")))?;
        let theirs = backends.iter().find(|backend| backend.service == flag.backend.service);
        flag.backend.port = flag.backend.port.or(theirs.and_then(|backend| backend.port));
        flags.insert(flag.host.clone(), flag);
    }
    Ok(flags.into_values().collect())
}
