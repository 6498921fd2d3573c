//! Runs the private health checks and hooks of stacks without a shell, which their images may lack.

use bollard::Docker;
use bollard::query_parameters::InspectContainerOptions;

use super::convert::to_engine_error;
use crate::model::stack_variables::variables_of;
use crate::runtime::engine::Result;

/// Returns the words that a command takes from the container's variables. Any other command stays as it is.
pub(super) async fn resolve(client: &Docker, id: &str, command: &[String]) -> Result<Vec<String>> {
    let Some(names) = variables_of(command) else { return Ok(command.to_vec()) };

    let found = client.inspect_container(id, None::<InspectContainerOptions>).await;
    let config = found.map_err(to_engine_error)?.config;
    let environment = config.and_then(|config| config.env).unwrap_or_default();

    let words = names.into_iter().map(|name| {
        let mut pairs = environment.iter().filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
    });
    Ok(words.collect::<Option<Vec<String>>>().unwrap_or_else(|| command.to_vec()))
}
