//! `ctl image`: pushes, lists and removes the images that the cluster stores itself.

use anyhow::Result;
use clap::{Args, Subcommand};
use indicatif::HumanBytes;

use crate::cli::ctl::images::Images;
use crate::cli::ctl::output::{self, ColumnWidths, notice};
use crate::cli::ctl::session::Session;
use crate::client::http::with_query;
use crate::model::finding;
use crate::model::revisions::{IMAGES_ROUTE, ImageUse};
use crate::model::shared_images::SharedImage;
use crate::model::shared_images::reference::canonical_name;
use crate::model::stack::images::familiar_name;
use crate::object::status::Status;

/// Arguments of `ctl image`.
#[derive(Args, Debug)]
pub(crate) struct Image {
    #[command(subcommand)]
    action: Action,
    /// Push or remove images for the pods of all namespaces, or list those of every namespace
    #[arg(long, short = 'A', global = true)]
    all_namespaces: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Copy images from this host's Docker to the cluster, for the pods of a namespace
    Push {
        /// Names of the images in this host's Docker
        #[arg(required = true, value_name = "IMAGE")]
        names: Vec<String>,
    },
    /// List the pushed images
    #[command(visible_alias = "list")]
    Ls,
    /// Remove pushed images; running containers are not affected
    #[command(visible_alias = "remove")]
    Rm {
        /// Names of the pushed images to remove
        #[arg(required = true, value_name = "IMAGE")]
        names: Vec<String>,
    },
}

impl Image {
    pub(crate) async fn run(&self, session: &Session) -> Result<i32> {
        let namespace = if self.all_namespaces { "" } else { session.namespace.as_str() };
        let images = Images { session, namespace };

        match &self.action {
            Action::Push { names } => {
                for name in names {
                    output::print(&format!("{}\n", images.push(name).await?))?;
                }
                if !self.all_namespaces && !session.namespace_is_explicit {
                    notice!("Only pods in the namespace {namespace} can use it; see -n and -A.");
                }
            }
            Action::Ls => print_table(&images.list_with_earlier().await?)?,
            Action::Rm { names } => {
                let uses = uses(session, namespace).await;
                for name in names {
                    images.remove(name).await?;
                    output::print(&format!("removed {name}\n"))?;
                    warn_about_users(&uses, namespace, name);
                }
            }
        }
        Ok(0)
    }
}

/// Returns the pushed images that workloads use. A failure must not keep anybody from freeing disk space.
async fn uses(session: &Session, namespace: &str) -> Vec<ImageUse> {
    let path = with_query(format!("{}{IMAGES_ROUTE}", finding::PATH), &[("namespace", namespace)]);
    let answer = session.bytes(&path, "application/json").await;

    let uses = answer.and_then(|json| serde_json::from_slice(&json).map_err(Status::internal));
    uses.unwrap_or_else(|error| {
        notice!("Warning: cannot tell which workloads use the images: {error}");
        Vec::new()
    })
}

fn warn_about_users(uses: &[ImageUse], namespace: &str, name: &str) {
    let canonical = canonical_name(name);
    let own = uses.iter().filter(|image| image.namespace == namespace && image.name == canonical);

    for workload in own.flat_map(|image| &image.workloads) {
        notice!(
            "Warning: the {workload} in the namespace {} uses {name}. Its containers cannot start again \
             unless you push that name, or their node or a registry has it.",
            workload.namespace
        );
    }
}

fn print_table(images: &[SharedImage]) -> Result<()> {
    if images.is_empty() {
        notice!("No pushed images found.");
        return Ok(());
    }

    let mut rows: Vec<Vec<String>> = images.iter().map(row).collect();
    rows.sort_unstable();
    rows.insert(0, ["NAMESPACE", "NAME", "ID", "SIZE", "PUSHED"].map(str::to_owned).into());
    output::print(&ColumnWidths::default().lines(&rows))
}

fn row(image: &SharedImage) -> Vec<String> {
    let namespace = if image.namespace.is_empty() { "<all>" } else { &image.namespace };
    vec![
        namespace.to_owned(),
        familiar_name(&image.name).to_owned(),
        image.id.short().to_owned(),
        HumanBytes(image.archive_bytes).to_string(),
        format!("{:.0}", image.pushed_at),
    ]
}
