//! Validates image references.

pub(super) use crate::model::shared_images::reference::{
    Reference, canonical_name, is_registry_host, normalize_registry,
};

/// Validates an image reference and appends `:latest` if it has neither a tag nor a digest.
pub fn with_tag(image: &str) -> Result<String, String> {
    let invalid = || {
        Err(format!(
            "Failed to apply default image tag {image:?}: couldn't parse image name {image:?}: \
             invalid reference format"
        ))
    };

    let (rest, digest) = match image.split_once('@') {
        Some((rest, digest)) => (rest, Some(digest)),
        None => (image, None),
    };
    let after_slash = rest.rfind('/').map_or(0, |at| at + 1);
    let (name, tag) = match rest[after_slash..].rfind(':') {
        Some(at) => (&rest[..after_slash + at], Some(&rest[after_slash + at + 1..])),
        None => (rest, None),
    };
    let (domain, path) = match name.split_once('/') {
        Some((first, path)) if is_registry_host(first) => (Some(first), path),
        _ => (None, name),
    };

    let good_domain = domain.is_none_or(|domain| {
        domain.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:-[]".contains(&byte))
    });
    let good_tag = tag.is_none_or(|tag| {
        let word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        !tag.is_empty()
            && tag.len() <= 128
            && tag.bytes().next().is_some_and(word)
            && tag.bytes().all(|byte| word(byte) || byte == b'.' || byte == b'-')
    });
    let good_digest = digest.is_none_or(|digest| {
        let hex = digest.split_once(':').map_or("", |(_, hex)| hex);
        hex.len() >= 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    if !good_domain || !good_tag || !good_digest || !path.split('/').all(is_path_component) {
        return invalid();
    }

    Ok(match (tag, digest) {
        (None, None) => format!("{image}:latest"),
        _ => image.to_owned(),
    })
}

fn is_path_component(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    !text.is_empty()
        && text.bytes().next().is_some_and(plain)
        && text.bytes().next_back().is_some_and(plain)
        && text.bytes().all(|byte| plain(byte) || b"._-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_references_are_validated_and_default_to_latest() {
        assert_eq!(with_tag("nginx").unwrap(), "nginx:latest");
        assert_eq!(with_tag("host:5000/a/b").unwrap(), "host:5000/a/b:latest");
        assert_eq!(with_tag("a/b:v1").unwrap(), "a/b:v1");
        let digest = format!("a@sha256:{}", "0".repeat(64));
        assert_eq!(with_tag(&digest).unwrap(), digest);
        for bad in ["", "UPPER", "a:", "a/", "a b", "a@sha256:x", "-a"] {
            assert!(with_tag(bad).unwrap_err().ends_with("invalid reference format"), "{bad}");
        }
    }

    #[test]
    fn spellings_of_one_image_have_one_canonical_name() {
        for (name, canonical) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("index.docker.io/a/b:1", "docker.io/a/b:1"),
            ("localhost:5000/a:1@sha256:00", "localhost:5000/a@sha256:00"),
            ("a.org/b@sha256:00", "a.org/b@sha256:00"),
        ] {
            assert_eq!(canonical_name(name), canonical);
        }
    }
}
