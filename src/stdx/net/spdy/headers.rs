//! SPDY header blocks, which are zlib-compressed with a preset dictionary.
//!
//! The encoder writes stored (uncompressed) deflate blocks without the dictionary, because each stream
//! has only a few bytes of headers.

use std::io;

use flate2::{Decompress, FlushDecompress, Status};

/// Maximum decompressed size of a header block. A larger one closes the connection.
pub const HEADER_BYTES_MAX: usize = 64 * 1024;

/// Header names and values, in frame order.
pub type Headers = Vec<(String, String)>;

/// The first part of the SPDY/3 dictionary. Each word is stored with a length prefix.
const WORDS: &str = "options,head,post,put,delete,trace,accept,accept-charset,accept-encoding,\
    accept-language,accept-ranges,age,allow,authorization,cache-control,connection,content-base,\
    content-encoding,content-language,content-length,content-location,content-md5,content-range,\
    content-type,date,etag,expect,expires,from,host,if-match,if-modified-since,if-none-match,\
    if-range,if-unmodified-since,last-modified,location,max-forwards,pragma,proxy-authenticate,\
    proxy-authorization,range,referer,retry-after,server,te,trailer,transfer-encoding,upgrade,\
    user-agent,vary,via,warning,www-authenticate,method,get,status,200 OK,version,HTTP/1.1,url,\
    public,set-cookie,keep-alive,origin";
/// The second part of the SPDY/3 zlib dictionary, stored without length prefixes.
const TEXT: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416\
    417502504505203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad \
    Request401 Unauthorized403 Forbidden404 Not Found500 Internal Server Error501 Not Implemented\
    503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, \
    Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,application/xml,\
    application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdch\
    charset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

/// The zlib header for a 32 KB window without a preset dictionary.
const ZLIB_HEADER: [u8; 2] = [0x78, 0x01];
/// The FDICT flag in the second header byte: a dictionary checksum follows.
const ZLIB_DICTIONARY: u8 = 0x20;
/// Maximum size of a stored deflate block.
const STORED_BYTES_MAX: usize = 0xffff;

pub(super) fn invalid_data_error(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("SPDY: {text}"))
}

fn put_string(text: &str, into: &mut Vec<u8>) {
    into.extend_from_slice(&u32::try_from(text.len()).unwrap_or(u32::MAX).to_be_bytes());
    into.extend_from_slice(text.as_bytes());
}

fn zlib_dictionary() -> Vec<u8> {
    let mut bytes = Vec::new();
    WORDS.split(',').for_each(|word| put_string(word, &mut bytes));
    bytes.extend_from_slice(TEXT.as_bytes());
    bytes
}

/// Appends `bytes` as stored deflate blocks.
fn put_stored_blocks(bytes: &[u8], into: &mut Vec<u8>) {
    for part in bytes.chunks(STORED_BYTES_MAX) {
        let length = u16::try_from(part.len()).unwrap_or(u16::MAX);
        into.push(0);
        into.extend_from_slice(&length.to_le_bytes());
        into.extend_from_slice(&(!length).to_le_bytes());
        into.extend_from_slice(part);
    }
}

/// Encodes the header blocks of one connection.
#[derive(Default)]
pub struct HeaderEncoder {
    started: bool,
}

impl HeaderEncoder {
    pub fn encode(&mut self, headers: &Headers) -> Vec<u8> {
        let mut plain = Vec::new();
        plain.extend_from_slice(&u32::try_from(headers.len()).unwrap_or(0).to_be_bytes());
        for (name, value) in headers {
            put_string(&name.to_ascii_lowercase(), &mut plain);
            put_string(value, &mut plain);
        }
        let mut compressed = Vec::with_capacity(plain.len() + 16);
        if !std::mem::replace(&mut self.started, true) {
            compressed.extend_from_slice(&ZLIB_HEADER);
        }
        put_stored_blocks(&plain, &mut compressed);
        // An empty stored block is zlib's sync flush marker.
        compressed.extend_from_slice(&[0, 0, 0, 0xff, 0xff]);
        compressed
    }
}

/// Decodes the header blocks of one connection.
pub struct HeaderDecoder {
    inflate: Decompress,
    started: bool,
}

impl Default for HeaderDecoder {
    fn default() -> Self {
        Self { inflate: Decompress::new(false), started: false }
    }
}

impl HeaderDecoder {
    pub fn decode(&mut self, mut compressed: &[u8]) -> io::Result<Headers> {
        if !std::mem::replace(&mut self.started, true) {
            let flags = *compressed.get(1).ok_or_else(|| invalid_data_error("no zlib header"))?;
            let length = if flags & ZLIB_DICTIONARY == 0 { 2 } else { 6 };
            compressed =
                compressed.get(length..).ok_or_else(|| invalid_data_error("no zlib header"))?;
            let set = self.inflate.set_dictionary(&zlib_dictionary());
            set.map_err(|error| invalid_data_error(&error.to_string()))?;
        }
        let plain = self.inflate(compressed)?;
        parse(&plain).ok_or_else(|| invalid_data_error("malformed header block"))
    }

