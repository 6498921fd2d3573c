//! The cluster's account at the ACME server, kept in a Secret so that every master can use it.

use instant_acme::{Account, AccountCredentials, NewAccount};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

use super::AcmeConfig;
use super::failure::Failure;
use super::transport::Transport;
use crate::client::{DeleteOptions, Target};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::change::Pass;
use crate::reconcile::{Change, Object};
use crate::stdx::crypto::sha256_hex;

const CREDENTIALS_KEY: &str = "account.json";
const EMAIL_KEY: &str = "email";

/// Each server has its own Secret, so that changing the server loses no account.
fn secret_target(config: &AcmeConfig) -> Target {
    let name = format!("clusterd-acme-account-{}", &sha256_hex(&config.server)[..10]);
    Target::object(&Secret::gvr(), SYSTEM_NAMESPACE, &name)
}

fn field<'a>(secret: &'a Secret, key: &str) -> &'a [u8] {
    secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[], |value| &value.0)
}

fn set_field(secret: &mut Secret, key: &str, value: Vec<u8>) {
    secret.data.get_or_insert_default().insert(key.to_owned(), ByteString(value));
}

/// Returns the account, after registering it or updating its contact if necessary.
pub(super) async fn load_or_register(
    config: &AcmeConfig,
    transport: &Transport,
    pass: &Pass,
) -> Result<Account, Failure> {
    let target = secret_target(config);
    let email = config.email.clone().unwrap_or_default().into_bytes();
    let contact = config.email.as_ref().map(|email| format!("mailto:{email}"));
    let contacts: Vec<&str> = contact.as_deref().into_iter().collect();
    let builder = Account::builder_with_http(Box::new(transport.clone()));

    let damaged = || {
        let name = &target.name;
        Failure::Transient(format!(
            "the Secret {SYSTEM_NAMESPACE}/{name} holds no ACME account: delete it"
        ))
    };

    let mut secret = match pass.client().get(&target).await {
        Ok(stored) => Secret::from_value(stored).map_err(|_| damaged())?,
        Err(status) if status.is_not_found() => Secret::default(),
        Err(status) => return Err(status.into()),
    };

    if secret.metadata.name.is_some() {
        let credentials: AccountCredentials =
            serde_json::from_slice(field(&secret, CREDENTIALS_KEY)).map_err(|_| damaged())?;
        let account = builder.from_credentials(credentials).await?;

        if field(&secret, EMAIL_KEY) != email {
            account.update_contacts(&contacts).await?;
            set_field(&mut secret, EMAIL_KEY, email);
            pass.apply(Change::update(&secret)).await?;
        }
        return Ok(account);
    }

    let request = NewAccount {
        contact: &contacts,
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let (account, credentials) =
        builder.create(&request, config.server.clone(), config.external_account.as_ref()).await?;

    secret.metadata.name = Some(target.name.clone());
    secret.metadata.namespace = Some(SYSTEM_NAMESPACE.to_owned());
    set_field(&mut secret, EMAIL_KEY, email);
    set_field(
        &mut secret,
        CREDENTIALS_KEY,
        serde_json::to_vec(&credentials).map_err(|_| damaged())?,
    );

    // Servers limit registrations, so a failure here gets the long backoff.
    let stored = pass.apply(Change::create(&secret)).await;
    stored.map_err(|status| Failure::Rejected(format!("failed to store the account: {status}")))?;
    tracing::info!(server = config.server, "registered an ACME account");
    Ok(account)
}

/// Returns the change that deletes the stored account.
pub(super) fn deletion(config: &AcmeConfig) -> Change {
    Change::Delete { target: secret_target(config), options: DeleteOptions::default() }
}
