//! The operator's key file, and the keys in it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use age::{Identity, Recipient, pq, x25519};
use aws_lc_rs::hmac;

use crate::error::Error;

/// How many characters of a public key identify it.
const ID_LENGTH: usize = 16;

const SECRET_PREFIX: &str = "AGE-SECRET-KEY-";

/// How a line that is not a usable key may begin, and what it is then. The first match counts.
const MISTAKES: [(&str, &str); 8] = [
    (SECRET_PREFIX, "is a damaged key. Copy the whole line again, with nothing after it"),
    ("age-secret-key-", "is a key in lower case. Copy the original line again"),
    (
        "age1",
        "is a public key, which cannot decrypt. Use the line that begins with AGE-SECRET-KEY-",
    ),
    ("AGE-PLUGIN-", "is a key for a plugin of age, and plugins are not supported"),
    ("age-encryption.org/", "begins an encrypted file. Decrypt it with `age -d`"),
    ("-----BEGIN AGE", "begins an encrypted file. Decrypt it with `age -d`"),
    ("-----BEGIN", "begins a key for SSH or TLS. Create a key for backups with `age-keygen`"),
    ("\"", "has a quotation mark. Remove it"),
];

/// A file with the keys of encrypted backups, as `age-keygen` writes it. Clones share the keys.
///
/// The last key in the file encrypts, and all keys decrypt. So a key is rotated by appending a new
/// one. If a backup needs an unknown key, the file is read again, but the key that encrypts stays
/// the same.
#[derive(Clone)]
pub struct KeyFile {
    path: PathBuf,
    /// Empty until the file has been read.
    keys: Arc<Mutex<Vec<Arc<Key>>>>,
}

impl KeyFile {
    /// Reads a key file. This blocks.
    ///
    /// # Errors
    ///
    /// [`Error::Key`] if the file cannot be read, has no key, or has a line that is neither a key
    /// nor a comment. The message never quotes the file.
    pub fn read(path: impl Into<PathBuf>) -> Result<KeyFile, Error> {
        let file = KeyFile::lazy(path);
        file.current()?;
        Ok(file)
    }

    /// A key file that is read only when a key is needed. Use this for a member, which needs no key
    /// unless it restores a backup.
    pub fn lazy(path: impl Into<PathBuf>) -> KeyFile {
        KeyFile { path: path.into(), keys: Arc::default() }
    }

    /// The key that encrypts.
    pub(crate) fn current(&self) -> Result<Arc<Key>, Error> {
        Ok(Arc::clone(self.loaded()?.last().expect("a key file has a key")))
    }

    /// The keys that have been read so far.
    pub(crate) fn known(&self) -> Result<Vec<Arc<Key>>, Error> {
        Ok(self.loaded()?.clone())
    }

    /// All keys that the file has, or has had since it was first read.
    pub(crate) fn all(&self) -> Result<Vec<Arc<Key>>, Error> {
        let mut keys = self.loaded()?;
        // A pipe can be read only once. If the file has become unusable, the known keys still work.
        if self.path.is_file()
            && let Ok(mut added) = read_keys(&self.path)
        {
            added.retain(|new| keys.iter().all(|known| known.id != new.id));
            keys.splice(..0, added);
        }
        Ok(keys.clone())
    }

    pub(crate) fn find(&self, id: &KeyId) -> Result<Option<Arc<Key>>, Error> {
        let find = |keys: &[Arc<Key>]| keys.iter().find(|key| key.id == *id).cloned();
        let known = find(&self.loaded()?);
        if known.is_some() { Ok(known) } else { Ok(find(&self.all()?)) }
    }

    fn loaded(&self) -> Result<MutexGuard<'_, Vec<Arc<Key>>>, Error> {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        if keys.is_empty() {
            *keys = read_keys(&self.path)?;
        }
        Ok(keys)
    }
}

impl fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyFile").finish_non_exhaustive()
    }
}

/// The first characters of a public key. `age-keygen` writes the public key into a comment, so an
/// operator can find the key by searching for its id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyId(String);

