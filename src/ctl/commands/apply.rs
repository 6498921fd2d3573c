//! `ctl apply`: server-side apply.
//!
//! Client-side apply is not implemented, because it would duplicate the server's merging and conflict
//! detection in a weaker form. The default field manager is kubectl's, so both tools can be used on the
//! same objects.
//!
//! Plain `kubectl apply` overwrites what others have changed, so conflicts are errors only with
//! `--server-side`.

use clap::Args;

use crate::client::{Client, PatchKind, WriteOptions};
use crate::ctl::errors;
use crate::ctl::output::{self, OutputFormat, notice};
use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::mutation::{DryRun, MutationFlags};
use crate::ctl::resource::{self, ObjectInfo};
use crate::ctl::session::Session;
use crate::object::status::Status;
use crate::object::{Value, meta};

/// Arguments of `ctl apply`.
#[derive(Args, Clone, Debug)]
pub struct Apply {
    #[command(flatten)]
    files: Files,
    /// Fail if another field manager, such as `set` or `scale`, has changed a field of the manifest
    #[arg(long)]
    server_side: bool,
    /// With --server-side, take ownership of fields that conflict with other field managers
    #[arg(long)]
    force_conflicts: bool,
    #[command(flatten)]
    mutation: MutationFlags,
}

impl Apply {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        self.files.require()?;
        let options = WriteOptions {
            force: self.force_conflicts || !self.server_side,
            field_validation: "Strict".to_owned(),
            ..self.mutation.options("kubectl")
        };

        let mut code = 0;
        for info in resource::from_files(session, &self.files).await? {
            let applied = match self.mutation.dry_run {
                DryRun::Client => Ok(info.object.clone()),
                _ => apply(session, &info, &options).await,
            };

            match applied {
                Ok(object) => {
                    if self.mutation.output == OutputFormat::Yaml {
                        output::print("---\n")?;
                    }
                    self.mutation.print_result(info.kind, &object, "serverside-applied")?;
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
