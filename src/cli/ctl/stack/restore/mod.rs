//! `stack restore`: chooses a revision and the copies of its data, asks, and has the cluster restore them.

mod choice;
mod version;

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};

use self::choice::{Action, Cluster, Item, Wish};
use self::version::Version;
use super::follow::{self, Waiting, Warnings};
use super::listing::print_table;
use super::local_node;
use super::objects::{self, Stack, empty_if_unreadable};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::past_time::parse_time;
use crate::cli::ctl::volumes::bound_paths;
use crate::cli::ctl::volumes::objects::list;
use crate::cli::ctl::volumes::operations::Operations;
use crate::cli::ctl::{prompt, restore};
use crate::compose::project::normalize::clean;
use crate::model::stack::command;
use crate::model::stack::kind::{Revision, Rollback, Stack as StackObject, StackSpec};
use crate::object::time;
use crate::reconcile::{Object, ObjectKey, get};

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// Take the last backups up to this time, such as 2h or 2026-01-31T12:00:00Z [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<Timestamp>,
    /// Bring back the revision and the data that the last restore has replaced
    #[arg(long, conflicts_with_all = ["at", "node"])]
    undo: bool,
    /// Also overwrite this directory, which is the project's own or is used by another stack (repeatable)
    #[arg(long, value_name = "PATH")]
    directory: Vec<PathBuf>,
    /// The node that gets the data [default: the one that has it, or if that is gone the only one]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    waiting: Waiting,
}

impl Restore {
    pub(crate) async fn run(&self, stack: &Stack<'_>) -> Result<()> {
        let Stack { session, namespace, .. } = stack;
        if matches!(get::<Namespace>(&session.http, "", namespace).await, Ok(None)) {
            let request = restore::Request::for_namespace(namespace);
            Box::pin(restore::run(&request, session, &Operations::new(&session.http))).await?;
            if self.at.is_none() {
                return Ok(());
            }
        }

        let object = stack.find().await?.filter(|object| object.status.latest_accepted().is_some());
        let (version, items, cluster) = self.choose(stack, object.as_ref()).await?;
        self.confirm(&version, &items).await?;

        for item in items.iter().filter(|item| item.is_restored()) {
            if let Some(path) = &item.path {
                let key = ObjectKey::new(*namespace, &item.claim);
                bound_paths::create(&session.http, &key, stack.name, path, &item.node).await?;
            }
        }

        let latest = stack.find_or_create().await?;
        let mut restore =
            choice::request(&items, cluster.moves(&version.record, &items, self.node.as_deref())?);
        if version.is_saved {
            let record = Some(stack.store(&latest, &version.record).await?);
            let mut private_data = None;
            if let Some(data) = &version.data {
                private_data = Some(stack.store(&latest, data).await?);
            }
            restore.revision = Some(Revision { record, private_data, ..version.revision.clone() });
        }

        let to = (!version.is_saved).then_some(version.revision.number);
        let spec = StackSpec {
            rollback: Some(Rollback { to, with_data: false, restore: Some(restore) }),
            prune: true,
            ..StackSpec::default()
        };
        let submitted = stack.submit(&latest, spec, None).await?;
        let submitted = submitted
            .context("somebody else has just changed the stack; see `ctl stack history`")?;

        follow::run(stack, &submitted, &self.waiting, &mut Warnings::default()).await?;
        if object.is_some()
            && items.iter().any(|item| item.action == Action::Replace && item.may_exist)
        {
            notice!("To undo this, run `{} --undo`.", command("restore", stack.name, namespace));
        }
        Ok(())
    }

