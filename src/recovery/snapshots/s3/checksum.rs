//! Adds `Content-MD5` to uploads. Amazon requires a checksum for a bucket with Object Lock.
//!
//! `object_store` can send only the newer `x-amz-checksum-*` headers, which some S3-compatible servers
//! refuse. All know `Content-MD5`. It must be signed, so the request is signed again.

use std::io;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest};

use crate::stdx::tasks::blocking::spawn_blocking;

#[derive(Clone, Debug)]
pub(super) struct UploadSigner {
    pub(super) credentials: Arc<AwsCredential>,
    pub(super) region: String,
}

impl UploadSigner {
    pub(super) async fn add_checksum(
        &self,
        request: HttpRequest,
    ) -> Result<HttpRequest, HttpError> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let mut request = HttpRequest::from_parts(parts, body.clone().into());

        // A part has megabytes, and is hashed twice.
        let signer = self.clone();
        let signing = spawn_blocking(move || -> io::Result<HttpRequest> {
            let checksum = HeaderValue::try_from(STANDARD.encode(Md5::digest(&body)));
            request.headers_mut().insert("content-md5", checksum.map_err(io::Error::other)?);

            let authorizer = AwsAuthorizer::new(&signer.credentials, "s3", &signer.region);
            authorizer.try_authorize(&mut request, None).map_err(io::Error::other)?;
            Ok(request)
        });

        let signed = signing.await.unwrap_or_else(|error| Err(error.into()));
        signed.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))
    }
}
