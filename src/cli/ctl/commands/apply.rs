//! `ctl apply`: creates or updates objects from manifests.
//!
//! Scripts read the result line, so it is the same however an object was merged.

use clap::Args;

use crate::cli::ctl::apply::{ApplyFlags, DEFAULT_MANAGER, is_field_conflict};
use crate::cli::ctl::errors;
use crate::cli::ctl::output::{self, OutputFormat, notice};
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags, ValidateFlag};
use crate::cli::ctl::session::Session;
use crate::client::WriteOptions;
use crate::object::status::Status;

/// Arguments of `ctl apply`.
#[derive(Args, Clone, Debug)]
pub struct Apply {
    #[command(flatten)]
    flags: ApplyFlags,
    #[command(flatten)]
    validate: ValidateFlag,
    #[command(flatten)]
    mutation: MutationFlags,
}

impl Apply {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let options = WriteOptions {
            field_validation: self.validate.parameter(),
            ..self.mutation.options(DEFAULT_MANAGER)
        };

        let mut code = 0;
        for info in self.flags.manifests(session).await? {
            let applied = match self.mutation.dry_run {
                DryRun::Client => Ok(info.object.clone()),
                _ => self.flags.apply(session, &info, &options).await,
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

fn error_message(status: &Status) -> String {
    if !is_field_conflict(status) {
        return errors::format_status(status, &status.message);
    }
    format!(
        "error: {}\nPlease review the fields above--they currently have other managers. Use \
         --force-conflicts to take them over, or change the file to agree with them.",
        status.message
    )
}
