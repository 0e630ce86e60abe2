//! Compresses header fields (RFC 7541).
//!
//! Each side stores recently sent fields in a table, and refers to them by number. Here the table contains parsed
//! fields. So a repeated field is neither parsed nor copied.

mod decoder;
mod encoder;
mod field;
mod huffman;

pub use self::field::path_and_query;
pub(crate) use self::{decoder::Decoder, encoder::Encoder, field::HeaderFields};

/// A block of header fields that cannot be decoded. No later block of the connection can be decoded either.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MalformedHeaderBlock;

/// The default size of the dynamic table. We never change ours.
const TABLE_BYTES: usize = 4096;
/// The size of a field in a table or a list, in addition to its bytes.
const FIELD_BYTES: usize = 32;

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue, StatusCode};

    use super::*;

    #[test]
    fn header_blocks_round_trip_while_the_table_changes() {
        let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
        for round in 0..3000 {
            if round % 100 == 99 {
                encoder.limit([0, 100, 1000, 4096, 1 << 20][rand::random_range(0..5)]);
            }
            let mut headers = HeaderMap::new();
            for _ in 0..rand::random_range(0..12) {
                let name = ["grpc-status", "x-a", "content-type", "token", "x-long", "grpc-timeout", "te"];
                let name = name[rand::random_range(0..name.len())];
                let value = match name {
                    "te" => "trailers".to_owned(),
                    _ => "v".repeat(rand::random_range(0..3) * rand::random_range(0..300)),
                };
                headers.append(name, HeaderValue::try_from(value).unwrap());
            }
            let mut block = Vec::new();
            encoder.response(StatusCode::OK, &headers, &mut block);
            let mut fields = HeaderFields::new(1 << 20);
            decoder.decode(&block, &mut fields).unwrap();
            let (status, read) = fields.response().unwrap();
            assert_eq!((status, &read), (StatusCode::OK, &headers), "round {round}");
        }
    }

    #[test]
    fn a_repeated_field_takes_one_byte() {
        let (mut encoder, mut headers) = (Encoder::default(), HeaderMap::new());
        headers.insert("content-type", HeaderValue::from_static("application/grpc"));
        headers.insert("x-member", HeaderValue::from_static("8e9e05c52164694d"));
        let lengths = [(); 2].map(|()| {
            let mut block = Vec::new();
            encoder.response(StatusCode::OK, &headers, &mut block);
            block.len()
        });
        assert!(lengths[0] > 30);
        assert_eq!(lengths[1], 3);
    }

    #[test]
    fn secrets_are_never_indexed() {
        let (mut encoder, mut headers) = (Encoder::default(), HeaderMap::new());
        headers.insert("token", HeaderValue::from_static("abc"));
        headers.insert("authorization", HeaderValue::from_static("Bearer abc"));
        for _ in 0..2 {
            let mut block = Vec::new();
            encoder.trailers(&headers, &mut block);
            assert!(block.windows(3).filter(|bytes| bytes == b"abc").count() == 2);
            assert!(block[0] & 0xf0 == 0x10, "never to be put into a table");
        }
    }

    #[test]
    fn the_examples_of_the_rfc_are_read() {
        // Appendix C.4: three requests on one connection, with Huffman coding.
        let mut decoder = Decoder::default();
        let requests: [(&[u8], &str, Option<&str>); 3] = [
            (
                &[0x82, 0x86, 0x84, 0x41, 0x8c, 0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff],
                "http://www.example.com/",
                None,
            ),
            (
                &[0x82, 0x86, 0x84, 0xbe, 0x58, 0x86, 0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf],
                "http://www.example.com/",
                Some("no-cache"),
            ),
            (
                &[
                    0x82, 0x87, 0x85, 0xbf, 0x40, 0x88, 0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xa9, 0x7d, 0x7f, 0x89, 0x25,
                    0xa8, 0x49, 0xe9, 0x5b, 0xb8, 0xe8, 0xb4, 0xbf,
                ],
                "https://www.example.com/index.html",
                None,
            ),
        ];
        for (block, uri, cache_control) in requests {
            let mut fields = HeaderFields::new(1 << 10);
            decoder.decode(block, &mut fields).unwrap();
            let request = fields.request(|_| false).unwrap();
            assert_eq!(request.uri(), uri);
            assert_eq!(request.headers().get("cache-control").map(|value| value.to_str().unwrap()), cache_control);
        }
    }

    #[test]
    fn hostile_blocks_are_refused_and_take_nothing() {
        for block in [
            &[0x80][..],                                 // field 0
            &[0xff, 0x80, 0x80, 0x80, 0x80, 0x80, 0x01], // a number without end
            &[0xbe],                                     // a field of an empty table
            &[0x00, 0x7f, 0xff, 0xff, 0xff, 0x07],       // a name of gigabytes
            &[0x3f, 0xe1, 0x7f],                         // a table larger than allowed
            &[0x82, 0x20],                               // its size changes amid a block
            &[0x00, 0x01],                               // cut off
        ] {
            assert_eq!(
                Decoder::default().decode(block, &mut HeaderFields::new(1 << 10)),
                Err(MalformedHeaderBlock),
                "{block:x?}"
            );
        }
        for _ in 0..20_000 {
            let block: Vec<u8> = (0..rand::random_range(0..60)).map(|_| rand::random()).collect();
            let mut decoder = Decoder::default();
            for _ in 0..3 {
                let _ = decoder.decode(&block, &mut HeaderFields::new(1 << 10));
            }
        }
    }

    #[test]
    fn an_oversized_header_list_is_flagged_and_not_stored() {
        let mut decoder = Decoder::default();
        let mut block = vec![0x82, 0x86, 0x84, 0x40, 1, b'x', 0x7f, 0x81, 0x17];
        block.extend([b'y'; 127 + 0x81 - 0x80 + (0x17 << 7)]);
        block.extend([0xbe; 1000]);
        let mut fields = HeaderFields::new(16 << 10);
        decoder.decode(&block, &mut fields).unwrap();
        assert!(fields.is_too_long());
        assert!(fields.request(|_| false).unwrap().headers().len() <= 6);
    }
}
