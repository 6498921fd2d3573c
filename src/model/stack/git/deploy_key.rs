//! Makes an Ed25519 key in the formats of OpenSSH, which its file PROTOCOL.key describes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::error::Unspecified;
use ring::rand::{SystemRandom, generate};
use ring::signature::{Ed25519KeyPair, KeyPair as _};

const ALGORITHM: &str = "ssh-ed25519";
/// The block size to which a key without a cipher is padded.
const BLOCK_BYTES: usize = 8;
const LINE_LENGTH: usize = 70;

pub(super) struct DeployKey {
    pub private: String,
    /// A line for `authorized_keys`.
    pub public: String,
}

/// Returns the fields, each after its length.
fn strings(fields: &[&[u8]]) -> Vec<u8> {
    let framed = fields.iter().map(|field| [&(field.len() as u32).to_be_bytes(), *field].concat());
    framed.flatten().collect()
}

impl DeployKey {
    pub(super) fn generate(comment: &str) -> Result<Self, Unspecified> {
        let seed: [u8; 32] = generate(&SystemRandom::new())?.expose();
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed)?;
        let point = pair.public_key().as_ref();
        let public = strings(&[ALGORITHM.as_bytes(), point]);

        // It begins with two equal numbers, by which OpenSSH recognizes a correct passphrase.
        let mut secret = vec![0; 8];
        let both = [&seed[..], point].concat();
        secret.extend(strings(&[ALGORITHM.as_bytes(), point, &both, comment.as_bytes()]));
        let padding = secret.len().next_multiple_of(BLOCK_BYTES) - secret.len();
        secret.extend(1..=padding as u8);

        let mut file = b"openssh-key-v1\0".to_vec();
        file.extend(strings(&[b"none", b"none", b""]));
        file.extend(1_u32.to_be_bytes());
        file.extend(strings(&[&public, &secret]));

        let encoded = STANDARD.encode(file);
        let lines = encoded.as_bytes().chunks(LINE_LENGTH).map(String::from_utf8_lossy);
        let body = Vec::from_iter(lines).join("\n");
        let label = "OPENSSH PRIVATE KEY";
        Ok(Self {
            private: format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n"),
            public: format!("{ALGORITHM} {} {comment}", STANDARD.encode(public)),
        })
    }
}
