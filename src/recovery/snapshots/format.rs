//! The snapshot file format.
//!
//! A line with the format version and a line with the JSON [`Header`] are followed by length-prefixed
//! parts. Each part is compressed, and encrypted if there is a passphrase. The file ends with a length of
//! 0 and the SHA-256 of all preceding bytes. Readers and writers hold only one part in memory. The
//! checksum covers the encrypted bytes, so a file can be verified without the passphrase.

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

use crate::stdx::crypto::aead::{Key, SALT_BYTES, Secret, random};
use crate::stdx::encoding::format::newer_release_message;
use crate::stdx::ids;

const FIRST_LINE: &str = "clusterd snapshot, format 1\n";
const HEADER_BYTES_MAX: u64 = 64 * 1024;
/// Maximum size of one part (record) of a snapshot file, before and after compression. The parts of a
/// store export are much smaller.
const PART_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The compression level. At level 3, one core compresses more than 100 MB/s.
const LEVEL: Compression = Compression::new(3);
/// PBKDF2 iterations for new snapshots.
const ROUNDS: u32 = 600_000;
/// Maximum PBKDF2 iterations accepted from a snapshot header. A larger count could keep the reader busy
/// for an hour.
const ROUNDS_MAX: u32 = 100 * ROUNDS;
/// Domain separation label for the key derivation.
const PURPOSE: &str = "clusterd snapshot";
const CHECKSUM_BYTES: usize = 32;

/// The snapshot's metadata, which is never encrypted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Header {
    /// The hash of the cluster CA. A restore preserves it.
    pub cluster: String,
    /// The cluster ID, which a restore changes. Absent in snapshots of earlier releases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The host names and addresses by which clients reach the masters.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub names: BTreeSet<String>,
    /// When the snapshot was taken, in RFC 3339 format.
    pub taken_at: String,
    /// The version of clusterd that took the snapshot.
    pub version: String,
    /// The store revision.
    pub revision: u64,
    /// Object counts by resource.
    pub objects: BTreeMap<String, u64>,
    /// The key derivation parameters, if the snapshot is encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<KeyDerivation>,
}

/// The parameters for deriving a key from a passphrase.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyDerivation {
    /// The PBKDF2 salt: 16 bytes, hex-encoded.
    salt: String,
    /// Iterations of PBKDF2 with HMAC-SHA-256.
    rounds: u32,
}

/// One record of a snapshot's content.
#[derive(PartialEq, Eq, Debug)]
pub enum SnapshotPart {
    /// The name and content of a small file.
    File(String, String),
    /// A chunk of the exported key-value store.
    Store(Vec<u8>),
    /// Marks the end of the snapshot's content.
    End,
}

/// A snapshot file or S3 object that is open for reading.
pub struct OpenedSnapshot {
    pub reader: Box<dyn Read + Send>,
    /// The snapshot's size in bytes, if it is known.
    pub size: Option<u64>,
}

/// A passphrase. It does not implement `Debug`, so it cannot be logged.
pub struct Passphrase(Vec<u8>);

impl Passphrase {
    /// Creates a passphrase from the content of a passphrase file, dropping the trailing newline.
    pub fn from_file_content(text: &str) -> anyhow::Result<Self> {
        let text = text.trim_end_matches(['\r', '\n']);
        ensure!(!text.is_empty(), "the passphrase is empty");
        Ok(Self(text.as_bytes().to_vec()))
    }

    fn derive_key(&self, derivation: &KeyDerivation) -> anyhow::Result<Key> {
        let salt =
            decode_salt(&derivation.salt).context("the snapshot's header has an invalid salt")?;
        let rounds = NonZeroU32::new(derivation.rounds.min(ROUNDS_MAX)).unwrap_or(NonZeroU32::MIN);
        let mut secret = Secret::default();
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, &salt, &self.0, &mut secret);
        Ok(Key::derive(&secret, &salt, PURPOSE))
    }
}

