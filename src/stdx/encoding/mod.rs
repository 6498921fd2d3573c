//! Small codecs for bytes and text.
//!
//! | module | contents |
//! |---|---|
//! | `format` | the version of clusterd's data formats, and a directory's marker file |
//! | `varint`, `delta` | variable-length integers; bytes as differences from similar ones |
//! | `duration`, `percent` | Go's durations; parts of URLs |
//! | `text` | users' files in UTF-8 or UTF-16, words for a shell, and misspelled names |
//! | `gzip` | compression of responses that stay open |
//! | `excerpt` | the start of a text, for messages |
//! | `json_size` | the size of a value's JSON, without building it |

pub(crate) mod delta;
pub(crate) mod duration;
pub(crate) mod excerpt;
pub(crate) mod format;
pub(crate) mod gzip;
pub(crate) mod json_size;
pub(crate) mod percent;
pub(crate) mod text;
pub(crate) mod varint;
