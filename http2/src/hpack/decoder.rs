//! Decodes blocks of header fields.

use std::{collections::VecDeque, sync::LazyLock};

use bytes::Bytes;

use super::{
    MalformedHeaderBlock, TABLE_BYTES,
    field::{Field, HeaderFields, Name},
    huffman,
};

/// The static table (RFC 7541, appendix A).
#[rustfmt::skip]
pub(super) const KNOWN: [(&str, &str); 61] = [
    (":authority", ""), (":method", "GET"), (":method", "POST"), (":path", "/"), (":path", "/index.html"),
    (":scheme", "http"), (":scheme", "https"), (":status", "200"), (":status", "204"), (":status", "206"),
    (":status", "304"), (":status", "400"), (":status", "404"), (":status", "500"), ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"), ("accept-language", ""), ("accept-ranges", ""), ("accept", ""),
    ("access-control-allow-origin", ""), ("age", ""), ("allow", ""), ("authorization", ""), ("cache-control", ""),
    ("content-disposition", ""), ("content-encoding", ""), ("content-language", ""), ("content-length", ""),
    ("content-location", ""), ("content-range", ""), ("content-type", ""), ("cookie", ""), ("date", ""), ("etag", ""),
    ("expect", ""), ("expires", ""), ("from", ""), ("host", ""), ("if-match", ""), ("if-modified-since", ""),
    ("if-none-match", ""), ("if-range", ""), ("if-unmodified-since", ""), ("last-modified", ""), ("link", ""),
    ("location", ""), ("max-forwards", ""), ("proxy-authenticate", ""), ("proxy-authorization", ""), ("range", ""),
    ("referer", ""), ("refresh", ""), ("retry-after", ""), ("server", ""), ("set-cookie", ""),
    ("strict-transport-security", ""), ("transfer-encoding", ""), ("user-agent", ""), ("vary", ""), ("via", ""),
    ("www-authenticate", ""),
];

static KNOWN_FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
    KNOWN
        .iter()
        .map(|(name, value)| Field::new(Name::parse(name.as_bytes()), Bytes::from_static(value.as_bytes())))
        .collect()
});

/// The decoder with its dynamic table.
#[derive(Debug)]
pub(crate) struct Decoder {
    /// The newest entry first.
    table: VecDeque<Field>,
    size: usize,
    size_max: usize,
}

impl Default for Decoder {
    fn default() -> Decoder {
        Decoder { table: VecDeque::new(), size: 0, size_max: TABLE_BYTES }
    }
}

impl Decoder {
    /// Decodes a complete block.
    pub(crate) fn decode(&mut self, mut block: &[u8], fields: &mut HeaderFields) -> Result<(), MalformedHeaderBlock> {
        let mut has_begun = false;
        while let Some(&first) = block.first() {
            match first {
                0x80.. => {
                    let index = integer(&mut block, 7)?;
                    fields.add(self.field(index)?);
                }
                0x20..0x40 if has_begun => return Err(MalformedHeaderBlock),
                0x20..0x40 => {
                    self.size_max = integer(&mut block, 5)?;
                    if self.size_max > TABLE_BYTES {
                        return Err(MalformedHeaderBlock);
                    }
                    self.make_room(0);
                    continue;
                }
                _ => {
                    let is_kept = first & 0x40 != 0;
                    let name = match integer(&mut block, if is_kept { 6 } else { 4 })? {
                        0 => Name::parse(&text(&mut block)?),
                        index => self.field(index)?.name(),
                    };
                    let field = Field::new(name, text(&mut block)?);
                    fields.add(&field);
                    if is_kept {
                        self.keep(field);
                    }
                }
            }
            has_begun = true;
        }
        Ok(())
    }

    fn field(&self, index: usize) -> Result<&Field, MalformedHeaderBlock> {
        let index = index.checked_sub(1).ok_or(MalformedHeaderBlock)?;
        KNOWN_FIELDS.get(index).or_else(|| self.table.get(index - KNOWN.len())).ok_or(MalformedHeaderBlock)
    }

    fn keep(&mut self, field: Field) {
        self.make_room(field.size);
        // A field that is larger than the table leaves the table empty.
        if field.size <= self.size_max {
            self.size += field.size;
            self.table.push_front(field);
        }
    }

    fn make_room(&mut self, size: usize) {
        while self.size + size > self.size_max
            && let Some(oldest) = self.table.pop_back()
        {
            self.size -= oldest.size;
        }
    }
}

/// Reads an integer whose first bits share a byte with other information.
fn integer(block: &mut &[u8], bits: u32) -> Result<usize, MalformedHeaderBlock> {
    let mut next = || {
        let (first, rest) = block.split_first().ok_or(MalformedHeaderBlock)?;
        *block = rest;
        Ok(usize::from(*first))
    };
    let most = (1 << bits) - 1;
    let mut value = next()? & most;
    if value < most {
        return Ok(value);
    }
    // 28 bits are enough for all indices and lengths.
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(MalformedHeaderBlock)
}

fn text(block: &mut &[u8]) -> Result<Bytes, MalformedHeaderBlock> {
    let is_coded = block.first().is_some_and(|first| first & 0x80 != 0);
    let len = integer(block, 7)?;
    let (text, rest) = block.split_at_checked(len).ok_or(MalformedHeaderBlock)?;
    *block = rest;
    if !is_coded {
        return Ok(Bytes::copy_from_slice(text));
    }
    // The shortest code has five bits.
    let mut decoded = Vec::with_capacity(len * 8 / 5);
    huffman::decode(text, &mut decoded)?;
    Ok(decoded.into())
}
