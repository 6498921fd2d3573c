//! Makes a request for Git with its Secrets, with the rights of a client.

use std::collections::BTreeMap;
use std::path::{Component, Path};

use super::deploy_key::DeployKey;
use super::{Approval, GitRequest, GitSource, Login, StoredCredentials};
use crate::model::stack::git_address::{Address, AddressError};
use crate::model::stack::kind::{Stack, StackSpec};
use crate::model::stack::requests::{RequestError, Requests};
use crate::reconcile::Object;

const LOGIN_BYTES_MAX: usize = 16 * 1024;

/// It never quotes a token or a key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GitRequestError {
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("{0:?} is not in the repository: give a relative path without `..`")]
    Path(String),
    #[error("the token must be one word, or USER:TOKEN")]
    InvalidToken,
    #[error("the deploy key must be a private key, which begins with -----BEGIN")]
    InvalidKey,
    #[error("a token needs an address with https://, and a deploy key one such as git@HOST:PATH")]
    OtherProtocol,
    #[error("cannot make a deploy key, because the system has no random numbers")]
    Generating,
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// What a user asks of a stack. [`GitRequest`] describes the fields.
#[derive(Default)]
pub(crate) struct Change {
    pub follow: Option<GitSource>,
    /// It needs `follow`. An SSH address for which the stack has no key gets a new one.
    pub login: Option<Login>,
    /// Whether to make a new deploy key, although the stack has one.
    pub renews_key: bool,
    /// `None` removes a variable.
    pub variables: BTreeMap<String, Option<String>>,
    pub approve: Option<Approval>,
    pub new_volumes: bool,
    pub forgets_host_key: bool,
    pub unfollow: bool,
}

impl Change {
    /// Finds what is wrong without asking the cluster, so that a caller creates no Stack in vain.
    pub(crate) fn check(&self) -> Result<(), GitRequestError> {
        let Some(source) = &self.follow else { return Ok(()) };
        let is_ssh = Address::parse(&source.url)?.is_ssh;

        for path in source.files.iter().chain([&source.path]) {
            let is_plain = |part| matches!(part, Component::Normal(_) | Component::CurDir);
            if !Path::new(path).components().all(is_plain) || path == "-" {
                return Err(GitRequestError::Path(path.clone()));
            }
        }

        let is_word = |text: &str| {
            (1..LOGIN_BYTES_MAX).contains(&text.len())
                && text.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let is_key = |text: &str| text.starts_with("-----BEGIN") && text.len() < LOGIN_BYTES_MAX;
        match &self.login {
            Some(Login::Token(_)) if is_ssh => Err(GitRequestError::OtherProtocol),
            Some(Login::Token(token)) if !is_word(token) => Err(GitRequestError::InvalidToken),
            Some(Login::Key(key)) if !is_key(key) => Err(GitRequestError::InvalidKey),
            Some(Login::Key(_)) if !is_ssh => Err(GitRequestError::OtherProtocol),
            _ if self.renews_key && !is_ssh => Err(GitRequestError::OtherProtocol),
            _ => Ok(()),
        }
    }

    /// Replaces the spec, and returns the new Stack. Returns `None` if somebody else has replaced it since
    /// `stack` was read.
    pub(crate) async fn submit(
        &self,
        requests: &Requests<'_>,
        stack: &Stack,
    ) -> Result<Option<Stack>, GitRequestError> {
        self.check()?;
        let mut request = GitRequest {
            follow: self.follow.clone(),
            credentials: self.store_credentials(requests, stack).await?,
            variables: None,
            approve: self.approve.clone(),
            new_volumes: self.new_volumes,
            forgets_host_key: self.forgets_host_key,
            unfollow: self.unfollow,
        };
        if !self.variables.is_empty() {
            request.variables = Some(requests.store(stack, &self.variables).await?);
        }

        let spec = StackSpec { git: Some(request), ..StackSpec::default() };
        Ok(requests.submit(stack, spec).await?)
    }

    async fn store_credentials(
        &self,
        requests: &Requests<'_>,
        stack: &Stack,
    ) -> Result<Option<StoredCredentials>, GitRequestError> {
        let Some(source) = &self.follow else { return Ok(None) };
        if let Some(login) = &self.login {
            let data = requests.store(stack, login).await?;
            return Ok(Some(StoredCredentials { data, public_key: String::new() }));
        }

        let same = stack.status.git.as_ref().filter(|git| git.source.url == source.url);
        let keeps_key = same.is_some_and(|git| git.credentials.is_some()) && !self.renews_key;
        if keeps_key || !Address::parse(&source.url)?.is_ssh {
            return Ok(None);
        }

        let comment = format!("clusterd-{}-{}", stack.namespace(), stack.name());
        let key = DeployKey::generate(&comment).map_err(|_| GitRequestError::Generating)?;
        let data = requests.store(stack, &Login::Key(key.private)).await?;
        Ok(Some(StoredCredentials { data, public_key: key.public }))
    }
}
