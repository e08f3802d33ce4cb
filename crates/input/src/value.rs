//! Single values: variables, passwords, lists and sizes.

use std::env;

use bytesize::ByteSize;

use crate::{BOM, InputError};

/// Removes what surrounds a value: a byte order mark, space, line ends, and a pair of quotation
/// marks.
pub fn clean(value: &str) -> &str {
    let value = trim(value);
    let unquoted = ['"', '\''].into_iter().find_map(|quote| {
        let inner = value.strip_prefix(quote)?.strip_suffix(quote)?;
        // In `"a","b"`, the outer marks are not a pair.
        (!inner.contains(quote)).then_some(inner)
    });
    unquoted.map_or(value, trim)
}

/// Removes a byte order mark and the line ends after a password. Spaces and quotation marks stay,
/// because they may be part of it; see [`is_padded`].
pub fn password(value: &str) -> &str {
    value.trim_start_matches(BOM).trim_end_matches(['\r', '\n'])
}

/// Whether a password has space or quotation marks around it, which may be a mistake.
pub fn is_padded(password: &str) -> bool {
    clean(password) != password
}

/// The items of a list, which commas or line ends separate. Each is [cleaned](clean), and empty
/// ones are left out.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    clean(text).split([',', '\n']).map(clean).filter(|item| !item.is_empty())
}

/// Parses a number of bytes with an optional unit. `M` and `MB` are decimal, and `Mi` and `MiB` are
/// binary. The case of a unit does not matter.
///
/// # Errors
///
/// The text is not a size.
pub fn size(text: &str) -> Result<u64, InputError> {
    let text = clean(text);
    // A fraction without a unit is a mistake: `2.5` is not meant to be two bytes.
    let size = if text.ends_with(char::is_alphabetic) {
        text.parse::<ByteSize>().ok().map(|size| size.0)
    } else {
        text.parse().ok()
    };
    size.ok_or_else(|| InputError::new("it is not a size such as 512MiB or 2G"))
}

/// The names and the values of the environment variables that `is_wanted` selects by name. The
/// values are as they were written; pass them to [`variable_value`].
///
/// # Errors
///
/// One of the values is not UTF-8.
pub fn variables(is_wanted: impl Fn(&str) -> bool) -> Result<Vec<(String, String)>, InputError> {
    let mut found = Vec::new();
    for (name, value) in env::vars_os() {
        // The first name in a file of variables follows the file's byte order mark.
        let name = trim(&name.to_string_lossy()).to_owned();
        if is_wanted(&name) {
            let invalid = |_| InputError::new(format!("the variable {name} is not in UTF-8"));
            let value = value.into_string().map_err(invalid)?;
            found.push((name, value));
        }
    }
    Ok(found)
}

/// What a variable's value means. It is [cleaned](clean), unless the name says that it ends with a
/// [`password`].
pub fn variable_value<'a>(name: &str, value: &'a str) -> &'a str {
    let is_login = name.ends_with("_USER") && value.contains(':');
    if name.ends_with("_PASSWORD") || is_login && !password(value).starts_with([' ', '"', '\'']) {
        password(value)
    } else {
        clean(value)
    }
}

fn trim(text: &str) -> &str {
    text.trim_matches(|letter: char| letter.is_whitespace() || letter == BOM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_surrounds_a_value_is_removed() {
        for value in
            ["a b", "a b\n", "a b\r", "\u{feff}a b\r\n", "\t a b\u{a0}", "\"a b\"\r", "' a b'"]
        {
            assert_eq!(clean(value), "a b", "{value:?}");
        }
        for value in ["\"", "\"a", "\"a'", r#"{"a":"b"}"#, r#""a","b""#] {
            assert_eq!(clean(value), value);
        }
    }

    #[test]
    fn a_password_keeps_its_spaces_and_quotation_marks() {
        for (name, value, meant) in [
            ("ETCD_ROOT_PASSWORD", "\u{feff}pw\r\n", "pw"),
            ("ETCD_ROOT_PASSWORD", "\"pw \"\n", "\"pw \""),
            ("KVCTL_USER", "root:pw \r", "root:pw "),
            ("KVCTL_USER", "\"root:pw\"\r", "root:pw"),
            ("KVCTL_USER", "root ", "root"),
            ("KVCTL_PASSWORD_FILE", "'file' ", "file"),
        ] {
            assert_eq!(variable_value(name, value), meant, "{value:?}");
        }
        assert!(is_padded("pw ") && is_padded("'pw'") && !is_padded("p 'w'"));
    }

    #[test]
    fn lists_have_many_spellings() {
        for text in ["a,b", " a , b,", "a\r\nb\r\n", "\"a,b\"", "\"a\", 'b'", "\u{feff}a,,b"] {
            assert_eq!(Vec::from_iter(list(text)), ["a", "b"], "{text:?}");
        }
    }

    #[test]
    fn sizes_have_the_units_of_kubernetes_docker_and_systemd() {
        for (text, bytes) in [
            ("1024", 1024),
            ("512Mi", 512 << 20),
            ("512 MiB\n", 512 << 20),
            ("1.5Gi", 3 << 29),
            ("512m", 512_000_000),
            ("2G", 2_000_000_000),
            ("2gb", 2_000_000_000),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text:?}");
        }
        for text in ["", "Mi", "-1", "-1G", "1,5G", "2 cores", "1G1", "NaN", "2.5"] {
            assert!(size(text).is_err(), "{text:?}");
        }
    }
}
