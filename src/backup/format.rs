//! What a snapshot looks like as a file.
//!
//! Two lines of text say what it is and hold the [`Header`]; then come parts, each with its length
//! before it, compressed, and sealed if there is a passphrase; at the end stand a length of 0 and
//! the SHA-256 of everything before. Why parts: none of those who write, send or read one ever
//! holds more than one of them. Why the sum over what is written, not over what it means: a copy
//! can be checked without the passphrase.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::num::NonZeroU32;
use std::path::Path;

use anyhow::{Context as _, ensure};
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use ring::pbkdf2;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::stdx::format::newer_release;
use crate::stdx::ids;
use crate::stdx::seal::{Key, SALT_BYTES, Secret, random};

const FIRST_LINE: &str = "clusterd snapshot, format 1\n";
/// Longest header in bytes.
const HEADER_BYTES_MAX: u64 = 64 * 1024;
/// Largest part in bytes, compressed or not; the store's are far smaller.
const PART_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// A level at which one core compresses more than a hundred megabytes a second.
const LEVEL: Compression = Compression::new(3);
/// How often a passphrase is hashed: a guess costs as much.
const ROUNDS: u32 = 600_000;
/// More rounds than anybody writes would keep a reader busy for an hour.
const ROUNDS_MAX: u32 = 100 * ROUNDS;
/// Keeps the keys of snapshots apart from others.
const PURPOSE: &str = "clusterd snapshot";
const SUM_BYTES: usize = 32;

/// What can be read of a snapshot without anything else.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Header {
    /// The hash of the cluster's CA, which a restored cluster keeps.
    pub cluster: String,
    /// The cluster's id, which a restored one does not keep. Earlier versions did not tell it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Names and addresses under which clients know the cluster's masters.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub names: BTreeSet<String>,
    /// When.
    pub taken_at: String,
    /// The version of clusterd that took it.
    pub version: String,
    /// The newest revision in it.
    pub revision: u64,
    /// How many objects of each resource.
    pub objects: BTreeMap<String, u64>,
    /// How the passphrase is hashed, if it needs one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<Hashing>,
}

/// How a passphrase becomes a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hashing {
    /// 16 bytes in hexadecimal digits.
    salt: String,
    /// PBKDF2 with HMAC-SHA-256.
    rounds: u32,
}

/// A piece of the content.
#[derive(PartialEq, Eq, Debug)]
pub enum Part {
    /// A small file: its name and its text.
    File(String, String),
    /// What the store exports.
    Store(Vec<u8>),
    /// Nothing is missing.
    End,
}

/// A passphrase; never shown.
pub struct Passphrase(Vec<u8>);

impl Passphrase {
    /// What a file holds, without the end of its line.
    pub fn of_text(text: &str) -> anyhow::Result<Self> {
        let text = text.trim_end_matches(['\r', '\n']);
        ensure!(!text.is_empty(), "the passphrase is empty");
        Ok(Self(text.as_bytes().to_vec()))
    }

    fn key(&self, hashing: &Hashing) -> anyhow::Result<Key> {
        let salt = unhex(&hashing.salt).context("the passphrase's salt is damaged")?;
        let rounds = NonZeroU32::new(hashing.rounds.min(ROUNDS_MAX)).unwrap_or(NonZeroU32::MIN);
        let mut secret = Secret::default();
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, &salt, &self.0, &mut secret);
        Ok(Key::derive(&secret, &salt, PURPOSE))
    }
}

/// What a file with a passphrase holds.
pub fn passphrase(file: Option<&Path>) -> anyhow::Result<Option<Passphrase>> {
    let Some(file) = file else { return Ok(None) };
    let text = std::fs::read_to_string(file);
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    Passphrase::of_text(&text).with_context(|| file.display().to_string()).map(Some)
}

fn unhex(text: &str) -> Option<[u8; SALT_BYTES]> {
    let mut bytes = [0; SALT_BYTES];
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(2 * at..2 * at + 2)?, 16).ok()?;
    }
    (text.len() == 2 * SALT_BYTES).then_some(bytes)
}

/// The seal on the parts, and what it is bound to: the header, which so cannot be changed either.
struct Lock {
    key: Key,
    header: Vec<u8>,
    parts: u64,
}