impl KeyId {
    /// Returns `None` for anything but an id, so that the result is safe to print.
    pub(crate) fn parse(text: &[u8]) -> Option<KeyId> {
        let is_id = text.len() == ID_LENGTH && text.iter().all(u8::is_ascii_alphanumeric);
        is_id.then(|| KeyId(String::from_utf8_lossy(text).into_owned()))
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One line of a key file.
pub(crate) struct Key {
    pub id: KeyId,
    pub identity: Box<dyn Identity + Send + Sync>,
    pub recipient: Box<dyn Recipient + Send + Sync>,
    /// Authenticates the objects of an archive. Encryption alone would not, because anybody who
    /// knows the public key can encrypt.
    pub mac: hmac::Key,
}

impl Key {
    fn parse(line: &str) -> Option<Key> {
        if let Ok(identity) = line.parse::<pq::Identity>() {
            return Some(Key::new(line, identity.to_public(), identity));
        }
        let identity = line.parse::<x25519::Identity>().ok()?;
        Some(Key::new(line, identity.to_public(), identity))
    }

    fn new(
        line: &str,
        recipient: impl Recipient + fmt::Display + Send + Sync + 'static,
        identity: impl Identity + Send + Sync + 'static,
    ) -> Key {
        let purpose = hmac::Key::new(hmac::HMAC_SHA256, b"balsa archive authentication");
        let secret = hmac::sign(&purpose, line.as_bytes());
        Key {
            id: KeyId(recipient.to_string().chars().take(ID_LENGTH).collect()),
            identity: Box::new(identity),
            recipient: Box::new(recipient),
            mac: hmac::Key::new(hmac::HMAC_SHA256, secret.as_ref()),
        }
    }
}

/// The error for `what`, which is encrypted with a key that is not at hand. `id` is that key, if it
/// is known.
pub(crate) fn missing_key(what: &str, id: Option<&KeyId>, keys: Option<&KeyFile>) -> Error {
    let key = id.map(|id| format!(" for the public key {id}…")).unwrap_or_default();
    Error::Key(match keys {
        None => format!("{what} is encrypted{key}: name the key file with --backup-key-file"),
        Some(KeyFile { path, .. }) => format!(
            "{what} is encrypted{key}, and {} lacks its key: add the key to that file",
            path.display()
        ),
    })
}

fn read_keys(path: &Path) -> Result<Vec<Arc<Key>>, Error> {
    // The error below would print the key.
    if path.to_string_lossy().contains(SECRET_PREFIX) {
        let why = "a key was given in place of a key file: save it in a file, and name that file";
        return Err(Error::Key(why.to_owned()));
    }

    let unusable = |why| Error::Key(format!("the key file {}: {why}", path.display()));
    let bytes = balsa_input::read_bytes(path).map_err(|error| unusable(error.to_string()))?;
    parse_keys(&bytes).map_err(unusable)
}

fn parse_keys(bytes: &[u8]) -> Result<Vec<Arc<Key>>, String> {
    let text = balsa_input::decode_lossy(bytes);
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = balsa_input::clean(line);
        if line.contains('\0') {
            return Err(format!("line {number} is binary, or in UTF-16. Save the file as UTF-8"));
        }
        if line.starts_with('#') && line.contains(SECRET_PREFIX) && line.contains("public key:") {
            return Err(format!(
                "line {number} has a key within a comment. Restore its line breaks"
            ));
        }
        // `age-keygen` prints the last of these to standard error, which may have been redirected.
        if line.is_empty() || line.starts_with('#') || line.starts_with("Public key: ") {
            continue;
        }

        let Some(key) = Key::parse(line) else {
            let mistake = MISTAKES.iter().find(|(start, _)| line.starts_with(start));
            let what = mistake.map_or("is not a key from `age-keygen`", |(_, what)| what);
            return Err(format!("line {number} {what}"));
        };
        keys.push(Arc::new(key));
    }

    if keys.is_empty() {
        return Err("it has no key. Create one with `age-keygen`".to_owned());
    }
    Ok(keys)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;

    use age::secrecy::ExposeSecret;

    use super::*;

    /// A new secret key, and its public key.
    #[expect(deprecated, reason = "`age-keygen` writes this kind of key")]
    pub(crate) fn generate() -> (String, String) {
        let identity = x25519::Identity::generate();
        (identity.to_string().expose_secret().to_owned(), identity.to_public().to_string())
    }

    pub(crate) fn key_file(text: &str) -> KeyFile {
        let keys = parse_keys(text.as_bytes()).unwrap();
        KeyFile { path: "no such file".into(), keys: Arc::new(Mutex::new(keys)) }
    }

    #[test]
    fn a_key_file_is_read_as_people_save_it() {
        let (secret, public) = generate();
        let original =
            format!("# created: 2027-01-04T04:23:06Z\n# public key: {public}\n{secret}\n");
        for text in [
            original.clone(),
            original.replace('\n', "\r\n"),
            format!("\u{feff}{original}"),
            format!("\"{secret}\"\n"),
            format!("Public key: {public}\n{original}"),
            format!("\n  {secret}\t\n\n# the end"),
            format!("{}\n{original}", generate().0),
            format!("{original}# {}\n", generate().0),
            secret,
        ] {
            assert_eq!(key_file(&text).current().unwrap().id.0, public[..ID_LENGTH], "{text}");
        }
    }

    #[test]
    fn an_unusable_key_file_is_explained_but_not_quoted() {
        let (secret, public) = generate();
        let utf16 = secret.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let cases: [(Vec<u8>, &str); 12] = [
            (Vec::new(), "has no key"),
            (format!("# public key: {public}\n").into(), "has no key"),
            (format!("# public key: {public} {secret}\n").into(), "line breaks"),
            (public.into(), "line 1 is a public key"),
            (format!("{secret}\n{}", &secret[..60]).into(), "line 2 is a damaged key"),
            (format!("{secret}# created: today").into(), "with nothing after it"),
            (secret.to_lowercase().into(), "lower case"),
            (format!("\"{secret}").into(), "quotation mark"),
            ("-----BEGIN CERTIFICATE-----".into(), "SSH or TLS"),
            (b"age-encryption.org/v1\n\xff".into(), "`age -d`"),
            (format!("key={secret}").into(), "is not a key"),
            (utf16, "UTF-16"),
        ];
        for (bytes, expected) in cases {
            let why = parse_keys(&bytes).map(drop).unwrap_err();
            assert!(why.contains(expected), "{why}");
            assert!(!why.to_uppercase().contains(&secret[20..40]), "{why}");
        }

        let why = KeyFile::read(&secret).unwrap_err().to_string();
        assert!(why.contains("in place of a key file") && !why.contains(&secret), "{why}");
    }

    #[test]
    fn a_key_that_is_added_later_decrypts_but_does_not_encrypt() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (old, _) = generate();
        let (new, _) = generate();
        let id = |line: &str| Key::parse(line).unwrap().id;
        fs::write(&file, &old).unwrap();
        let keys = KeyFile::read(file.path()).unwrap();
        assert!(keys.find(&id(&new)).unwrap().is_none());

        fs::write(&file, format!("{old}\n{new}\n")).unwrap();
        assert!(keys.find(&id(&new)).unwrap().is_some());
        assert_eq!(keys.current().unwrap().id, id(&old));
    }
}
