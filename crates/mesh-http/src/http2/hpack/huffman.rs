//! Decodes HPACK's Huffman code (RFC 7541 §5.2).
//!
//! The code is canonical: codes of the same length are consecutive numbers in the order of their
//! symbols. All tables are therefore computed from the code lengths, at compile time.

/// The code length in bits of each byte (RFC 7541, appendix B).
const CODE_BITS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
];
const CODE_BITS_MIN: usize = 5;
/// The length of EOS, the longest code. It consists of ones, and padding is a prefix of it.
const EOS_BITS: u8 = 30;

/// The number of bits in one lookup, which is enough for two common characters.
const LOOKUP_BITS: u8 = 12;
/// The number of lookups that fit in the result of `peek`.
const LOOKUPS_PER_PEEK: u8 = 57 / LOOKUP_BITS;

/// The initial size of a buffer, which is enough for most tokens and cookies.
const BUFFER_BYTES_MIN: usize = 1 << 10;

/// Decodes `input` into `buffer`. Returns `None` if it contains EOS or has invalid padding.
pub(super) fn decode<'a>(input: &[u8], buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let (mut len, mut position) = (0, 0);
    // Invalid padding decodes to one more byte, and each lookup writes two bytes.
    let needed = input.len() * 8 / CODE_BITS_MIN + 3;
    if buffer.len() < needed {
        buffer.resize(needed.max(BUFFER_BYTES_MIN), 0);
    }
    let decoded = buffer.as_mut_slice();
    loop {
        let mut window = peek(input, position);
        if lookup(window).count > 0 {
            // At a longer code, the remaining lookups consume nothing.
            for _ in 0..LOOKUPS_PER_PEEK {
                let Prefix { bytes, count, bits } = lookup(window);
                decoded.get_mut(len..len + 2)?.copy_from_slice(&bytes);
                len += usize::from(count);
                position += usize::from(bits);
                window <<= bits;
            }
        } else if let Some((byte, bits)) = first_symbol(window) {
            *decoded.get_mut(len)? = byte;
            len += 1;
            position += usize::from(bits);
        } else {
            let padding = (input.len() * 8).checked_sub(position)?;
            return decoded.get(..len).filter(|_| padding < 8);
        }
    }
}

/// Returns at least 57 bits from bit `position` on, left-aligned. The input is extended with ones,
/// so that it always ends in EOS.
fn peek(input: &[u8], position: usize) -> u64 {
    let rest = input.get(position / 8..).unwrap_or_default();
    let word = match rest.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => rest.iter().rfold(u64::MAX, |word, byte| u64::from(*byte) << 56 | word >> 8),
    };
    word << (position % 8)
}

/// The complete codes within the first `LOOKUP_BITS` of the input.
#[derive(Clone, Copy)]
struct Prefix {
    bytes: [u8; 2],
    /// The number of valid `bytes`.
    count: u8,
    /// The total length of their codes.
    bits: u8,
}

fn lookup(window: u64) -> Prefix {
    PREFIXES[(window >> (64 - LOOKUP_BITS)) as usize]
}

static PREFIXES: [Prefix; 1 << LOOKUP_BITS] = {
    let mut table = [Prefix { bytes: [0; 2], count: 0, bits: 0 }; 1 << LOOKUP_BITS];
    let mut index = 0;
    while index < table.len() {
        let (prefix, window) = (&mut table[index], (index as u64) << (64 - LOOKUP_BITS));
        while let Some((byte, bits)) = first_symbol(window << prefix.bits)
            && prefix.bits + bits <= LOOKUP_BITS
        {
            prefix.bytes[prefix.count as usize] = byte;
            prefix.count += 1;
            prefix.bits += bits;
        }
        index += 1;
    }
    table
};

/// Returns the byte that `window` starts with and the length of its code, or `None` for EOS.
const fn first_symbol(window: u64) -> Option<(u8, u8)> {
    if window.leading_ones() >= EOS_BITS as u32 {
        return None;
    }
    // Binary search for the last code that is not above `window`.
    let (mut index, mut step) = (0, SORTED_CODES.len() / 2);
    while step > 0 {
        if SORTED_CODES[index + step].0 <= (window >> 32) as u32 {
            index += step;
        }
        step /= 2;
    }
    let byte = SORTED_CODES[index].1;
    Some((byte, CODE_BITS[byte as usize]))
}

/// Each left-aligned code with its byte, in ascending order.
static SORTED_CODES: [(u32, u8); 256] = {
    let mut codes = [(0, 0); 256];
    let (mut count, mut code, mut bits) = (0, 0, 1);
    while bits <= EOS_BITS {
        let mut byte = 0;
        while byte < codes.len() {
            if CODE_BITS[byte] == bits {
                codes[count] = (code, byte as u8);
                count += 1;
                code += 1 << (32 - bits);
            }
            byte += 1;
        }
        bits += 1;
    }
    codes
};
