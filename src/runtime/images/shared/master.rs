//! The masters' API for pushed images; see [`API_PATH`].

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Response, StatusCode};
use k8s_openapi::api::core::v1::Namespace;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::commit::Terms;
use super::earlier;
use super::node::LayerQuery;
use super::peers::{Destination, Peers};
use super::pulled::relay;
use super::source::ArchiveSource;
use crate::client::SharedClient;
use crate::interfaces::fan_out::NodeDirectory;
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::{
    HttpService, Parameters, Permission, ServiceRequest, json_response, stream_body,
};
use crate::model::shared_images::catalog::{self, Catalog};
use crate::model::shared_images::{
    API_PATH, ARCHIVE, COMMIT, ImageId, LAYERS_MAX, LayerDigest, PLATFORMS, PULLED, PulledImage,
    Pushed, PushedImages, RBAC_GROUP, RBAC_RESOURCE, SharedImage, UPLOADS, Upload, platform,
};
use crate::model::stack::git_calls::Built;
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::reconcile::get;
use crate::runtime::images::reference::{canonical_name, with_tag};
use crate::stdx::clock::SharedClock;
use crate::stdx::ids;

const NAME_BYTES_MAX: usize = 255;

#[derive(Clone)]
pub(crate) struct ImageService {
    client: SharedClient,
    peers: Peers,
    clock: SharedClock,
}

/// The name and ID of an image that the caller may push.
struct Push {
    namespace: String,
    namespace_uid: String,
    name: String,
    id: ImageId,
}

impl ImageService {
    /// `client` must be allowed to read Namespaces, Nodes and workloads, and to write ConfigMaps in
    /// kube-system.
    pub(crate) fn new(
        client: SharedClient,
        nodes: Arc<dyn NodeDirectory>,
        clock: SharedClock,
    ) -> Self {
        Self { client, peers: Peers(nodes), clock }
    }

    async fn catalog(&self) -> Result<Catalog> {
        Ok(Catalog::read(&*self.client).await?.unwrap_or_default())
    }

    async fn list(&self, namespace: &str, with_earlier: bool) -> Result<Vec<SharedImage>> {
        let mut catalog = self.catalog().await?;
        catalog.images.retain(|image| with_earlier || !image.is_earlier());

        match namespace {
            "" => {
                catalog.images.retain(|image| !image.namespace.ends_with(catalog::DELETED_SUFFIX));
                Ok(catalog.images)
            }
            _ => Ok(catalog.usable_in(namespace).cloned().collect()),
        }
    }

    async fn parse_push(&self, namespace: &str, parameters: &Parameters) -> Result<Push> {
        self.new_push(namespace, parameters.get("name"), parse_id(parameters)?).await
    }

    async fn new_push(&self, namespace: &str, name: &str, id: ImageId) -> Result<Push> {
        let mut namespace_uid = String::new();
        if !namespace.is_empty() {
            let found = get::<Namespace>(&*self.client, "", namespace).await?;
            let found = found.ok_or_else(|| Status::not_found(&Namespace::gvr(), namespace))?;
            namespace_uid = found.uid().to_owned();
        }

        Ok(Push { namespace: namespace.to_owned(), namespace_uid, name: parse_name(name)?, id })
    }

    async fn begin(&self, push: &Push, layers: Vec<LayerDigest>) -> Result<Option<Upload>> {
        let catalog = self.catalog().await?;
        catalog.check_room(&push.namespace, &push.name)?;

        let is_known = known_size(&catalog, push).is_some();
        if is_known && self.peers.find_holder(&push.id, 0).await.is_some() {
            return Ok(None);
        }

        let query = LayerQuery { layers, bases: bases(&catalog, push) };
        let Destination { node, known_layers } =
            self.peers.choose_for_upload(&push.id, &query).await?;
        Ok(Some(Upload { node, key: ids::uid(), known_layers }))
    }

