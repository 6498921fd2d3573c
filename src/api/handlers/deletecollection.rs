//! DELETE of a collection, which deletes each matching object individually.

use futures::{TryStreamExt, stream};

use super::delete;
use super::list::{self, LazyPage};
use crate::api::offload::offload_if_large;
use crate::api::state::Call;
use crate::client::{DeleteOptions, ListOptions};
use crate::object::meta;
use crate::object::status::Result;

/// The number of concurrent deletes (upstream's `--delete-collection-workers`).
const CONCURRENT_DELETES_MAX: usize = 8;
/// The maximum number of warnings in one response. Further warnings are dropped.
const WARNINGS_MAX: usize = 16;

/// Deletes the matching objects and returns them as they were listed.
pub(crate) async fn delete(
    call: &Call,
    options: &DeleteOptions,
    which: &ListOptions,
) -> Result<LazyPage> {
    let page = list::list_lazily(call, which).await?;
    let kind = &call.kind;

    let objects = stream::try_unfold(page.objects.clone(), |mut objects| async move {
        let next = objects.next().await;
        next.map(|object| object.map(|object| (object, objects)))
    });
    objects
        .try_for_each_concurrent(CONCURRENT_DELETES_MAX, |bytes| async move {
            // The request is small, but deleting a large object takes as long as writing it.
            offload_if_large(bytes.len()).await;

            let object = crate::api::object_store::decode(&bytes)?;
            let mut item_call = call.for_name(meta::name(&object));
            if kind.namespaced {
                meta::namespace(&object).clone_into(&mut item_call.attributes.namespace);
            }
            drop(object);
            let deleted = delete::delete(&item_call, options).await;

            // Cap the warnings, because admission webhooks may add some for every deleted object.
            let remaining = WARNINGS_MAX.saturating_sub(call.warnings.lock().len());
            item_call
                .warnings
                .into_inner()
                .into_iter()
                .take(remaining)
                .for_each(|text| call.warn(text));

            match deleted {
                Ok(_) => Ok(()),
                Err(status) if status.is_not_found() => Ok(()),
                Err(status) => Err(status),
            }
        })
        .await?;

    Ok(page)
}
