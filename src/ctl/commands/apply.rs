//! `ctl apply`: server-side apply.
//!
//! Client-side apply is not implemented, because it would duplicate the server's merging and conflict
//! detection in a weaker form. The default field manager is kubectl's, so both tools can be used on the
//! same objects.

use clap::Args;

use crate::client::{Client, PatchKind, WriteOptions};
use crate::ctl::errors;
use crate::ctl::output::{self, notice};
use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::{self, ObjectInfo};
use crate::ctl::session::Session;
use crate::object::status::Status;
use crate::object::{Value, meta};

/// Arguments of `ctl apply`.
#[derive(Args, Clone, Debug)]
pub struct Apply {
    #[command(flatten)]
    files: Files,
    /// Always on; accepted for kubectl compatibility
    #[arg(long)]
    server_side: bool,
    /// Take ownership of fields that conflict with other field managers
    #[arg(long)]
    force_conflicts: bool,
    /// Validate on the server without persisting the change
    #[arg(long, value_name = "server", value_parser = ["server"])]
    dry_run: Option<String>,
    /// Name of the field manager recorded in managedFields
    #[arg(long, value_name = "NAME", default_value = "kubectl")]
    field_manager: String,
}

impl Apply {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        anyhow::ensure!(!self.files.filename.is_empty(), "must specify -f");
        let options = WriteOptions {
            dry_run: self.dry_run.is_some(),
            field_manager: self.field_manager.clone(),
            force: self.force_conflicts,
            field_validation: "Strict".to_owned(),
        };
        let suffix = if self.dry_run.is_some() { " (server dry run)" } else { "" };

        let mut code = 0;
        for info in resource::from_files(session, &self.files).await? {
            match apply(session, &info, &options).await {
                Ok(_) => {
                    output::print(&format!("{} serverside-applied{suffix}\n", info.display_name()))?
                }
                Err(status) => {
                    code = errors::EXIT_FAILURE;
                    notice!("{}", error_message(&status));
                }
            }
        }
        Ok(code)
    }
}

async fn apply(
    session: &Session,
    info: &ObjectInfo<'_>,
    options: &WriteOptions,
) -> Result<Value, Status> {
    if info.name.is_empty() {
        let text = "metadata.name is required; use `ctl create` for objects with generateName";
        return Err(Status::bad_request(text));
    }

    let mut object = info.object.clone();
    // Manifests saved with `get -o yaml` may contain managedFields, which apply rejects.
    meta::remove(&mut object, &["metadata", "managedFields"]);

    crate::ctl::resource::pending_crds::wait_until_served(session, info.kind).await;
    let target = session.target(info.kind, &info.namespace, &info.name);
    session.http.patch(&target, PatchKind::Apply, object, options).await
}

fn error_message(status: &Status) -> String {
    if !status.is_conflict() {
        return errors::format_status(status, &status.message);
    }
    format!(
        "error: {}\nPlease review the fields above--they currently have other managers. Use \
         --force-conflicts to take them over, or change the file to agree with them.",
        status.message
    )
}
