//! What a pass notes of a request for Git, and of the deployment of a commit. Pure functions.

use crate::model::stack::git::{GitRequest, GitState, GitStatus};
use crate::model::stack::kind::{Outcome, Stack, StackSpec, StackStatus};
use crate::stacks::history;

/// The most changes of variables that wait for a commit which can be deployed.
const CHANGES_MAX: usize = 200;
const MESSAGE_LENGTH_MAX: usize = 4000;

/// Shortens a text from a repository, so that the Stack can be stored.
pub(super) fn bounded(message: &str) -> String {
    message.chars().take(MESSAGE_LENGTH_MAX).collect()
}

/// Takes a request over into the status. Its user becomes the one as whom the controller acts, whatever it
/// asks for. Nobody can thus have another user's rights applied to a repository, a Secret or an approval.
pub(in crate::stacks) fn take_request(
    stack: &Stack,
    request: &GitRequest,
    status: &mut StackStatus,
) {
    if history::defect(stack, status).is_some() {
        return;
    }
    let earlier = status.git.take().map(|git| *git).unwrap_or_default();
    let source = request.follow.clone().unwrap_or_else(|| earlier.source.clone());
    if request.unfollow || source.url.is_empty() {
        // The next pass deletes the token.
        status.deployment.iter_mut().for_each(|rollout| rollout.is_collected = false);
        return;
    }

    let mut git = GitStatus {
        source,
        author: status.submitted.clone(),
        variables: earlier.variables,
        builds: earlier.builds,
        new_volumes: request.new_volumes || (earlier.new_volumes && request.approve.is_some()),
        ..GitStatus::default()
    };
    git.variables.extend(request.variables.clone());
    git.variables.drain(..git.variables.len().saturating_sub(CHANGES_MAX));

    // A token is never sent to another address, and an approval does not hold for another repository.
    if git.source.url == earlier.source.url {
        git.credentials = earlier.credentials;
        git.approved = earlier.approved;
        if !request.forgets_host_key {
            git.host_key = earlier.host_key;
        }

        git.approval = earlier.waiting.filter(|waiting| request.approve.as_ref() == Some(waiting));
    }
    git.credentials = request.credentials.clone().or(git.credentials);
    status.git = Some(Box::new(git));
}

/// Notes how the deployment that the controller has submitted stands. `spec` is the present one.
pub(in crate::stacks) fn note_outcome(spec: &StackSpec, status: &mut StackStatus) {
    let Some(git) = &mut status.git else { return };
    let Some(submitted) = &mut git.submitted else { return };
    if status.observed_generation < submitted.generation {
        return;
    }

    let own = status.deployment.as_ref().filter(|own| own.generation == submitted.generation);
    let is_accepted = match own {
        Some(own) => own.record.is_some(),
        None => status.history.iter().any(|own| own.commit == git.commit && own.record.is_some()),
    };
    if is_accepted && git.state == GitState::Deploying {
        git.variables.clear();
    }

    match own.map(|own| (own.outcome, &own.message)) {
        Some((Outcome::Deploying, _)) => {}
        Some((Outcome::Failed | Outcome::Refused, message)) if git.state == GitState::Deploying => {
            submitted.failure = bounded(message);
            git.message.clone_from(&submitted.failure);
            git.state = GitState::Failed;
        }
        // The services of a failed deployment may recover.
        Some((Outcome::Succeeded, _)) if !submitted.failure.is_empty() => {
            if std::mem::take(&mut submitted.failure) == git.message {
                git.message.clear();
                git.state = GitState::Current;
            }
        }
        _ if git.state != GitState::Deploying => {}
        // A request such as `stop` has overtaken it before its first change, so it is submitted again.
        _ if !is_accepted && spec.rollback.is_none() => {
            git.submitted = None;
            git.state = GitState::Loading;
        }
        _ => git.state = GitState::Current,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::stack::git::{GitSource, StoredCredentials};

    fn request(stack: &mut Stack, user: &str, url: &str, credentials: Option<StoredCredentials>) {
        let follow = Some(GitSource { url: url.to_owned(), ..GitSource::default() });
        let mut status = stack.status.clone();
        user.clone_into(&mut status.submitted.user);

        let request = GitRequest { follow, credentials, ..GitRequest::default() };
        take_request(stack, &request, &mut status);
        stack.status = status;
    }

    #[test]
    fn another_repository_gets_neither_the_token_nor_the_approval_nor_the_rights() {
        let stack = &mut Stack::new("shop", "shop", "shop");
        request(stack, "ada", "https://git.test/shop", Some(StoredCredentials::default()));
        stack.status.git.as_mut().unwrap().approved.insert("web: is privileged".to_owned());

        request(stack, "ada", "https://git.test/shop", None);
        let git = stack.status.git.as_ref().unwrap();
        assert!(git.credentials.is_some() && git.approved.len() == 1);

        request(stack, "bob", "https://other.test/shop", None);
        let git = stack.status.git.as_ref().unwrap();
        assert!(git.credentials.is_none() && git.approved.is_empty());
        assert_eq!(git.author.user, "bob");
    }
}
