//! The ACME settings in a form that names no file, so that `clusterd acme enable` can give them to all
//! masters.

use anyhow::{Context as _, anyhow, ensure};
use instant_acme::LetsEncrypt;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

use super::failure::printable;
use super::transport::Transport;
use super::{AcmeConfig, names};
use crate::stdx::net::tls::TrustedCertificates;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AcmeSettings {
    /// The URL of the server's directory, or `None` while automatic certificates are off.
    pub server: Option<String>,
    pub email: Option<String>,
    /// The CAs that verify the server, in PEM. `None` selects the host's root CAs.
    pub ca_certificates: Option<String>,
}

/// The fields of an ACME directory (RFC 8555, section 7.1.1) that a trial reads.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    new_order: Option<String>,
    #[serde(default)]
    meta: DirectoryMetadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DirectoryMetadata {
    terms_of_service: Option<String>,
}

/// Why Let's Encrypt would register no account, and so issue no certificate.
#[derive(Debug, thiserror::Error)]
#[error("Let's Encrypt refuses the contact address {0}: give a real address")]
pub(crate) struct RefusedEmail(String);

impl AcmeSettings {
    /// Fills in what the user has left out from the `running` settings. The default server is Let's Encrypt.
    pub(crate) fn completed_with(self, running: Self) -> Self {
        let server = self.server.or_else(|| running.server.clone());
        let running_ca = running.ca_certificates.filter(|_| server == running.server);

        Self {
            server: server.or_else(|| Some(LetsEncrypt::Production.url().to_owned())),
            email: self.email.or(running.email),
            ca_certificates: self.ca_certificates.or(running_ca),
        }
    }

    /// Fails if the server is Let's Encrypt, and the contact address is in a domain for examples.
    pub(crate) fn check_email(&self) -> Result<(), RefusedEmail> {
        match self.server.as_ref().zip(self.email.as_ref()) {
            Some((server, email)) if names::refuses_email(server, email) => {
                Err(RefusedEmail(email.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Reads the server's directory, and returns the URL of its terms of service. It registers no account.
    pub(crate) async fn try_out(&self) -> anyhow::Result<Option<String>> {
        let Some(server) = &self.server else { return Ok(None) };
        let roots = self
            .ca_certificates
            .as_deref()
            .map(|pem| parse_roots(pem).context("the file of --ca-file holds no PEM certificate"));
        let config = AcmeConfig {
            server: server.clone(),
            email: None,
            roots: roots.transpose()?,
            external_account: None,
            dns: None,
        };

        let read =
            async { Transport::new(&config).await?.get(server).await?.decode::<Directory>() };
        let directory = read.await.map_err(|failure| {
            anyhow!(
                "the master cannot read the ACME directory {server}: {failure}. Check the URL and the \
                 master's firewall. A private server also needs --ca-file"
            )
        })?;

        ensure!(directory.new_order.is_some(), "{server} is no ACME directory: check the URL");
        Ok(directory.meta.terms_of_service.map(|url| printable(&url)))
    }
}

/// Returns `None` if the text holds no certificate.
pub(super) fn parse_roots(pem: &str) -> Option<TrustedCertificates> {
    let listed = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
    let roots = TrustedCertificates::new(listed.collect::<Vec<_>>());
    (!roots.is_empty()).then_some(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(server: Option<&str>, email: Option<&str>, ca: Option<&str>) -> AcmeSettings {
        AcmeSettings {
            server: server.map(str::to_owned),
            email: email.map(str::to_owned),
            ca_certificates: ca.map(str::to_owned),
        }
    }

    #[test]
    fn a_private_ca_is_kept_only_with_its_server() {
        let public = Some(LetsEncrypt::Production.url());
        let running = settings(Some("https://ca.test/"), Some("a@b.org"), Some("PEM"));
        let nothing = AcmeSettings::default;

        assert_eq!(nothing().completed_with(nothing()), settings(public, None, None));
        assert_eq!(nothing().completed_with(running.clone()), running);
        assert_eq!(
            settings(public, None, None).completed_with(running),
            settings(public, Some("a@b.org"), None)
        );
    }

    #[test]
    fn only_lets_encrypt_refuses_example_addresses() {
        for (email, is_refused) in [
            ("ops@example.com", true),
            ("ops@Mail.Example.ORG", true),
            ("ops@nas.local", true),
            ("ops@myexample.com", false),
        ] {
            let public = settings(Some(LetsEncrypt::Staging.url()), Some(email), None);
            assert_eq!(public.check_email().is_err(), is_refused, "{email}");
            assert!(settings(Some("https://ca.test/"), Some(email), None).check_email().is_ok());
        }
    }
}
