//! The commands of the CNI specification, each run on all plug-ins of a network.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::conflist::{ConfList, type_of};
use super::pin;
use super::plugin::{CONTAINER_ID, PluginError, Programs};
use super::sandbox::Sandbox;
use crate::net::options::CniOptions;
use crate::net::podnet::links::POD_INTERFACE;
use crate::object::Value;

/// Shorter than other commands may take, because the node's start waits for the first answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// A network configuration with the place of its programs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Chain {
    pub(super) list: ConfList,
    programs: Programs,
}

/// What ADD, CHECK and DEL are told about a pod.
pub(super) struct Call<'a> {
    pub(super) id: &'a str,
    pub(super) sandbox: &'a Sandbox,
    pub(super) arguments: String,
    /// Values by capability. A plug-in gets those that it declares.
    pub(super) capabilities: &'a Value,
    /// The result of ADD, once that has succeeded.
    pub(super) result: Option<&'a Value>,
}

impl Chain {
    /// Reads the configuration, and checks that its programs are installed. Blocks.
    pub(super) fn load(options: &CniOptions) -> anyhow::Result<Self> {
        let list = ConfList::load(options.conf_dir())?;
        let programs = Programs { directories: options.bin_dirs(), timeout: options.timeout() };

        for plugin in &list.plugins {
            programs.find(type_of(plugin))?;
        }
        Ok(Self { list, programs })
    }

    pub(super) async fn add(&self, call: &Call<'_>) -> Result<Value, PluginError> {
        let mut result = None;
        for plugin in &self.list.plugins {
            result = Some(self.run_for_pod("ADD", plugin, call, result.as_ref()).await?);
        }
        Ok(result.unwrap_or_default())
    }

    pub(super) async fn delete(&self, call: &Call<'_>) -> Result<(), PluginError> {
        let previous = call.result.filter(|_| self.list.has_check());

        let mut outcome = Ok(());
        for plugin in self.list.plugins.iter().rev() {
            outcome = outcome.and(self.run_for_pod("DEL", plugin, call, previous).await.map(drop));

            // An address must not be reused while a later plug-in has rules for it. But a plug-in whose
            // ADD has failed is likely to fail again, and must not keep the address from being released.
            if outcome.is_err() && call.result.is_some() {
                break;
            }
        }
        outcome
    }

    pub(super) async fn check(&self, call: &Call<'_>) -> Result<(), PluginError> {
        if self.list.has_check() && !self.list.disable_check {
            for plugin in &self.list.plugins {
                self.run_for_pod("CHECK", plugin, call, call.result).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn status(&self) -> Result<(), PluginError> {
        if self.list.has_gc_and_status() {
            let timeout = self.programs.timeout.min(STATUS_TIMEOUT);
            let programs = Programs { timeout, ..self.programs.clone() };
            for plugin in &self.list.plugins {
                programs.run("STATUS", &[], &self.request(plugin)).await?;
            }
        }
        Ok(())
    }

    /// Lets the plug-ins release what belongs to no attachment in `valid_ids`. No ADD or DEL may be running.
    pub(super) async fn collect_garbage(&self, valid_ids: &[String]) -> Result<(), PluginError> {
        if !self.list.has_gc_and_status() || self.list.disable_gc {
            return Ok(());
        }

        let valid = valid_ids.iter().map(|id| json!({"containerID": id, "ifname": POD_INTERFACE}));
        let valid: Value = valid.collect();

        let mut outcome = Ok(());
        for plugin in &self.list.plugins {
            let mut request = self.request(plugin);
            request["cni.dev/valid-attachments"] = valid.clone();
            // The first edition of 1.1.0 had this key. A plug-in that finds no list releases everything.
            request["cni.dev/attachments"] = valid.clone();
            outcome = outcome.and(self.programs.run("GC", &[], &request).await.map(drop));
        }
        outcome
    }

    fn request(&self, plugin: &Value) -> Value {
        let mut request = plugin.clone();
        request["cniVersion"] = self.list.version.as_str().into();
        request["name"] = self.list.name.as_str().into();
        request
    }

    async fn run_for_pod(
        &self,
        command: &'static str,
        plugin: &Value,
        call: &Call<'_>,
        previous: Option<&Value>,
    ) -> Result<Value, PluginError> {
        let mut request = self.request(plugin);
        if let Some(previous) = previous {
            request["prevResult"] = previous.clone();
        }

        let mut values = call.capabilities.as_object().cloned().unwrap_or_default();
        values.retain(|name, _| plugin["capabilities"][name.as_str()] == true);
        if !values.is_empty() {
            request["runtimeConfig"] = values.into();
        }

        // The sandbox may have ended while the previous plug-in ran.
        let pin = pin::path(call.id);
        let netns = call.sandbox.path_for_plugins(&pin).map(|path| path.display().to_string());
        let variables = [
            (CONTAINER_ID, call.id.to_owned()),
            ("CNI_NETNS", netns.unwrap_or_default()),
            ("CNI_IFNAME", POD_INTERFACE.to_owned()),
            ("CNI_ARGS", call.arguments.clone()),
        ];
        self.programs.run(command, &variables, &request).await
    }
}