/// Reads a passphrase file, if one is given.
pub fn read_passphrase_file(file: Option<&Path>) -> anyhow::Result<Option<Passphrase>> {
    let Some(file) = file else { return Ok(None) };
    let text = crate::stdx::encoding::text::read(file);
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    Passphrase::from_file_content(&text).with_context(|| file.display().to_string()).map(Some)
}

fn decode_salt(text: &str) -> Option<[u8; SALT_BYTES]> {
    let mut bytes = [0; SALT_BYTES];
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(2 * at..2 * at + 2)?, 16).ok()?;
    }
    (text.len() == 2 * SALT_BYTES).then_some(bytes)
}

/// Encrypts a snapshot's parts. The header's hash is the AEAD associated data, so the header is
/// authenticated too.
struct SnapshotCipher {
    key: Key,
    header: Vec<u8>,
    parts: u64,
}

impl SnapshotCipher {
    fn new(key: Key, header: &[u8]) -> Self {
        Self { key, header: Sha256::digest(header).to_vec(), parts: 0 }
    }

    fn next_part_number(&mut self) -> u64 {
        self.parts += 1;
        self.parts
    }
}

/// Writes a snapshot.
pub struct Writer<W> {
    out: W,
    checksum: Sha256,
    cipher: Option<SnapshotCipher>,
}

impl<W: Write> Writer<W> {
    /// Starts a snapshot file by writing its header, with key derivation parameters if there is a
    /// passphrase.
    pub fn begin(out: W, header: &Header, passphrase: Option<&Passphrase>) -> anyhow::Result<Self> {
        let derivation =
            || KeyDerivation { salt: ids::hex(&random::<SALT_BYTES>()), rounds: ROUNDS };
        let header = Header { passphrase: passphrase.map(|_| derivation()), ..header.clone() };
        let mut line = serde_json::to_vec(&header)?;
        line.push(b'\n');

        let mut cipher = None;
        if let (Some(passphrase), Some(derivation)) = (passphrase, &header.passphrase) {
            cipher = Some(SnapshotCipher::new(passphrase.derive_key(derivation)?, &line));
        }

        let mut writer = Self { out, checksum: Sha256::new(), cipher };
        writer.write_and_checksum(FIRST_LINE.as_bytes())?;
        writer.write_and_checksum(&line)?;
        Ok(writer)
    }

    fn write_and_checksum(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.out.write_all(bytes)
    }

    /// Compresses one part (record) and appends it to the snapshot file.
    pub fn part(&mut self, part: &SnapshotPart) -> anyhow::Result<()> {
        let mut compressed = DeflateEncoder::new(Vec::new(), LEVEL);
        match part {
            SnapshotPart::File(name, text) => {
                compressed.write_all(b"f")?;
                compressed.write_all(name.as_bytes())?;
                compressed.write_all(b"\n")?;
                compressed.write_all(text.as_bytes())?;
            }
            SnapshotPart::Store(rows) => {
                compressed.write_all(b"s")?;
                compressed.write_all(rows)?;
            }
            SnapshotPart::End => compressed.write_all(b"e")?,
        }

        self.write_compressed_part(&compressed.finish()?)
    }

    /// Appends an already compressed part, as returned by [`Reader::read_compressed_part`].
    pub fn write_compressed_part(&mut self, compressed: &[u8]) -> anyhow::Result<()> {
        let mut encrypted = Vec::new();
        let written = match &mut self.cipher {
            None => compressed,
            Some(cipher) => {
                let number = cipher.next_part_number();
                cipher.key.seal(number, &cipher.header, compressed, &mut encrypted);
                &encrypted
            }
        };

        let length = u32::try_from(written.len()).context("a snapshot part exceeds 4 GiB")?;
        self.write_and_checksum(&length.to_be_bytes())?;
        self.write_and_checksum(written)?;
        Ok(())
    }

