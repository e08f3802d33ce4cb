//! JSON Web Tokens (RFC 7519) with etcd's claims: `username`, `revision` and `exp`.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, ECDSA_P521_SHA512_FIXED,
    ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, EcdsaSigningAlgorithm, KeyPair as _,
    ParsedPublicKey,
};
use balsa_panics::lock;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine as _};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation, get_current_timestamp,
};
use serde_json::{Value, json};

/// The size of the cache of verified tokens. Checking a signature costs more than a whole request.
const MAX_VERIFIED: usize = 10_000;
/// How far the clock of a token's issuer may be ahead of this node's clock.
const CLOCK_SKEW_SECONDS: u64 = 60;
/// The size of a public key of 2048 bits in DER, with the smallest exponent. No signature of a
/// shorter key would be accepted.
const MIN_RSA_KEY_BYTES: usize = 268;
const RSA_KEYS: &str =
    "it must be an unencrypted RSA key of 2048 to 8192 bits in PEM, as from `openssl genrsa 2048`";

/// Signs and verifies tokens. All members need the same key.
#[derive(Clone)]
pub struct Jwt(Arc<JwtState>);

struct JwtState {
    keys: SigningKeys,
    ttl: Duration,
    verified: Mutex<HashMap<String, Claims>>,
}

/// A signing method with its keys.
enum SigningKeys {
    /// A signing method that the `jsonwebtoken` crate implements.
    Common { algorithm: Algorithm, private: Option<EncodingKey>, public: DecodingKey },
    /// ES512, the only signing method that etcd supports and `jsonwebtoken` does not.
    Es512 { private: Option<Box<EcdsaKeyPair>>, public: ParsedPublicKey },
}

/// The claims of a token. Times are Unix timestamps in seconds.
#[derive(Clone)]
pub(super) struct Claims {
    pub user: String,
    pub revision: u64,
    valid: std::ops::Range<u64>,
}

impl Claims {
    /// Whether the token is valid now.
    pub(super) fn are_current(&self) -> bool {
        self.valid.contains(&get_current_timestamp())
    }
}

/// Why the configured signing method or keys cannot be used for tokens.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JwtError {
    /// The method is not supported.
    #[error("sign-method must be EdDSA, or ES, RS, PS or HS with 256, 384 or 512")]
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
    /// Creates a signer and verifier whose new tokens are valid for `ttl`.
    ///
    /// `method` is a name such as `RS256`. Keys are PEM-encoded, and the public key may be a
    /// certificate. For the `HS…` methods, `private` is the shared secret. Without a private key,
    /// logins fail and only tokens issued elsewhere are accepted.
    ///
    /// # Errors
    ///
    /// - [`JwtError::Method`] if the method is not supported.
    /// - [`JwtError::NoKey`] if no key is given.
    /// - [`JwtError::Key`] if a key does not suit the method.
    /// - [`JwtError::Mismatch`] if the keys are not a pair.
    pub fn new(
        method: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
        ttl: Duration,
    ) -> Result<Jwt, JwtError> {
        // A shared secret is used as it is, so that etcd and other issuers have the same one.
        let read = |key: &[u8]| {
            if method.starts_with("HS") {
                return Ok(key.to_vec());
            }
            balsa_input::pem::normalize(key).map(String::into_bytes).map_err(key_error)
        };
        let private = private.filter(|key| !key.is_empty()).map(read).transpose()?;
        let public = public.map(read).transpose()?;

        let (private, public) = (private.as_deref(), public.as_deref());
        let keys = if method == "ES512" {
            SigningKeys::es512(private, public)?
        } else {
            SigningKeys::common(method.parse().map_err(|_| JwtError::Method)?, private, public)?
        };

        let jwt = Jwt(Arc::new(JwtState { keys, ttl, verified: Mutex::default() }));

        if jwt.can_sign() {
            jwt.decode(&jwt.sign("test", 1)?).ok_or(JwtError::Mismatch)?;
        }
        Ok(jwt)
    }

    pub(super) fn can_sign(&self) -> bool {
        matches!(
            self.0.keys,
            SigningKeys::Common { private: Some(_), .. }
                | SigningKeys::Es512 { private: Some(_), .. }
        )
    }

    /// Issues a token for a user whose password was checked at the given auth revision.
    pub(super) fn sign(&self, user: &str, revision: u64) -> Result<String, JwtError> {
        let expires = get_current_timestamp().saturating_add(self.0.ttl.as_secs());
        let claims = json!({ "username": user, "revision": revision, "exp": expires });
        self.0.keys.sign(&claims)
    }

    /// Whether the token's signature has been verified before, so that [`Jwt::verify`] is cheap.
    pub(super) fn is_cached(&self, token: &str) -> bool {
        lock(&self.0.verified).contains_key(token)
    }

    /// Returns the user name and the auth revision from a token, or `None` if the token is invalid
    /// or has expired.
    pub fn verify(&self, token: &str) -> Option<(String, u64)> {
        self.claims(token).map(|claims| (claims.user, claims.revision))
    }

    /// Like [`Jwt::verify`], but returns all claims.
    pub(super) fn claims(&self, token: &str) -> Option<Claims> {
        let known = lock(&self.0.verified).get(token).cloned();

        let claims = known.or_else(|| {
            let claims = self.decode(token)?;
            let mut verified = lock(&self.0.verified);
            if verified.len() == MAX_VERIFIED {
                verified.clear();
            }
            verified.insert(token.to_owned(), claims.clone());
            Some(claims)
        })?;

        claims.are_current().then_some(claims)
    }

    /// Returns a token's claims after checking its signing method and its signature. Does not check
    /// whether the token has expired.
    fn decode(&self, token: &str) -> Option<Claims> {
        let claims = self.0.keys.verify(token)?;
        let number =
            |name, default| claims.get(name).map_or(default, |claim| Some(claim.as_f64()? as u64));
        let issued = number("iat", Some(0))?.saturating_sub(CLOCK_SKEW_SECONDS);
        Some(Claims {
            user: claims.get("username")?.as_str().filter(|name| !name.is_empty())?.to_owned(),
            revision: number("revision", None)?,
            // As in etcd, a token without `exp` does not expire.
            valid: issued.max(number("nbf", Some(0))?)..number("exp", Some(u64::MAX))?,
        })
    }
}

