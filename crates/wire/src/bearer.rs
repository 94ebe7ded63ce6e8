//! Bearer tokens: the secrets by which users of a ring identify themselves.
//!
//! A token is `RING~USER~SECRET`. Clients send it with each call, in the header `authorization: Bearer TOKEN`.

#[cfg(feature = "location")]
use thrifty_core::ring::users::TokenHash;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::AUTHORIZATION;

/// A token. The secret is only checked as a part of the whole text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct BearerToken<'a> {
    /// The name of the ring.
    pub ring: &'a str,
    /// The name of the user.
    pub user: &'a str,
    /// All of it.
    pub text: &'a str,
}

/// The header `authorization` has something else than a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NoBearerToken;

/// The hash by which the ring knows a token.
#[cfg(feature = "location")]
pub fn hash(bearer: &str) -> TokenHash {
    use aws_lc_rs::digest::{SHA256, digest};
    let mut hash = TokenHash::default();
    hash.copy_from_slice(digest(&SHA256, bearer.as_bytes()).as_ref());
    hash
}

impl<'a> BearerToken<'a> {
    /// Reads a token; `None` if it does not have this form.
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.split('~');
        let (ring, user, secret) = (parts.next()?, parts.next()?, parts.next()?);
        let whole = ![ring, user, secret].contains(&"") && parts.next().is_none();
        let plain = text.bytes().all(|byte| byte.is_ascii_graphic());
        (whole && plain).then_some(BearerToken { ring, user, text })
    }

    /// The token that a request has sent; `None` if it has no such header. Fails if the header has no token.
    pub fn of(headers: &'a HeaderMap) -> Result<Option<Self>, NoBearerToken> {
        let Some(header) = headers.get(AUTHORIZATION) else { return Ok(None) };
        let parts = header.to_str().ok().and_then(|text| text.split_once(' '));
        let bearer = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        bearer.and_then(|(_, text)| BearerToken::parse(text.trim())).map(Some).ok_or(NoBearerToken)
    }

    /// Makes a new token. Its secret has 256 random bits.
    pub fn generate(ring: &str, user: &str) -> String {
        #[expect(clippy::disallowed_methods, reason = "no seed may determine a secret")]
        let secret: [u128; 2] = rand::random();
        format!("{ring}~{user}~{:032x}{:032x}", secret[0], secret[1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_ring_and_its_user() {
        let (one, other) =
            (BearerToken::generate("my.ring", "jobs"), BearerToken::generate("my.ring", "jobs"));
        assert_ne!(one, other);
        let read = |header: &str| {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, header.parse().unwrap())]);
            BearerToken::of(&headers)
                .map(|token| token.map(|token| (token.ring.to_owned(), token.user.to_owned())))
        };
        assert!(BearerToken::of(&HeaderMap::new()).is_ok_and(|token| token.is_none()));
        let names = Ok(Some(("my.ring".to_owned(), "jobs".to_owned())));
        assert_eq!((read(&format!("Bearer {one}")), read(&format!("bearer  {one}"))), (names.clone(), names));
        for bad in ["", "Bearer", "Bearer ", "Bearer a~b", "Bearer a~b~", "Bearer a~b~c~d", "Basic a~b~c"] {
            assert_eq!(read(bad), Err(NoBearerToken), "{bad}");
        }
    }
}
