//! The address of a Git repository.

use url::{Host, Url};

/// Why a text is not an address that a stack can follow. It never quotes the text, which may have a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddressError {
    #[error(
        "that is not the address of a Git repository: write https://HOST/PATH, http://HOST/PATH, \
         ssh://USER@HOST/PATH or USER@HOST:PATH"
    )]
    Malformed,
    #[error("the Git address has a login in it: remove that, and give the token separately")]
    HasLogin,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Address {
    /// The address in a form that git, curl and ssh all read as the other fields say.
    pub url: String,
    pub is_ssh: bool,
    pub host: Host,
    pub port: u16,
}

fn has_only(text: &str, punctuation: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || punctuation.contains(letter);
    !text.starts_with('-') && text.chars().all(is_allowed)
}

impl Address {
    pub(crate) fn parse(text: &str) -> Result<Self, AddressError> {
        // In the short form, a path without a leading slash starts at the user's home.
        let short = if text.contains("://") { None } else { text.split_once(':') };
        let long = short.map_or(text.to_owned(), |(login, path)| format!("ssh://{login}/{path}"));
        let url = Url::parse(&long).map_err(|_| AddressError::Malformed)?;

        let scheme = url.scheme();
        let user = url.username();
        let is_ssh = scheme == "ssh";
        if url.password().is_some() || !(is_ssh || user.is_empty()) {
            return Err(AddressError::HasLogin);
        }

        let host = Host::parse(url.host_str().unwrap_or_default());
        let host = host.map_err(|_| AddressError::Malformed)?;
        let path = short.map_or(url.path(), |(_, path)| path);
        let is_valid = ["https", "http", "ssh"].contains(&scheme)
            && url.query().or(url.fragment()).is_none()
            && !(is_ssh && user.is_empty())
            && has_only(user, "._-")
            && has_only(&host.to_string(), "._-[:]")
            && has_only(path, "._-/~+%@")
            && !path.is_empty();
        if !is_valid {
            return Err(AddressError::Malformed);
        }

        let login = if is_ssh { format!("{user}@{host}") } else { host.to_string() };
        let url_text = match (short, url.port()) {
            (Some(_), _) => format!("{login}:{path}"),
            (None, Some(port)) => format!("{scheme}://{login}:{port}{path}"),
            (None, None) => format!("{scheme}://{login}{path}"),
        };
        Ok(Self { url: url_text, is_ssh, host, port: url.port_or_known_default().unwrap_or(22) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_forms_are_kept() {
        for (text, port) in [
            ("https://git.test/a/b.git", 443),
            ("http://[2001:db8::1]:3000/a", 3000),
            ("ssh://git@git.test:2222/a/b.git", 2222),
            ("git@git.test:a/b.git", 22),
        ] {
            let address = Address::parse(text).unwrap();
            assert_eq!((address.url.as_str(), address.port), (text, port));
        }
    }

    #[test]
    fn local_paths_other_transports_and_logins_are_refused() {
        for text in ["", "/srv/a", "file:///srv/a", "ext::true", "git://git.test/a", "git@-o:a"] {
            assert_eq!(Address::parse(text), Err(AddressError::Malformed), "{text}");
        }
        for text in ["https://token@git.test/a", "ssh://git:word@git.test/a"] {
            assert_eq!(Address::parse(text), Err(AddressError::HasLogin), "{text}");
        }
    }
}
