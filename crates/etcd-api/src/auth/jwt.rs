//! JSON Web Tokens (RFC 7519) with etcd's claims: `username`, `revision` and `exp`.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair,
};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation, get_current_timestamp,
};
use serde_json::{Value, json};

/// The size of the cache of verified tokens. Checking a signature costs more than a whole request.
const MAX_VERIFIED: usize = 10_000;
/// How far the issuer's clock may be ahead.
const CLOCK_SKEW_SECONDS: u64 = 60;

/// Signs and verifies tokens. All members need the same key.
#[derive(Clone)]
pub struct Jwt(Arc<Keys>);

struct Keys {
    algorithm: Algorithm,
    private: Option<EncodingKey>,
    public: DecodingKey,
    ttl: Duration,
    verified: Mutex<HashMap<String, Claims>>,
}

/// The claims of a token. Times are Unix timestamps in seconds.
#[derive(Clone)]
struct Claims {
    user: String,
    revision: u64,
    valid: std::ops::Range<u64>,
}

/// Why keys cannot be used for tokens.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JwtError {
    /// The method is not supported.
    #[error("sign-method must be EdDSA, ES256, ES384, or RS, PS or HS with 256, 384 or 512")]
    Method,
    /// There is no key, or no private key to sign with.
    #[error("priv-key is missing")]
    NoKey,
    /// A key is invalid, too short, or for another method.
    #[error("the key cannot be used with this sign-method: {0}")]
    Key(String),
    /// The keys are not a pair.
    #[error("public and private keys don't match")]
    Mismatch,
}

impl Jwt {
    /// `method` is a name such as `RS256`. Keys are PEM-encoded, and the public key may be a
    /// certificate. For the `HS…` methods, `private` is the secret. Without a private key, logins
    /// fail and only tokens issued elsewhere are accepted. New tokens are valid for `ttl`.
    ///
    /// # Errors
    ///
    /// See [`JwtError`].
    pub fn new(
        method: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
        ttl: Duration,
    ) -> Result<Jwt, JwtError> {
        let algorithm: Algorithm = method.parse().map_err(|_| JwtError::Method)?;
        let private = private.filter(|key| !key.is_empty());
        let private = private.map(|key| private_key(algorithm, key)).transpose()?;
        let public = match (algorithm.family(), public, &private) {
            (AlgorithmFamily::Rsa, Some(key), _) => DecodingKey::from_rsa_pem(key),
            (AlgorithmFamily::Ec, Some(key), _) => DecodingKey::from_ec_pem(key),
            (AlgorithmFamily::Ed, Some(key), _) => DecodingKey::from_ed_pem(key),
            (_, _, Some(key)) => {
                Jwk::from_encoding_key(key, algorithm).and_then(|key| DecodingKey::from_jwk(&key))
            }
            (_, _, None) => return Err(JwtError::NoKey),
        };
        let public = public.map_err(key_error)?;
        let jwt =
            Jwt(Arc::new(Keys { algorithm, private, public, ttl, verified: Mutex::default() }));
        if jwt.can_sign() {
            jwt.decode(&jwt.sign("test", 1)?).ok_or(JwtError::Mismatch)?;
        }
        Ok(jwt)
    }

    pub(super) fn can_sign(&self) -> bool {
        self.0.private.is_some()
    }

    /// Issues a token for a user whose password was checked at the given auth revision.
    pub(super) fn sign(&self, user: &str, revision: u64) -> Result<String, JwtError> {
        let expires = get_current_timestamp().saturating_add(self.0.ttl.as_secs());
        let claims = json!({ "username": user, "revision": revision, "exp": expires });
        let key = self.0.private.as_ref().ok_or(JwtError::NoKey)?;
        jsonwebtoken::encode(&Header::new(self.0.algorithm), &claims, key).map_err(key_error)
    }

    /// The user and the auth revision in a token, if it is valid now.
    pub fn verify(&self, token: &str) -> Option<(String, u64)> {
        let lock = || self.0.verified.lock().unwrap_or_else(PoisonError::into_inner);
        let known = lock().get(token).cloned();
        let claims = known.or_else(|| {
            let claims = self.decode(token)?;
            let mut verified = lock();
            if verified.len() == MAX_VERIFIED {
                verified.clear();
            }
            verified.insert(token.to_owned(), claims.clone());
            Some(claims)
        })?;
        claims.valid.contains(&get_current_timestamp()).then_some((claims.user, claims.revision))
    }

    /// Checks the method and the signature, but not the validity period.
    fn decode(&self, token: &str) -> Option<Claims> {
        let mut validation = Validation::new(self.0.algorithm);
        validation.required_spec_claims.clear();
        (validation.validate_exp, validation.validate_nbf) = (false, false);
        validation.validate_aud = false;
        let claims: Value = jsonwebtoken::decode(token, &self.0.public, &validation).ok()?.claims;
        let number =
            |name, default| claims.get(name).map_or(default, |it| Some(it.as_f64()? as u64));
        let issued = number("iat", Some(0))?.saturating_sub(CLOCK_SKEW_SECONDS);
        Some(Claims {
            user: claims.get("username")?.as_str().filter(|name| !name.is_empty())?.to_owned(),
            revision: number("revision", None)?,
            // As in etcd, a token without `exp` does not expire.
            valid: issued.max(number("nbf", Some(0))?)..number("exp", Some(u64::MAX))?,
        })
    }
}

/// Omits the keys.
impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Jwt({:?})", self.0.algorithm)
    }
}

/// Only clones are equal.
impl PartialEq for Jwt {
    fn eq(&self, other: &Jwt) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Jwt {}

fn private_key(algorithm: Algorithm, key: &[u8]) -> Result<EncodingKey, JwtError> {
    let curve = match algorithm.family() {
        AlgorithmFamily::Hmac => return EncodingKey::from_secret(key).map_err(key_error),
        AlgorithmFamily::Rsa => return EncodingKey::from_rsa_pem(key).map_err(key_error),
        AlgorithmFamily::Ed => return EncodingKey::from_ed_pem(key).map_err(key_error),
        _ if algorithm == Algorithm::ES256 => &ECDSA_P256_SHA256_FIXED_SIGNING,
        _ if algorithm == Algorithm::ES384 => &ECDSA_P384_SHA384_FIXED_SIGNING,
        _ => return Err(JwtError::Method),
    };
    // `jsonwebtoken` reads only PKCS #8, but `openssl ecparam` and cfssl write SEC 1.
    let blocks = pem::parse_many(key).map_err(key_error)?;
    let block = blocks.iter().find(|block| block.tag().ends_with("PRIVATE KEY"));
    let block = block.ok_or_else(|| key_error("the file has no private key"))?;
    let pair = EcdsaKeyPair::from_private_key_der(curve, block.contents()).map_err(key_error)?;
    Ok(EncodingKey::from_ec_der(pair.to_pkcs8v1().map_err(key_error)?.as_ref()))
}

fn key_error(error: impl fmt::Display) -> JwtError {
    JwtError::Key(error.to_string())
}