    /// Finishes the snapshot file by writing its checksum. The last part must have been
    /// [`SnapshotPart::End`].
    pub fn end(mut self) -> anyhow::Result<W> {
        self.write_and_checksum(&[0; 4])?;
        let checksum = self.checksum.finalize();
        self.out.write_all(&checksum)?;
        self.out.flush()?;
        Ok(self.out)
    }
}

/// Reads a snapshot. Any corruption causes an error, at the latest when the end is reached.
pub struct Reader<R> {
    input: R,
    checksum: Sha256,
    header: Header,
    line: Vec<u8>,
    cipher: Option<SnapshotCipher>,
    /// The passphrase after a byte order mark, which earlier releases read as a part of it. It is tried
    /// if the first part does not decrypt.
    legacy_passphrase: Option<Passphrase>,
}

impl<R: Read> Reader<R> {
    /// Opens a snapshot by reading its header.
    pub fn open(mut input: R) -> anyhow::Result<Self> {
        let mut first = vec![0; FIRST_LINE.len()];
        let known = input.read_exact(&mut first).is_ok() && first == FIRST_LINE.as_bytes();
        let format = first.strip_prefix(b"clusterd snapshot, format ");
        let is_newer = matches!(format, Some([b'2'..=b'9', b'\n'] | [b'1'..=b'9', b'0'..=b'9']));
        ensure!(!is_newer, newer_release_message("the snapshot"));
        ensure!(known, "not a clusterd snapshot");

        let mut line = Vec::new();
        let mut byte = [0];
        while byte != *b"\n" {
            ensure!((line.len() as u64) < HEADER_BYTES_MAX, "the snapshot's header is too long");
            input.read_exact(&mut byte).context("the snapshot's header is truncated")?;
            line.push(byte[0]);
        }

        let header = serde_json::from_slice(&line).context("the snapshot's header is corrupt")?;
        let checksum = Sha256::new().chain_update(first).chain_update(&line);
        Ok(Self { input, checksum, header, line, cipher: None, legacy_passphrase: None })
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Sets the passphrase, which is required to read encrypted parts. No effect on unencrypted
    /// snapshots.
    pub fn set_passphrase(&mut self, passphrase: &Passphrase) -> anyhow::Result<()> {
        if let Some(derivation) = &self.header.passphrase {
            self.cipher = Some(SnapshotCipher::new(passphrase.derive_key(derivation)?, &self.line));
            let with_mark = ["\u{feff}".as_bytes(), &passphrase.0].concat();
            self.legacy_passphrase = Some(Passphrase(with_mark));
        }
        Ok(())
    }

    /// Returns the snapshot's next part without decrypting or decompressing it, or `None` at the end
    /// after verifying the checksum.
    fn read_raw_part(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        const TRUNCATED: &str = "the snapshot is truncated";
        let mut length = [0; 4];
        self.input.read_exact(&mut length).context(TRUNCATED)?;
        self.checksum.update(length);
        let length = u64::from(u32::from_be_bytes(length));

        if length == 0 {
            let mut checksum = [0; CHECKSUM_BYTES];
            self.input.read_exact(&mut checksum).context(TRUNCATED)?;
            let correct = std::mem::take(&mut self.checksum).finalize()[..] == checksum;
            ensure!(correct, "the snapshot is corrupt: its checksum does not match");
            let more = self.input.read(&mut [0])?;
            ensure!(more == 0, "the snapshot has trailing data");
            return Ok(None);
        }

        ensure!(
            length <= PART_BYTES_MAX,
            "the snapshot is corrupt: a part of {length} bytes exceeds the limit"
        );

        let mut part = Vec::new();
        (&mut self.input).take(length).read_to_end(&mut part)?;
        ensure!(part.len() as u64 == length, TRUNCATED);
        self.checksum.update(&part);
        Ok(Some(part))
    }

    /// Returns the snapshot's next part, decrypted but still compressed, or `None` at the end.
    pub fn read_compressed_part(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(part) = self.read_raw_part()? else { return Ok(None) };
        let Some(derivation) = &self.header.passphrase else { return Ok(Some(part)) };

        let cipher = self.cipher.as_mut();
        let cipher = cipher.context(
            "the snapshot is encrypted: use --passphrase-file. Unless a passphrase was configured, it is \
             the file `passphrase` in the directory where the master saved the snapshot",
)?;
        let number = cipher.next_part_number();
        let mut opened = cipher.key.open(number, &cipher.header, &part);
        if let Some(legacy) = self.legacy_passphrase.take().filter(|_| opened.is_none()) {
            cipher.key = legacy.derive_key(derivation)?;
            opened = cipher.key.open(number, &cipher.header, &part);
        }

        opened.map(Some).context(
            "wrong passphrase or corrupt snapshot (`clusterd snapshot inspect` verifies the \
             checksum)",
        )
    }

    /// Returns the snapshot's next decoded part, or `None` at the end of a complete snapshot.
    pub fn part(&mut self) -> anyhow::Result<Option<SnapshotPart>> {
        let compressed = self.read_compressed_part()?.context("the snapshot has no end marker")?;

        let mut plain = Vec::new();
        DeflateDecoder::new(&compressed[..])
            .take(PART_BYTES_MAX + 1)
            .read_to_end(&mut plain)
            .context("the snapshot is corrupt: failed to decompress a part")?;
        ensure!(plain.len() as u64 <= PART_BYTES_MAX, "a part of the snapshot is too long");

        let unknown = || anyhow::anyhow!("the snapshot contains an invalid part");
        match plain.first().ok_or_else(unknown)? {
            b'f' => {
                let text = String::from_utf8(plain.split_off(1))?;
                let (name, text) = text.split_once('\n').ok_or_else(unknown)?;
                Ok(Some(SnapshotPart::File(name.to_owned(), text.to_owned())))
            }
            b's' => Ok(Some(SnapshotPart::Store(plain.split_off(1)))),
            b'e' => {
                ensure!(
                    self.read_raw_part()?.is_none(),
                    "the snapshot has parts after its end marker"
                );
                Ok(None)
            }
            _ => Err(self.prefer_corruption_error(anyhow::anyhow!(newer_release_message(
                "a part of the snapshot"
            )))),
        }
    }

    /// After `error`, reads the rest of the snapshot to check for corruption. Returns the corruption
    /// error, as the likelier cause, or else `error`.
    pub(super) fn prefer_corruption_error(&mut self, error: anyhow::Error) -> anyhow::Error {
        let mut rest = std::iter::from_fn(|| self.read_raw_part().transpose());
        rest.find_map(Result::err).unwrap_or(error)
    }

    /// Verifies the checksum without decoding the parts, and returns their total size in bytes.
    pub fn verify(mut self) -> anyhow::Result<u64> {
        let mut bytes = 0;
        while let Some(part) = self.read_raw_part()? {
            bytes += part.len() as u64;
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_header() -> Header {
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

    fn sample_parts() -> [SnapshotPart; 2] {
        [
            SnapshotPart::File("pki/ca.key".to_owned(), "KEY\n".to_owned()),
            SnapshotPart::Store(vec![7; 100_000]),
        ]
    }

    fn write_sample_snapshot(passphrase: Option<&Passphrase>) -> Vec<u8> {
        let mut writer = Writer::begin(Vec::new(), &sample_header(), passphrase).unwrap();
        sample_parts().iter().for_each(|part| writer.part(part).unwrap());
        writer.part(&SnapshotPart::End).unwrap();
        writer.end().unwrap()
    }

    fn read_all_parts(bytes: &[u8], passphrase: Option<&str>) -> anyhow::Result<Vec<SnapshotPart>> {
        let mut reader = Reader::open(bytes)?;
        if let Some(text) = passphrase {
            reader.set_passphrase(&Passphrase::from_file_content(text)?)?;
        }
        let mut parts = Vec::new();
        while let Some(part) = reader.part()? {
            parts.push(part);
        }
        Ok(parts)
    }

    #[test]
    fn round_trips_and_detects_every_bit_flip_and_truncation() {
        let bytes = write_sample_snapshot(None);
        assert!(bytes.len() < 2000, "not compressed: {}", bytes.len());
        assert_eq!(read_all_parts(&bytes, None).unwrap(), sample_parts());
        assert_eq!(Reader::open(&bytes[..]).unwrap().header(), &sample_header());
        for at in 0..bytes.len() {
            assert!(read_all_parts(&bytes[..at], None).is_err(), "cut at {at}");
            let mut bad = bytes.clone();
            bad[at] ^= 1 << (at % 8);
            assert!(read_all_parts(&bad, None).is_err(), "flipped in byte {at}");
        }
        assert!(read_all_parts(&[&bytes[..], b"x"].concat(), None).is_err());
    }

    #[test]
    fn headers_of_earlier_releases_are_readable() {
        let old = r#"{"cluster":"ab","takenAt":"2026-01-01T00:00:00Z","version":"1","revision":7,
            "objects":{"pods":3}}"#;
        let read: Header = serde_json::from_str(old).unwrap();
        let names = BTreeSet::new();
        assert_eq!(
            read,
            Header { cluster: "ab".to_owned(), cluster_id: None, names, ..sample_header() }
        );
    }

    #[test]
    fn a_passphrase_encrypts_the_parts_and_authenticates_the_header() {
        let passphrase = Passphrase::from_file_content("open sesame\n").unwrap();
        let bytes = write_sample_snapshot(Some(&passphrase));
        assert_eq!(read_all_parts(&bytes, Some("open sesame")).unwrap(), sample_parts());
        let missing = read_all_parts(&bytes, None).unwrap_err().to_string();
        assert!(missing.contains("--passphrase-file"), "{missing}");
        let invalid = read_all_parts(&bytes, Some("open barley")).unwrap_err().to_string();
        assert!(invalid.contains("passphrase"), "{invalid}");
        Reader::open(&bytes[..]).unwrap().verify().unwrap();
        // After tampering with the header, the checksum can be fixed up but decryption still fails.
        let at = bytes.windows(12).position(|text| text == b"\"revision\":7").unwrap();
        let mut forged = bytes[..bytes.len() - CHECKSUM_BYTES].to_vec();
        forged[at + 11] = b'8';
        forged.extend_from_slice(&Sha256::digest(&forged));
        Reader::open(&forged[..]).unwrap().verify().unwrap();
        assert!(read_all_parts(&forged, Some("open sesame")).is_err());
        assert!(Passphrase::from_file_content("\n").is_err());
    }

    #[test]
    fn a_passphrase_that_included_a_byte_order_mark_still_decrypts() {
        let old = Passphrase::from_file_content("\u{feff}words\r\n").unwrap();
        let bytes = write_sample_snapshot(Some(&old));
        assert_eq!(read_all_parts(&bytes, Some("words")).unwrap().len(), sample_parts().len());
    }

    #[test]
    fn a_snapshot_can_be_encrypted_without_decompressing_it() {
        let (plain, passphrase) =
            (write_sample_snapshot(None), Passphrase::from_file_content("p").unwrap());
        let mut reader = Reader::open(&plain[..]).unwrap();
        let mut writer = Writer::begin(Vec::new(), reader.header(), Some(&passphrase)).unwrap();
        while let Some(compressed) = reader.read_compressed_part().unwrap() {
            writer.write_compressed_part(&compressed).unwrap();
        }
        assert_eq!(read_all_parts(&writer.end().unwrap(), Some("p")).unwrap(), sample_parts());
    }
}
