//! When certificates expire, and the words of the warnings.
//!
//! The certificate of the authority counts, too. This program's TLS library ignores its dates, but Python, Node and curl
//! refuse to connect after it has expired.

use super::files::{AUTHORITY, AUTHORITY_KEY, CERTIFICATE};
use std::path::Path;
use std::time::Duration;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

const DAY_SECONDS: u64 = 86_400;

/// Warnings begin so long before a certificate expires.
pub const EXPIRES_SOON: Duration = Duration::from_secs(30 * DAY_SECONDS);

/// When a program's files stop working.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Expiry {
    /// The time since 1970.
    pub(super) at: Duration,
    /// The file that expires first.
    pub(super) file: &'static str,
}

impl Expiry {
    /// That of a `chain` of certificates, which is empty for a program with a token. Of several authorities, the one
    /// counts that vouches for the chain for the longest time.
    pub(super) fn of(
        chain: &[CertificateDer<'_>],
        authorities: &[CertificateDer<'_>],
        provider: &CryptoProvider,
        now: Duration,
    ) -> Self {
        let with = |authority: &CertificateDer<'_>| {
            let of_authority = Expiry { at: not_after(authority), file: AUTHORITY };
            let Some((own, between)) = chain.split_first() else { return Some(of_authority) };
            let (anchors, end) =
                ([anchor_from_trusted_cert(authority).ok()?], EndEntityCert::try_from(own).ok()?);
            let (algorithms, now) =
                (provider.signature_verification_algorithms.all, UnixTime::since_unix_epoch(now));
            let path = end
                .verify_for_usage(algorithms, &anchors, between, now, KeyUsage::client_auth(), None, None)
                .ok()?;
            let at = path
                .intermediate_certificates()
                .map(|it| not_after(&it.der()))
                .fold(not_after(own), Duration::min);
            Some(of_authority.min(Expiry { at, file: CERTIFICATE }))
        };
        authorities.iter().filter_map(with).max().unwrap_or(Expiry { at: Duration::MAX, file: AUTHORITY })
    }
}

/// When a certificate expires, since 1970; the highest value if the library can't read it.
pub fn not_after(certificate: &CertificateDer<'_>) -> Duration {
    // The library tells the date only in its error. It checks the dates before anything else.
    let late = UnixTime::since_unix_epoch(Duration::MAX);
    let checked = EndEntityCert::try_from(certificate).and_then(|it| {
        it.verify_for_usage(&[], &[], &[], late, KeyUsage::client_auth(), None, None).map(drop)
    });
    match checked {
        Err(webpki::Error::CertExpired { not_after, .. }) => Duration::from_secs(not_after.as_secs()),
        _ => Duration::MAX,
    }
}

/// Says when a certificate expires, as in "expires in 9 days", if that is soon. Both times are since 1970.
pub fn soon(expires: Duration, now: Duration) -> Option<String> {
    let Some(left) = expires.checked_sub(now) else { return Some("has expired".into()) };
    (left < EXPIRES_SOON).then(|| match left.as_secs() / DAY_SECONDS {
        0 => "expires within a day".into(),
        1 => "expires in 1 day".into(),
        days => format!("expires in {days} days"),
    })
}

/// How to renew the files of a program. It names the directory with the authority's key, if that is known.
pub fn renewal(home: Option<&Path>) -> String {
    match home {
        Some(home) => format!(
            "run `storectl tls init {}`, and copy the new files to all who use them",
            shell_word(home)
        ),
        None => format!(
            "run `storectl tls init .` in the ring's directory of certificates, which needs {AUTHORITY_KEY}, and copy \
             the new files"
        ),
    }
}

/// A path as one word of a command that a message advises.
pub fn shell_word(path: &Path) -> String {
    let path = path.to_string_lossy();
    // Only a zero byte can't be quoted, and no file has one in its path.
    shlex::try_quote(&path).map_or_else(|_zero| path.to_string(), String::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use std::time::UNIX_EPOCH;
    use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;

    type Signer = Issuer<'static, KeyPair>;

    fn day(number: u64) -> Duration {
        Duration::from_secs((20_000 + number) * DAY_SECONDS)
    }

    /// A certificate that is valid until this day. Without a signer, it signs itself.
    fn certificate(name: &str, last: u64, signer: Option<&Signer>) -> (CertificateDer<'static>, Signer) {
        let (mut wanted, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        wanted.distinguished_name.push(DnType::CommonName, name);
        wanted.not_after = (UNIX_EPOCH + day(last)).into();
        if name != "own" {
            wanted.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let signed = signer.map_or_else(|| wanted.self_signed(&key), |it| wanted.signed_by(&key, it));
        (signed.unwrap().der().clone(), Issuer::new(wanted, key))
    }

    #[test]
    fn the_first_expiry_on_the_way_to_the_authority_counts() {
        let strangers = [1, 900].map(|last| certificate("stranger", last, None).0);
        for ([of_root, of_between, of_own], file) in
            [([5, 50, 60], AUTHORITY), ([50, 5, 60], CERTIFICATE), ([50, 60, 5], CERTIFICATE)]
        {
            let (root, signer) = certificate("root", of_root, None);
            let (between, signer) = certificate("between", of_between, Some(&signer));
            let chain = [certificate("own", of_own, Some(&signer)).0, between];
            let authorities = [&strangers[..], &[root]].concat();
            assert_eq!(
                Expiry::of(&chain, &authorities, &default_provider(), day(0)),
                Expiry { at: day(5), file }
            );
        }
        let with_token = Expiry::of(&[], &strangers, &default_provider(), day(0));
        assert_eq!(with_token, Expiry { at: day(900), file: AUTHORITY });
    }

    #[test]
    fn warnings_begin_30_days_before() {
        let said = [0, 1, 2, 30, 31].map(|last| soon(day(last), day(1)).unwrap_or_default());
        assert_eq!(
            said,
            ["has expired", "expires within a day", "expires in 1 day", "expires in 29 days", ""]
        );
    }

    #[test]
    fn advised_paths_are_quoted_for_the_shell() {
        assert_eq!(shell_word(Path::new("/a/b.c")), "/a/b.c");
        assert_eq!(shell_word(Path::new("my certs")), "'my certs'");
        assert_eq!(shell_word(Path::new("ann's certs")), r#""ann's certs""#);
    }
}
