//! Tells which variables of a Compose stack are private.
//!
//! `ctl stack deploy` keeps private values in a Secret, and `ctl status` lists the objects in which viewers
//! can still read one. Only `deploy` knows where a value came from, so it notes that on each workload.

/// On a workload: the names of the container's private variables, separated by commas.
pub(crate) const PRIVATE_VARIABLES: &str = "stack.clusterd.io/private-variables";
/// On a workload: the names of the private variables whose values are in its routes. An earlier
/// release has also listed those in its labels.
pub(crate) const EXPOSED_VARIABLES: &str = "stack.clusterd.io/exposed-variables";

/// Starts the name of each variable that holds a word of a private command.
pub(crate) const WORD_PREFIX: &str = "CLUSTERD_PRIVATE_";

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
///
/// `text` has the value. A name such as `APP_DB` proves nothing if that may be a connection string.
pub(crate) fn is_harmless(name: &str, text: &str) -> bool {
    HARMLESS_WORDS.contains(&last_word(&name.to_uppercase()))
        && !names_credential(name)
        && !text.contains(['@', '='])
}

/// Whether a command has a credential, as `--password=x`, `--requirepass x` and `redis://:x@cache` do.
pub(crate) fn has_credential(command: &[String]) -> bool {
    let mut flag = "";
    for word in command.iter().flat_map(|word| word.split_whitespace()) {
        let is_flag = word.starts_with('-');
        let own_pair = word.split_once('=');
        let (name, value) = own_pair.unwrap_or((if is_flag { "" } else { flag }, word));
        if is_credential(name, value) || has_password_in_url(word) {
            return true;
        }
        flag = if is_flag && own_pair.is_none() { word } else { "" };
    }
    false
}

/// Returns a command that runs the words which these variables of the container hold.
///
/// Kubernetes expands no Secret's variable in a probe or a hook, so a shell has to read the variables.
pub(crate) fn command_from(variables: &[String]) -> Vec<String> {
    let words = Vec::from_iter(variables.iter().map(|name| format!("\"${name}\"")));
    vec!["/bin/sh".to_owned(), "-c".to_owned(), format!("exec {}", words.join(" "))]
}

/// Returns the variables of a command from [`command_from`], or `None` for any other command. A node reads
/// them itself, so that the image needs no shell.
pub(crate) fn variables_of(command: &[String]) -> Option<Vec<&str>> {
    let [shell, flag, script] = command else { return None };
    if shell != "/bin/sh" || flag != "-c" {
        return None;
    }

    let mut names = Vec::new();
    for word in script.strip_prefix("exec ")?.split(' ') {
        let name = word.strip_prefix("\"$")?.strip_suffix('"')?;
        if !name.starts_with(WORD_PREFIX) {
            return None;
        }
        names.push(name);
    }
    Some(names)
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
    fn a_credential_is_recognized_in_a_command() {
        for line in ["redis --requirepass x", "run --db-password=x", "TOKEN=x run", "pg://a:x@db"] {
            assert!(has_credential(&[line.to_owned()]), "{line}");
        }
        for line in ["run --token-file /key", "run --skip-password --fast", "make secret now"] {
            assert!(!has_credential(&[line.to_owned()]), "{line}");
        }
    }

    #[test]
    fn a_node_recognizes_only_the_command_of_private_words() {
        let names = [0, 1].map(|index| format!("{WORD_PREFIX}{index}"));
        assert_eq!(variables_of(&command_from(&names)).unwrap(), names);
        assert_eq!(variables_of(&command_from(&["HOME".to_owned()])), None);
    }

    #[test]
    fn a_name_is_harmless_only_if_it_says_so() {
        assert!(is_harmless("POSTGRES_USER", "app") && is_harmless("domain", "a.test"));
        assert!(!is_harmless("LICENSE", "x") && !is_harmless("PASSWORD_DB", "x"));
        for text in ["app:walnut@tcp(db)/app", "host=db;pwd=walnut"] {
            assert!(!is_harmless("APP_DB", text), "{text}");
        }
    }
}
