//! Reads S3 access keys from a file or from the environment. There is no other source.

use std::path::Path;

use anyhow::{Context as _, ensure};
use object_store::aws::AwsCredential;

use crate::stdx::encoding::text;

/// Reads the access keys from `file` or, without one, from the environment variables that `env` looks up.
pub(super) fn load(
    file: Option<&Path>,
    env: impl Fn(&str) -> Option<String>,
) -> anyhow::Result<AwsCredential> {
    let found = match file {
        None => from_settings(|name| env(&name.to_ascii_uppercase())).context(
            "no credentials for the bucket: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, \
             or specify a file with ?credentials=FILE",
        )?,
        Some(file) => {
            let name = file.display();
            let text = text::read(file).with_context(|| format!("cannot read {name}"))?;
            from_settings(|key| default_section_value(&text, key)).with_context(|| {
                format!("{name} has no aws_access_key_id and aws_secret_access_key in [default]")
            })?
        }
    };

    // The access key ID and the session token must be valid in HTTP headers.
    let mut bytes = found.key_id.bytes().chain(found.token.iter().flat_map(|token| token.bytes()));
    ensure!(
        bytes.all(|byte| byte.is_ascii_graphic()),
        "the bucket's access key ID or session token contains a space or a non-ASCII character"
    );
    Ok(found)
}

fn from_settings(get: impl Fn(&str) -> Option<String>) -> Option<AwsCredential> {
    Some(AwsCredential {
        key_id: get("aws_access_key_id")?,
        secret_key: get("aws_secret_access_key")?,
        token: get("aws_session_token"),
    })
}

/// Returns a value from the `[default]` section of an INI file such as ~/.aws/credentials.
fn default_section_value(text: &str, key: &str) -> Option<String> {
    let mut is_default = true;
    let mut found = None;
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            is_default = line == "[default]";
        }
        if let Some((name, value)) = line.split_once('=')
            && is_default
            && name.trim().eq_ignore_ascii_case(key)
        {
            found = Some(value.trim().to_owned());
        }
    }
    found.filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_text(text: &str) -> anyhow::Result<AwsCredential> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        load(Some(file.path()), |_| Some("from-the-environment".to_owned()))
    }

    #[test]
    fn credentials_are_read_from_the_default_section() {
        let text = "\u{feff}[other]\r\naws_session_token = no\r\n[default]\r\n\
                    aws_access_key_id = id\r\naws_secret_access_key=secret\r\n\
                    [more]\r\naws_secret_access_key=no\r\n";
        let found = load_text(text).unwrap();
        assert_eq!((&*found.key_id, &*found.secret_key, found.token), ("id", "secret", None));
        assert!(load_text("[default]\naws_access_key_id = id\n").is_err());
        assert!(load_text("aws_access_key_id = \u{201c}id\naws_secret_access_key=s\n").is_err());
    }

    #[test]
    fn without_a_file_only_the_environment_is_used() {
        let found = load(None, |name| Some(name.to_owned())).unwrap();
        assert_eq!(found.key_id, "AWS_ACCESS_KEY_ID");
        assert_eq!(found.secret_key, "AWS_SECRET_ACCESS_KEY");
        assert_eq!(found.token.as_deref(), Some("AWS_SESSION_TOKEN"));
        let error = load(None, |_| None).err().unwrap().to_string();
        assert!(error.starts_with("no credentials for the bucket"), "{error}");
    }
}
