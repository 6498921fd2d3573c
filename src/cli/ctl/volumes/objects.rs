//! Reads and names typed objects, and explains why the kinds of `storage.clusterd.io` may be absent.

use crate::cli::ctl::session::PAGE_SIZE;
use crate::client::pages::Pages;
use crate::client::{Client, ListOptions, Target};
use crate::model::volume_operations::VolumeOperation;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::reconcile::Object;

#[derive(Debug, thiserror::Error)]
#[error(
    "the server does not serve storage.clusterd.io, which is needed to back up, restore or move \
     volumes; check which server it is with `clusterd ctl version`"
)]
pub(crate) struct Unsupported;

/// Converts the error of a list or create request for a kind of `storage.clusterd.io`.
pub(crate) fn explain_missing_kind(status: Status) -> anyhow::Error {
    // A missing namespace is a 404 too, but one that has a name.
    let names_object = status.details.as_ref().is_some_and(|details| !details.name.is_empty());
    if status.is_not_found() && !names_object { Unsupported.into() } else { status.into() }
}

/// Fails on a server without these kinds. Any other error is left for the next request to report.
pub(crate) async fn check_supported(client: &dyn Client, namespace: &str) -> anyhow::Result<()> {
    let target = Target::all(&VolumeOperation::gvr(), namespace);
    match client.list(&target, &ListOptions { limit: 1, ..Default::default() }).await {
        Err(status) if status.is_not_found() => Err(Unsupported.into()),
        _ => Ok(()),
    }
}

/// Lists the objects that match a field selector. An empty `namespace` means all.
pub(crate) async fn list<T: Object>(
    client: &dyn Client,
    namespace: &str,
    fields: &str,
) -> Result<Vec<T>> {
    let target = Target::all(&T::gvr(), namespace);
    let options =
        ListOptions { field_selector: fields.to_owned(), limit: PAGE_SIZE, ..Default::default() };

    let mut objects = Vec::new();
    let mut pages = Pages::new(client, &target, options);
    while let Some(page) = pages.next_page().await? {
        for item in &page.items {
            objects.push(T::from_json(item).map_err(Status::internal)?);
        }
    }
    Ok(objects)
}

/// Returns a name such as `volumebackup.storage.clusterd.io/a`.
pub(crate) fn display_name<T: Object>(object: &T) -> String {
    format!("{}.{}/{}", T::KIND.to_lowercase(), T::GROUP, object.name())
}

/// Returns an object as JSON, with the `apiVersion` and `kind` that the types of custom kinds leave out.
pub(crate) fn manifest<T: Object>(object: &T) -> Value {
    let mut value = object.to_value();
    meta::set(&mut value, &["apiVersion"], T::API_VERSION);
    meta::set(&mut value, &["kind"], T::KIND);
    value
}
