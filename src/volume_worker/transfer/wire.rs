//! The records of the stream between two workers, and of a replica's files.
//!
//! A record is a byte for its kind, a big-endian 32-bit length, and fields made of varints.

use std::io::{self, BufWriter, ErrorKind, Read, Write};

use jiff::Timestamp;

use crate::stdx::encoding::varint;

/// The protocol for one volume.
const SINGLE_PROTOCOL: u64 = 1;
const SET_PROTOCOL: u64 = 2;
pub(super) const RECORD_BYTES_MAX: usize = 16 << 20;
const BUFFER_BYTES: usize = 128 << 10;

/// The numbers are stored on disk.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// The [`greeting`]. If the volumes are quiet, a time and the digests of their listings follow.
    Offer = 1,
    /// Versions of files that the receiver has. An empty record ends those of a volume.
    Versions = 2,
    /// A batch of pieces.
    Compare = 3,
    /// For each piece, whether the receiver has any data in it.
    Presence = 4,
    /// The hashes of the blocks of one piece with data.
    Hashes = 5,
    Block = 6,
    /// The point in time. The listing of each volume follows.
    Commit = 7,
    /// A compressed part of a listing. An empty record ends it.
    Entries = 8,
    /// The copy is complete. Has the number of bytes transferred.
    Stored = 9,
    /// The number of the volume that the next batches belong to. At first, that is 0.
    Volume = 10,
}

/// What both sides must agree on: the protocol's version, and the number of volumes.
pub(super) fn greeting(volumes: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    if volumes == 1 {
        varint::write(&mut bytes, SINGLE_PROTOCOL);
    } else {
        varint::write(&mut bytes, SET_PROTOCOL);
        varint::write(&mut bytes, volumes as u64);
    }
    bytes
}

#[derive(Debug, thiserror::Error)]
#[error("the copy of the volume is not valid: {0}")]
struct Invalid(&'static str);

pub(super) fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, Invalid(reason))
}

pub(super) struct Record {
    kind: u8,
    payload: Vec<u8>,
}

impl Record {
    pub(super) fn read(input: &mut dyn Read) -> io::Result<Self> {
        let mut header = [0; 5];
        input.read_exact(&mut header).map_err(explain_end)?;

        let [kind, length @ ..] = header;
        let length = u32::from_be_bytes(length) as usize;
        if length > RECORD_BYTES_MAX {
            return Err(invalid("a record is too long"));
        }

        let mut payload = vec![0; length];
        input.read_exact(&mut payload).map_err(explain_end)?;
        Ok(Self { kind, payload })
    }

    pub(super) fn is(&self, kind: Kind) -> bool {
        self.kind == kind as u8
    }

    /// Fails if the record has another kind.
    pub(super) fn payload(&self, kind: Kind) -> io::Result<&[u8]> {
        if self.is(kind) { Ok(&self.payload) } else { Err(invalid("a record is out of order")) }
    }

    pub(super) fn fields(&self, kind: Kind) -> io::Result<Fields<'_>> {
        self.payload(kind).map(Fields)
    }
}

fn explain_end(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "the copy's data ended early"),
        _ => error,
    }
}

pub(super) fn write_record(output: &mut dyn Write, kind: Kind, payload: &[u8]) -> io::Result<()> {
    let mut header = [kind as u8; 5];
    header[1..].copy_from_slice(&(payload.len() as u32).to_be_bytes());

    output.write_all(&header)?;
    output.write_all(payload)
}

pub(super) fn write_time(out: &mut Vec<u8>, time: Timestamp) {
    varint::write_signed(out, time.as_nanosecond() as i64);
}

/// The unread part of a record.
pub(super) struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn number<T: TryFrom<u64>>(&mut self) -> io::Result<T> {
        let number = varint::read(&mut self.0).map_err(|_| invalid("a number is cut off"))?;
        T::try_from(number).map_err(|_| invalid("a number is too large"))
    }

    pub(super) fn signed(&mut self) -> io::Result<i64> {
        self.number().map(varint::unzigzag)
    }

    pub(super) fn bytes(&mut self) -> io::Result<&'a [u8]> {
        varint::read_bytes(&mut self.0).map_err(|_| invalid("a field is cut off"))
    }

    pub(super) fn time(&mut self) -> io::Result<Timestamp> {
        Timestamp::from_nanosecond(self.signed()?.into()).map_err(io::Error::other)
    }
}

/// The stream to the other worker.
pub(super) struct Peer<'a> {
    pub input: &'a mut dyn Read,
    pub output: BufWriter<&'a mut dyn Write>,
}

impl<'a> Peer<'a> {
    pub(super) fn new(input: &'a mut dyn Read, output: &'a mut dyn Write) -> Self {
        Self { input, output: BufWriter::with_capacity(BUFFER_BYTES, output) }
    }

    pub(super) fn write(&mut self, kind: Kind, payload: &[u8]) -> io::Result<()> {
        write_record(&mut self.output, kind, payload)
    }

    /// Sends what has been written, and waits for a record.
    pub(super) fn read(&mut self) -> io::Result<Record> {
        self.output.flush()?;
        Record::read(self.input)
    }
}
