//! The password hashes of htpasswd files: bcrypt, MD5-crypt, SHA-crypt, SHA-1 and plain text.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use ring::digest::{self, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use sha_crypt::{Params, sha256_crypt, sha512_crypt};

/// These limits keep one check near a second of CPU time.
const BCRYPT_COST_MAX: u32 = 14;
const SHA_CRYPT_ROUNDS_MAX: u32 = 1_000_000;

/// The order in which each scheme encodes the bytes of its digest.
const MD5_ORDER: &[u8] = &[0, 6, 12, 1, 7, 13, 2, 8, 14, 3, 9, 15, 4, 10, 5, 11];
const SHA256_ORDER: &[u8] = &[
    0, 10, 20, 21, 1, 11, 12, 22, 2, 3, 13, 23, 24, 4, 14, 15, 25, 5, 6, 16, 26, 27, 7, 17, 18, 28,
    8, 9, 19, 29, 31, 30,
];
const SHA512_ORDER: &[u8] = &[
    0, 21, 42, 22, 43, 1, 44, 2, 23, 3, 24, 45, 25, 46, 4, 47, 5, 26, 6, 27, 48, 28, 49, 7, 50, 8,
    29, 9, 30, 51, 31, 52, 10, 53, 11, 32, 12, 33, 54, 34, 55, 13, 56, 14, 35, 15, 36, 57, 37, 58,
    16, 59, 17, 38, 18, 39, 60, 40, 61, 19, 62, 20, 41, 63,
];

/// A parsed hash. It has no `Debug`, so that it cannot reach a log.
pub(super) enum PasswordHash {
    Bcrypt(String),
    Md5Crypt { prefix: &'static str, salt: String, encoded: String },
    Sha256Crypt { rounds: Params, salt: String, encoded: String },
    Sha512Crypt { rounds: Params, salt: String, encoded: String },
    Sha1 { digest: Vec<u8>, salt: Vec<u8> },
    Plain(String),
}

impl PasswordHash {
    /// `None` for a malformed hash, an unknown scheme, or a cost above the limit.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Some(password) = text.strip_prefix("{PLAIN}") {
            return Some(Self::Plain(password.to_owned()));
        }

        if let Some(encoded) = text.strip_prefix("{SHA}").or(text.strip_prefix("{SSHA}")) {
            let bytes = STANDARD.decode(encoded).ok()?;
            let (digest, salt) = bytes.split_at_checked(20)?;
            return Some(Self::Sha1 { digest: digest.to_vec(), salt: salt.to_vec() });
        }

        let fields: Vec<&str> = text.strip_prefix('$')?.split('$').collect();
        let (scheme, rounds, salt, encoded) = match fields[..] {
            ["2a" | "2b" | "2x" | "2y", ..] => {
                let cost = text.parse::<bcrypt::HashParts>().ok()?.get_cost();
                return (4..=BCRYPT_COST_MAX).contains(&cost).then(|| Self::Bcrypt(text.into()));
            }
            [scheme, salt, encoded] => (scheme, 5000, salt, encoded),
            [scheme @ ("5" | "6"), rounds, salt, encoded] => {
                (scheme, rounds.strip_prefix("rounds=")?.parse().ok()?, salt, encoded)
            }
            _ => return None,
        };

        if salt.len() > 16 || rounds > SHA_CRYPT_ROUNDS_MAX {
            return None;
        }

        let rounds = Params::new(rounds).ok()?;
        let salt = salt.to_owned();
        let encoded = encoded.to_owned();
        match (scheme, encoded.len()) {
            ("apr1", 22) => Some(Self::Md5Crypt { prefix: "$apr1$", salt, encoded }),
            ("1", 22) => Some(Self::Md5Crypt { prefix: "$1$", salt, encoded }),
            ("5", 43) => Some(Self::Sha256Crypt { rounds, salt, encoded }),
            ("6", 86) => Some(Self::Sha512Crypt { rounds, salt, encoded }),
            _ => None,
        }
    }

    /// Blocks for up to a second.
    pub(super) fn verify(&self, password: &[u8]) -> bool {
        match self {
            Self::Bcrypt(hash) => bcrypt::verify(password, hash).unwrap_or(false),
            Self::Md5Crypt { prefix, salt, encoded } => {
                let digest = md5_crypt(password, prefix.as_bytes(), salt.as_bytes());
                secrets_equal(&encode(&digest, MD5_ORDER), encoded.as_bytes())
            }
            // The crate's own verifier refuses salts such as `a_b!`, which openssl and Terraform write.
            Self::Sha256Crypt { rounds, salt, encoded } => {
                let digest = sha256_crypt(password, salt.as_bytes(), *rounds);
                secrets_equal(&encode(&digest, SHA256_ORDER), encoded.as_bytes())
            }
            Self::Sha512Crypt { rounds, salt, encoded } => {
                let digest = sha512_crypt(password, salt.as_bytes(), *rounds);
                secrets_equal(&encode(&digest, SHA512_ORDER), encoded.as_bytes())
            }
            Self::Sha1 { digest: expected, salt } => {
                let input = [password, salt].concat();
                secrets_equal(digest::digest(&SHA1_FOR_LEGACY_USE_ONLY, &input).as_ref(), expected)
            }
            Self::Plain(expected) => secrets_equal(password, expected.as_bytes()),
        }
    }
}