    async fn commit(&self, push: Push, upload: Option<Upload>) -> Result<Pushed> {
        let catalog = self.catalog().await?;
        let archive_bytes = match upload {
            Some(Upload { node, key, .. }) => {
                let terms = Terms::new(bases(&catalog, &push));
                self.peers.commit(&node, &key, &push.id, &terms).await?
            }
            None => known_size(&catalog, &push)
                .ok_or_else(|| Status::bad_request("the image has not been uploaded"))?,
        };

        let Push { namespace, namespace_uid, name, id } = push;
        let pushed_at = self.clock.now();
        let image = SharedImage {
            namespace,
            namespace_uid,
            name,
            id,
            archive_bytes,
            pushed_at,
            kept_for: BTreeSet::new(),
        };

        let replaced = self.catalog().await?.replaced_by(&image).is_some();
        let mut consumers = Vec::new();
        if replaced {
            consumers = earlier::list_consumers(&*self.client, &image.namespace).await?;
        }
        Catalog::update(&*self.client, |catalog| earlier::push(catalog, &image, &consumers))
            .await?;

        Ok(Pushed { nodes: self.peers.replicate(&image.id).await, replaced })
    }

    /// The result is in the body, because verifying and copying may outlast the timeout of a request.
    fn commit_in_body(&self, push: Push, upload: Option<Upload>) -> Response<NodeBody> {
        let service = self.clone();
        Response::new(stream_body(futures::stream::once(async move {
            let result = service.commit(push, upload).await;
            serde_json::to_vec(&result).map(Bytes::from).map_err(io::Error::other)
        })))
    }

    /// Removes a name, and records that if a pod or a revision has it.
    async fn remove_for_user(&self, namespace: &str, parameters: &Parameters) -> Result<()> {
        let name = parameters.get("name");
        let canonical = parse_name(name)?;
        let consumers = earlier::list_consumers(&*self.client, namespace).await?;
        let is_used = consumers.iter().any(|consumer| consumer.names(&canonical));

        Catalog::update(&*self.client, |catalog| {
            let id = catalog.resolve(namespace, &canonical).map(|image| image.id.as_str());
            if id.is_some_and(|id| !["", id].contains(&parameters.get("id"))) {
                let text = format!("{name} has been pushed again meanwhile, and was not removed");
                return Err(Status::failure(409, "Conflict", text));
            }

            remove(catalog, namespace, name, &canonical)?;
            if is_used {
                catalog.note_removal(namespace, &canonical, self.clock.now());
            }
            Ok(())
        })
        .await
    }

    async fn send_archive(&self, request: &ServiceRequest) -> Result<Response<NodeBody>> {
        authorize_node(request)?;

        let skip = parse_number(&request.parameters, "skip")?;
        let layers = Bytes::from(request.parameters.get("layers").to_owned());
        self.peers.read(&parse_id(&request.parameters)?, skip, layers).await.map(Response::new)
    }

    async fn send_pulled(&self, request: &ServiceRequest) -> Result<Response<NodeBody>> {
        authorize_node(request)?;

        let wanted = serde_json::from_slice(&request.body);
        let wanted = wanted.map_err(|error| Status::bad_request(error.to_string()))?;
        self.open_pulled(&wanted).await.map(Response::new)
    }
}

#[async_trait]
impl ArchiveSource for ImageService {
    async fn open(&self, id: &ImageId, skip: usize, layers: &[usize]) -> Result<NodeBody> {
        let layers = serde_json::to_vec(layers).map_err(Status::internal)?;
        self.peers.read(id, skip, layers.into()).await
    }

    async fn open_pulled(&self, wanted: &PulledImage) -> Result<NodeBody> {
        relay::read(&self.peers, wanted).await
    }
}

#[async_trait]
impl PushedImages for ImageService {
    async fn usable_in(&self, namespace: &str) -> Result<Vec<SharedImage>> {
        self.list(namespace, false).await
    }

    async fn remove(&self, namespace: &str, name: &str) -> Result<()> {
        let canonical = parse_name(name)?;
        Catalog::update(&*self.client, |catalog| remove(catalog, namespace, name, &canonical)).await
    }

    async fn share(&self, from: &str, to: &str, ids: &BTreeSet<String>) -> Result<()> {
        let found = get::<Namespace>(&*self.client, "", to).await?;
        let namespace = found.ok_or_else(|| Status::not_found(&Namespace::gvr(), to))?;

        let mut images = self.list(from, true).await?;
        images.retain(|image| image.namespace == from && ids.contains(image.id.as_str()));
        for image in &mut images {
            to.clone_into(&mut image.namespace);
            namespace.uid().clone_into(&mut image.namespace_uid);
        }
        catalog::bring_back(&*self.client, &images).await
    }

