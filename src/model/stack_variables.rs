//! Tells which variables of a Compose stack are private.
//!
//! `ctl stack deploy` keeps private values in a Secret, and `ctl status` lists the objects in which viewers
//! can still read one. Only `deploy` knows where a value came from, so it notes that on each workload.

/// On a workload: the names of the container's private variables, separated by commas.
pub(crate) const PRIVATE_VARIABLES: &str = "stack.clusterd.io/private-variables";
/// On a workload: the names of the private variables whose values are in its command or labels.
pub(crate) const EXPOSED_VARIABLES: &str = "stack.clusterd.io/exposed-variables";

/// A name that contains one of these is that of a credential.
const CREDENTIAL_PARTS: [&str; 7] =
    ["PASSWORD", "PASSWD", "PASSPHRASE", "SECRET", "TOKEN", "CREDENTIAL", "APIKEY"];
/// A name with one of these as a whole word is that of a credential. They also occur inside harmless words,
/// such as KEYCLOAK.
const CREDENTIAL_WORDS: [&str; 8] = ["PASS", "PW", "PWD", "KEY", "KEYS", "SALT", "DSN", "WEBHOOK"];
/// A name that ends with one of these words names a credential's place or setting, not the credential.
const REFERENCE_WORDS: [&str; 9] =
    ["FILE", "PATH", "DIR", "ENABLED", "TTL", "EXPIRY", "LIFETIME", "LENGTH", "METHOD"];
/// A name that ends with one of these words holds a value that nobody needs to change after it was seen.
const HARMLESS_WORDS: [&str; 18] = [
    "USER",
    "USERNAME",
    "NAME",
    "DB",
    "DATABASE",
    "HOST",
    "HOSTNAME",
    "DOMAIN",
    "SUBDOMAIN",
    "PORT",
    "TZ",
    "PUID",
    "PGID",
    "UID",
    "GID",
    "VERSION",
    "TAG",
    "NETWORK",
];

/// Whether a variable looks like a credential, as `DB_PASSWORD=x` and `URL=postgres://app:x@db/app` do.
pub(crate) fn is_credential(name: &str, value: &str) -> bool {
    let is_switch = ["", "true", "false", "yes", "no"].contains(&value.to_lowercase().as_str());
    has_password_in_url(value) || (names_credential(name) && !is_switch)
}

/// Whether a variable's name shows that its value is no secret, as `POSTGRES_USER` does.
pub(crate) fn is_harmless(name: &str) -> bool {
    HARMLESS_WORDS.contains(&last_word(&name.to_uppercase())) && !names_credential(name)
}

fn names_credential(name: &str) -> bool {
    let name = name.to_uppercase();
    let has_part = CREDENTIAL_PARTS.iter().any(|part| name.contains(part));
    let has_word = words(&name).any(|word| CREDENTIAL_WORDS.contains(&word));

    (has_part || has_word || name.ends_with("PASS")) && !REFERENCE_WORDS.contains(&last_word(&name))
}

fn words(name: &str) -> impl DoubleEndedIterator<Item = &str> {
    name.split(|letter: char| !letter.is_ascii_alphanumeric())
}

fn last_word(name: &str) -> &str {
    words(name).next_back().unwrap_or(name)
}

fn has_password_in_url(value: &str) -> bool {
    let after_scheme = value.split_once("://").map_or("", |(_, rest)| rest);
    after_scheme.split_once('@').is_some_and(|(user, _)| user.contains(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_recognized_by_their_name_or_their_url() {
        for name in
            ["DB_PASSWORD", "PGPASSWORD", "smtp.pass", "SECRET_KEY_BASE", "APP_KEY", "DBPASS"]
        {
            assert!(is_credential(name, "walnut"), "{name}");
        }
        assert!(is_credential("DATABASE_URL", "postgres://app:walnut@db/app"));

        for name in ["POSTGRES_PASSWORD_FILE", "KEYCLOAK_URL", "TOKEN_TTL", "LOG_LEVEL"] {
            assert!(!is_credential(name, "walnut"), "{name}");
        }
        assert!(!is_credential("DATABASE_URL", "postgres://app@db:5432/app"));
        assert!(!is_credential("ALLOW_EMPTY_PASSWORD", "yes"));
    }

    #[test]
    fn a_name_is_harmless_only_if_it_says_so() {
        assert!(is_harmless("POSTGRES_USER") && is_harmless("domain"));
        assert!(!is_harmless("LICENSE") && !is_harmless("PASSWORD_DB"));
    }
}
