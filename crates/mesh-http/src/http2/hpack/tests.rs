#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
use proptest::prelude::*;

use super::*;

type Fields = Vec<(String, String)>;

fn decode(decoder: &mut Decoder, block: &[u8]) -> Result<Fields, &'static str> {
    let mut fields = Vec::new();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    decoder.decode(block, |name, value| fields.push((text(name), text(value))))?;
    Ok(fields)
}

fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> =
        text.chars().filter_map(|c| c.to_digit(16)).map(|digit| digit as u8).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

fn fields(pairs: &[(&str, &str)]) -> Fields {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// RFC 7541, appendices C.4 and C.5: Huffman coding, and table state across blocks.
#[test]
fn rfc_examples_are_decoded() {
    let get = |path: &'static str, scheme: &'static str| {
        vec![
            (":method", "GET"),
            (":scheme", scheme),
            (":path", path),
            (":authority", "www.example.com"),
        ]
    };
    let mut decoder = Decoder::new();
    let first = decode(&mut decoder, &hex("8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff")).unwrap();
    assert_eq!(first, fields(&get("/", "http")));
    let second = decode(&mut decoder, &hex("8286 84be 5886 a8eb 1064 9cbf")).unwrap();
    let mut want = get("/", "http");
    want.push(("cache-control", "no-cache"));
    assert_eq!(second, fields(&want));
    let block = "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf";
    let third = decode(&mut decoder, &hex(block)).unwrap();
    let mut want = get("/index.html", "https");
    want.push(("custom-key", "custom-value"));
    assert_eq!(third, fields(&want));

    // C.5.1, without Huffman coding.
    let block = "4803 3330 3258 0770 7269 7661 7465 611d 4d6f 6e2c 2032 3120 4f63 7420 3230 3133 \
                 2032 303a 3133 3a32 3120 474d 546e 1768 7474 7073 3a2f 2f77 7777 2e65 7861 6d70 \
                 6c65 2e63 6f6d";
    let answer = decode(&mut Decoder::new(), &hex(block)).unwrap();
    let want = [
        (":status", "302"),
        ("cache-control", "private"),
        ("date", "Mon, 21 Oct 2013 20:13:21 GMT"),
        ("location", "https://www.example.com"),
    ];
    assert_eq!(answer, fields(&want));
}

#[test]
fn hpack_invalid_blocks_are_rejected() {
    let cases: &[(&str, &str)] = &[
        ("80", "index 0"),
        ("be", "an index behind the table"),
        ("ff", "an integer that is cut"),
        ("ff ff ff ff ff 0f", "an integer of 2^32"),
        ("ff 80 80 80 80 00", "an integer of many bytes"),
        ("7f ff ff ff ff ff ff ff ff ff 7f", "an integer over 64 bits"),
        ("41", "a name without value"),
        ("41 05 61", "a value that is cut"),
        ("40 0a 61", "a name that is cut"),
        ("00 ff ff ff ff 7f", "a string of 2^28 bytes"),
        ("41 84 ff ff ff ff", "the end of Huffman's code within a string"),
        ("41 81 00", "a padding of zeros"),
        ("41 82 1f ff", "a padding of more than 7 bits"),
        ("82 20", "a size behind a field"),
        ("20 20 20 82", "three sizes"),
        ("20", "a size and no field"),
        ("3f e2 1f 82", "a size over what was agreed"),
        ("3f e1 ff ff ff ff 7f 82", "a huge size"),
    ];
    for (block, what) in cases {
        assert!(decode(&mut Decoder::new(), &hex(block)).is_err(), "{what}");
    }
    for (block, what) in [("3f e1 1f 82", "the size that was agreed"), ("20 3f 00 82", "two sizes")]
    {
        assert_eq!(decode(&mut Decoder::new(), &hex(block)).unwrap().len(), 1, "{what}");
    }
}

/// References to large entries let a few bytes decode to many.
#[test]
fn hpack_dynamic_table_is_limited() {
    let mut decoder = Decoder::new();
    let mut block = BytesMut::new();
    for name in 0..200_u8 {
        block.put_slice(&[0x40, 2, b'a' + name / 20, b'a' + name % 20]);
        put_string(&mut block, &[b'x'; 200]);
    }
    assert_eq!(decode(&mut decoder, &block).unwrap().len(), 200);
    // An entry takes 234 bytes by RFC 7541 §4.1, so the table holds 17.
    assert!(decode(&mut decoder, &[0x80 | 78]).is_ok());
    assert!(decode(&mut decoder, &[0x80 | 79]).is_err());
}

fn text() -> impl Strategy<Value = String> {
    "[ -~]{0,300}"
}

/// Checks that `octets` accepts the same input, with the same result.
fn compare_huffman(input: &[u8]) {
    let want = octets::Octets::with_slice(input).get_huffman_decoded().ok();
    assert_eq!(huffman::decode(input, &mut Vec::new()), want.as_deref(), "{input:x?}");
}

#[test]
fn huffman_agrees_with_octets_on_all_short_inputs() {
    compare_huffman(&[]);
    (0..=u8::MAX).for_each(|byte| compare_huffman(&[byte]));
    (0..=u16::MAX).for_each(|pair| compare_huffman(&pair.to_be_bytes()));
}

#[test]
fn huffman_buffer_fits_the_shortest_codes() {
    for len in 630..660 {
        for last in [0, 1, 3, 7, 15, 31, 63, 127] {
            compare_huffman(&[vec![0; len], vec![last]].concat());
        }
    }
}

#[test]
fn oversized_entry_and_size_update_empty_the_table() {
    let mut oversized = BytesMut::from(&[0x40 | 62][..]);
    put_string(&mut oversized, &[b'x'; TABLE_BYTES_MAX]);
    for block in [&oversized[..], &hex("20 3f e1 1f 82")] {
        let mut decoder = Decoder::new();
        assert_eq!(decode(&mut decoder, &hex("40 01 61 01 62 be")), Ok(fields(&[("a", "b"); 2])));
        assert_eq!(decode(&mut decoder, block).unwrap().len(), 1);
        assert!(decode(&mut decoder, &hex("be")).is_err());
    }
}

proptest! {
    #[test]
    fn huffman_decodes_what_octets_encodes(
        text in proptest::collection::vec(any::<u8>(), 0..400), extra: u8,
    ) {
        let mut coded = vec![0; text.len() * 4];
        let mut writer = octets::OctetsMut::with_slice(&mut coded);
        writer.put_huffman_encoded::<false>(&text).unwrap();
        let len = writer.off();
        coded.truncate(len);
        assert_eq!(huffman::decode(&coded, &mut Vec::new()), Some(&text[..]));
        compare_huffman(&coded[..len / 2]);
        compare_huffman(&[&coded[..], &[extra]].concat());
        compare_huffman(&text);
    }

    #[test]
    fn tables_agree_with_loona_hpack(
        entries in proptest::collection::vec((0..62_u8, text()), 0..80),
    ) {
        let (mut ours, mut theirs) = (Decoder::new(), loona_hpack::Decoder::new());
        let insertions = entries.iter().map(|(index, value)| {
            let mut block = BytesMut::from(&[0x40 | index][..]);
            if *index == 0 {
                put_string(&mut block, b"name");
            }
            put_string(&mut block, value.as_bytes());
            block.to_vec()
        });
        for block in insertions.chain((0x80..0xff).map(|index| vec![index])) {
            let text = |bytes| String::from_utf8(bytes).unwrap();
            let want: Option<Fields> = (theirs.decode(&block).ok())
                .map(|all| all.into_iter().map(|(name, value)| (text(name), text(value))).collect());
            prop_assert_eq!(decode(&mut ours, &block).ok(), want);
        }
    }

    #[test]
    fn encoded_fields_round_trip(
        given in proptest::collection::vec(("[a-z][a-z-]{0,40}", text()), 0..20),
    ) {
        let mut block = BytesMut::new();
        for (name, value) in &given {
            put_field(&mut block, name.as_bytes(), value.as_bytes());
        }
        let read = decode(&mut Decoder::new(), &block).unwrap();
        prop_assert_eq!(read, given);
    }

    #[test]
    fn hpack_arbitrary_bytes_never_panic(
        blocks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..100), 0..8),
    ) {
        let mut decoder = Decoder::new();
        for block in blocks {
            let _ = decode(&mut decoder, &block);
        }
    }
}

#[test]
fn static_name_matches_static_table() {
    for index in 1..=61_u8 {
        let read = decode(&mut Decoder::new(), &[0x80 | index]).unwrap();
        let name = read[0].0.as_str();
        if let Some(known) = static_name(name.as_bytes()) {
            assert_eq!(known, index, "{name}");
        }
    }
    for (name, known) in [("accept", 19), ("content-type", 31), ("www-authenticate", 61)] {
        assert_eq!(static_name(name.as_bytes()), Some(known));
    }
}