    fn inflate(&mut self, compressed: &[u8]) -> io::Result<Vec<u8>> {
        let mut plain = Vec::with_capacity(4096);
        let begin = self.inflate.total_in();

        loop {
            let used = usize::try_from(self.inflate.total_in() - begin).unwrap_or(compressed.len());
            if plain.len() == plain.capacity() {
                plain.reserve(plain.len());
            } else if used == compressed.len() {
                return Ok(plain);
            }

            let before = plain.len();
            let rest = &compressed[used..];
            let status = self
                .inflate
                .decompress_vec(rest, &mut plain, FlushDecompress::Sync)
                .map_err(|error| invalid_data_error(&error.to_string()))?;

            let read = usize::try_from(self.inflate.total_in() - begin).unwrap_or(0) - used;
            let stuck = read == 0 && plain.len() == before && !rest.is_empty();
            if status == Status::StreamEnd || stuck {
                return Err(invalid_data_error("the header stream ended"));
            }
            if plain.len() > HEADER_BYTES_MAX {
                return Err(invalid_data_error("header block too large"));
            }
        }
    }
}

fn parse(mut plain: &[u8]) -> Option<Headers> {
    fn read_length(plain: &mut &[u8]) -> Option<usize> {
        let (first, rest) = plain.split_first_chunk::<4>()?;
        *plain = rest;
        usize::try_from(u32::from_be_bytes(*first)).ok()
    }

    fn read_string(plain: &mut &[u8]) -> Option<String> {
        let length = read_length(plain)?;
        let (text, rest) = plain.split_at_checked(length)?;
        *plain = rest;
        String::from_utf8(text.to_vec()).ok()
    }

    let count = read_length(&mut plain)?;
    let mut headers = Headers::new();
    for _ in 0..count {
        headers.push((read_string(&mut plain)?, read_string(&mut plain)?));
    }
    Some(headers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use sha2::{Digest, Sha256};

    fn headers_from_pairs(pairs: &[(&str, &str)]) -> Headers {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn dictionary_matches_the_specification() {
        let dictionary = zlib_dictionary();
        assert_eq!(dictionary.len(), 1423);
        let sum: String =
            Sha256::digest(&dictionary).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(sum, "51d27341373f923f3cd88e1eb7162aeaa3723d7585ff2399201dc06498407f02");
    }

    /// The test vectors come from zlib with the SPDY dictionary, as used by Go clients.
    #[test]
    fn blocks_that_use_the_dictionary_are_read() {
        let bytes = |hex: &str| -> Vec<u8> {
            let digits = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            (0..hex.len()).step_by(2).map(digits).collect()
        };
        let first = "78f9e3c6a7c202253a703a2b294a4dcc851625aca9a0808614cb45e01c6061606100a4398b20d1\
                     98094ade8c0600000000ffff";
        let second = "c2aa19540e2512d60b000000ffff";
        let mut decoder = HeaderDecoder::default();
        let common = [("port", "8080"), ("requestid", "0")];
        let expected = |kind| headers_from_pairs(&[("streamtype", kind), common[0], common[1]]);
        assert_eq!(decoder.decode(&bytes(first)).unwrap(), expected("error"));
        assert_eq!(decoder.decode(&bytes(second)).unwrap(), expected("data"));
    }

    #[test]
    fn header_blocks_round_trip() {
        let (mut encoder, mut decoder) = (HeaderEncoder::default(), HeaderDecoder::default());
        let large = "x".repeat(9_000);
        for pairs in [&[("streamType", "error"), ("port", "80")][..], &[], &[("a", &large)]] {
            let compressed = encoder.encode(&headers_from_pairs(pairs));
            let lower: Vec<_> =
                pairs.iter().map(|(name, value)| (name.to_lowercase(), *value)).collect();
            let found = decoder.decode(&compressed).unwrap();
            assert!(found.iter().map(|(name, value)| (name.clone(), value.as_str())).eq(lower));
        }
    }

    #[test]
    fn a_block_that_grows_too_large_is_refused() {
        let mut deflate = flate2::Compress::new(flate2::Compression::best(), true);
        let mut compressed = Vec::with_capacity(1 << 16);
        let zeros = vec![0; 1 << 20];
        deflate.compress_vec(&zeros, &mut compressed, flate2::FlushCompress::Sync).unwrap();
        assert!(compressed.len() < 4096);
        let error = HeaderDecoder::default().decode(&compressed).unwrap_err();
        assert_eq!(error.to_string(), "SPDY: header block too large");
    }
}
