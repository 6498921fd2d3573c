//! A release as `scripts/package` makes it: tarballs, their checksums, and a signature of the checksums.

use std::fmt;
use std::io::{self, Read};

use clap::Args;
use minisign_verify::{PublicKey, Signature};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use crate::stdx::ids;

pub(crate) const CHECKSUMS_FILE: &str = "SHA256SUMS";
pub(crate) const SIGNATURE_FILE: &str = "SHA256SUMS.minisig";
/// The size limit of each of those two files.
pub(crate) const TEXT_BYTES_MAX: u64 = 64 * 1024;
/// The size limit of an archive, and of the executable in it.
pub(crate) const ARCHIVE_BYTES_MAX: u64 = 512 * 1024 * 1024;
const READ_BYTES: usize = 128 * 1024;

/// The flags of servers and agents that concern upgrades.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct UpgradeOptions {
    /// Minisign key that must have signed a release before `clusterd upgrade` installs it on this host
    /// (comma-separated or repeated) [default: the key that the administrator gives to that command]
    #[arg(long, value_name = "KEY", value_delimiter = ',', value_parser = parse_key)]
    pub(crate) upgrade_public_key: Vec<String>,
}

/// Validates a public key in a flag.
pub(crate) fn parse_key(text: &str) -> Result<String, &'static str> {
    match PublicKey::from_base64(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("must be the second line of minisign.pub, which starts with RW"),
    }
}

/// A CPU architecture for which there are releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    pub(crate) const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

    pub(crate) fn of_this_host() -> Option<Self> {
        match std::env::consts::ARCH {
            "x86_64" => Some(Self::Amd64),
            "aarch64" => Some(Self::Arm64),
            _ => None,
        }
    }

    /// Reads `e_machine` from the start of an ELF file.
    pub(crate) fn of_executable(bytes: &[u8]) -> Option<Self> {
        if !bytes.starts_with(b"\x7fELF") {
            return None;
        }

        match bytes.get(18..20)? {
            [62, 0] => Some(Self::Amd64),
            [183, 0] => Some(Self::Arm64),
            _ => None,
        }
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        })
    }
}

/// A SHA-256 hash in lower-case hexadecimal, and therefore safe in a file name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Checksum(String);

impl Checksum {
    /// Hashes everything that `reader` yields, with blocking I/O.
    pub(crate) fn of(mut reader: impl Read) -> io::Result<Self> {
        // On CPUs without SHA instructions, ring's assembly is twice as fast as the sha2 crate.
        let mut hash = Context::new(&SHA256);
        let mut buffer = vec![0; READ_BYTES];

        loop {
            match reader.read(&mut buffer) {
                Ok(0) => return Ok(Self(ids::hex(hash.finish().as_ref()))),
                Ok(length) => hash.update(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl TryFrom<String> for Checksum {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_hex = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if is_hex && text.len() == 64 { Ok(Self(text)) } else { Err("not a SHA-256 checksum") }
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

/// The file of a release that holds the executable for one architecture: a tarball or, in a release that is
/// nothing else, the executable itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Archive {
    pub(crate) name: String,
    pub(crate) architecture: Architecture,
    pub(crate) sha256: Checksum,
}

impl Archive {
    pub(crate) fn is_tarball(&self) -> bool {
        self.name.ends_with(".tar.gz")
    }
}

/// What the administrator has said about who made a release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Trust {
    /// Nothing, so every host needs a key of its own.
    HostKeys,
    PublicKey(String),
    Unsigned,
}

/// Why a release is not installed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReleaseError {
    #[error(
        "no key to check the release with: pass --public-key, or set upgrade-public-key on every host"
    )]
    NoKey,
    #[error("the release is unsigned, and upgrade-public-key allows only signed ones")]
    Unsigned,
    #[error("{SIGNATURE_FILE} is not a minisign signature")]
    MalformedSignature,
    #[error("{CHECKSUMS_FILE} is not signed by the key {0}")]
    WrongSignature(String),
    #[error("the release has no tarball for {0}")]
    MissingArchitecture(Architecture),
    #[error("{CHECKSUMS_FILE} lists several releases for {0}")]
    SeveralReleases(Architecture),
}

/// A release, without the content of its archives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Release {
    /// The text of `SHA256SUMS`.
    pub(crate) checksums: String,
    pub(crate) signature: Option<String>,
    pub(crate) trust: Trust,
}

impl Release {
    /// Describes a single executable, such as one built from source, as an unsigned release.
    pub(crate) fn of_executable(architecture: Architecture, sha256: &Checksum) -> Self {
        let checksums = format!("{sha256}  clusterd-linux-{architecture}\n");
        Self { checksums, signature: None, trust: Trust::Unsigned }
    }

    /// Checks the signature. If the host has keys, the administrator's word counts for nothing.
    pub(crate) fn verify(&self, host_keys: &[String]) -> Result<(), ReleaseError> {
        let keys = match &self.trust {
            _ if !host_keys.is_empty() => host_keys,
            Trust::PublicKey(key) => std::slice::from_ref(key),
            Trust::Unsigned => return Ok(()),
            Trust::HostKeys => return Err(ReleaseError::NoKey),
        };

        let signature = self.signature.as_deref().ok_or(ReleaseError::Unsigned)?;
        let signature =
            Signature::decode(signature).map_err(|_| ReleaseError::MalformedSignature)?;

        let mut parsed = keys.iter().filter_map(|key| PublicKey::from_base64(key).ok());
        if parsed.any(|key| key.verify(self.checksums.as_bytes(), &signature, false).is_ok()) {
            return Ok(());
        }
        Err(ReleaseError::WrongSignature(keys.join(" or ")))
    }

