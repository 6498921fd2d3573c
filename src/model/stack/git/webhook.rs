//! The path and the Secret of a stack's webhook.
//!
//! A stack has a webhook for as long as that Secret exists, so deleting the Secret revokes it.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::client::{Client, Target, WriteOptions};
use crate::model::stack::kind::Stack;
use crate::object::status::{Result, Status};
use crate::reconcile::{Object, get};
use crate::stdx::ids;

/// Below the dashboard's `/ui`. The namespace and the name of a Stack follow.
pub(crate) const PREFIX: &str = "/hooks/";
const SECRET_TYPE: &str = "stack.clusterd.io/webhook";
const KEY: &str = "secret";
const SECRET_LENGTH: usize = 40;

pub(crate) fn path(stack: &Stack) -> String {
    format!("/ui{PREFIX}{}/{}", stack.namespace(), stack.name())
}

fn secret_name(stack: &str) -> String {
    format!("stack.{stack}.webhook")
}

/// Returns the secret with which a stack's webhook is signed, if it has one.
pub(crate) async fn secret(
    client: &dyn Client,
    namespace: &str,
    stack: &str,
) -> Result<Option<Vec<u8>>> {
    let found = get::<Secret>(client, namespace, &secret_name(stack)).await?;
    let found = found.filter(|secret| secret.type_.as_deref() == Some(SECRET_TYPE));
    let value = found.and_then(|secret| secret.data?.remove(KEY));
    Ok(value.map(|value| value.0).filter(|value| !value.is_empty()))
}

/// Returns the secret of a stack's webhook, which is made if there is none.
pub(crate) async fn enable(client: &dyn Client, stack: &Stack) -> Result<String> {
    let owner = OwnerReference { block_owner_deletion: None, ..stack.owner_reference() };
    let value = ByteString(ids::suffix(SECRET_LENGTH).into_bytes());
    let new = Secret {
        metadata: ObjectMeta {
            name: Some(secret_name(stack.name())),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        data: Some([(KEY.to_owned(), value)].into()),
        type_: Some(SECRET_TYPE.to_owned()),
        ..Secret::default()
    };

    let target = Target::all(&Secret::gvr(), stack.namespace());
    match client.create(&target, new.to_value(), &WriteOptions::default()).await {
        Err(status) if !status.is_already_exists() => return Err(status),
        _ => {}
    }

    let stored = secret(client, stack.namespace(), stack.name()).await?.ok_or_else(|| {
        Status::bad_request(format!("the Secret {} is not a webhook's; delete it", new.name()))
    })?;
    Ok(String::from_utf8_lossy(&stored).into_owned())
}
