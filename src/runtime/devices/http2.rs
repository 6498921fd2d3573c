//! The parts of HTTP/2 that the kubelet's sockets handle themselves, for clients that hyper rejects.

pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// HTTP/2's default maximum frame payload size.
pub(super) const FRAME_BYTES_MAX: usize = 16_384;

// Frame types and flags (RFC 9113).
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const END_STREAM: u8 = 1;
pub(super) const ACK: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;
pub(super) const PADDED: u8 = 8;

pub(super) fn encode_http2_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes headers as HPACK literals without indexing (RFC 7541, sections 5.1 and 6.2.2).
pub(super) fn encode_headers(headers: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in headers {
        block.push(0);
        for text in [name, value] {
            block.push(text.len().min(0x7f) as u8);
            if let Some(rest) = text.len().checked_sub(0x7f) {
                // HPACK encodes the remainder of a long string length like a protobuf varint.
                prost::encoding::encode_varint(rest as u64, &mut block);
            }
            block.extend(text.as_bytes());
        }
    }
    block
}
