//! `ctl config`: shows and changes the kubeconfig.
//!
//! It creates no API client, so that it still works when the current context is invalid.

mod entries;
mod files;
mod property;
mod show;

use clap::{Args, Subcommand};

use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::session::GlobalFlags;
use files::{Kubeconfigs, Section};

/// Arguments of `ctl config`.
#[derive(Args, Clone, Debug)]
pub struct Config {
    #[command(subcommand)]
    action: ConfigSubcommand,
}

#[derive(Clone, Debug, Subcommand)]
enum ConfigSubcommand {
    /// Print the kubeconfig with credentials redacted
    View(show::View),
    /// List the contexts
    GetContexts(show::GetContexts),
    /// List the cluster entries
    GetClusters,
    /// List the user entries
    GetUsers,
    /// Print the name of the current context
    CurrentContext,
    #[command(flatten)]
    Change(Change),
}

#[derive(Clone, Debug, Subcommand)]
enum Change {
    /// Set the current context
    #[command(visible_alias = "use")]
    UseContext {
        /// Name of the context
        name: String,
    },
    /// Add or change a context
    SetContext(entries::SetContext),
    /// Add or change a cluster entry
    SetCluster(entries::SetCluster),
    /// Add or change a user entry
    SetCredentials(entries::SetCredentials),
    /// Rename a context
    RenameContext {
        /// Name of the context
        name: String,
        /// Its new name
        new_name: String,
    },
    /// Remove a context
    DeleteContext {
        /// Name of the context
        name: String,
    },
    /// Remove a cluster entry
    DeleteCluster {
        /// Name of the cluster entry
        name: String,
    },
    /// Remove a user entry
    DeleteUser {
        /// Name of the user entry
        name: String,
    },
    /// Set one field
    Set {
        /// Path of the field, such as clusters.home.server
        property: String,
        /// Its new value
        value: String,
        /// Encode the value of a -data field in base64
        #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
        set_raw_bytes: Option<bool>,
    },
    /// Remove one field or entry
    Unset {
        /// Path of the field or entry, such as contexts.home.namespace
        property: String,
    },
}

impl Config {
    pub async fn run(&self, global: &GlobalFlags) -> anyhow::Result<i32> {
        match &self.action {
            ConfigSubcommand::View(view) => view.print(global)?,
            ConfigSubcommand::GetContexts(contexts) => contexts.print(global)?,
            ConfigSubcommand::GetClusters => show::print_names(global, Section::Clusters)?,
            ConfigSubcommand::GetUsers => show::print_names(global, Section::Users)?,
            ConfigSubcommand::CurrentContext => show::print_current_context(global)?,
            ConfigSubcommand::Change(change) => {
                let mut files = Kubeconfigs::open(&global.kubeconfig_paths_to_write()?)?;
                let message = change.apply(&mut files)?;

                files.save()?;
                output::print(&format!("{message}\n"))?;
            }
        }
        Ok(0)
    }
}

impl Change {
    /// Changes the files in memory, and returns the message to print once they are saved.
    fn apply(&self, files: &mut Kubeconfigs) -> anyhow::Result<String> {
        match self {
            Self::UseContext { name } => {
                let is_known = files.has(Section::Contexts, name);
                anyhow::ensure!(is_known, "no context exists with the name: {name:?}");

                files.set_current_context(name);
                Ok(format!("Switched to context {name:?}."))
            }
            Self::SetContext(context) => context.apply(files),
            Self::SetCluster(cluster) => cluster.apply(files),
            Self::SetCredentials(user) => user.apply(files),
            Self::RenameContext { name, new_name } => {
                files.rename_context(name, new_name)?;
                Ok(format!("Context {name:?} renamed to {new_name:?}."))
            }
            Self::DeleteContext { name } => delete(files, Section::Contexts, name),
            Self::DeleteCluster { name } => delete(files, Section::Clusters, name),
            Self::DeleteUser { name } => delete(files, Section::Users, name),
            Self::Set { property, value, set_raw_bytes } => {
                property::set(files, property, value, *set_raw_bytes == Some(true))?;
                Ok(format!("Property {property:?} set."))
            }
            Self::Unset { property } => {
                property::unset(files, property)?;
                Ok(format!("Property {property:?} unset."))
            }
        }
    }
}

fn delete(files: &mut Kubeconfigs, section: Section, name: &str) -> anyhow::Result<String> {
    let path = files.remove(section, name)?;

    if section == Section::Contexts && name == files.current_context() {
        notice!("Warning: that was the current context: choose another with `config use-context`");
    }
    Ok(format!("deleted {} {name} from {}", section.singular(), path.display()))
}
