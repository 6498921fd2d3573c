//! Object UIDs and the suffixes of generated names.
//!
//! Raft apply must be deterministic, so these are generated before a command is proposed.

use rand::Rng;

/// Upstream's alphabet for generated names, without vowels and easily confused characters (apimachinery
/// `util/rand`).
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// The number of characters that `generateName` appends.
pub const SUFFIX_LENGTH: usize = 5;

/// Returns a random version 4 UUID.
pub fn uid() -> String {
    // `Uuid::new_v4` makes a system call. The thread's generator is cryptographically secure too.
    uuid::Builder::from_random_bytes(rand::rng().random()).into_uuid().to_string()
}

/// A random suffix of `length` characters in upstream's alphabet.
pub fn suffix(length: usize) -> String {
    let mut random = rand::rng();
    (0..length)
        .map(|_| SUFFIX_ALPHABET[random.random_range(0..SUFFIX_ALPHABET.len())] as char)
        .collect()
}

/// Encodes bytes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Upstream's `SafeEncodeString`: maps any text onto the name alphabet, character by character.
/// Pod template hashes are written this way.
pub(crate) fn safe_encode(text: &str) -> String {
    text.bytes()
        .map(|byte| SUFFIX_ALPHABET[byte as usize % SUFFIX_ALPHABET.len()] as char)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffixes_use_only_the_alphabet() {
        let text = suffix(200);
        assert_eq!(text.len(), 200);
        assert!(text.bytes().all(|byte| SUFFIX_ALPHABET.contains(&byte)));
        assert_ne!(uid(), uid());
    }

    #[test]
    fn safe_encode_matches_upstream() {
        // '0' is byte 48, and 48 % 27 = 21, which is the index of '4'.
        assert_eq!(safe_encode("0"), "4");
        assert_eq!(safe_encode("6"), "b");
    }
}
