//! The user as whom a controller acts, because that user has submitted the object.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ServiceAccount;

use crate::client::{Client, User};
use crate::object::annotations::ACCESS_EXPIRES;
use crate::object::stack::Submission;
use crate::object::status::Result;
use crate::object::time;
use crate::reconcile::{Object, get};

/// Returns the user of a submission, unless that user's access has ended.
///
/// The API server authorizes each request anew. But it never sees the user's token again, and so would not
/// notice that a ServiceAccount has been deleted, or that a grant has expired.
pub(crate) async fn current_author(
    client: &dyn Client,
    submission: &Submission,
    now: Timestamp,
) -> Result<Option<User>> {
    let Submission { user: name, uid, groups, extra, .. } = submission.clone();
    let account = name.strip_prefix("system:serviceaccount:");

    let has_access = match account.and_then(|rest| rest.split_once(':')) {
        Some((namespace, account)) => {
            get::<ServiceAccount>(client, namespace, account).await?.is_some_and(|account| {
                let expiry = account.annotation(ACCESS_EXPIRES).and_then(time::parse);
                (uid.is_empty() || uid == account.uid()) && expiry.is_none_or(|expiry| expiry > now)
            })
        }
        None => !name.is_empty(),
    };
    Ok(has_access.then_some(User { name, uid, groups, extra }))
}
