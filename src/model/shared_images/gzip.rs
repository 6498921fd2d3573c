//! Writes a gzip stream that stores incompressible data as it is.
//!
//! Images are full of compressed files. Deflate takes longest for those, and only makes them larger.

use std::io::{self, Write};

use flate2::{Compress, Compression, Crc, FlushCompress};

/// The magic number, the method "deflate", no flags, no time, and an unknown operating system.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty stored block that is marked as the last one.
const LAST_BLOCK: [u8; 5] = [1, 0, 0, 0xff, 0xff];

const CHUNK_BYTES: usize = 256 << 10;
const SAMPLE_BYTES: usize = 8 << 10;

pub(super) struct GzipWriter<W> {
    output: W,
    chunk: Vec<u8>,
    checksum: Crc,
}

impl<W: Write> GzipWriter<W> {
    pub(super) fn new(mut output: W) -> io::Result<Self> {
        output.write_all(&HEADER)?;
        Ok(Self { output, chunk: Vec::new(), checksum: Crc::new() })
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.write_chunk()?;

        self.output.write_all(&LAST_BLOCK)?;
        self.output.write_all(&self.checksum.sum().to_le_bytes())?;
        self.output.write_all(&self.checksum.amount().to_le_bytes())?;
        self.output.flush()
    }

    /// Deflates the chunk on its own. The flush ends it at a whole byte, so the next chunk can follow.
    fn write_chunk(&mut self) -> io::Result<()> {
        let mut deflate = Compress::new(level_for(&self.chunk)?, false);
        let mut blocks = Vec::with_capacity(2 * CHUNK_BYTES);
        deflate.compress_vec(&self.chunk, &mut blocks, FlushCompress::Sync)?;

        if deflate.total_in() != self.chunk.len() as u64 || blocks.len() == blocks.capacity() {
            return Err(io::Error::other("a part of the image has not been compressed"));
        }

        self.checksum.update(&self.chunk);
        self.chunk.clear();
        self.output.write_all(&blocks)
    }
}

impl<W: Write> Write for GzipWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK_BYTES {
            self.write_chunk()?;
        }

        let length = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write_chunk()?;
        self.output.flush()
    }
}

/// Tries the middle of the chunk with Zstandard, which gives up on incompressible data quickly.
fn level_for(chunk: &[u8]) -> io::Result<Compression> {
    let rest = &chunk[chunk.len() / 2..];
    let sample = &rest[..rest.len().min(SAMPLE_BYTES)];

    let shrinks = zstd::bulk::compress(sample, 1)?.len() < sample.len() / 10 * 9;
    Ok(if shrinks { Compression::fast() } else { Compression::none() })
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn text_shrinks_and_noise_does_not_grow() {
        let noise = (0..20_000_u32).flat_map(|number| Sha256::digest(number.to_le_bytes()));
        let noise = Vec::from_iter(noise);
        let text = b"some text ".repeat(CHUNK_BYTES);
        let mixed = [&text[..], &noise[..], &text[..]].concat();

        for (content, bytes_max) in [
            (Vec::new(), 100),
            (noise.clone(), noise.len() + 1000),
            (text.clone(), text.len() / 10),
            (mixed, text.len()),
        ] {
            let mut packed = Vec::new();
            let mut writer = GzipWriter::new(&mut packed).unwrap();
            writer.write_all(&content).unwrap();
            writer.finish().unwrap();
            assert!(packed.len() < bytes_max, "{} of {} bytes", packed.len(), content.len());

            let mut unpacked = Vec::new();
            GzDecoder::new(packed.as_slice()).read_to_end(&mut unpacked).unwrap();
            assert_eq!(Sha256::digest(unpacked), Sha256::digest(content));
        }
    }
}
