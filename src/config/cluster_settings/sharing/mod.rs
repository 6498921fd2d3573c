//! Gives settings to all masters, as `clusterd backup enable` and `clusterd acme enable` do.
//!
//! The settings are a record in the store. Each master writes them to an ordinary drop-in file and reloads,
//! so there is one way to configure each feature, and an earlier release reads the settings too.
//!
//! # Guarantees
//!
//! - The masters reload one at a time, and each reloads once for each version of the settings.
//! - A master that refuses the settings keeps its earlier files, and reports why.
//!
//! | module | purpose |
//! |---|---|
//! | [`files`] | the configuration files on one host |
//! | `records` | what the store holds |
//! | [`follower`] | applies a record on this master |

pub(crate) mod files;
pub(crate) mod follower;
pub(super) mod records;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::files::ConfigFiles;
use crate::config::ServerOptions;
use crate::stdx::tasks::background_job::JobKind;
use crate::store::Store;

pub(crate) use self::records::MasterState;

/// The settings of one feature, in a form that names no file of a host. The methods may block.
pub(crate) trait Shareable:
    Clone + DeserializeOwned + Serialize + Send + Sync + 'static
{
    /// The subcommand that changes the settings. Their records and their drop-in file are named after it.
    const NAME: &'static str;
    /// The background job that fails while a master cannot apply the settings.
    const JOB: JobKind;

    /// Returns the settings with which this master runs, wherever those come from.
    fn running(options: &ServerOptions, store: &Store) -> anyhow::Result<Self>;

    /// Writes the settings as the version `id`. Returns the text of the earlier drop-in file.
    fn install(&self, id: &str, files: &ConfigFiles) -> anyhow::Result<Option<String>>;

    /// Whether these settings are in effect on a master that runs with `running`.
    fn is_in_effect(&self, running: &Self) -> bool;
}