/// Compares digests, so that the time taken does not tell how many leading bytes are equal.
fn secrets_equal(left: &[u8], right: &[u8]) -> bool {
    digest::digest(&SHA256, left).as_ref() == digest::digest(&SHA256, right).as_ref()
}

/// Computes the digest of MD5-crypt. The crates that know `$apr1$` refuse some salts, or lack `$1$`.
fn md5_crypt(password: &[u8], prefix: &[u8], salt: &[u8]) -> Vec<u8> {
    let alternate = Md5::digest([password, salt, password].concat());
    let mut input = [password, prefix, salt].concat();
    input.extend(alternate.iter().cycle().take(password.len()));
    for bit in 0..usize::BITS - password.len().leading_zeros() {
        input.push(if (password.len() >> bit) & 1 == 1 { 0 } else { password[0] });
    }

    let mut digest = Md5::digest(input).to_vec();
    for round in 0..1000 {
        let (first, last) =
            if round % 2 == 1 { (password, &digest[..]) } else { (&digest[..], password) };
        let second = if round % 3 == 0 { &[][..] } else { salt };
        let third = if round % 7 == 0 { &[][..] } else { password };
        digest = Md5::digest([first, second, third, last].concat()).to_vec();
    }
    digest
}

/// The base 64 of crypt(3): groups of three bytes, each with its lowest six bits first.
fn encode(digest: &[u8], order: &[u8]) -> Vec<u8> {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let mut encoded = Vec::new();
    for group in order.chunks(3) {
        let bytes = group.iter().map(|index| usize::from(digest[usize::from(*index)]));
        let value = bytes.fold(0, |value, byte| (value << 8) | byte);
        encoded.extend((0..=group.len()).map(|digit| ALPHABET[(value >> (6 * digit)) & 63]));
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifies_the_output_of_htpasswd_and_openssl() {
        for (hash, password) in [
            ("$apr1$saltsalt$LrttParrLPdxvgutaSXWJ0", "secret"),
            ("$1$abc$EDAIEjf1pCmVPLCFnS35z0", "a much longer password than sixteen"),
            ("$5$saltsalt$0IyaXrmV7.sGNS6tirgqHLqX/G.FBvgkYA.lpPdS5sA", "secret"),
            (
                "$6$rounds=1000$salt$T9nxckYI1UOy8LBiplmuNyiqTCri4Zc3bywQYT8JfwmhNl7fhRkL/X4KV2euM0opmqmue2In57JNpxxTOqyKq0",
                "pässword that is longer than the sixty-four bytes of one SHA-512 digest",
            ),
            ("$apr1$a+b_c!#%$U.IlpX/7UWeP/Ih0U.uJ50", "secret"),
            ("$5$a+b_c!#%$J0cmG1.5QcXsxhcTYGt5Amf2g4LiKeAlHKOtLxH7aHC", "secret"),
            ("$2y$04$fHYKmkPb6diOvxT.n8mT7OOSfiGFDfdWauWRh.lYmy14Mvvn.w25C", "secret"),
            ("{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=", "secret"),
            ("{SSHA}gVK8WC9YyFT1gMsQHTGCgT3sSv5zYWx0", "secret"),
            ("{PLAIN}secret", "secret"),
        ] {
            let parsed = PasswordHash::parse(hash).expect(hash);
            assert!(parsed.verify(password.as_bytes()), "{hash}");
            assert!(!parsed.verify(b"secreT") && !parsed.verify(b""), "{hash}");
        }
    }

    #[test]
    fn refuses_unknown_truncated_and_too_costly_hashes() {
        for hash in [
            "",
            "secret",
            "rqXexS6ZhobKA",
            "$apr1$saltsalt$",
            "{SHA}",
            "$2y$31$fHYKmkPb6diOvxT.n8mT7OOSfiGFDfdWauWRh.lYmy14Mvvn.w25C",
            "$5$rounds=999999999$saltsalt$0IyaXrmV7.sGNS6tirgqHLqX/G.FBvgkYA.lpPdS5sA",
        ] {
            assert!(PasswordHash::parse(hash).is_none(), "{hash}");
        }
    }
}
