//! Re-encodes the subjects of CA certificates exactly, because verifiers find issuers by comparing
//! subjects byte for byte.

use rcgen::string::{BmpString, Ia5String, PrintableString, TeletexString, UniversalString};
use rcgen::{DistinguishedName, DnType, DnValue, KeyIdMethod};
use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

/// Returns the subject of `cert`, or `None` if it cannot be re-encoded: if it has a multi-valued
/// RDN, two attributes of the same type, or a string type that no CA uses.
pub(super) fn subject(cert: &X509Certificate<'_>) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    let mut seen = Vec::new();
    for rdn in cert.subject().iter() {
        let mut attributes = rdn.iter();
        let (Some(attribute), None) = (attributes.next(), attributes.next()) else { return None };
        let oid: Vec<u64> = attribute.attr_type().iter()?.collect();
        if seen.contains(&oid) {
            return None;
        }
        name.push(DnType::from_oid(&oid), value(attribute.attr_value())?);
        seen.push(oid);
    }
    Some(name)
}

/// Returns the subject key identifier of `cert`.
pub(super) fn key_identifier(cert: &X509Certificate<'_>) -> Option<KeyIdMethod> {
    let known = cert.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    });
    known.map(KeyIdMethod::PreSpecified)
}

fn value(value: &Any<'_>) -> Option<DnValue> {
    let text = || std::str::from_utf8(value.data).ok();
    Some(match value.header.tag() {
        Tag::Utf8String => DnValue::Utf8String(text()?.to_owned()),
        Tag::PrintableString => DnValue::PrintableString(PrintableString::try_from(text()?).ok()?),
        Tag::Ia5String => DnValue::Ia5String(Ia5String::try_from(text()?).ok()?),
        Tag::T61String => DnValue::TeletexString(TeletexString::try_from(text()?).ok()?),
        Tag::BmpString => DnValue::BmpString(BmpString::from_utf16be(value.data.to_vec()).ok()?),
        Tag::UniversalString => {
            let text = UniversalString::from_utf32be(value.data.to_vec());
            DnValue::UniversalString(text.ok()?)
        }
        _ => return None,
    })
}
