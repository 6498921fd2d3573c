//! Runs the private health checks and hooks of stacks without a shell, which their images may lack.

use bollard::Docker;
use bollard::query_parameters::InspectContainerOptions;

use super::convert::to_engine_error;
use crate::model::stack_variables::{WORD_PREFIX, variables_of};
use crate::runtime::engine::Result;

/// Returns the words that a command takes from the container's variables. Any other command stays as it is.
pub(super) async fn resolve(client: &Docker, id: &str, command: &[String]) -> Result<Vec<String>> {
    let Some(names) = variables_of(command) else { return Ok(command.to_vec()) };

    let environment = environment_of(client, id).await?;
    let words = names.into_iter().map(|name| value_in(&environment, name).map(str::to_owned));
    Ok(words.collect::<Option<Vec<String>>>().unwrap_or_else(|| command.to_vec()))
}

/// Returns the variables of a command as `NAME=value`. In place of a private one, `entries` has the name of
/// the container's variable that holds the whole entry.
pub(super) async fn resolve_variables(
    client: &Docker,
    id: &str,
    entries: &[String],
) -> Result<Vec<String>> {
    if !entries.iter().any(|entry| entry.starts_with(WORD_PREFIX)) {
        return Ok(entries.to_vec());
    }

    let environment = environment_of(client, id).await?;
    let resolved = entries.iter().map(|entry| match value_in(&environment, entry) {
        Some(private) if entry.starts_with(WORD_PREFIX) => private.to_owned(),
        _ => entry.clone(),
    });
    Ok(resolved.collect())
}

async fn environment_of(client: &Docker, id: &str) -> Result<Vec<String>> {
    let found = client.inspect_container(id, None::<InspectContainerOptions>).await;
    let config = found.map_err(to_engine_error)?.config;
    Ok(config.and_then(|config| config.env).unwrap_or_default())
}

fn value_in<'a>(environment: &'a [String], name: &str) -> Option<&'a str> {
    environment.iter().find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}
