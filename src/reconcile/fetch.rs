//! Reads one typed object from the API, without a cache.

use super::Object;
use crate::client::{Client, Target};
use crate::object::status::{Result, Status};

/// Returns `None` if the object does not exist. `namespace` is empty for a kind that has none.
pub(crate) async fn get<T: Object>(
    client: &dyn Client,
    namespace: &str,
    name: &str,
) -> Result<Option<T>> {
    match client.get(&Target::object(&T::gvr(), namespace, name)).await {
        Ok(object) => T::from_value(object).map(Some).map_err(Status::internal),
        Err(status) if status.is_not_found() => Ok(None),
        Err(status) => Err(status),
    }
}
