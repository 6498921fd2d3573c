//! Checks the author's rights for what the API server does not see helm do.

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};

use super::error::{Error, Result};
use crate::client::{SharedClient, Target, WriteOptions};
use crate::object::helm::{AUTHOR, Author, CHARTS, GROUP};
use crate::object::names;
use crate::reconcile::Object;

/// The rights of the author of one HelmChart or HelmChartConfig.
pub(super) struct Access {
    pub author: Author,
    client: SharedClient,
    namespace: String,
}

impl Access {
    pub(super) fn of<T: Object>(object: &T, client: &SharedClient) -> Result<Self> {
        let author = object.annotation(AUTHOR).and_then(Author::decode);

        Ok(Self {
            author: author.ok_or(Error::NoAuthor(T::KIND))?,
            client: client.clone(),
            namespace: object.namespace().to_owned(),
        })
    }

    pub(super) async fn is_administrator(&self) -> Result<bool> {
        self.allows(cluster_wide("*", "*", "*")).await
    }

    /// A download starts on the master's host, and its redirects and index can lead to any address that the
    /// host reaches. No rule for URLs would hold, so it takes a right that no namespace's owner can grant.
    pub(super) async fn check_download(&self) -> Result<()> {
        match self.allows(cluster_wide("download", GROUP, CHARTS)).await? {
            true => Ok(()),
            false => Err(Error::MayNotDownload(self.author.name.clone())),
        }
    }

    pub(super) async fn read<T: Object>(&self, name: &str) -> Result<T> {
        let object = self.read_optional(name).await?;
        object.ok_or_else(|| Error::MissingObject { kind: T::KIND, name: name.to_owned() })
    }

    /// Reads an object of the same namespace, if the author may.
    pub(super) async fn read_optional<T: Object>(&self, name: &str) -> Result<Option<T>> {
        if !names::validate_dns_subdomain(name).is_empty() {
            return Err(Error::Invalid("a Secret or ConfigMap in the spec lacks a valid name"));
        }

        let request = ResourceAttributes {
            namespace: Some(self.namespace.clone()),
            name: Some(name.to_owned()),
            ..cluster_wide("get", T::GROUP, T::URL_PATH_SEGMENT)
        };
        if !self.allows(request).await? {
            let author = self.author.name.clone();
            return Err(Error::MayNotRead { author, kind: T::KIND, name: name.to_owned() });
        }

        match self.client.get(&Target::object(&T::gvr(), &self.namespace, name)).await {
            Err(status) if status.is_not_found() => Ok(None),
            found => Ok(Some(T::from_value(found?)?)),
        }
    }

    async fn allows(&self, request: ResourceAttributes) -> Result<bool> {
        let spec = SubjectAccessReviewSpec {
            user: Some(self.author.name.clone()),
            groups: Some(self.author.groups.clone()),
            extra: Some(self.author.extra.clone()),
            resource_attributes: Some(request),
            ..SubjectAccessReviewSpec::default()
        };
        let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };

        let target = Target::all(&SubjectAccessReview::gvr(), "");
        let answer =
            self.client.create(&target, review.to_value(), &WriteOptions::default()).await?;
        Ok(SubjectAccessReview::from_value(answer)?.status.is_some_and(|status| status.allowed))
    }
}

fn cluster_wide(verb: &str, group: &str, resource: &str) -> ResourceAttributes {
    ResourceAttributes {
        verb: Some(verb.to_owned()),
        group: Some(group.to_owned()),
        resource: Some(resource.to_owned()),
        ..ResourceAttributes::default()
    }
}
