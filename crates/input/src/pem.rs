//! Finds the sections of a PEM file, and rewrites them in the strict form that every parser reads.
//!
//! PEM parsers skip whatever does not look like a section. So a CA that was appended to a file
//! without a final line end, or that has a byte order mark, would be dropped in silence. Here every
//! boundary either belongs to a whole section or is an error.

use crate::{BOM, InputError, clean, decode_lossy};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// What a file contains if it has these bytes, which a parser would skip.
const MISTAKES: [(&str, &str); 2] = [
    ("B\0E\0G\0I\0N", "it has UTF-16 without a byte order mark at its start. Save it as UTF-8"),
    (
        "LS0tLS1CRUdJTi",
        "it is encoded in base64, as in a Secret's YAML. Decode it with `base64 -d`",
    ),
];

/// Returns all sections. Text between them is left out, and so is a section after `#`.
///
/// # Errors
///
/// A section is incomplete, or is in a form that would hide it.
pub fn normalize(bytes: &[u8]) -> Result<String, InputError> {
    Ok(sections(bytes)?.iter().map(Section::to_pem).collect())
}

/// Returns the sections with certificates. The file may also have keys.
///
/// # Errors
///
/// Those of [`normalize`], or the file has no certificate, or one in another format.
pub fn certificates(bytes: &[u8]) -> Result<String, InputError> {
    let mut pem = String::new();
    for section in sections(bytes)? {
        if section.label.ends_with("CERTIFICATE") {
            // As in etcd, an older label such as `X509 CERTIFICATE` counts too.
            pem += &Section { label: "CERTIFICATE".to_owned(), ..section }.to_pem();
        } else if section.label == "PKCS7" {
            let why = "begins a bundle in PKCS #7. Convert it with `openssl pkcs7 -print_certs`";
            return Err(at_line(section.line, why));
        }
    }

    if pem.is_empty() {
        return Err(InputError::new("it has no certificate in PEM"));
    }
    Ok(pem)
}

struct Section {
    label: String,
    /// The number of its first line.
    line: usize,
    body: String,
    is_commented: bool,
}

impl Section {
    fn to_pem(&self) -> String {
        let Section { label, body, .. } = self;
        format!("{BEGIN}{label}{DASHES}\n{body}{END}{label}{DASHES}\n")
    }
}

fn sections(bytes: &[u8]) -> Result<Vec<Section>, InputError> {
    let is_utf16 = matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    if is_utf16 && bytes.windows(BEGIN.len()).any(|part| part == BEGIN.as_bytes()) {
        return Err(InputError::new(
            "it begins in UTF-16, and goes on in UTF-8. Save all of it as UTF-8",
        ));
    }

    // `cat` leaves the byte order mark of each file, and may join two boundaries in one line.
    let text = decode_lossy(bytes).replace(BOM, "");
    let text = clean(&text).replace("----------BEGIN ", "-----\r-----BEGIN ");
    let lines = (1..).zip(text.lines());
    let lines = lines.flat_map(|(number, line)| line.split('\r').map(move |part| (number, part)));

    let mut sections = Vec::new();
    let mut open: Option<Section> = None;
    for (number, line) in lines {
        let is_commented = line.trim_start().starts_with('#');
        let line = line.trim().trim_start_matches(['#', ' ', '\t']);
        let label = |start| line.strip_prefix(start)?.strip_suffix(DASHES).filter(is_label);

        open = match (open, label(BEGIN), label(END)) {
            (None, Some(label), _) => {
                let label = label.to_owned();
                Some(Section { label, line: number, body: String::new(), is_commented })
            }
            (Some(section), _, Some(label)) if label == section.label => {
                sections.push(section);
                None
            }
            (Some(section), Some(_), _) | (Some(section), _, Some(_)) => {
                return Err(unfinished(&section));
            }
            (None, _, Some(_)) => return Err(at_line(number, "ends a section that has not begun")),
            _ if !is_commented
                && [BEGIN, END, "BEGIN CERT"].iter().any(|sign| line.contains(sign)) =>
            {
                let why = "has a damaged -----BEGIN or -----END, or other text beside it. Restore \
                           its dashes and line breaks, and remove any quotation marks";
                return Err(at_line(number, why));
            }
            (Some(mut section), ..) => {
                if !line.is_empty() {
                    section.body.extend([line, "\n"]);
                }
                Some(section)
            }
            (None, ..) => match MISTAKES.iter().find(|(sign, _)| line.contains(sign)) {
                Some((_, why)) => return Err(InputError::new(*why)),
                None => None,
            },
        };
    }

    if let Some(section) = open {
        return Err(unfinished(&section));
    }
    sections.retain(|section| !section.is_commented);
    Ok(sections)
}

fn is_label(text: &&str) -> bool {
    !text.contains(DASHES)
}

fn unfinished(section: &Section) -> InputError {
    at_line(section.line, "begins a section that is damaged or incomplete")
}

fn at_line(number: usize, why: &str) -> InputError {
    InputError::new(format!("line {number} {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "-----BEGIN CERTIFICATE-----\nAAAA\nAA==\n-----END CERTIFICATE-----\n";
    const B: &str = "-----BEGIN CERTIFICATE-----\nBBBB\n-----END CERTIFICATE-----\n";

    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn a_bundle_keeps_every_certificate_however_it_was_saved() {
        let bundle = format!("{A}{B}");
        let key = A.replace("CERTIFICATE", "PRIVATE KEY");
        for bytes in [
            format!("\u{feff}{A}\u{feff}{B}").into_bytes(),
            format!("{}{B}", A.trim_end()).into(),
            format!("{}\u{feff}{}", A.trim_end(), B.trim_end()).into(),
            bundle.replace('\n', "\r\n").into(),
            bundle.replace('\n', "\r").into(),
            bundle.replace('\n', "\t \n\n    ").into(),
            format!("\"{bundle}\"\n").into(),
            bundle.replace("CERT", "X509 CERT").into(),
            format!("{A}{key}# {}\n#{A}{B}", A.replace('\n', "\n# ")).into(),
            [b"friendlyName: gr\xf6\xdfe\n", bundle.as_bytes()].concat(),
            utf16(&format!("\u{feff}{bundle}")),
        ] {
            assert_eq!(certificates(&bytes), Ok(bundle.clone()), "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn what_a_parser_would_skip_is_an_error() {
        for (appended, why) in [
            (utf16(&format!("\u{feff}{B}")), "UTF-16"),
            (B.replace('\n', " ").into_bytes(), "line 5 has a damaged"),
            (B.replace('\n', "\\n").into(), "line 5 has a damaged"),
            (format!("\"{B}\"").into(), "line 5 has a damaged"),
            (B.replace("-----", "———").into(), "line 5 has a damaged"),
            (B[28..].into(), "line 6 ends a section that has not begun"),
            (B[..35].into(), "line 5 begins a section that is damaged"),
            (format!("{}{A}", &B[..33]).into(), "line 5 begins a section that is damaged"),
            (B.replace("CERTIFICATE", "PKCS7").into(), "openssl pkcs7"),
            ("LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==".into(), "base64 -d"),
        ] {
            let error = certificates(&[A.as_bytes(), &appended].concat()).unwrap_err().to_string();
            assert!(error.contains(why), "{}: {error}", appended.escape_ascii());
        }
        let mixed = [utf16(&format!("\u{feff}{A}")), B.into()].concat();
        assert!(certificates(&mixed).unwrap_err().to_string().contains("begins in UTF-16"));
        assert_eq!(
            certificates(b"\x30\x82").unwrap_err().to_string(),
            "it has no certificate in PEM"
        );
    }
}
