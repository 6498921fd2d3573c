//! The records of a feed: one line for each change, with fields separated by tabs.
//!
//! | line | meaning |
//! |---|---|
//! | `KEY REVISION` | the object was deleted |
//! | `KEY REVISION CRC32 PART...` | the object is now the concatenation of the parts |
//!
//! A part is `+TEXT`, or `=FIRST,END` for a range of pieces of the previous version. A piece ends after
//! each `}`, so an endpoint that has not changed is a run of whole pieces. Compact JSON has neither tabs
//! nor line breaks.

use std::collections::HashMap;
use std::io;
use std::ops::Range;

use super::frame::malformed;

fn pieces(object: &str) -> Vec<&str> {
    object.split_inclusive('}').collect()
}

/// Appends the record of a change from `old` to `new`. `None` is an object that does not exist.
pub(crate) fn write(
    out: &mut String,
    key: &str,
    revision: u64,
    old: Option<&str>,
    new: Option<&str>,
) {
    out.push_str(&format!("{key}\t{revision}"));
    if let Some(new) = new {
        out.push_str(&format!("\t{:x}", crc32fast::hash(new.as_bytes())));
        match old {
            Some(old) => write_difference(out, old, new),
            None => out.extend(["\t+", new]),
        }
    }
    out.push('\n');
}

fn write_difference(out: &mut String, old: &str, new: &str) {
    let old = pieces(old);
    let positions: HashMap<&str, usize> = old.iter().copied().zip(0..).collect();

    let mut run = None::<Range<usize>>;
    for piece in pieces(new) {
        if let Some(run) = run.as_mut().filter(|run| old.get(run.end) == Some(&piece)) {
            run.end += 1;
            continue;
        }

        write_run(out, run.take());
        match positions.get(piece) {
            Some(&position) => run = Some(position..position + 1),
            None => out.extend(["\t+", piece]),
        }
    }

    write_run(out, run);
}

fn write_run(out: &mut String, run: Option<Range<usize>>) {
    out.extend(run.map(|run| format!("\t={},{}", run.start, run.end)));
}

pub(super) struct Record<'a> {
    pub(super) key: &'a str,
    pub(super) revision: u64,
    /// The checksum and the parts, unless the object was deleted.
    content: Option<&'a str>,
}

impl<'a> Record<'a> {
    pub(super) fn parse(line: &'a str) -> io::Result<Self> {
        let mut fields = line.splitn(3, '\t');
        let key = fields.next().unwrap_or_default();
        let revision = fields.next().and_then(|text| text.parse().ok());
        let revision = revision.ok_or_else(|| malformed("a record has no revision"))?;
        Ok(Self { key, revision, content: fields.next() })
    }

    /// Returns the object after this change, or `None` if it was deleted. Fails if `old` is not the
    /// version that the master compared it with.
    pub(super) fn apply(&self, old: &str) -> io::Result<Option<String>> {
        let Some(content) = self.content else { return Ok(None) };

        let mut fields = content.split('\t');
        let checksum = fields.next().and_then(|text| u32::from_str_radix(text, 16).ok());

        let old = pieces(old);
        let mut new = String::new();
        for part in fields {
            if let Some(text) = part.strip_prefix('+') {
                new.push_str(text);
                continue;
            }
            let run = parse_run(part).and_then(|run| old.get(run));
            new.extend(
                run.ok_or_else(|| malformed("a record has an invalid part"))?.iter().copied(),
            );
        }

        match checksum == Some(crc32fast::hash(new.as_bytes())) {
            true => Ok(Some(new)),
            false => Err(malformed("an object does not match its checksum")),
        }
    }
}

fn parse_run(part: &str) -> Option<Range<usize>> {
    let (first, end) = part.strip_prefix('=')?.split_once(',')?;
    Some(first.parse().ok()?..end.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(old: Option<&str>, new: Option<&str>) -> String {
        let mut line = String::new();
        write(&mut line, "k", 7, old, new);
        assert_eq!(line.pop(), Some('\n'));
        line
    }

    proptest::proptest! {
        #[test]
        fn a_record_rebuilds_the_new_version(old in "[a+=,}é]{0,30}", new in "[a+=,}é]{0,30}") {
            let line = record(Some(&old), Some(&new));
            assert_eq!(Record::parse(&line).unwrap().apply(&old).unwrap(), Some(new));
        }
    }

    #[test]
    fn a_record_has_only_the_changed_pieces_and_detects_another_base() {
        let line = record(Some("{a}{b}{c}{d}"), Some("{a}{x}{c}{d}"));
        assert!(line.ends_with("\t=0,1\t+{x}\t=2,4"), "{line}");
        let change = Record::parse(&line).unwrap();
        assert!(change.apply("{z}{b}{c}{d}").is_err() && change.apply("{a}").is_err());
        assert_eq!(Record::parse(&record(Some("{a}"), None)).unwrap().apply("{a}").unwrap(), None);
    }
}
