//! The Huffman code for header fields (RFC 7541, appendix B).
//!
//! The code is canonical: symbols with the same length have consecutive codes in the order of the symbols, and longer
//! codes follow shorter ones. So a table of the lengths is enough.

use super::MalformedHeaderBlock;

/// The length in bits of each byte's code. The last one is the end symbol, which must not occur in a text.
#[rustfmt::skip]
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7,
    7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20, 22, 22, 23, 23, 21,
    23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24,
    21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];

const END: u16 = 256;
const LONGEST: usize = 30;
/// Codes up to this length are found with a single lookup.
const SHORT: usize = 8;

struct Code {
    /// The symbols in the order of their codes.
    symbols: [u16; 257],
    /// For each length: the first code, the index of its symbol, and the number of codes.
    lengths: [(u32, u16, u16); LONGEST + 1],
    /// For each combination of eight bits: the symbol and the length of its code. The length is 0 if the code is
    /// longer.
    short: [(u8, u8); 1 << SHORT],
}

static CODE: Code = code();

const fn code() -> Code {
    let mut code = Code { symbols: [0; 257], lengths: [(0, 0, 0); LONGEST + 1], short: [(0, 0); 1 << SHORT] };
    let (mut slot, mut next, mut len) = (0, 0_u32, 1);
    while len <= LONGEST {
        next <<= 1;
        code.lengths[len] = (next, slot, 0);
        let mut symbol = 0;
        while symbol < LENGTHS.len() {
            if LENGTHS[symbol] as usize == len {
                code.symbols[slot as usize] = symbol as u16;
                if len <= SHORT {
                    let (mut beginning, end) = ((next as usize) << (SHORT - len), (next as usize + 1) << (SHORT - len));
                    while beginning < end {
                        code.short[beginning] = (symbol as u8, len as u8);
                        beginning += 1;
                    }
                }
                code.lengths[len].2 += 1;
                slot += 1;
                next += 1;
            }
            symbol += 1;
        }
        len += 1;
    }
    code
}

/// Decodes a text and appends it to `out`.
pub(super) fn decode(mut bytes: &[u8], out: &mut Vec<u8>) -> Result<(), MalformedHeaderBlock> {
    // The bits that are not decoded yet, starting with the highest.
    let (mut bits, mut len) = (0_u64, 0_usize);
    loop {
        if len <= 32
            && let Some((four, rest)) = bytes.split_first_chunk()
        {
            bits |= u64::from(u32::from_be_bytes(*four)) << (32 - len);
            (bytes, len) = (rest, len + 32);
        }
        while len < LONGEST
            && let [first, rest @ ..] = bytes
        {
            bits |= u64::from(*first) << (56 - len);
            (bytes, len) = (rest, len + 8);
        }
        let (symbol, taken) = match CODE.short[(bits >> (64 - SHORT)) as usize] {
            (_, 0) => match long(bits) {
                Some(found) => found,
                None => break,
            },
            (symbol, taken) => (u16::from(symbol), usize::from(taken)),
        };
        if taken > len {
            break;
        }
        if symbol == END {
            return Err(MalformedHeaderBlock);
        }
        out.push(symbol as u8);
        (bits, len) = (bits << taken, len - taken);
    }
    // The unused bits of the last byte must be the beginning of the end symbol, which is all ones.
    let is_padding = len < 8 && bits >> (64 - len.max(1)) == (1 << len.max(1)) - 1;
    if len == 0 || is_padding { Ok(()) } else { Err(MalformedHeaderBlock) }
}

/// Finds a symbol whose code is longer than [`SHORT`]. Returns the symbol and the length of its code.
fn long(bits: u64) -> Option<(u16, usize)> {
    (SHORT + 1..=LONGEST).find_map(|len| {
        let (first, slot, count) = CODE.lengths[len];
        let beyond = ((bits >> (64 - len)) as u32).checked_sub(first)?;
        (beyond < u32::from(count)).then(|| (CODE.symbols[usize::from(slot) + beyond as usize], len))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(text: &[u8]) -> Vec<u8> {
        let mut bits = String::new();
        for byte in text {
            let len = usize::from(LENGTHS[usize::from(*byte)]);
            let (first, slot, _) = CODE.lengths[len];
            let beyond = CODE.symbols[usize::from(slot)..].iter().position(|symbol| *symbol == u16::from(*byte));
            bits += &format!("{:0len$b}", first as usize + beyond.unwrap());
        }
        while !bits.len().is_multiple_of(8) {
            bits.push('1');
        }
        bits.as_bytes().chunks(8).map(|byte| u8::from_str_radix(str::from_utf8(byte).unwrap(), 2).unwrap()).collect()
    }

    fn decoded(bytes: &[u8]) -> Result<Vec<u8>, MalformedHeaderBlock> {
        let mut out = Vec::new();
        decode(bytes, &mut out).map(|()| out)
    }

    #[test]
    fn the_examples_of_the_rfc_are_read() {
        let example = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decoded(&example).unwrap(), b"www.example.com");
        assert_eq!(decoded(&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf]).unwrap(), b"no-cache");
        assert_eq!(decoded(&[]).unwrap(), b"");
    }

    #[test]
    fn every_text_round_trips() {
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(decoded(&encode(&all)).unwrap(), all);
        for _ in 0..2000 {
            let text: Vec<u8> = (0..rand::random_range(0..40)).map(|_| rand::random()).collect();
            assert_eq!(decoded(&encode(&text)).unwrap(), text);
        }
    }

    #[test]
    fn eos_and_invalid_padding_are_refused() {
        assert!(decoded(&[0xff, 0xff, 0xff, 0xff]).is_err(), "the end symbol");
        assert!(decoded(&[0xff]).is_err(), "a whole byte of padding");
        // The letter a, then three padding bits.
        assert!(decoded(&[0b0001_1111]).is_ok());
        assert!(decoded(&[0b0001_1110]).is_err());
    }
}
