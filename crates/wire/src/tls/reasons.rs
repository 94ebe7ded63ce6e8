//! Why a TLS connection failed: the answers to clients without TLS, and the messages for users.

use super::files::{AUTHORITY, CERTIFICATE};
use std::error::Error;
use std::io;
use thrifty_core::ring::tls_mode::TlsMode;
use tokio_rustls::rustls::{self, CertificateError};
use tonic::Status;

/// The reason that clients without TLS get.
pub(super) const USES_TLS: &str = "this port uses TLS";

/// What [`why_failed`] says if only one side uses TLS.
const HAS_NO_TLS: &str = "it doesn't use TLS";
const REQUIRES_TLS: &str = "it uses TLS, and this program doesn't: add --tls DIR";

/// Marks the errors of this module in a chain of errors. A type could not do it, because HTTP/2 keeps only their text.
pub(super) const FAILED: &str = "no TLS connection: ";

/// The answer to a client that speaks HTTP/2 without TLS: the end of the connection, with the reason. The settings that
/// normally come first are left out. With them, some clients would take the connection for a good one, and connect
/// again at once.
pub(super) fn over_http2() -> Vec<u8> {
    const INADEQUATE_SECURITY: u8 = 0xc;
    let length = 8 + USES_TLS.len() as u8;
    let goaway = [0, 0, length, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, INADEQUATE_SECURITY];
    [&goaway, USES_TLS.as_bytes()].concat()
}

/// The answer to any other client without TLS.
pub(super) fn over_http1() -> Vec<u8> {
    let text = format!("{USES_TLS}: write https://, and give the ring's {AUTHORITY} and your certificate\n");
    let head = "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n";
    format!("{head}Content-Length: {}\r\n\r\n{text}", text.len()).into_bytes()
}

/// Why a handshake failed.
pub(super) fn cause(whose: &str, error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    inner.map_or_else(|| error.to_string(), |inner| explained(whose, inner))
}

/// Explains why the other side ended the handshake.
fn rejected(alert: &str) -> String {
    match alert {
        "UnknownCA" | "DecryptError" => {
            format!("it rejected this program's certificate, which is from another CA than its own ({alert})")
        }
        // Libraries send this one for a wrong host, and some of them for any other fault, too.
        "BadCertificate" => format!(
            "it rejected this program's certificate ({alert}): that may lack the host which it has connected to, or it \
             doesn't trust this ring's {AUTHORITY}"
        ),
        _ => format!("it rejected this program's certificate ({alert})"),
    }
}

/// Explains an error of a certificate or a handshake. `whose` says which certificate it is.
pub(super) fn explained(whose: &str, error: &rustls::Error) -> String {
    use CertificateError as Wrong;
    match error {
        rustls::Error::InvalidMessage(_) => HAS_NO_TLS.into(),
        rustls::Error::InvalidCertificate(wrong) => match wrong {
            Wrong::Expired | Wrong::ExpiredContext { .. } => {
                format!("{whose} has expired by this machine's clock")
            }
            Wrong::NotValidYet | Wrong::NotValidYetContext { .. } => {
                format!("{whose} is not valid yet: is this machine's clock right?")
            }
            Wrong::UnknownIssuer | Wrong::BadSignature => {
                format!("{whose} is from another CA than the one in {AUTHORITY}")
            }
            Wrong::NotValidForName | Wrong::NotValidForNameContext { .. } => {
                format!("{whose} is not that of a node of this ring")
            }
            Wrong::InvalidPurpose | Wrong::InvalidPurposeContext { .. } => {
                format!("{whose} is for another purpose: nodes need one for server and client authentication")
            }
            other => format!("{whose} is wrong: {other}"),
        },
        rustls::Error::InconsistentKeys(_) => format!("this key doesn't belong to {CERTIFICATE}"),
        rustls::Error::AlertReceived(alert) => rejected(&format!("{alert:?}")),
        other => other.to_string(),
    }
}

/// Whether a request failed because only one side uses TLS, or because of a certificate. The text says why.
pub fn why_failed(status: &Status) -> Option<String> {
    let causes = std::iter::successors(status.source(), |error: &&(dyn Error + 'static)| (**error).source());
    causes.map(ToString::to_string).chain([status.message().to_owned()]).find_map(|cause| {
        if cause.contains(USES_TLS) {
            return Some(REQUIRES_TLS.into());
        }
        // After the handshake, the reason is only in the text of an HTTP/2 error.
        let refused = cause.split_once("received fatal alert: ").map(|(_, alert)| rejected(alert));
        refused.or_else(|| cause.split_once(FAILED).map(|(_, why)| why.to_owned()))
    })
}

/// The mode of the other node, if a text of [`why_failed`] shows it.
pub fn mode_of_refusal(why: &str) -> Option<TlsMode> {
    match why {
        HAS_NO_TLS => Some(TlsMode::Off),
        REQUIRES_TLS => Some(TlsMode::Require),
        _ => None,
    }
}
