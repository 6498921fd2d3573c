//! The HTTP transport below `object_store`.
//!
//! Its default transport needs a process-wide TLS crypto provider, has one timeout for all requests, and
//! buffers responses of any size. This one also keeps error documents out of messages, because they can
//! quote the request's session token. Proxies come from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use async_trait::async_trait;
use http::Method;
use http_body_util::{BodyExt, Limited};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::checksum::UploadSigner;
use crate::stdx::encoding::text;
use crate::stdx::net::connector;
use crate::stdx::net::tls::TrustedCertificates;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for sending one part of an upload, and for the server to assemble the parts.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Maximum size of a response body, except for snapshot downloads.
const RESPONSE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum length of the server's error message.
const MESSAGE_CHARS_MAX: usize = 300;

/// A response extension with a list's `IsTruncated` element, which `object_store` does not read.
#[derive(Clone, Copy)]
pub(super) struct IsTruncated(pub(super) bool);

#[derive(Clone, Debug)]
pub(super) struct Transport {
    uploads: reqwest::Client,
    others: reqwest::Client,
    signer: UploadSigner,
}

impl Transport {
    /// Creates a transport, using blocking I/O. A request other than an upload fails once the server has
    /// sent nothing for `stall_timeout`.
    pub(super) fn new(
        url: &str,
        ca_file: Option<&Path>,
        stall_timeout: Duration,
        signer: UploadSigner,
    ) -> anyhow::Result<Self> {
        let roots = trusted_roots(ca_file)?;
        ensure!(
            !roots.is_empty() || url.starts_with("http:"),
            "no system CA certificates found: install ca-certificates, or add ?ca=FILE"
        );

        let tls = roots.client_builder()?.with_no_client_auth();
        let client = |read_timeout| {
            connector::http_client(url, tls.clone())
                .user_agent(concat!("clusterd-snapshot/", env!("CARGO_PKG_VERSION")))
                .connect_timeout(CONNECT_TIMEOUT)
                .read_timeout(read_timeout)
                .build()
        };
        Ok(Self { uploads: client(UPLOAD_TIMEOUT)?, others: client(stall_timeout)?, signer })
    }
}

fn trusted_roots(ca_file: Option<&Path>) -> anyhow::Result<TrustedCertificates> {
    let Some(path) = ca_file else { return Ok(TrustedCertificates::of_system()) };

    let pem = text::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let listed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let listed = listed.with_context(|| format!("invalid certificate in {}", path.display()))?;
    ensure!(!listed.is_empty(), "{} contains no PEM certificate", path.display());

    let count = listed.len();
    let trusted = TrustedCertificates::new(listed);
    ensure!(trusted.len() == count, "invalid certificate in {}", path.display());
    Ok(trusted)
}

impl HttpConnector for Transport {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() == Method::PUT {
            request = self.signer.add_checksum(request).await?;
        }

        let is_get = request.method() == Method::GET;
        let is_list = is_get && request.uri().query().is_some();
        let is_upload = request.body().content_length() > 0;
        let client = if is_upload { &self.uploads } else { &self.others };
        let response = HttpService::call(client, request).await?;

        let is_success = response.status().is_success();
        if is_success && is_get && !is_list {
            return Ok(response);
        }

        let (mut parts, body) = response.into_parts();
        let mut text = read_text(body).await?;
        if is_list && is_success {
            if !text.contains("ListBucketResult") {
                let error = io::Error::other("the response is not an S3 list: check the endpoint");
                return Err(HttpError::new(HttpErrorKind::Decode, error));
            }
            parts.extensions.insert(IsTruncated(element_text(&text, "IsTruncated") == "true"));
        } else if !is_success || text.contains("<Error>") {
            // S3 may report that it failed to assemble an upload in the body of a 200 response.
            let is_transient = matches!(element_text(&text, "Code"), "InternalError" | "SlowDown");
            text = error_summary(&text);
            if is_success {
                parts.status = match is_transient {
                    true => http::StatusCode::INTERNAL_SERVER_ERROR,
                    false => http::StatusCode::BAD_REQUEST,
                };
            }
        }
        Ok(HttpResponse::from_parts(parts, text.into()))
    }
}

async fn read_text(body: HttpResponseBody) -> Result<String, HttpError> {
    match Limited::new(body, RESPONSE_BYTES_MAX).collect().await {
        Ok(body) => Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned()),
        Err(error) if error.is::<HttpError>() => {
            Err(HttpError::new_boxed(HttpErrorKind::Interrupted, error))
        }
        Err(_) => {
            let error = io::Error::other("the response is too large");
            Err(HttpError::new(HttpErrorKind::Decode, error))
        }
    }
}

/// Returns the text of the first XML element with this name, or an empty string.
fn element_text<'a>(document: &'a str, name: &str) -> &'a str {
    let rest = document.split_once(&format!("{name}>")).map_or("", |(_, rest)| rest);
    rest.split('<').next().unwrap_or_default().trim()
}

fn error_summary(document: &str) -> String {
    let [code, message] = ["<Code", "<Message"].map(|name| element_text(document, name));
    let summary = format!("{code} {message}");
    summary.chars().filter(|one| !one.is_control()).take(MESSAGE_CHARS_MAX).collect()
}