impl Lock {
    fn new(key: Key, header: &[u8]) -> Self {
        Self { key, header: Sha256::digest(header).to_vec(), parts: 0 }
    }

    fn next(&mut self) -> u64 {
        self.parts += 1;
        self.parts
    }
}

/// Writes a snapshot.
pub struct Writer<W> {
    out: W,
    sum: Sha256,
    lock: Option<Lock>,
}

impl<W: Write> Writer<W> {
    /// Writes the header, which says itself whether there is a passphrase.
    pub fn begin(out: W, header: &Header, passphrase: Option<&Passphrase>) -> anyhow::Result<Self> {
        let hashing = || Hashing { salt: ids::hex(&random::<SALT_BYTES>()), rounds: ROUNDS };
        let header = Header { passphrase: passphrase.map(|_| hashing()), ..header.clone() };
        let mut line = serde_json::to_vec(&header)?;
        line.push(b'\n');
        let mut lock = None;
        if let (Some(passphrase), Some(hashing)) = (passphrase, &header.passphrase) {
            lock = Some(Lock::new(passphrase.key(hashing)?, &line));
        }
        let mut writer = Self { out, sum: Sha256::new(), lock };
        writer.write(FIRST_LINE.as_bytes())?;
        writer.write(&line)?;
        Ok(writer)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.sum.update(bytes);
        self.out.write_all(bytes)
    }

    /// Writes a part.
    pub fn part(&mut self, part: &Part) -> anyhow::Result<()> {
        let mut packed = DeflateEncoder::new(Vec::new(), LEVEL);
        match part {
            Part::File(name, text) => {
                packed.write_all(b"f")?;
                packed.write_all(name.as_bytes())?;
                packed.write_all(b"\n")?;
                packed.write_all(text.as_bytes())?;
            }
            Part::Store(rows) => {
                packed.write_all(b"s")?;
                packed.write_all(rows)?;
            }
            Part::End => packed.write_all(b"e")?,
        }
        self.packed(&packed.finish()?)
    }

    /// Writes a part as [`Reader::packed`] gives it.
    pub fn packed(&mut self, packed: &[u8]) -> anyhow::Result<()> {
        let mut sealed = Vec::new();
        let written = match &mut self.lock {
            None => packed,
            Some(lock) => {
                let number = lock.next();
                lock.key.seal(number, &lock.header, packed, &mut sealed);
                &sealed
            }
        };
        let length = u32::try_from(written.len()).context("a part is too long")?;
        self.write(&length.to_be_bytes())?;
        self.write(written)?;
        Ok(())
    }

    /// Writes the sum; [`Part::End`] must have been the last part.
    pub fn end(mut self) -> anyhow::Result<W> {
        self.write(&[0; 4])?;
        let sum = self.sum.finalize();
        self.out.write_all(&sum)?;
        self.out.flush()?;
        Ok(self.out)
    }
}

/// Reads a snapshot; everything wrong with it is an error, at the latest at its end.
pub struct Reader<R> {
    input: R,
    sum: Sha256,
    header: Header,
    line: Vec<u8>,
    lock: Option<Lock>,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    pub fn open(mut input: R) -> anyhow::Result<Self> {
        let mut first = vec![0; FIRST_LINE.len()];
        let known = input.read_exact(&mut first).is_ok() && first == FIRST_LINE.as_bytes();
        let format = first.strip_prefix(b"clusterd snapshot, format ");
        let is_newer = matches!(format, Some([b'2'..=b'9', b'\n'] | [b'1'..=b'9', b'0'..=b'9']));
        ensure!(!is_newer, newer_release("the snapshot"));
        ensure!(known, "this is no snapshot of clusterd");
        let mut line = Vec::new();
        let mut byte = [0];
        while byte != *b"\n" {
            ensure!((line.len() as u64) < HEADER_BYTES_MAX, "the snapshot's header has no end");
            input.read_exact(&mut byte).context("the snapshot ends in its header")?;
            line.push(byte[0]);
        }
        let header = serde_json::from_slice(&line).context("the snapshot's header is damaged")?;
        let sum = Sha256::new().chain_update(first).chain_update(&line);
        Ok(Self { input, sum, header, line, lock: None })
    }

