#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
use proptest::prelude::*;

use super::*;

fn pairs(fields: &Fields) -> Vec<(String, String)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    fields.iter().map(|(name, value)| (text(name), text(value))).collect()
}

#[test]
fn names_are_in_lower_case_and_keep_their_order() {
    let fields: Fields = [("B", "1"), ("a", "2"), ("b", "3")].into_iter().collect();
    let want = [("b", "1"), ("a", "2"), ("b", "3")].map(|(n, v)| (n.to_owned(), v.to_owned()));
    assert_eq!(pairs(&fields), want);
    assert_eq!(fields.get("b"), Some(&b"1"[..]));
    assert_eq!(fields.get_all("b").collect::<Vec<_>>(), [b"1", b"3"]);
    assert_eq!((fields.get("c"), fields.contains("a"), fields.len()), (None, true, 3));
}

#[test]
fn oversized_fields_are_rejected() {
    let mut fields = Fields::new();
    assert_eq!(fields.append(b"", b"x"), Err(FieldError::Name));
    assert_eq!(fields.append(&[b'a'; 256], b"x"), Err(FieldError::Name));
    assert_eq!(fields.append(b"a", &[b'a'; 65536]), Err(FieldError::Value));
    assert!(fields.is_empty() && fields.block().is_empty());
    fields.append(&[b'a'; 255], &[b'b'; 65535]).unwrap();
    assert_eq!(fields.iter().map(|(n, v)| (n.len(), v.len())).collect::<Vec<_>>(), [(255, 65535)]);
}

#[test]
fn set_replaces_all_values_of_a_name() {
    let mut fields: Fields = [("a", "1"), ("b", "2"), ("a", "3")].into_iter().collect();
    fields.set("a", b"4");
    fields.set_number("c", 5);
    assert_eq!(fields, [("b", "2"), ("a", "4"), ("c", "5")].into_iter().collect());
    fields.remove("b");
    assert_eq!(fields.len(), 2);
}

#[test]
fn name_and_value_characters_are_validated() {
    for byte in 0..=255_u8 {
        let token = byte.is_ascii_lowercase()
            || byte.is_ascii_digit()
            || b"!#$%&'*+-.^_`|~".contains(&byte);
        assert_eq!(is_name(&[b'a', byte]), token, "{byte}");
        assert_eq!(is_value(&[b'a', byte]), byte == b'\t' || (byte >= 32 && byte != 127), "{byte}");
    }
    assert!(!is_name(b"") && is_value(b""));
}

#[test]
fn query_allows_more_characters_than_path() {
    for byte in 0..=127_u8 {
        let byte = char::from(byte);
        let queried = byte.is_ascii_graphic() && byte != '#';
        assert_eq!(is_path(&format!("/a?b{byte}")), queried, "{byte:?}");
        let in_path = queried && !"<>`".contains(byte);
        assert_eq!(is_path(&format!("/a{byte}")), in_path, "{byte:?}");
    }
}

proptest! {
    /// Uses a plain list of pairs as the reference model.
    #[test]
    fn fields_match_list_of_pairs_model(
        added in prop::collection::vec(("[a-d]{1,3}", "[ -~]{0,9}"), 0..12), gone in "[a-d]{1,2}",
    ) {
        let mut list = added.clone();
        let mut fields: Fields = added.iter().map(|(n, v)| (n.as_str(), v.as_str())).collect();
        prop_assert_eq!(pairs(&fields), list.clone());
        prop_assert_eq!(Fields::from_block(fields.block(), fields.count), fields.clone());
        fields.remove(&gone);
        list.retain(|(name, _)| *name != gone);
        prop_assert_eq!(pairs(&fields), list.clone());
        prop_assert_eq!(fields.len(), list.len());
    }
}