/// The `Debug` output omits the keys.
impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt").field("ttl", &self.0.ttl).finish_non_exhaustive()
    }
}

/// Two `Jwt`s are equal only if one is a clone of the other. Their keys are not compared.
impl PartialEq for Jwt {
    fn eq(&self, other: &Jwt) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Jwt {}

impl SigningKeys {
    fn common(
        algorithm: Algorithm,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<SigningKeys, JwtError> {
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
        if algorithm.family() == AlgorithmFamily::Rsa
            && public.try_get_as_bytes().is_ok_and(|der| der.len() < MIN_RSA_KEY_BYTES)
        {
            return Err(key_error(RSA_KEYS));
        }
        Ok(SigningKeys::Common { algorithm, private, public })
    }

    fn es512(private: Option<&[u8]>, public: Option<&[u8]>) -> Result<SigningKeys, JwtError> {
        let curve = &ECDSA_P521_SHA512_FIXED_SIGNING;
        let private = private.map(|key| ecdsa_key_pair(curve, key).map(Box::new)).transpose()?;
        let public = public.map(DecodingKey::from_ec_pem).transpose().map_err(key_error)?;
        let point = match (&public, &private) {
            (Some(key), _) => key.try_get_as_bytes().map_err(key_error)?,
            (None, Some(pair)) => pair.public_key().as_ref(),
            (None, None) => return Err(JwtError::NoKey),
        };
        let public = ParsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point).map_err(key_error)?;
        Ok(SigningKeys::Es512 { private, public })
    }

    fn sign(&self, claims: &Value) -> Result<String, JwtError> {
        match self {
            SigningKeys::Common { algorithm, private: Some(key), .. } => {
                jsonwebtoken::encode(&Header::new(*algorithm), claims, key).map_err(key_error)
            }
            SigningKeys::Es512 { private: Some(pair), .. } => {
                let header = BASE64.encode(r#"{"alg":"ES512","typ":"JWT"}"#);
                let message = format!("{header}.{}", BASE64.encode(claims.to_string()));
                let signature = pair.sign(&SystemRandom::new(), message.as_bytes());
                Ok(format!("{message}.{}", BASE64.encode(signature.map_err(key_error)?)))
            }
            _ => Err(JwtError::NoKey),
        }
    }

    /// Returns a token's claims, or `None` if its signing method or its signature is wrong.
    fn verify(&self, token: &str) -> Option<Value> {
        match self {
            SigningKeys::Common { algorithm, public, .. } => {
                let mut validation = Validation::new(*algorithm);
                validation.required_spec_claims.clear();
                validation.validate_exp = false;
                validation.validate_nbf = false;
                validation.validate_aud = false;
                Some(jsonwebtoken::decode(token, public, &validation).ok()?.claims)
            }
            SigningKeys::Es512 { public, .. } => {
                let (message, signature) = token.rsplit_once('.')?;
                public.verify_sig(message.as_bytes(), &BASE64.decode(signature).ok()?).ok()?;

                let (header, claims) = message.split_once('.')?;
                let parse = |part| serde_json::from_slice::<Value>(&BASE64.decode(part).ok()?).ok();
                if parse(header)?["alg"] == "ES512" { parse(claims) } else { None }
            }
        }
    }
}

fn private_key(algorithm: Algorithm, key: &[u8]) -> Result<EncodingKey, JwtError> {
    let curve = match algorithm.family() {
        AlgorithmFamily::Hmac => return EncodingKey::from_secret(key).map_err(key_error),
        AlgorithmFamily::Rsa => {
            let usable = |key: &EncodingKey| Jwk::from_encoding_key(key, algorithm).is_ok();
            let key = EncodingKey::from_rsa_pem(key).ok().filter(usable);
            return key.ok_or_else(|| key_error(RSA_KEYS));
        }
        AlgorithmFamily::Ed => return EncodingKey::from_ed_pem(key).map_err(key_error),
        _ if algorithm == Algorithm::ES256 => &ECDSA_P256_SHA256_FIXED_SIGNING,
        _ if algorithm == Algorithm::ES384 => &ECDSA_P384_SHA384_FIXED_SIGNING,
        _ => return Err(JwtError::Method),
    };

    // `jsonwebtoken` reads only PKCS #8, but `openssl ecparam` and cfssl write SEC 1.
    let pair = ecdsa_key_pair(curve, key)?;
    Ok(EncodingKey::from_ec_der(pair.to_pkcs8v1().map_err(key_error)?.as_ref()))
}

fn ecdsa_key_pair(
    curve: &'static EcdsaSigningAlgorithm,
    key: &[u8],
) -> Result<EcdsaKeyPair, JwtError> {
    let blocks = pem::parse_many(key).map_err(key_error)?;
    let block = blocks.iter().find(|block| block.tag().ends_with("PRIVATE KEY"));
    let block = block.ok_or_else(|| key_error("the file has no private key"))?;
    EcdsaKeyPair::from_private_key_der(curve, block.contents()).map_err(key_error)
}

fn key_error(error: impl fmt::Display) -> JwtError {
    JwtError::Key(error.to_string())
}