    async fn adopt(&self, namespace: &str, built: &Built) -> Result<()> {
        let push = self.new_push(namespace, &built.name, built.id.clone()).await?;
        let Built { node, key, .. } = built.clone();
        self.commit(push, Some(Upload { node, key, ..Upload::default() })).await.map(drop)
    }
}

#[async_trait]
impl HttpService for ImageService {
    fn prefix(&self) -> &'static str {
        API_PATH
    }

    fn is_long_running(&self, path: &str) -> bool {
        [COMMIT, ARCHIVE, PULLED].contains(&path)
    }

    async fn handle(&self, request: ServiceRequest) -> Result<Response<NodeBody>> {
        let parameters = &request.parameters;

        match (request.method.as_str(), request.path.as_str()) {
            ("GET", "") => {
                let with_earlier = parameters.get("earlier") == "true";
                to_json(self.list(authorize(&request, "list")?, with_earlier).await?)
            }
            ("DELETE", "") => {
                self.remove_for_user(authorize(&request, "delete")?, parameters).await?;
                to_json(true)
            }
            ("POST", UPLOADS) => {
                let push = self.parse_push(authorize(&request, "create")?, parameters).await?;
                to_json(self.begin(&push, parse_layers(&request.body)?).await?)
            }
            ("PUT", UPLOADS) => {
                let upload = parse_upload(authorize(&request, "create")?, parameters);
                let upload = upload.ok_or_else(|| Status::bad_request("the node is missing"))?;
                let offset = parse_number(parameters, "offset")?;
                self.peers.write(&upload.node, &upload.key, offset, request.body.clone()).await?;
                to_json(true)
            }
            ("POST", COMMIT) => {
                let namespace = authorize(&request, "create")?;
                let push = self.parse_push(namespace, parameters).await?;
                Ok(self.commit_in_body(push, parse_upload(namespace, parameters)))
            }
            ("GET", PLATFORMS) => {
                authorize_builder(&request)?;
                to_json(platform::of_nodes(&*self.client).await?)
            }
            ("GET", ARCHIVE) => self.send_archive(&request).await,
            ("POST", PULLED) => self.send_pulled(&request).await,
            _ => Err(Status::no_such_path()),
        }
    }
}

fn remove(catalog: &mut Catalog, namespace: &str, name: &str, canonical: &str) -> Result<()> {
    if catalog.remove(namespace, canonical) {
        return Ok(());
    }

    let message = format!("the image {name:?} has not been pushed to {}", describe(namespace));
    Err(Status::failure(404, "NotFound", message))
}

fn authorize_node(request: &ServiceRequest) -> Result<()> {
    let user = &request.caller.user;
    let is_in_group = user.groups.iter().any(|group| group == "system:nodes");
    if !is_in_group || !user.name.starts_with("system:node:") {
        return Err(Status::failure(403, "Forbidden", "only nodes may download images"));
    }
    Ok(())
}

/// Allows users who may create pods or push images in the namespace. They need not be allowed to list Nodes.
fn authorize_builder(request: &ServiceRequest) -> Result<()> {
    let create_pods = Permission { verb: "create", ..Permission::LIST_PODS };
    if request.caller.namespaces(create_pods).contains(request.parameters.get("namespace")) {
        return Ok(());
    }
    authorize(request, "create").map(drop)
}

/// Returns the request's namespace, if the caller has the permission there.
fn authorize<'a>(request: &'a ServiceRequest, verb: &'static str) -> Result<&'a str> {
    let namespace = request.parameters.get("namespace");
    let permission =
        Permission { verb, group: RBAC_GROUP, resource: RBAC_RESOURCE, subresource: "" };
    if request.caller.namespaces(permission).contains(namespace) {
        return Ok(namespace);
    }

    let message = format!(
        "User {:?} cannot {verb} resource {RBAC_RESOURCE:?} in API group {RBAC_GROUP:?} in {}",
        request.caller.user.name,
        describe(namespace)
    );
    Err(Status::failure(403, "Forbidden", message))
}

fn describe(namespace: &str) -> String {
    match namespace {
        "" => "all namespaces".to_owned(),
        _ => format!("the namespace {namespace:?}"),
    }
}

