//! A user of a site, and the hash of that user's password.

use std::str::FromStr;

use sha2::{Digest, Sha256};

/// One hash takes about 60 ms.
const BCRYPT_COST: u32 = 10;
/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 72;
/// The starts of the hashes that `htpasswd` and `openssl passwd` write, apart from bcrypt's.
const HASH_STARTS: [&str; 5] = ["$apr1$", "$1$", "$5$", "$6$", "{SHA}"];

/// `USER:PASSWORD` or `USER:HASH`. It has no `Debug`, so that it cannot reach a log.
pub(crate) struct Login {
    pub(super) user: String,
    password: String,
}

/// Why a text is not a [`Login`]. No message quotes the text.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    #[error("write USER:PASSWORD, or /PATH USER:PASSWORD for one path, and set its variables")]
    Malformed,
    #[error("the password of {0} is empty; set its variable")]
    Empty(String),
    #[error("the password of {0} must be one line of at most {PASSWORD_BYTES_MAX} bytes")]
    TooLong(String),
}

impl FromStr for Login {
    type Err = LoginError;

    fn from_str(text: &str) -> Result<Self, LoginError> {
        let (user, password) = text.split_once(':').ok_or(LoginError::Malformed)?;
        let is_plain = |letter: char| letter.is_alphanumeric() || "-._@+".contains(letter);
        if user.is_empty() || !user.chars().all(is_plain) {
            return Err(LoginError::Malformed);
        }

        let login = Self { user: user.to_owned(), password: password.to_owned() };
        if password.trim().is_empty() {
            Err(LoginError::Empty(login.user))
        } else if password.contains(char::is_control)
            || (password.len() > PASSWORD_BYTES_MAX && !login.is_hashed())
        {
            Err(LoginError::TooLong(login.user))
        } else {
            Ok(login)
        }
    }
}

impl Login {
    pub(super) fn is_hashed(&self) -> bool {
        self.password.parse::<bcrypt::HashParts>().is_ok()
            || HASH_STARTS.iter().any(|start| self.password.starts_with(start))
    }

    /// Returns the line of an htpasswd file. The salt comes from `place` and the user, so that the next
    /// deployment gets the same line.
    pub(crate) fn to_line(&self, place: &str) -> Result<String, bcrypt::BcryptError> {
        let Self { user, password } = self;
        if self.is_hashed() {
            return Ok(format!("{user}:{password}\n"));
        }

        let digest = Sha256::digest(format!("{place}\n{user}"));
        let salt = std::array::from_fn(|index| digest[index]);
        let hash = bcrypt::hash_with_salt(password, BCRYPT_COST, salt)?;
        Ok(format!("{user}:{}\n", hash.format_for_version(bcrypt::Version::TwoY)))
    }
}