    /// Finds the archive for an architecture in the checksums.
    pub(crate) fn archive(&self, architecture: Architecture) -> Result<Archive, ReleaseError> {
        let mut found = self.checksums.lines().filter_map(|line| parse_line(line, architecture));

        let archive = found.next().ok_or(ReleaseError::MissingArchitecture(architecture))?;
        match found.next() {
            Some(_) => Err(ReleaseError::SeveralReleases(architecture)),
            None => Ok(archive),
        }
    }
}

/// Parses a line of `sha256sum`'s output, if it names the archive for `architecture`.
fn parse_line(line: &str, architecture: Architecture) -> Option<Archive> {
    let (sha256, name) = line.split_once(' ')?;
    let name = name.strip_prefix([' ', '*'])?;

    let stem = name.strip_suffix(".tar.gz").unwrap_or(name);
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".+-".contains(&byte));
    let is_match =
        stem.starts_with("clusterd-") && stem.ends_with(&format!("-linux-{architecture}"));
    if !is_plain || !is_match {
        return None;
    }

    let sha256 = sha256.to_owned().try_into().ok()?;
    Some(Archive { name: name.to_owned(), architecture, sha256 })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const KEY: &str = "RWTlsLYenL7H21xc33sIxYrwyW9CQeDs9ChSGzzUtpKrBq9B/SEMKPOm";
    const OTHER_KEY: &str = "RWTAWg4MCdWgzfMcW6AUMn9bXStiZ4VNQtSaWxqjbdD1rmWTmt18wzyN";
    const CHECKSUMS: &str = "\
87428fc522803d31065e7bce3cf03fe475096631e5e07bbd7a0fde60c4cf25c7  clusterd-1-linux-amd64.tar.gz
0263829989b6fd954f72baaf2fc64bc2e2f01d692d4de72986ea808f6e99813f  clusterd-1-linux-arm64.cdx.json
";
    const SIGNATURE: &str = "\
untrusted comment: test
RUTlsLYenL7H23xxRp/zNABQ2YNhFSdSmVgmb6TOqhtJWIoFDb07wG1ceDDL15njiYAqMuBExMC7PZ0Y74Hx69beARx5zx3TdQE=
trusted comment: clusterd 1
qGRaQA2XBBhujJlbkHyIaJ2VFMllXxZ3YWBRuSa3Fv+/u0+MJtHx3zIDHyKJEymx6mVbF8lhvWlCreQfC2o3Cg==
";

    pub(crate) fn signed_release(trust: Trust) -> Release {
        Release { checksums: CHECKSUMS.to_owned(), signature: Some(SIGNATURE.to_owned()), trust }
    }

    #[test]
    fn a_host_without_keys_follows_the_administrator() {
        let verify = |trust| signed_release(trust).verify(&[]);

        assert_eq!(verify(Trust::PublicKey(KEY.to_owned())), Ok(()));
        assert_eq!(verify(Trust::Unsigned), Ok(()));
        assert_eq!(verify(Trust::HostKeys), Err(ReleaseError::NoKey));

        let wrong = ReleaseError::WrongSignature(OTHER_KEY.to_owned());
        assert_eq!(verify(Trust::PublicKey(OTHER_KEY.to_owned())), Err(wrong));
    }

    #[test]
    fn a_host_with_keys_trusts_nothing_else() {
        let keys = [OTHER_KEY.to_owned(), KEY.to_owned()];
        assert_eq!(signed_release(Trust::HostKeys).verify(&keys), Ok(()));
        assert!(signed_release(Trust::PublicKey(KEY.to_owned())).verify(&keys[..1]).is_err());

        let unsigned = Release { signature: None, ..signed_release(Trust::Unsigned) };
        assert_eq!(unsigned.verify(&keys), Err(ReleaseError::Unsigned));

        let mut changed = signed_release(Trust::Unsigned);
        changed.checksums.push('\n');
        assert!(matches!(changed.verify(&keys), Err(ReleaseError::WrongSignature(_))));
    }

    #[test]
    fn exactly_one_archive_must_match_the_architecture() {
        let mut release = signed_release(Trust::Unsigned);
        let archive = release.archive(Architecture::Amd64).unwrap();
        assert_eq!(archive.name, "clusterd-1-linux-amd64.tar.gz");

        let missing = ReleaseError::MissingArchitecture(Architecture::Arm64);
        release.checksums += &format!("{}  clusterd-/../x-linux-arm64.tar.gz\n", archive.sha256);
        assert_eq!(release.archive(Architecture::Arm64), Err(missing));

        release.checksums += &format!("{} *clusterd-2-linux-amd64.tar.gz\n", archive.sha256);
        let several = ReleaseError::SeveralReleases(Architecture::Amd64);
        assert_eq!(release.archive(Architecture::Amd64), Err(several));
    }

    #[test]
    fn a_checksum_cannot_be_a_path() {
        let path = format!("\"../{}\"", "a".repeat(61));
        assert!(serde_json::from_str::<Checksum>(&path).is_err());
    }
}
