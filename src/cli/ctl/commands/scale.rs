//! `ctl scale`: sets the replica count through the `scale` subresource.
//!
//! The subresource also works for custom resources, whose replica field can be at any path.

use clap::Args;
use serde_json::json;

use crate::cli::ctl::resource::ObjectSelectionArgs;
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags};
use crate::cli::ctl::session::Session;
use crate::client::{Client, PatchKind};
use crate::model::view;
use crate::model::view::workloads::Workload;
use crate::object::meta;

/// Arguments of `ctl scale`.
#[derive(Args, Clone, Debug)]
pub struct Scale {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    /// Desired number of replicas
    #[arg(long, value_name = "COUNT")]
    replicas: u32,
    /// Scale only if the current replica count equals this value
    #[arg(long, value_name = "COUNT")]
    current_replicas: Option<i64>,
    /// Select all objects of the given type
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    mutation: MutationFlags,
}

impl Scale {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let found = self.selection.find(session, &self.files, self.all, false).await?;
        anyhow::ensure!(!found.is_empty(), "no objects passed to scale");

        for info in found {
            anyhow::ensure!(
                info.kind.subresources.iter().any(|sub| sub == "scale"),
                "{} cannot be scaled",
                info.kind.gvr.group_resource()
            );

            let target = session.target(info.kind, &info.namespace, &info.name).sub("scale");
            let mut patch = json!({"spec": {"replicas": self.replicas}});
            if let Some(expected) = self.current_replicas {
                let scale = session.get(&target).await?;
                let current = view::read::<Workload>(&scale).spec.replicas.unwrap_or(0);
                anyhow::ensure!(
                    current == expected,
                    "Expected replicas to be {expected}, was {current}"
                );
                // Add the resourceVersion as a precondition, so that `--current-replicas` still holds at
                // the write.
                meta::set(
                    &mut patch,
                    &["metadata", "resourceVersion"],
                    meta::resource_version(&scale),
                );
            }

            if self.mutation.dry_run != DryRun::Client {
                let options = self.mutation.options("kubectl");
                session.http.patch(&target, PatchKind::Merge, patch, &options).await?;
            }

            // The response is only a Scale. A custom resource may keep its count elsewhere.
            let mut object = info.object;
            if let Some(replicas) = object.pointer_mut("/spec/replicas") {
                *replicas = self.replicas.into();
            }
            self.mutation.print_result(info.kind, &object, "scaled")?;
        }
        Ok(0)
    }
}