/// Another namespace's copy does not count: knowing an ID must not give access to the image.
fn known_size(catalog: &Catalog, push: &Push) -> Option<u64> {
    let same = catalog.usable_in(&push.namespace).find(|image| image.id == push.id);
    same.map(|image| image.archive_bytes)
}

/// Returns the images whose layers a push may leave out: those of the same repository first, and of equals
/// the newest. As in [`known_size`], another namespace's images do not count, nor do those of a deleted
/// namespace that had the same name.
fn bases(catalog: &Catalog, push: &Push) -> Vec<ImageId> {
    let mut images: Vec<&SharedImage> = catalog.usable_in(&push.namespace).collect();
    images.retain(|image| image.namespace.is_empty() || image.namespace_uid == push.namespace_uid);

    let own = repository(&push.name);
    images.sort_unstable_by_key(|image| (repository(image.pushed_name()) == own, image.pushed_at));
    images.iter().rev().map(|image| image.id.clone()).collect()
}

/// Returns a fully qualified name without its tag.
fn repository(name: &str) -> &str {
    name.rsplit_once(':').map_or(name, |(repository, _)| repository)
}

/// Parses the layers of the image to push.
fn parse_layers(body: &[u8]) -> Result<Vec<LayerDigest>> {
    let layers: Vec<LayerDigest> = serde_json::from_slice(body).map_err(|error| {
        Status::bad_request(format!("the body must be a list of the layers' digests: {error}"))
    })?;
    if layers.len() > LAYERS_MAX {
        let message =
            format!("the image has more than {LAYERS_MAX} layers: build it with fewer steps");
        return Err(Status::bad_request(message));
    }
    Ok(layers)
}

fn parse_name(name: &str) -> Result<String> {
    let is_id = name.contains('@') || name.starts_with("sha256:");
    if is_id || name.len() > NAME_BYTES_MAX || with_tag(name).is_err() {
        let message = format!("{name:?} is not a name for an image: use NAME or NAME:TAG");
        return Err(Status::bad_request(message));
    }
    Ok(canonical_name(name))
}

fn parse_id(parameters: &Parameters) -> Result<ImageId> {
    ImageId::parse(parameters.get("id")).map_err(|error| Status::bad_request(error.to_string()))
}

fn parse_number<T: std::str::FromStr>(parameters: &Parameters, name: &str) -> Result<T> {
    let number = parameters.get(name).parse().ok();
    number.ok_or_else(|| Status::bad_request(format!("{name} is not a number")))
}

/// The key on the node depends on the namespace, so that no other namespace can commit the upload.
fn parse_upload(namespace: &str, parameters: &Parameters) -> Option<Upload> {
    let node = parameters.get("node");
    let key = ids::hex(&Sha256::digest(format!("{namespace}\0{}", parameters.get("key"))));
    (!node.is_empty()).then(|| Upload { node: node.to_owned(), key, ..Upload::default() })
}

fn to_json(value: impl Serialize) -> Result<Response<NodeBody>> {
    Ok(json_response(StatusCode::OK, serde_json::to_vec(&value).map_err(Status::internal)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(namespace: &str, uid: &str, name: &str, second: i64) -> SharedImage {
        SharedImage {
            namespace: namespace.to_owned(),
            namespace_uid: uid.to_owned(),
            name: canonical_name(name),
            id: ImageId::of_config(name.as_bytes()),
            archive_bytes: 1,
            pushed_at: jiff::Timestamp::from_second(second).unwrap(),
            kept_for: BTreeSet::new(),
        }
    }

    #[test]
    fn only_images_that_the_namespace_can_use_are_bases() {
        let images = vec![
            image("a", "1", "web:1", 1),
            image("a", "1", "db", 2),
            image("", "", "common", 3),
            image("b", "2", "foreign", 4),
            image("a", "deleted", "orphan", 5),
        ];
        let SharedImage { namespace, namespace_uid, name, id, .. } = image("a", "1", "web:2", 6);
        let push = Push { namespace, namespace_uid, name, id };

        let expected = ["web:1", "common", "db"].map(|name| ImageId::of_config(name.as_bytes()));
        assert_eq!(bases(&Catalog { images, ..Catalog::default() }, &push), expected);
    }
}
