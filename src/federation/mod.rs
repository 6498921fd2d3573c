//! Federation: this cluster, as the hub, places objects in member clusters.
//!
//! It runs on the leader once `ctl cluster join` has created the definitions. Until then it costs one watch.
//! [`members`] keeps a connection to each member, [`propagation`] decides and applies the copies, and
//! [`hub`] runs the hub's share and aggregates status. The API server forwards users' requests to members
//! by itself (`api::member_proxy`).

mod hub;
mod kinds;
mod members;
mod propagation;

use std::sync::Arc;

use anyhow::Context as _;

use self::kinds::{OverridePolicy, PropagationPolicy};
use self::members::{Hub, Members};
use crate::client::{PatchKind, SharedClient, Target, WriteOptions};
use crate::object::federation::{
    self, CLUSTERS, FIELD_MANAGER, GROUP, PROPAGATION_POLICIES, SECRET_NAMESPACE, SECRET_TYPE,
};
use crate::object::{Gvk, Gvr, meta};
use crate::reconcile::definitions::{Definition, watch_objects};
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Informer, Informers, Object, Recorder};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

/// The user that federation acts as on the hub. It may do everything, because a policy may select any kind.
pub(crate) const USER: &str = "system:clusterd:federation";

/// Maps a kind to the hub's resource, and whether that is namespaced. The resource has another version if the
/// hub does not serve the kind in this one.
pub(crate) type ResourceOf = Arc<dyn Fn(&Gvk) -> Option<(Gvr, bool)> + Send + Sync>;

#[derive(Clone)]
pub(crate) struct Dependencies {
    pub client: SharedClient,
    pub informers: Informers,
    pub clock: SharedClock,
    pub resource_of: ResourceOf,
}

/// What propagation works with. All caches are synced.
#[derive(Clone)]
struct Context {
    client: SharedClient,
    informers: Informers,
    clock: SharedClock,
    recorder: Recorder,
    resource_of: ResourceOf,
    members: Members,
    policies: Informer<PropagationPolicy>,
    overrides: Informer<OverridePolicy>,
    /// The UID of the hub's `kube-system` namespace, which marks our copies in members.
    hub_id: String,
}

/// Runs federation for as long as Cluster is defined.
pub(crate) fn start(deps: Dependencies, tasks: &Tasks) {
    let definitions = Definition::watch(tasks, deps.client.clone(), &format!("{CLUSTERS}.{GROUP}"));
    let parent = tasks.clone();
    tasks.spawn_loop("federation", RESTART, move || {
        follow_definition(deps.clone(), definitions.clone(), parent.clone())
    });
}

async fn follow_definition(
    deps: Dependencies,
    definitions: Informer<Definition>,
    parent: Tasks,
) -> anyhow::Result<()> {
    let mut changes = definitions.changes();
    loop {
        let definition = definitions.list("").pop();
        let Some(definition) =
            definition.filter(|it| it.serves(federation::VERSION) || it.is_deleting())
        else {
            changes.changed().await?;
            continue;
        };
        let tasks = parent.child();
        let _stop_on_drop = tasks.stop_token().drop_guard();
        let run = async {
            if !definition.is_deleting() {
                apply_definitions(&deps.client).await?;
            }
            start_components(&deps, &tasks).await?;
            std::future::pending::<anyhow::Result<()>>().await
        };
        let gone = wait_until_undefined(&deps.client, &definitions, definition.uid(), &tasks);
        tokio::select! {
            result = run => result?,
            result = gone => result?,
        }
        tasks.shutdown().await;
    }
}

/// Waits until the definition of Cluster with this UID has been replaced, or is gone together with that of
/// PropagationPolicy. Deleting either waits for finalizers that only federation removes.
async fn wait_until_undefined(
    client: &SharedClient,
    clusters: &Informer<Definition>,
    uid: &str,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let name = format!("{PROPAGATION_POLICIES}.{GROUP}");
    let policies = Definition::watch(tasks, client.clone(), &name);
    policies.synced().await;
    let (mut cluster_changes, mut policy_changes) = (clusters.changes(), policies.changes());
    while clusters.list("").first().map_or(!policies.is_empty(), |it| it.uid() == uid) {
        tokio::select! {
            changed = cluster_changes.changed() => changed?,
            changed = policy_changes.changed() => changed?,
        }
    }
    Ok(())
}

/// Brings the definitions and roles to this release's version. An unchanged one is not written.
async fn apply_definitions(client: &SharedClient) -> anyhow::Result<()> {
    let definitions = Definition::gvr();
    let roles = Gvr::new("rbac.authorization.k8s.io", "v1", "clusterroles");
    let field_manager = FIELD_MANAGER.to_owned();
    let options = WriteOptions { field_manager, force: true, ..WriteOptions::default() };
    for (gvr, objects) in [(definitions, federation::definitions()), (roles, federation::roles())] {
        for object in objects {
            let target = Target::object(&gvr, "", meta::name(&object));
            let applied = client.patch(&target, PatchKind::Apply, object, &options).await;
            applied.with_context(|| format!("failed to apply {}", target.name))?;
        }
    }
    Ok(())
}

async fn start_components(deps: &Dependencies, tasks: &Tasks) -> anyhow::Result<()> {
    let Dependencies { client, informers, clock, resource_of } = deps.clone();
    let namespace = Target::object(&Gvr::new("", "v1", "namespaces"), "", SECRET_NAMESPACE);
    let namespace = client.get(&namespace).await.context("failed to read the hub's ID")?;
    let hub_id = meta::uid(&namespace).to_owned();
    let of_type = format!("type={SECRET_TYPE}");
    let hub = Hub {
        client: client.clone(),
        id: hub_id.clone(),
        clock: clock.clone(),
        clusters: watch(&client, tasks),
        secrets: Informer::start(tasks, client.clone(), SECRET_NAMESPACE, "", &of_type),
        connect: Arc::new(members::over_https),
    };
    let policies = watch::<PropagationPolicy>(&client, tasks);
    let overrides = watch::<OverridePolicy>(&client, tasks);
    let caches: [&dyn CacheSync; 4] = [&hub.clusters, &hub.secrets, &policies, &overrides];
    for cache in caches {
        cache.synced().await;
    }
    let context = Context {
        recorder: Recorder::new(client.clone(), clock.clone(), tasks, "federation", ""),
        members: Members::start(hub, tasks),
        client,
        informers,
        clock,
        resource_of,
        policies,
        overrides,
        hub_id,
    };
    hub::share_clients(&context.members, &context.informers, tasks);
    propagation::start(&context, tasks);
    Ok(())
}

/// Returns a cache that is never emptied just because the kind is not served for a moment, which would
/// look like the deletion of its objects.
fn watch<T: Object>(client: &SharedClient, tasks: &Tasks) -> Informer<T> {
    let cache = Informer::<T>::detached();
    watch_objects(tasks, client.clone(), &T::gvr(), Arc::new(cache.clone()));
    cache
}
