//! Formats a certificate's subject according to RFC 2253, exactly as Java does. Kafka ACLs identify certificates by
//! that string.

use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::{Encode, Tag, Tagged};
use x509_cert::name::Name;

use crate::hex;

/// The attributes that RFC 2253 prints as a keyword. Any other attribute is printed as its OID, with the value in
/// hexadecimal.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// Returns a string like `CN=shop,OU=prod,O=acme`, with the subject's last component first, or `None` if a value is
/// malformed.
pub(crate) fn print(subject: &Name) -> Option<String> {
    let mut parts = Vec::new();
    for part in subject.iter_rdn() {
        let attributes: Option<Vec<String>> = part.iter().map(print_attribute).collect();
        parts.push(attributes?.join("+"));
    }
    parts.reverse();
    Some(parts.join(","))
}

fn print_attribute(attribute: &AttributeTypeAndValue) -> Option<String> {
    let number = attribute.oid.to_string();
    let encoded = hex(&attribute.value.to_der().ok()?);
    let Some((_, keyword)) = KEYWORDS.iter().find(|(known, _)| *known == number) else {
        return Some(format!("{number}=#{encoded}"));
    };

    // Never repair malformed text, because two subjects could then map to the same name.
    let bytes = attribute.value.value();
    let text: String = match attribute.value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String => {
            str::from_utf8(bytes).ok()?.into()
        }
        Tag::TeletexString => bytes.iter().copied().map(char::from).collect(),
        Tag::BmpString => {
            let (units, []) = bytes.as_chunks::<2>() else { return None };
            let units: Vec<u16> = units.iter().copied().map(u16::from_be_bytes).collect();
            String::from_utf16(&units).ok()?
        }
        _ => return Some(format!("{keyword}=#{encoded}")),
    };
    Some(format!("{keyword}={}", escape(&text)))
}

/// Escapes leading and trailing spaces, as well as the separators, so that one value cannot pass for several
/// attributes.
fn escape(value: &str) -> String {
    let inner =
        value.len() - value.trim_start_matches(' ').len()..value.trim_end_matches(' ').len();
    let mut escaped = String::new();
    for (at, character) in value.char_indices() {
        if ",=+<>#;\"\\".contains(character) || !inner.contains(&at) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected strings come from `X500Principal.getName()`.
    #[test]
    fn subject_is_printed_as_java_prints_it() {
        for (given, printed) in [
            ("CN=shop,OU=prod,O=acme", "CN=shop,OU=prod,O=acme"),
            (
                "UID=7,DC=example,STREET=Way 1,L=Köln,ST=NRW,C=DE",
                "UID=7,DC=example,STREET=Way 1,L=Köln,ST=NRW,C=DE",
            ),
            (r"CN=a\,OU=b\+c#d", r"CN=a\,OU\=b\+c\#d"),
            (r"CN=\ \ a b\ ", r"CN=\ \ a b\ "),
            ("CN=a+OU=b,O=c", "CN=a+OU=b,O=c"),
            ("1.2.840.113549.1.9.1=#1603614062,CN=a", "1.2.840.113549.1.9.1=#1603614062,CN=a"),
            ("2.5.4.5=#130137", "2.5.4.5=#130137"),
        ] {
            let subject: Name = given.parse().expect(given);
            assert_eq!(print(&subject).as_deref(), Some(printed));
        }
    }
}
