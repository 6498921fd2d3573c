//! Encoding and decoding of the SPDY/3.1 frames that Kubernetes streaming uses.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};

use super::headers::{HeaderDecoder, HeaderEncoder, Headers, invalid_data_error};

/// Maximum size of a control frame. A larger one closes the connection. Data frames are delivered in
/// chunks, so they need no limit.
const CONTROL_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a chunk of stream data.
pub const CHUNK_BYTES_MAX: usize = 32 * 1024;

const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const HEADERS: u16 = 8;

const CONTROL: u32 = 0x8000_0000;
const VERSION: u32 = 3 << 16;
const FIN: u8 = 1;
const ID: u32 = 0x7fff_ffff;

/// The status code of a RST_STREAM frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Reset {
    ProtocolError = 1,
    /// `REFUSED_STREAM`: the stream was not accepted.
    Refused = 3,
    /// The stream is no longer needed.
    Cancel = 5,
}

/// A decoded frame. `id` is the stream ID, and `fin` marks the sender's last frame on that stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Opens a stream.
    SynStream { id: u32, fin: bool, headers: Headers },
    /// Accepts a stream.
    SynReply { id: u32, fin: bool },
    /// Aborts a stream in both directions.
    RstStream {
        id: u32,
        /// The RST_STREAM status code; see [`Reset`].
        status: u32,
    },
    /// A liveness check, which the peer echoes.
    Ping {
        /// The ping ID: even if the server sent the ping, odd if the client did.
        id: u32,
    },
    /// Announces that the connection is closing.
    GoAway,
    /// A chunk of stream data.
    Data { id: u32, fin: bool, bytes: Bytes },
}

pub struct FrameReader<R> {
    reader: BufReader<R>,
    headers: HeaderDecoder,
    /// The partially read data frame: stream ID, remaining bytes and FIN flag.
    data: Option<(u32, usize, bool)>,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub fn new(reader: R) -> Self {
        let reader = BufReader::with_capacity(CHUNK_BYTES_MAX, reader);
        Self { reader, headers: HeaderDecoder::default(), data: None }
    }

    /// Returns the next frame, skipping unsupported types, or `None` at the end of the connection.
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some((id, remaining, fin)) = self.data.take() {
                return self.read_data_chunk(id, remaining, fin).await.map(Some);
            }

            let first = match self.reader.read_u32().await {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
                other => other?,
            };
            let [flags, length @ ..] = self.reader.read_u32().await?.to_be_bytes();
            let [high, middle, low] = length.map(usize::from);
            let length = high << 16 | middle << 8 | low;

            if first & CONTROL == 0 {
                self.data = Some((first, length, flags & FIN != 0));
                continue;
            }

            if length > CONTROL_BYTES_MAX {
                return Err(invalid_data_error("control frame too large"));
            }
            let mut body = vec![0; length];
            self.reader.read_exact(&mut body).await?;

            let kind = u16::try_from(first & 0xffff).unwrap_or_default();
            if let Some(frame) = self.decode_control_frame(kind, flags, &body)? {
                return Ok(Some(frame));
            }
        }
    }

    /// Reads the available part of a data frame.
    async fn read_data_chunk(&mut self, id: u32, remaining: usize, fin: bool) -> io::Result<Frame> {
        let mut bytes = BytesMut::with_capacity(remaining.min(CHUNK_BYTES_MAX));
        if remaining > 0 {
            let limit = bytes.capacity().min(remaining) as u64;
            let read = (&mut self.reader).take(limit).read_buf(&mut bytes).await?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }

        let remaining = remaining - bytes.len();
        if remaining > 0 {
            self.data = Some((id, remaining, fin));
        }
        Ok(Frame::Data { id, fin: fin && remaining == 0, bytes: bytes.freeze() })
    }

    /// Decodes a control frame. Unused header blocks are decompressed too, because all blocks share one
    /// zlib stream.
    fn decode_control_frame(
        &mut self,
        kind: u16,
        flags: u8,
        body: &[u8],
    ) -> io::Result<Option<Frame>> {
        let number = |offset: usize| {
            let bytes = body.get(offset..offset + 4).and_then(|bytes| bytes.try_into().ok());
            bytes
                .map(u32::from_be_bytes)
                .ok_or_else(|| invalid_data_error("control frame too short"))
        };

        let fin = flags & FIN != 0;
        Ok(match kind {
            SYN_STREAM => {
                let block =
                    body.get(10..).ok_or_else(|| invalid_data_error("control frame too short"))?;
                let headers = self.headers.decode(block)?;
                Some(Frame::SynStream { id: number(0)? & ID, fin, headers })
            }
            SYN_REPLY => {
                let id = number(0)? & ID;
                self.headers.decode(&body[4..])?;
                Some(Frame::SynReply { id, fin })
            }
            HEADERS => {
                let id = number(0)? & ID;
                self.headers.decode(&body[4..])?;
                fin.then(|| Frame::Data { id, fin, bytes: Bytes::new() })
            }
            RST_STREAM => Some(Frame::RstStream { id: number(0)? & ID, status: number(4)? }),
            PING => Some(Frame::Ping { id: number(0)? }),
            GOAWAY => Some(Frame::GoAway),
            // Ignore SETTINGS, WINDOW_UPDATE and unknown frames.
            _ => None,
        })
    }
}