    /// What the snapshot says of itself.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Needed before the parts of one with a passphrase are read; harmless before others.
    pub fn unlock(&mut self, passphrase: &Passphrase) -> anyhow::Result<()> {
        if let Some(hashing) = &self.header.passphrase {
            self.lock = Some(Lock::new(passphrase.key(hashing)?, &self.line));
        }
        Ok(())
    }

    /// The next part as it is written; `None` at the end, whose sum was right.
    fn written(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        const CUT: &str = "the snapshot is cut off";
        let mut length = [0; 4];
        self.input.read_exact(&mut length).context(CUT)?;
        self.sum.update(length);
        let length = u64::from(u32::from_be_bytes(length));
        if length == 0 {
            let mut sum = [0; SUM_BYTES];
            self.input.read_exact(&mut sum).context(CUT)?;
            let right = std::mem::take(&mut self.sum).finalize()[..] == sum;
            ensure!(right, "the snapshot is damaged: its checksum does not match");
            let more = self.input.read(&mut [0])?;
            ensure!(more == 0, "something stands behind the snapshot's end");
            return Ok(None);
        }
        ensure!(length <= PART_BYTES_MAX, "the snapshot is damaged: a part of {length} bytes");
        let mut part = Vec::new();
        (&mut self.input).take(length).read_to_end(&mut part)?;
        ensure!(part.len() as u64 == length, CUT);
        self.sum.update(&part);
        Ok(Some(part))
    }

    /// The next part, out of its seal but compressed; `None` at the end.
    pub fn packed(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(part) = self.written()? else { return Ok(None) };
        if self.header.passphrase.is_none() {
            return Ok(Some(part));
        }
        let lock = self.lock.as_mut();
        let lock = lock.context("the snapshot needs its passphrase: --passphrase-file")?;
        let number = lock.next();
        let opened = lock.key.open(number, &lock.header, &part);
        opened.map(Some).context(
            "the passphrase is another one, or the snapshot is damaged (`clusterd snapshot \
             inspect` tells which)",
        )
    }

    /// The next part; `None` when nothing is missing.
    pub fn part(&mut self) -> anyhow::Result<Option<Part>> {
        let packed = self.packed()?.context("the snapshot ends too early")?;
        let mut plain = Vec::new();
        DeflateDecoder::new(&packed[..])
            .take(PART_BYTES_MAX + 1)
            .read_to_end(&mut plain)
            .context("the snapshot is damaged: a part does not unpack")?;
        ensure!(plain.len() as u64 <= PART_BYTES_MAX, "a part of the snapshot is too long");
        let unknown =
            || anyhow::anyhow!("the snapshot holds something that this version does not know");
        match plain.first().ok_or_else(unknown)? {
            b'f' => {
                let text = String::from_utf8(plain.split_off(1))?;
                let (name, text) = text.split_once('\n').ok_or_else(unknown)?;
                Ok(Some(Part::File(name.to_owned(), text.to_owned())))
            }
            b's' => Ok(Some(Part::Store(plain.split_off(1)))),
            b'e' => {
                ensure!(self.written()?.is_none(), "parts follow the snapshot's last");
                Ok(None)
            }
            _ => Err(self.unless_damaged(anyhow::anyhow!(newer_release("a part of the snapshot")))),
        }
    }

    /// Reads to the end and returns `error` if the checksum is correct, otherwise the damage.
    pub(super) fn unless_damaged(&mut self, error: anyhow::Error) -> anyhow::Error {
        let mut rest = std::iter::from_fn(|| self.written().transpose());
        rest.find_map(Result::err).unwrap_or(error)
    }