    async fn choose(
        &self,
        stack: &Stack<'_>,
        object: Option<&StackObject>,
    ) -> Result<(Version, Vec<Item>, Cluster)> {
        let cluster = read_cluster(stack).await?;
        let now = Timestamp::now();
        let mut directories = Vec::new();
        for directory in &self.directory {
            directories.push(clean(&std::path::absolute(directory)?));
        }

        let mut wish = Wish {
            stack: stack.name,
            until: self.at,
            replaced_since: None,
            keeps_present: object.is_none() && self.at.is_none(),
            directories,
            node: self.node.as_deref(),
        };
        let mut version = if self.undo {
            let (version, since) =
                Version::before_last_restore(stack, object, &cluster.copies).await?;
            wish.replaced_since = Some(since);
            version
        } else {
            Version::at(stack, object, self.at.unwrap_or(now)).await?
        };
        let mut items = cluster.choose(&wish, &version)?;

        // The revision must be the one that wrote the data, which a later one may have migrated.
        let data_time = cluster
            .time_of(&items, self.at.is_none())
            .filter(|_time| !self.undo && !wish.keeps_present);
        let earlier = data_time.and_then(|time| Some((time, object?.status.success_at(time)?)));
        if let Some((time, _)) = earlier
            .filter(|(_, earlier)| earlier.number < version.revision.number && !version.is_saved)
        {
            version = Version::at(stack, object, time).await?;
            items = cluster.choose(&wish, &version)?;
        }

        for directory in &wish.directories {
            let is_known = items.iter().any(|item| item.path.as_ref() == Some(directory));
            ensure!(is_known, "--directory: the stack does not bind {}", directory.display());
        }
        let has_nothing = !items.is_empty() && items.iter().all(|item| item.copy.is_none());
        if has_nothing && !wish.keeps_present {
            bail!(
                "there is no copy of the stack's data of that time; see `ctl volume ls -n {}`",
                stack.namespace
            );
        }
        Ok((version, items, cluster))
    }

    async fn confirm(&self, version: &Version, items: &[Item]) -> Result<()> {
        output::print(&format!(
            "Revision {} of {}\n",
            version.revision.number, version.revision.time
        ))?;
        if !items.is_empty() {
            let rows = items.iter().map(|item| {
                let copy = item.copy.as_ref().filter(|_copy| item.is_restored());
                let time = copy.map_or("-".to_owned(), |copy| time::seconds(copy.time));
                vec![item.description.clone(), item.node.clone(), time, item.describe_action()]
            });
            print_table(&["DATA", "NODE", "COPY OF", "ACTION"], rows)?;
        }

        let overwritten =
            items.iter().filter(|item| item.action == Action::Replace && item.may_exist);
        let paths = Vec::from_iter(
            overwritten.filter_map(|item| Some(item.path.as_ref()?.display().to_string())),
        );
        if self.yes || (paths.is_empty() && !prompt::can_ask()) {
            return Ok(());
        }
        ensure!(
            prompt::can_ask(),
            "this would overwrite {}; pass --yes to go on",
            paths.join(", ")
        );

        let answer =
            prompt::ask("The services restart, and the node keeps what is replaced. Go on? [y/N]")
                .await?;
        ensure!(matches!(answer.as_str(), "y" | "yes"), "nothing was restored");
        Ok(())
    }
}

async fn read_cluster(stack: &Stack<'_>) -> Result<Cluster> {
    let Stack { session, namespace, .. } = stack;
    let nodes = empty_if_unreadable(objects::list(session, &["nodes"], "", "").await);
    let listed = list::<PersistentVolumeClaim>(&session.http, "", "").await;
    let hides_other_claims = listed.as_ref().is_err_and(|status| status.code == 403);
    let all_claims =
        if hides_other_claims { list(&session.http, namespace, "").await? } else { listed? };
    let (claims, other_claims) =
        all_claims.into_iter().partition(|claim| claim.namespace() == *namespace);

    let copies = list(&session.http, namespace, "").await?;
    Ok(Cluster {
        local_node: local_node::find(&nodes),
        nodes: objects::decode(nodes)?,
        claims,
        other_claims,
        hides_other_claims,
        copies,
    })
}
