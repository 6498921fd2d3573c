//! Requests, stores and renews the serving certificate of an agent's kubelet port.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use base64::Engine;
use rcgen::{CertificateParams, DnType, KeyPair, PublicKeyData};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::identity::{
    CLOCKS_DIFFER, CertificateInfo, RENEWAL_CHECK_INTERVAL, RENEWAL_PATIENCE, node_user_name,
};
use super::join;
use crate::certificates::{self, SwapCertificate};
use crate::client::http::Http;
use crate::client::{Client, Target, WriteOptions};
use crate::object::meta;
use crate::object::node_identity::SERVING_SIGNER;
use crate::stdx::clock::{SharedClock, sleep_until_clock_is_set};
use crate::stdx::ids;
use crate::stdx::net::ip::DualStack;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};

const CERTIFICATE_END: &str = "-----END CERTIFICATE-----\n";

/// The node that the kubelet serving certificate is for, and the API client that requests it.
pub struct Owner {
    pub name: String,
    pub ips: DualStack<IpAddr>,
    pub ca_pem: String,
    pub http: Http,
    pub clock: SharedClock,
}

/// The TLS serving certificate of the kubelet port, with its private key.
pub struct ServingCertificate {
    owner: Owner,
    key: KeyPair,
    /// The name of the CertificateSigningRequest. It is a hash of the node's name, IP addresses, CA and
    /// public key, so a restarted agent finds its pending request again.
    request: String,
    /// The file that holds the CertificateSigningRequest's name on its first line, then the certificate.
    file: PathBuf,
    pub current: Arc<SwapCertificate>,
    job: BackgroundJob,
}

impl ServingCertificate {
    pub fn load(owner: Owner, directory: &Path) -> anyhow::Result<Self> {
        let path = directory.join("kubelet.key");
        let key = match certificates::read_secret(&path)?
            .and_then(|pem| certificates::read_key_pair(&pem).ok())
        {
            Some(key) => key,
            None => {
                let key = KeyPair::generate()?;
                certificates::write_secret(&path, &key.serialize_pem())?;
                key
            }
        };

        // During a CA rotation, the CA that does not sign follows the one that does.
        let issuer = owner.ca_pem.split_inclusive(CERTIFICATE_END).next().unwrap_or_default();
        let digest = Sha256::new()
            .chain_update(format!("{} {} {issuer}", owner.name, owner.ips))
            .chain_update(key.subject_public_key_info());
        let digest = format!("{:x}", digest.finalize());
        let request = format!("kubelet-serving-{digest:.16}");

        let file = directory.join("kubelet.crt");
        let job = BackgroundJob::with_target(JobKind::CERTIFICATE_RENEWAL, "kubelet");
        let serving = Self { owner, key, request, file, current: Arc::default(), job };

        match serving.load_stored_certificate() {
            Some((pem, _)) => serving.install_certificate(pem)?,
            None => serving.install_certificate(
                serving.certificate_params()?.self_signed(&serving.key)?.pem(),
            )?,
        }
        Ok(serving)
    }

    fn certificate_params(&self) -> anyhow::Result<CertificateParams> {
        let names: Vec<String> = self.owner.ips.iter().map(|ip| ip.to_string()).collect();
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        params.distinguished_name.push(DnType::CommonName, node_user_name(&self.owner.name));
        Ok(params)
    }

    /// Returns the stored certificate, unless it is corrupt or for another name, address, key or cluster.
    fn load_stored_certificate(&self) -> Option<(String, CertificateInfo)> {
        let text = certificates::read_secret(&self.file)
            .inspect_err(
                |error| tracing::debug!(%error, "failed to read the kubelet's certificate"),
            )
            .ok()??;
        let pem = text.strip_prefix(&self.request)?.trim_start();
        Some((pem.to_owned(), CertificateInfo::from_certificate_pem(pem)?))
    }

    fn install_certificate(&self, certificate_pem: String) -> anyhow::Result<()> {
        let identity =
            certificates::Identity { certificate_pem, key_pem: self.key.serialize_pem() };
        Ok(self.current.set(&identity)?)
    }

    /// Requests a certificate whenever there is none, or it is not valid yet or in the last third of its
    /// lifetime.
    pub async fn renew(self: Arc<Self>) -> anyhow::Result<()> {
        loop {
            if self.is_due() {
                let replaced = self.job.fail_if_slow(RENEWAL_PATIENCE, self.replace()).await;
                replaced.inspect_err(|error| self.job.failed(error))?;
            }

            match self.is_due() {
                true => self.job.failed(CLOCKS_DIFFER),
                false => self.job.succeeded(),
            }
            sleep_until_clock_is_set(&*self.owner.clock, RENEWAL_CHECK_INTERVAL).await;
        }
    }

    fn is_due(&self) -> bool {
        let now = self.owner.clock.now();
        self.load_stored_certificate().is_none_or(|(_, info)| info.until_renewal(now).is_none())
    }

    async fn replace(&self) -> anyhow::Result<()> {
        // The request for the stored certificate may still exist, and would return that one again.
        let name = match self.load_stored_certificate() {
            Some((pem, _)) => format!("{}-{:.8}", self.request, ids::hex(&Sha256::digest(pem))),
            None => self.request.clone(),
        };

        let pem = self.request_certificate(&name).await.context(name)?;
        self.install_certificate(pem.clone())?;
        certificates::write_secret(&self.file, &format!("{}\n{pem}", self.request))?;

        tracing::info!("the kubelet port serves a certificate signed by the cluster CA");
        Ok(())
    }

    async fn request_certificate(&self, name: &str) -> anyhow::Result<String> {
        let http = &self.owner.http;
        let requests = join::csr_gvr();
        let pem = self.certificate_params()?.serialize_request(&self.key)?.pem()?;
        let body = json!({
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest",
            "metadata": {"name": name},
            "spec": {
                "request": base64::engine::general_purpose::STANDARD.encode(pem),
                "signerName": SERVING_SIGNER,
                "usages": ["digital signature", "server auth"],
            },
        });

        let created =
            http.create(&Target::all(&requests, ""), body, &WriteOptions::default()).await;
        let revision = match created {
            // An empty resource version makes the watch start with the CSR's current state.
            Err(status) if status.is_already_exists() => String::new(),
            created => meta::resource_version(&created?).to_owned(),
        };
        join::wait_for_certificate(http, name, revision).await
    }
}
