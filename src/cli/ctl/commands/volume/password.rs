//! `ctl volume password`: reads the repository password that the cluster has generated.

use k8s_openapi::api::core::v1::Secret;

use crate::cli::ctl::volumes::objects;
use crate::client::Client;
use crate::model::volume_operations::{PASSWORD_KEY, PASSWORD_SECRET};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::get;

#[derive(Debug, thiserror::Error)]
enum PasswordError {
    #[error(
        "the cluster has generated no password: either the masters run without \
         --volume-backup-repository, or the password is in their --volume-backup-password-file; \
         after `clusterd backup enable`, it is also in the recovery kit"
    )]
    NotGenerated,
    #[error(
        "the Secret {SYSTEM_NAMESPACE}/{PASSWORD_SECRET} has no text under the key {PASSWORD_KEY:?}"
    )]
    Damaged,
}

pub(super) async fn read(client: &dyn Client) -> anyhow::Result<String> {
    let Some(secret) = get::<Secret>(client, SYSTEM_NAMESPACE, PASSWORD_SECRET).await? else {
        objects::check_supported(client, SYSTEM_NAMESPACE).await?;
        return Err(PasswordError::NotGenerated.into());
    };

    let stored = secret.data.and_then(|mut data| data.remove(PASSWORD_KEY));
    let password = stored.and_then(|bytes| String::from_utf8(bytes.0).ok());
    Ok(password.ok_or(PasswordError::Damaged)?)
}