    /// Reads to the end without looking into the parts; how many bytes they take.
    pub fn verify(mut self) -> anyhow::Result<u64> {
        let mut bytes = 0;
        while let Some(part) = self.written()? {
            bytes += part.len() as u64;
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Header {
        Header {
            cluster: "ab".repeat(32),
            cluster_id: Some("5f0c9a3c-1be0".to_owned()),
            names: BTreeSet::from(["cluster.example.org".to_owned()]),
            taken_at: "2026-01-01T00:00:00Z".to_owned(),
            version: "1".to_owned(),
            revision: 7,
            objects: BTreeMap::from([("pods".to_owned(), 3)]),
            passphrase: None,
        }
    }

    fn parts() -> [Part; 2] {
        [Part::File("pki/ca.key".to_owned(), "KEY\n".to_owned()), Part::Store(vec![7; 100_000])]
    }

    fn written(passphrase: Option<&Passphrase>) -> Vec<u8> {
        let mut writer = Writer::begin(Vec::new(), &header(), passphrase).unwrap();
        parts().iter().for_each(|part| writer.part(part).unwrap());
        writer.part(&Part::End).unwrap();
        writer.end().unwrap()
    }

    fn read(bytes: &[u8], passphrase: Option<&str>) -> anyhow::Result<Vec<Part>> {
        let mut reader = Reader::open(bytes)?;
        if let Some(text) = passphrase {
            reader.unlock(&Passphrase::of_text(text)?)?;
        }
        let mut parts = Vec::new();
        while let Some(part) = reader.part()? {
            parts.push(part);
        }
        Ok(parts)
    }

    #[test]
    fn what_was_written_comes_back_and_no_flipped_bit_or_cut_is_accepted() {
        let bytes = written(None);
        assert!(bytes.len() < 2000, "not compressed: {}", bytes.len());
        assert_eq!(read(&bytes, None).unwrap(), parts());
        assert_eq!(Reader::open(&bytes[..]).unwrap().header(), &header());
        for at in 0..bytes.len() {
            assert!(read(&bytes[..at], None).is_err(), "cut at {at}");
            let mut bad = bytes.clone();
            bad[at] ^= 1 << (at % 8);
            assert!(read(&bad, None).is_err(), "flipped in byte {at}");
        }
        assert!(read(&[&bytes[..], b"x"].concat(), None).is_err());
    }

    #[test]
    fn what_an_earlier_version_wrote_is_read() {
        let old = r#"{"cluster":"ab","takenAt":"2026-01-01T00:00:00Z","version":"1","revision":7,
            "objects":{"pods":3}}"#;
        let read: Header = serde_json::from_str(old).unwrap();
        let names = BTreeSet::new();
        assert_eq!(read, Header { cluster: "ab".to_owned(), cluster_id: None, names, ..header() });
    }

    #[test]
    fn a_passphrase_hides_the_parts_and_guards_the_header() {
        let passphrase = Passphrase::of_text("open sesame\n").unwrap();
        let bytes = written(Some(&passphrase));
        assert_eq!(read(&bytes, Some("open sesame")).unwrap(), parts());
        let missing = read(&bytes, None).unwrap_err().to_string();
        assert!(missing.contains("--passphrase-file"), "{missing}");
        let wrong = read(&bytes, Some("open barley")).unwrap_err().to_string();
        assert!(wrong.contains("passphrase"), "{wrong}");
        Reader::open(&bytes[..]).unwrap().verify().unwrap();
        // Who changes the header can make the sum right, but not the seals.
        let at = bytes.windows(12).position(|text| text == b"\"revision\":7").unwrap();
        let mut forged = bytes[..bytes.len() - SUM_BYTES].to_vec();
        forged[at + 11] = b'8';
        forged.extend_from_slice(&Sha256::digest(&forged));
        Reader::open(&forged[..]).unwrap().verify().unwrap();
        assert!(read(&forged, Some("open sesame")).is_err());
        assert!(Passphrase::of_text("\n").is_err());
    }

    #[test]
    fn a_snapshot_is_sealed_on_the_way_without_unpacking_it() {
        let (plain, passphrase) = (written(None), Passphrase::of_text("p").unwrap());
        let mut reader = Reader::open(&plain[..]).unwrap();
        let mut writer = Writer::begin(Vec::new(), reader.header(), Some(&passphrase)).unwrap();
        while let Some(packed) = reader.packed().unwrap() {
            writer.packed(&packed).unwrap();
        }
        assert_eq!(read(&writer.end().unwrap(), Some("p")).unwrap(), parts());
    }
}
