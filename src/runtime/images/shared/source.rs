//! How a node asks a master for another node's copy of an image.

use std::io;

use async_trait::async_trait;
use http::Request;
use http_body_util::{BodyExt, Full, Limited};

use crate::client::http::{Http, status_from_response, with_query};
use crate::interfaces::node::NodeBody;
use crate::model::shared_images::{API_PATH, ARCHIVE, ImageId, PULLED, PulledImage};
use crate::object::status::{Result, Status};

const MESSAGE_BYTES_MAX: usize = 64 << 10;

#[async_trait]
pub(crate) trait ArchiveSource: Send + Sync + 'static {
    /// Streams the archive of the first node that has one, after `skip` of them. It is not verified.
    ///
    /// A layered image comes with only the `layers` of these indexes, and any other image comes whole.
    async fn open(&self, id: &ImageId, skip: usize, layers: &[usize]) -> Result<NodeBody>;

    /// Streams the archive of a node that has pulled the image, or fails with 404. It is not verified.
    async fn open_pulled(&self, wanted: &PulledImage) -> Result<NodeBody>;
}

#[async_trait]
impl ArchiveSource for Http {
    async fn open(&self, id: &ImageId, skip: usize, layers: &[usize]) -> Result<NodeBody> {
        let skip = skip.to_string();
        let layers = serde_json::to_string(layers).map_err(Status::internal)?;
        let path = format!("{API_PATH}{ARCHIVE}");
        let path = with_query(path, &[("id", id.as_str()), ("skip", &skip), ("layers", &layers)]);
        let request = Request::get(path).body(Full::default()).map_err(Status::internal)?;
        download(self, request).await
    }

    async fn open_pulled(&self, wanted: &PulledImage) -> Result<NodeBody> {
        let body = serde_json::to_vec(wanted).map_err(Status::internal)?;

        // A slow GET would be repeated at other masters, and each would have the image packed.
        let request = Request::post(format!("{API_PATH}{PULLED}")).body(body.into());
        download(self, request.map_err(Status::internal)?).await
    }
}

async fn download(masters: &Http, request: Request<Full<bytes::Bytes>>) -> Result<NodeBody> {
    let response = masters.send(request).await?;
    successful_body(response.map(|body| body.map_err(io::Error::other).boxed_unsync())).await
}

pub(super) async fn successful_body(response: http::Response<NodeBody>) -> Result<NodeBody> {
    let code = response.status();
    if code.is_success() {
        return Ok(response.into_body());
    }

    let message = read_message(response.into_body()).await?;
    Err(status_from_response(code.as_u16(), &message))
}

pub(super) async fn read_message(body: NodeBody) -> Result<bytes::Bytes> {
    let body = Limited::new(body, MESSAGE_BYTES_MAX).collect().await;
    Ok(body.map_err(Status::internal)?.to_bytes())
}
