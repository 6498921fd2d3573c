//! Finds values in compact JSON without parsing it, which would cost as much as the server's own work.

use std::sync::LazyLock;

use memchr::memmem::{self, Finder};

/// Returns what follows the first `needle`.
pub fn after<'a>(json: &'a [u8], needle: &str) -> Option<&'a [u8]> {
    memmem::find(json, needle.as_bytes()).map(|at| &json[at + needle.len()..])
}

fn until_quote(rest: &[u8]) -> Option<&str> {
    std::str::from_utf8(&rest[..memchr::memchr(b'"', rest)?]).ok()
}

/// Returns the text between the first `needle` and the next quote.
pub fn text<'a>(json: &'a [u8], needle: &str) -> Option<&'a str> {
    until_quote(after(json, needle)?)
}

pub fn count(json: &[u8], needle: &str) -> usize {
    memmem::find_iter(json, needle.as_bytes()).count()
}

/// Returns an object's `resourceVersion`. No watched object has another field of that name.
pub fn resource_version(json: &[u8]) -> Option<u64> {
    static FIELD: LazyLock<Finder<'static>> =
        LazyLock::new(|| Finder::new(r#""resourceVersion":""#));
    until_quote(&json[FIELD.find(json)? + FIELD.needle().len()..])?.parse().ok()
}