pub struct FrameWriter<W> {
    writer: BufWriter<W>,
    headers: HeaderEncoder,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    pub fn new(writer: W) -> Self {
        let writer = BufWriter::with_capacity(CHUNK_BYTES_MAX, writer);
        Self { writer, headers: HeaderEncoder::default() }
    }

    /// Writes a frame to the buffer. Call [`Self::flush`] to send it.
    pub async fn write(&mut self, frame: &Frame) -> io::Result<()> {
        match frame {
            Frame::SynStream { id, fin, headers } => {
                // The associated stream ID, priority and slot are 0.
                let mut body = id.to_be_bytes().to_vec();
                body.extend_from_slice(&[0; 6]);
                body.extend_from_slice(&self.headers.encode(headers));
                self.write_control_frame(SYN_STREAM, *fin, &body).await
            }
            Frame::SynReply { id, fin } => {
                let mut body = id.to_be_bytes().to_vec();
                body.extend_from_slice(&self.headers.encode(&Headers::new()));
                self.write_control_frame(SYN_REPLY, *fin, &body).await
            }
            Frame::RstStream { id, status } => {
                self.write_control_frame(
                    RST_STREAM,
                    false,
                    &[id.to_be_bytes(), status.to_be_bytes()].concat(),
                )
                .await
            }
            Frame::Ping { id } => self.write_control_frame(PING, false, &id.to_be_bytes()).await,
            // The last good stream ID and the status are 0.
            Frame::GoAway => self.write_control_frame(GOAWAY, false, &[0; 8]).await,
            Frame::Data { id, fin, bytes } => {
                self.writer.write_u32(*id).await?;
                self.write_flags_and_length(*fin, bytes.len()).await?;
                self.writer.write_all(bytes).await
            }
        }
    }

    async fn write_control_frame(&mut self, kind: u16, fin: bool, body: &[u8]) -> io::Result<()> {
        self.writer.write_u32(CONTROL | VERSION | u32::from(kind)).await?;
        self.write_flags_and_length(fin, body.len()).await?;
        self.writer.write_all(body).await
    }

    async fn write_flags_and_length(&mut self, fin: bool, length: usize) -> io::Result<()> {
        let length = u32::try_from(length).map_err(|_| invalid_data_error("frame too large"))?;
        self.writer.write_u32(u32::from(fin) << 24 | length).await
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        self.writer.flush().await
    }

    /// Flushes and closes the write side.
    pub async fn shutdown(&mut self) -> io::Result<()> {
        self.writer.shutdown().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn decode_frames(bytes: &[u8]) -> io::Result<Vec<Frame>> {
        let mut reader = FrameReader::new(bytes);
        let mut frames = Vec::new();
        while let Some(frame) = reader.next().await? {
            frames.push(frame);
        }
        Ok(frames)
    }

    #[tokio::test]
    async fn frames_round_trip() {
        let headers = vec![("streamtype".to_owned(), "data".to_owned())];
        let frames = [
            Frame::SynStream { id: 1, fin: false, headers },
            Frame::SynReply { id: 1, fin: true },
            Frame::Data { id: 1, fin: false, bytes: Bytes::from_static(b"hello") },
            Frame::Data { id: 1, fin: true, bytes: Bytes::new() },
            Frame::RstStream { id: 3, status: Reset::Cancel as u32 },
            Frame::Ping { id: 7 },
            Frame::GoAway,
        ];
        let mut writer = FrameWriter::new(Vec::new());
        for frame in &frames {
            writer.write(frame).await.unwrap();
        }
        writer.flush().await.unwrap();
        assert_eq!(decode_frames(writer.writer.get_ref()).await.unwrap(), frames);
    }

    #[tokio::test]
    async fn long_data_frame_is_chunked_with_a_single_fin() {
        let mut bytes = vec![0, 0, 0, 5, 1, 1, 0x86, 0xa0];
        bytes.resize(8 + 100_000, b'x');
        let frames = decode_frames(&bytes).await.unwrap();
        let chunk = |frame: &Frame| match frame {
            Frame::Data { id: 5, fin, bytes } => (*fin, bytes.len()),
            other => panic!("{other:?}"),
        };
        let chunks: Vec<_> = frames.iter().map(chunk).collect();
        assert_eq!(chunks.iter().map(|(_, length)| length).sum::<usize>(), 100_000);
        assert!(chunks.len() > 1 && chunks.iter().filter(|(fin, _)| *fin).count() == 1);
        assert!(chunks.last().unwrap().0);
    }

    #[tokio::test]
    async fn an_oversized_control_frame_ends_the_connection() {
        let error = decode_frames(&[0x80, 3, 0, 1, 0, 2, 0, 0]).await.unwrap_err();
        assert_eq!(error.to_string(), "SPDY: control frame too large");
    }
}
