//! The credentials of a target, which come only from Secrets and ConfigMaps in its monitor's namespace.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::client::error::is_retryable;
use crate::client::{SharedClient, Target};
use crate::object::{Gvr, meta};
use crate::stdx::budget::Charge;
use crate::stdx::net::tls::{TrustedCertificates, system_roots, unverified_client_config};
use crate::stdx::tasks::blocking::spawn_blocking;

/// One key of a Secret or ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyReference {
    /// "secrets" or "configmaps".
    pub(super) resource: &'static str,
    pub(super) name: String,
    pub(super) key: String,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Authorization {
    Basic { username: Option<KeyReference>, password: Option<KeyReference> },
    Token { scheme: String, token: KeyReference },
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct CredentialsSpec {
    pub(super) namespace: String,
    pub(super) authorization: Option<Authorization>,
    pub(super) ca: Option<KeyReference>,
    /// A certificate chain and its key.
    pub(super) identity: Option<(KeyReference, KeyReference)>,
    pub(super) server_name: String,
    pub(super) skips_verification: bool,
}

#[derive(Default)]
pub(super) struct Credentials {
    pub(super) authorization: Option<HeaderValue>,
    /// Set if the target uses TLS.
    pub(super) tls: Option<Arc<ClientConfig>>,
    /// Each target has its own copy of what it has read.
    _charge: Option<Charge>,
}

pub(super) struct LoadError {
    pub(super) message: String,
    /// Whether no master answered, so that credentials from an earlier load may still be right.
    pub(super) is_temporary: bool,
}

fn invalid(what: &str, error: impl std::fmt::Display) -> LoadError {
    LoadError { message: format!("invalid {what}: {error}"), is_temporary: false }
}

impl CredentialsSpec {
    pub(super) fn references(&self) -> BTreeSet<&KeyReference> {
        let mut all: BTreeSet<&KeyReference> = self.ca.iter().collect();
        all.extend(self.identity.iter().flat_map(|(chain, key)| [chain, key]));
        match &self.authorization {
            Some(Authorization::Basic { username, password }) => {
                all.extend(username.iter().chain(password));
            }
            Some(Authorization::Token { token, .. }) => all.extend([token]),
            None => {}
        }
        all
    }

    pub(super) async fn load(
        &self,
        client: &SharedClient,
        uses_tls: bool,
        mut charge: Charge,
    ) -> Result<Credentials, LoadError> {
        let mut credentials = Credentials::default();
        if let Some(authorization) = &self.authorization {
            credentials.authorization =
                Some(self.load_header(client, authorization, &mut charge).await?);
        }
        if uses_tls {
            credentials.tls = Some(Arc::new(self.load_tls(client, &mut charge).await?));
        }
        Ok(Credentials { _charge: Some(charge), ..credentials })
    }

    async fn read(
        &self,
        client: &SharedClient,
        reference: &KeyReference,
        charge: &mut Charge,
    ) -> Result<Vec<u8>, LoadError> {
        let KeyReference { resource, name, key } = reference;
        let target = Target::object(&Gvr::new("", "v1", *resource), &self.namespace, name);
        let what = format!("{resource}/{name} in namespace {}", self.namespace);
        let object = client.get(&target).await.map_err(|status| LoadError {
            message: format!("cannot read {what}: {}", status.message),
            is_temporary: is_retryable(&status),
        })?;

        let text = meta::text(&object, &["data", key.as_str()]);
        charge.add(text.len()).map_err(|exceeded| LoadError {
            message: format!("cannot use {what}: {exceeded}"),
            is_temporary: true,
        })?;

        match text {
            "" => Err(invalid(&what, format!("the key {key:?} is missing or empty"))),
            text if *resource == "secrets" => {
                STANDARD.decode(text).map_err(|_| invalid(&what, "not base64"))
            }
            text => Ok(text.into()),
        }
    }

    async fn load_header(
        &self,
        client: &SharedClient,
        authorization: &Authorization,
        charge: &mut Charge,
    ) -> Result<HeaderValue, LoadError> {
        let bytes = match authorization {
            Authorization::Token { scheme, token } => {
                [scheme.as_bytes(), b" ", self.read(client, token, charge).await?.trim_ascii()]
                    .concat()
            }
            Authorization::Basic { username, password } => {
                let mut parts = [Vec::new(), Vec::new()];
                for (part, reference) in parts.iter_mut().zip([username, password]) {
                    if let Some(reference) = reference {
                        *part = self.read(client, reference, charge).await?;
                    }
                }
                format!("Basic {}", STANDARD.encode(parts.join(&b':'))).into_bytes()
            }
        };

        let mut header = HeaderValue::from_bytes(&bytes)
            .map_err(|_| invalid("credentials", "they contain control characters"))?;
        header.set_sensitive(true);
        Ok(header)
    }

    async fn load_tls(
        &self,
        client: &SharedClient,
        charge: &mut Charge,
    ) -> Result<ClientConfig, LoadError> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = match self.skips_verification {
            true => unverified_client_config(),
            false => {
                let roots = self.load_roots(client, charge).await?;
                roots.client_builder().map(|builder| builder.with_no_client_auth())
            }
        };
        let mut config = config.map_err(|error| invalid("tlsConfig", error))?;

        if let Some((chain, key)) = &self.identity {
            let chain = certificates(&self.read(client, chain, charge).await?, "tlsConfig.cert")?;
            let key = PrivateKeyDer::from_pem_slice(&self.read(client, key, charge).await?)
                .map_err(|_| invalid("tlsConfig.keySecret", "no private key in PEM format"))?;
            let identity = CertifiedKey::from_der(chain, key, &provider)
                .map_err(|error| invalid("client certificate", error))?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
        }

        Ok(config)
    }

    async fn load_roots(
        &self,
        client: &SharedClient,
        charge: &mut Charge,
    ) -> Result<TrustedCertificates, LoadError> {
        let authorities = match &self.ca {
            Some(ca) => certificates(&self.read(client, ca, charge).await?, "tlsConfig.ca")?,
            None => spawn_blocking(system_roots).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to read the system's CA certificates");
                Vec::new()
            }),
        };
        Ok(TrustedCertificates::new(authorities))
    }
}

fn certificates(pem: &[u8], field: &str) -> Result<Vec<CertificateDer<'static>>, LoadError> {
    let all: Vec<_> = CertificateDer::pem_slice_iter(pem).flatten().collect();
    if all.is_empty() { Err(invalid(field, "no certificate in PEM format")) } else { Ok(all) }
}
